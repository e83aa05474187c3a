//! `POST /waxseal/v1/nodes/{id}/adopt`: makes a Docker Engine that joined as a separate node use
//! the Waxseal daemon on its host as its manager, without stopping its containers.

use axum::{extract::State, response::Response};
use waxseal_api_types::nodes::EngineHost;
use waxseal_cluster::objects::{MoveEngine, command::Op};

use crate::http::{
    error::{ApiError, Problem},
    extract::{Caller, Id},
    respond,
    routes::{Permission, Routes, doc},
    state::ApiState,
};

pub(crate) fn routes() -> Routes {
    Routes::new().post(
        "/waxseal/v1/nodes/{id}/adopt",
        Permission::Admin,
        doc("Move a Docker Engine behind its host's daemon").returns::<EngineHost>(),
        adopt,
    )
}

async fn adopt(
    State(api): State<ApiState>,
    Id(id): Id,
    Caller(actor): Caller,
) -> Result<Response, Problem> {
    let engine = api
        .find("node", &id, |state, id| state.find_node(id))
        .await?;
    let node_id = engine.id.clone();
    let host = api.read(move |state| {
        let host = state.host_of_engine(&engine);
        host.map(|host| (state.adoption_warnings(&engine, &host), host))
    });
    let (warnings, host) = host.await?.map_err(ApiError::from)?;
    let op = Op::MoveEngine(MoveEngine {
        node_id,
        host_node_id: host.id.clone(),
    });
    api.propose(actor, op).await?;
    Ok(respond::ok(&EngineHost {
        node_id: host.id.clone(),
        warnings,
    })?)
}
