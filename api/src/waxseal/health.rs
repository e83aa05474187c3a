//! `GET /waxseal/v1/healthz`: the health of this node, for probes.
//!
//! A healthy node returns 200; otherwise the response is a problem document (RFC 9457) with 503, or
//! 500 if only an operator can help. Both have the same `state` and `detail`, so that a probe can
//! treat them alike. The route neither calls other nodes nor waits.

use axum::{extract::State, response::Response};
use http::StatusCode;
use waxseal_api_types::{Warning, status::Health};

use crate::{
    cluster::{ClusterError, LocalNode, LocalNodeState, NodeControl},
    http::{
        error::{ApiError, LOCKED, Problem, problem},
        respond,
        routes::{Routes, doc},
        shared::Shared,
    },
};

/// The routes of this module.
pub(crate) fn routes() -> Routes {
    Routes::new().get(
        "/waxseal/v1/healthz",
        doc("Check the health of this node: 200, or 503 or 500 with its state and the cause")
            .answers::<Health>(),
        healthz,
    )
}

/// The reason why a node is not healthy.
struct Cause {
    state: &'static str,
    status: StatusCode,
    detail: String,
}

impl Cause {
    /// A reason that may pass by itself, or needs a command.
    fn unavailable(state: &'static str, detail: impl Into<String>) -> Cause {
        Cause {
            state,
            status: StatusCode::SERVICE_UNAVAILABLE,
            detail: detail.into(),
        }
    }
}

async fn healthz(State(api): State<Shared>) -> Result<Response, Problem> {
    let mut local = api.node.local();
    let warnings = std::mem::take(&mut local.warnings);
    let mut health = Health {
        state: "healthy".to_owned(),
        detail: String::new(),
        warnings: Warning::messages(&warnings),
        warning_details: warnings,
    };
    let Some(cause) = cause(&*api.node, local) else {
        return Ok(respond::ok(&health)?);
    };
    (health.state, health.detail) = (cause.state.to_owned(), cause.detail);
    Ok(problem(cause.status, &health.detail, &health))
}

fn cause(node: &dyn NodeControl, local: LocalNode) -> Option<Cause> {
    if !node.is_settled() {
        return Some(Cause::unavailable(
            "starting",
            "the daemon has just started",
        ));
    }
    match local.state {
        LocalNodeState::Inactive => Some(Cause::unavailable(
            "inactive",
            "this node is in no cluster; create one with waxseal swarm init, or join one",
        )),
        LocalNodeState::Pending => Some(Cause::unavailable(
            "starting",
            "the node is starting, or trying to reach a manager; waxseal status shows more",
        )),
        LocalNodeState::Locked => Some(Cause::unavailable("locked", LOCKED)),
        LocalNodeState::Error => Some(Cause {
            state: "error",
            status: StatusCode::INTERNAL_SERVER_ERROR,
            detail: local.error,
        }),
        LocalNodeState::Active if local.entering => Some(Cause::unavailable(
            "starting",
            "this node's manager does not serve yet; waxseal status shows more",
        )),
        LocalNodeState::Active if local.control_available => {
            let group = node.managers()?;
            let no_leader = || ApiError::from(ClusterError::NoLeader).message;
            group
                .leader
                .is_none()
                .then(|| Cause::unavailable("no-leader", no_leader()))
        }
        LocalNodeState::Active => (!node.has_session()).then(|| {
            Cause::unavailable(
                "no-session",
                "this node has no session with a manager; its tasks keep running, and it keeps trying",
            )
        }),
    }
}
