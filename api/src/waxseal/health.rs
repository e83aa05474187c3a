//! `GET /waxseal/v1/healthz`: this node's health, for probes.
//!
//! A healthy node returns 200. An unhealthy node returns a problem document (RFC 9457) with 503, or
//! with 500 if it needs an operator. Both responses have `state` and `detail` fields, so a probe
//! can parse them the same way. The route never blocks or contacts other nodes.

use axum::{extract::State, response::Response};
use http::StatusCode;
use waxseal_api_types::{Warning, status::Health};

use crate::{
    cluster::{ClusterError, LocalNode, LocalNodeState, NodeControl},
    health::{Reach, Request, check_due, local_warnings},
    http::{
        error::{ApiError, LOCKED, Problem, problem},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
};

pub(crate) fn routes() -> Routes {
    Routes::new().get(
        "/waxseal/v1/healthz",
        Permission::Admin,
        doc(
            "Check this node's health (200 if healthy, otherwise 503 or 500 with the state and \
             cause)",
        )
        .returns::<Health>(),
        healthz,
    )
}

struct Cause {
    state: &'static str,
    status: StatusCode,
    detail: String,
}

impl Cause {
    /// Creates a 503 cause, for a condition that is temporary or that a command can fix.
    fn unavailable(state: &'static str, detail: impl Into<String>) -> Cause {
        Cause {
            state,
            status: StatusCode::SERVICE_UNAVAILABLE,
            detail: detail.into(),
        }
    }
}

async fn healthz(State(api): State<ApiState>) -> Result<Response, Problem> {
    let request = Request::new(Reach::Local);
    let findings = check_due(&*api.node, &*api.store, &request, &api.watchlist).await;
    let local = api.node.local();
    let warnings = local_warnings(&*api.node, &local);
    let mut health = Health {
        state: "healthy".to_owned(),
        detail: String::new(),
        warnings: Warning::messages(&warnings),
        warning_details: warnings,
        findings: findings.into_list(),
    };
    let Some(cause) = cause(&*api.node, local) else {
        return Ok(respond::ok(&health)?);
    };
    (health.state, health.detail) = (cause.state.to_owned(), cause.detail);
    Ok(problem(cause.status, &health.detail, None, &health))
}

fn cause(node: &dyn NodeControl, local: LocalNode) -> Option<Cause> {
    if !node.is_settled() {
        return Some(Cause::unavailable(
            "starting",
            "the daemon is still starting",
        ));
    }
    match local.state {
        LocalNodeState::Inactive => Some(Cause::unavailable(
            "inactive",
            "this node is not part of a cluster; create one with waxseal swarm init, or join an \
             existing cluster",
        )),
        LocalNodeState::Pending => Some(Cause::unavailable(
            "starting",
            "the node is starting or trying to reach a manager; run waxseal status for details",
        )),
        LocalNodeState::Locked => Some(Cause::unavailable("locked", LOCKED)),
        LocalNodeState::Error => Some(Cause {
            state: "error",
            status: StatusCode::INTERNAL_SERVER_ERROR,
            detail: local.error,
        }),
        LocalNodeState::Active if local.entering => Some(Cause::unavailable(
            "starting",
            "this node's manager is not serving requests yet; run waxseal status for details",
        )),
        LocalNodeState::Active if local.control_available => {
            let group = node.managers()?;
            if (group.members.iter())
                .any(|member| member.node_id == local.node_id && !member.writable)
            {
                return Some(Cause::unavailable(
                    "log-unwritable",
                    "this manager can't write its Raft log; run waxseal doctor to see the fix",
                ));
            }
            let no_leader = || ApiError::from(ClusterError::NoLeader).message;
            group
                .leader
                .is_none()
                .then(|| Cause::unavailable("no-leader", no_leader()))
        }
        LocalNodeState::Active => (!node.has_session()).then(|| {
            Cause::unavailable(
                "no-session",
                "this node has no session with a manager; its tasks keep running while it tries \
                 to reconnect",
            )
        }),
    }
}
