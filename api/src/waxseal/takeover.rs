//! `/waxseal/v1/takeover`: moves a swarm from Docker's managers to Waxseal, and back.
//!
//! These routes don't read the cluster's state, so they also work while the node is inactive,
//! pending, or locked.

use axum::{body::Body, extract::State, response::Response};
use http::{Request, StatusCode};
use waxseal_api_types::{
    backup::Restored,
    takeover::{
        CancelRequest, FinishRequest, Finished, ImportOptions, RecoverRequest, RunRequest,
        TakeoverPlan, TakeoverStatus,
    },
};

use super::backup::{file_key, split_options, start_cluster};
use crate::{
    cluster::{RestoreRequest, RestoreSource, StockManager, dry_run},
    http::{
        error::Problem,
        extract::{Caller, Json, Params},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/waxseal/v1/takeover",
            Permission::Admin,
            doc("Show the progress of a takeover or of the way back").returns::<TakeoverStatus>(),
            status,
        )
        .get(
            "/waxseal/v1/takeover/check",
            Permission::Admin,
            doc("Show what taking over this host's Docker swarm would do")
                .returns::<TakeoverPlan>(),
            check,
        )
        .post(
            "/waxseal/v1/takeover/run",
            Permission::Audited("takeover.run"),
            doc("Start or resume the takeover on this host").accepts(),
            run,
        )
        .get(
            "/waxseal/v1/takeover/back",
            Permission::Admin,
            doc("Show what giving the swarm back to Docker would do").returns::<TakeoverPlan>(),
            check_back,
        )
        .post(
            "/waxseal/v1/takeover/back",
            Permission::Audited("takeover.back"),
            doc("Confirm on this host that the swarm goes back to Docker")
                .dry_run()
                .accepts(),
            back,
        )
        .post(
            "/waxseal/v1/takeover/cancel",
            Permission::Audited("takeover.cancel"),
            doc("Withdraw from a move that is waiting for other managers").empty(),
            cancel,
        )
        .get(
            "/waxseal/v1/takeover/recover",
            Permission::Admin,
            doc("Check whether a move can continue without these managers")
                .query(&["lost"])
                .returns::<TakeoverPlan>(),
            check_recover,
        )
        .post(
            "/waxseal/v1/takeover/recover",
            Permission::Audited("takeover.recover"),
            doc("Continue a move without managers whose hosts are lost").empty(),
            recover,
        )
        .post(
            "/waxseal/v1/takeover/finish",
            Permission::Audited("takeover.finish"),
            doc("Close the way back to Docker")
                .dry_run()
                .returns::<Finished>(),
            finish,
        )
        .post(
            "/waxseal/v1/takeover/import",
            Permission::Audited("takeover.import"),
            doc("Start a cluster from a stopped Docker manager's state")
                .dry_run()
                .returns::<Restored>(),
            import,
        )
}

async fn status(State(api): State<ApiState>) -> Result<Response, Problem> {
    let status = api.takeover.status().await?;
    Ok(respond::ok(&status)?)
}

async fn check(State(api): State<ApiState>) -> Result<Response, Problem> {
    let plan = api.takeover.check().await?;
    Ok(respond::ok(&plan)?)
}

async fn run(
    State(api): State<ApiState>,
    Json(body): Json<RunRequest>,
) -> Result<Response, Problem> {
    api.takeover.run(body).await?;
    Ok(respond::empty(StatusCode::ACCEPTED))
}

async fn check_back(State(api): State<ApiState>) -> Result<Response, Problem> {
    let plan = api.takeover.check_back().await?;
    Ok(respond::ok(&plan)?)
}

async fn back(State(api): State<ApiState>, Caller(actor): Caller) -> Result<Response, Problem> {
    let op = api.takeover.confirmation().await?;
    api.propose(actor, op).await?;
    Ok(respond::empty(StatusCode::ACCEPTED))
}

async fn cancel(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Json(body): Json<CancelRequest>,
) -> Result<Response, Problem> {
    api.takeover.cancel(actor, body).await?;
    Ok(respond::empty(StatusCode::OK))
}

async fn check_recover(State(api): State<ApiState>, params: Params) -> Result<Response, Problem> {
    let lost = params.all("lost").map(str::to_owned).collect();
    let plan = api.takeover.check_recover(lost).await?;
    Ok(respond::ok(&plan)?)
}

async fn recover(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Json(body): Json<RecoverRequest>,
) -> Result<Response, Problem> {
    api.takeover.recover(actor, body).await?;
    Ok(respond::empty(StatusCode::OK))
}

async fn finish(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Json(body): Json<FinishRequest>,
) -> Result<Response, Problem> {
    let (finished, op) = api.takeover.plan_finish(&body).await?;
    if let Some(op) = op {
        api.propose(actor, op).await?;
    }
    if body.wipe && !dry_run::is_active() {
        api.takeover.wipe().await?;
    }
    Ok(respond::ok(&finished)?)
}

async fn import(State(api): State<ApiState>, request: Request<Body>) -> Result<Response, Problem> {
    let (options, content): (ImportOptions, _) = split_options(request).await?;
    let request = RestoreRequest {
        listen_addr: options.listen_addr,
        advertise_addr: options.advertise_addr,
        source: RestoreSource::Stock(StockManager {
            node_id: options.node_id,
            certificate: options.certificate,
            data_path_addr: options.data_path_addr,
        }),
        file_key: file_key(&options.file_key)?,
        content,
    };
    if dry_run::is_active() {
        api.node.check_restore(request).await?;
        return Ok(respond::ok(&Restored::default())?);
    }
    start_cluster(&api, request).await
}
