//! Cluster networks, and the engine's built-in networks that tasks can attach to.
//!
//! A Docker Engine manager also lists its local networks. Waxseal nodes don't run containers and
//! have no local networks, so lists show only cluster networks and the [`predefined`] ones.

mod create;
mod json;
mod list;
pub(crate) mod predefined;

use std::sync::Arc;

use axum::{extract::State as AppState, response::Response};
use http::StatusCode;
use schemars::JsonSchema;
use serde::Serialize;
use waxseal_cluster::{
    Lookup, State,
    access::Scope,
    network_name,
    objects::{Network, RemoveNetwork, ServiceSpec, command::Op},
    shell_word,
};

use self::json::{Details, NetworkJson, STATUS_SINCE};
use crate::{
    cluster::LocalNodeState,
    http::{
        error::{ApiError, not_visible},
        extract::{Caller, Id, NamedVersion, Params, Visible},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
        version::ApiVersion,
    },
};

pub(crate) use self::{create::name_conflict, list::CompleteList};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/networks",
            Permission::ReadNetworks,
            doc("List the networks that tasks can use")
                .query(&["filters"])
                .lists::<NetworkJson>(),
            list::list,
        )
        .post(
            "/networks/create",
            Permission::Deploy,
            doc("Create a cluster network").creates::<create::CreatedJson>(),
            create::create,
        )
        .post(
            "/networks/prune",
            Permission::Admin,
            doc("Remove unused networks")
                .query(&["filters"])
                .returns::<PrunedJson>(),
            list::prune,
        )
        .get(
            "/networks/{id}",
            Permission::ReadNetworks,
            doc("Inspect a network")
                .query(&["scope", "verbose"])
                .returns::<NetworkJson>(),
            inspect,
        )
        .delete(
            "/networks/{id}",
            Permission::Deploy,
            doc("Remove an unused network").no_content(),
            remove,
        )
}

/// Finds a cluster network by ID, exact name, or ID prefix.
fn lookup_network(state: &State, scope: &Scope, input: &str) -> Result<Arc<Network>, ApiError> {
    match scope.find(state, input) {
        Lookup::Found(network) => Ok(network),
        Lookup::NotFound if *scope != Scope::All => Err(ApiError::new(
            StatusCode::NOT_FOUND,
            format!(
                "network {input} not found; to use a network outside your stack, ask an \
                 administrator to run `waxseal stack confine STACK --network {}`",
                shell_word(input)
            ),
        )),
        Lookup::NotFound => Err(not_visible::<Network>(state, scope, "network", input)),
        Lookup::Ambiguous(matches) => Err(ApiError::bad_request(format!(
            "{matches} matches found based on ID prefix: network {input} is ambiguous"
        ))),
    }
}

/// Replaces network names in a service spec with IDs.
///
/// # Errors
/// Returns 404 for an unknown network, or 400 for an ambiguous ID prefix.
pub(crate) fn resolve(
    state: &State,
    scope: &Scope,
    spec: &mut ServiceSpec,
) -> Result<(), ApiError> {
    let task = spec.task.as_mut();
    for asked in task.into_iter().flat_map(|task| &mut task.networks) {
        match predefined::find(&asked.target) {
            Some(network) => network.name.clone_into(&mut asked.target),
            None => lookup_network(state, scope, &asked.target)?
                .id
                .clone_into(&mut asked.target),
        }
    }
    Ok(())
}

/// Returns true on a manager. Other nodes don't have the cluster's networks.
fn has_networks(api: &ApiState) -> bool {
    let local = api.node.local();
    match local.state {
        LocalNodeState::Inactive | LocalNodeState::Error => false,
        LocalNodeState::Active => local.control_available,
        LocalNodeState::Pending | LocalNodeState::Locked => true,
    }
}

async fn inspect(
    AppState(api): AppState<ApiState>,
    Visible(visible): Visible,
    version: ApiVersion,
    NamedVersion(named): NamedVersion,
    Id(id): Id,
    params: Params,
) -> Result<Response, ApiError> {
    let is_verbose = params.flag("verbose")?;
    let scope = params.text("scope").to_owned();
    if let Some(network) = predefined::find(&id) {
        return predefined::inspect(&api, version, &scope, network).await;
    }
    if !["", "swarm"].contains(&scope.as_str()) || !has_networks(&api) {
        return Err(ApiError::not_found("network", &id));
    }
    // Without a version in the path, `version` is the engine's, which may be too old for `Status`.
    let has_status = version >= STATUS_SINCE || (is_verbose && named.is_none());
    let lookup = move |state: &State| {
        let network = lookup_network(state, &visible, &id)?;
        let details = Details::for_network(state, &network, is_verbose, has_status);
        Ok::<_, ApiError>(NetworkJson::from_network(&network, Some(details), version))
    };
    respond::ok(&api.read(lookup).await??)
}

async fn remove(
    AppState(api): AppState<ApiState>,
    Visible(visible): Visible,
    Caller(actor): Caller,
    Id(id): Id,
) -> Result<Response, ApiError> {
    if let Some(network) = predefined::find(&id) {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            format!(
                "{} is a pre-defined network and cannot be removed",
                network.name
            ),
        ));
    }
    if !has_networks(&api) {
        return Err(ApiError::not_found("network", &id));
    }
    let network = api
        .read(move |state| lookup_network(state, &visible, &id))
        .await??;
    let op = Op::RemoveNetwork(RemoveNetwork {
        network_id: network.id.clone(),
    });
    api.propose(actor, op).await?;
    Ok(respond::empty(StatusCode::NO_CONTENT))
}

/// `NetworksPruneReport`.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "NetworksPruned")]
struct PrunedJson {
    networks_deleted: Option<Vec<String>>,
}

/// Builds the prune report. The list is `null` if nothing was removed.
fn pruned(networks: &[Arc<Network>]) -> PrunedJson {
    let names = networks
        .iter()
        .map(|network| network_name(network).to_owned());
    PrunedJson {
        networks_deleted: (!networks.is_empty()).then(|| names.collect()),
    }
}
