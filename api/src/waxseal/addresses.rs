//! `/waxseal/v1/addresses`: the addresses of the node that serves the request.

use axum::{extract::State, response::Response};
use waxseal_api_types::addresses::{AddressRequest, NodeAddresses};

use crate::{
    cluster::dry_run,
    http::{
        error::Problem,
        extract::Json,
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/waxseal/v1/addresses",
            Permission::Admin,
            doc("Show this node's addresses").returns::<NodeAddresses>(),
            show,
        )
        .post(
            "/waxseal/v1/addresses",
            Permission::Audited("node.address"),
            doc("Change this node's addresses")
                .dry_run()
                .returns::<NodeAddresses>(),
            change,
        )
}

async fn show(State(api): State<ApiState>) -> Result<Response, Problem> {
    Ok(respond::ok(&api.node.addresses()?)?)
}

async fn change(
    State(api): State<ApiState>,
    Json(mut body): Json<AddressRequest>,
) -> Result<Response, Problem> {
    body.dry_run |= dry_run::is_active();
    let changed = api.node.change_addresses(body).await?;
    Ok(respond::ok(&changed)?)
}
