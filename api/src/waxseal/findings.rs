//! `GET /waxseal/v1/findings`: the health of the whole cluster, for `waxseal doctor` and the console.

use axum::{extract::State, response::Response};
use http::StatusCode;
use time::Duration;
use waxseal_api_types::findings::Diagnosis;
use waxseal_cluster::objects::Role;

use crate::{
    health::{Reach, Request, check},
    http::{
        error::{ApiError, Problem},
        extract::{Granted, Params},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    json::common::time_text,
};

/// The furthest that a client can look ahead, which is longer than any certificate is valid.
const MAX_AHEAD: Duration = Duration::days(100 * 365);

pub(crate) fn routes() -> Routes {
    Routes::new().get(
        "/waxseal/v1/findings",
        Permission::ReadFindings,
        doc("Check the cluster's health, even without a quorum")
            .query(&["production", "ahead_secs", "test_unlock"])
            .returns::<Diagnosis>(),
        list,
    )
}

async fn list(
    State(api): State<ApiState>,
    Granted(grant): Granted,
    params: Params,
) -> Result<Response, Problem> {
    let production = params.flag("production")?;
    if production && grant.role != Role::Admin {
        let text = "only administrators can check the production checklist";
        return Err(ApiError::new(StatusCode::FORBIDDEN, text).into());
    }
    let ahead = params.get("ahead_secs").unwrap_or("0").parse().ok();
    let ahead = ahead.map(Duration::seconds);
    let ahead = ahead.filter(|duration| (Duration::ZERO..=MAX_AHEAD).contains(duration));
    let ahead = ahead.ok_or_else(|| {
        ApiError::bad_request("cannot look that far ahead")
            .hint("specify between 0 seconds and 100 years")
    })?;
    let request = Request {
        reach: Reach::Managers,
        // Only administrators can see the result.
        test_unlock: params.flag("test_unlock")? && grant.role == Role::Admin,
        grant,
        production,
        ahead,
    };
    let findings = check(&*api.node, &*api.store, &request).await;
    let at = api.node.now() + ahead;
    Ok(respond::ok(&Diagnosis {
        checked_by: api.node.daemon().name,
        coverage: findings.coverage,
        at: time_text(at.replace_nanosecond(0).unwrap_or(at)),
        findings: findings.into_list(),
    })?)
}
