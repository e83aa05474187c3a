//! `/waxseal/v1/native-tasks`: the cluster-wide limit on native tasks.

use axum::{extract::State, response::Response};
use http::StatusCode;
use waxseal_api_types::managers::NativeTasks;
use waxseal_cluster::objects::{NativePolicy, SetNativeLimit, command::Op};

use crate::http::{
    error::{ApiError, Problem},
    extract::{Caller, Json},
    respond,
    routes::{Permission, Routes, doc},
    state::ApiState,
};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/waxseal/v1/native-tasks",
            Permission::Admin,
            doc("Show the cluster-wide limit on native tasks").returns::<NativeTasks>(),
            inspect,
        )
        .post(
            "/waxseal/v1/native-tasks",
            Permission::Admin,
            doc("Set the cluster-wide limit on native tasks")
                .dry_run()
                .no_content(),
            update,
        )
}

async fn inspect(State(api): State<ApiState>) -> Result<Response, Problem> {
    let limit = api.read(|state| state.native_limit().to_string()).await?;
    Ok(respond::ok(&NativeTasks { limit })?)
}

async fn update(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Json(NativeTasks { limit }): Json<NativeTasks>,
) -> Result<Response, Problem> {
    let policy = NativePolicy::from_name(&limit).ok_or_else(|| {
        ApiError::bad_request(format!("unknown limit {limit:?}"))
            .hint("specify off, nonroot, or any")
    })?;
    let limit = policy.into();
    let op = Op::SetNativeLimit(SetNativeLimit { limit });
    api.propose(actor, op).await?;
    Ok(respond::empty(StatusCode::NO_CONTENT))
}
