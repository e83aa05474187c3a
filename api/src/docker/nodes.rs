//! Node routes.

use std::sync::Arc;

use axum::{extract::State, response::Response};
use http::StatusCode;
use waxseal_api_types::docker;
use waxseal_cluster::{
    State as ClusterState, date_time, hostname,
    objects::{self, Membership, NodeRole, RemoveNode, UpdateNode, command::Op},
    timestamp,
};

use crate::{
    cluster::dry_run,
    health::status_message,
    http::{
        error::{ApiError, found},
        extract::{Caller, Id, Json, Params},
        filters::Filters,
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    json::{
        enums::SharedEnum,
        node::{NodeSpec, node_json},
    },
};

const KIND: &str = "node";
const FILTERS: &[&str] = &["id", "name", "label", "node.label", "role", "membership"];
/// How long to ban a removed node that has no recorded certificate. The ban must outlast any
/// certificate that was being issued when the node was removed.
const UNCERTIFIED_BAN: time::Duration = time::Duration::days(91);

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/nodes",
            Permission::ReadNodes,
            doc("List nodes")
                .query(&["filters"])
                .lists::<docker::Node>(),
            list,
        )
        .get(
            "/nodes/{id}",
            Permission::ReadNodes,
            doc("Inspect a node").dry_run().returns::<docker::Node>(),
            inspect,
        )
        .delete(
            "/nodes/{id}",
            Permission::Admin,
            doc("Remove a node").dry_run().query(&["force"]).empty(),
            remove,
        )
        .post(
            "/nodes/{id}/update",
            Permission::Admin,
            doc("Update a node").dry_run().query(&["version"]).empty(),
            update,
        )
}

async fn list(State(api): State<ApiState>, params: Params) -> Result<Response, ApiError> {
    let filters = params.filters(FILTERS)?;
    check_filter_values(&filters)?;
    let now = timestamp(api.node.now());
    let nodes = api
        .read(move |state| {
            let shown = state.nodes().filter(|node| passes(&filters, node));
            shown
                .map(|node| (Arc::clone(node), status_message(state, node, &now)))
                .collect::<Vec<_>>()
        })
        .await?;
    respond::list(
        nodes
            .iter()
            .map(|(node, standing)| node_json(node, standing.as_deref())),
    )
}

/// Rejects invalid `role` and `membership` filter values.
fn check_filter_values(filters: &Filters) -> Result<(), ApiError> {
    let allowed: [(&str, &[&str]); 2] = [
        ("role", &["manager", "worker"]),
        ("membership", &["accepted", "pending"]),
    ];
    for (key, words) in allowed {
        let mut values = filters.values(key).iter();
        let is_word = |value: &str| words.iter().any(|word| word.eq_ignore_ascii_case(value));
        if let Some(value) = values.find(|value| !value.is_empty() && !is_word(value)) {
            return Err(ApiError::internal(format!(
                "Invalid {key} filter: '{value}'"
            )));
        }
    }
    Ok(())
}

fn passes(filters: &Filters, node: &objects::Node) -> bool {
    let membership = match node.spec.as_ref().map(objects::NodeSpec::membership) {
        Some(Membership::Pending) => "pending",
        Some(Membership::Accepted) | None => "accepted",
    };
    filters.prefix("id", &node.id)
        && filters.prefix("name", hostname(node))
        && filters.stored_labels("label", &node.description().engine().labels)
        && filters.stored_labels("node.label", &node.spec().annotations().labels)
        && filters.word("role", node.role().to_json().as_str())
        && filters.word("membership", membership)
}

async fn inspect(State(api): State<ApiState>, Id(id): Id) -> Result<Response, ApiError> {
    let node = api.find(KIND, &id, |state, id| state.find_node(id)).await?;
    let now = timestamp(api.node.now());
    let standing = api.read(|state| status_message(state, &node, &now)).await?;
    respond::ok(&node_json(&node, standing.as_deref()))
}

async fn update(
    State(api): State<ApiState>,
    Id(id): Id,
    params: Params,
    Caller(actor): Caller,
    Json(spec): Json<NodeSpec>,
) -> Result<Response, ApiError> {
    let read = params.version(KIND)?;
    let lookup = api.read(|state| state.find_node(&id)).await?;
    let mut spec = spec.into_object()?;
    let node = found(lookup, KIND, &id)?;
    spec.membership = node.spec().membership;
    let is_promotion = spec.desired_role() == NodeRole::Manager
        && node
            .spec
            .as_ref()
            .is_some_and(|old| old.desired_role() == NodeRole::Worker);
    if is_promotion {
        crate::health::check_promotion(&*api.store, &node).await?;
    }
    let op = |expected_version| {
        Op::UpdateNode(UpdateNode {
            node_id: node.id.clone(),
            expected_version,
            spec: Some(spec.clone()),
            ..UpdateNode::default()
        })
    };
    let current = |state: &ClusterState, read| state.node_version_to_replace(&node.id, read);
    api.replace_spec(actor, read, current, op).await?;
    if is_promotion && !dry_run::is_active() {
        api.node
            .wait_until_unlockable(Some(node.id.clone()))
            .await?;
    }
    Ok(respond::empty(StatusCode::OK))
}

async fn remove(
    State(api): State<ApiState>,
    Id(id): Id,
    params: Params,
    Caller(actor): Caller,
) -> Result<Response, ApiError> {
    let node = api.find(KIND, &id, |state, id| state.find_node(id)).await?;
    // Use the timestamp of the last Raft command, because this host's clock may be wrong.
    let recorded = api.read(|state| state.last_time().copied()).await?;
    let recorded = recorded.as_ref().and_then(date_time);
    let ban_expires_at = node.certified_until.unwrap_or_else(|| {
        let now = recorded.unwrap_or_else(|| api.node.now());
        timestamp(now + UNCERTIFIED_BAN)
    });
    let op = Op::RemoveNode(RemoveNode {
        node_id: node.id.clone(),
        force: params.lenient_bool("force"),
        ban_expires_at: Some(ban_expires_at),
        is_failed_join: false,
    });
    api.propose(actor, op).await?;
    Ok(respond::empty(StatusCode::OK))
}
