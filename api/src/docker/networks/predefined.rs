//! The engine's built-in networks that tasks can attach to.
//!
//! As in Docker Engine, each network exists in two scopes. Lists show the local scope, and the CLI
//! looks up the swarm scope before it attaches a service. Unlike in Docker Engine, the name is also
//! the ID. Cluster objects refer to these networks by name, so a client that sends back the ID it
//! looked up (as the CLI does) ends up sending the name.

use axum::response::Response;

use super::json::NetworkJson;
use crate::{
    http::{error::ApiError, respond, state::ApiState, version::ApiVersion},
    json::common::Time,
};

/// The scope in which services are attached.
const SWARM: &str = "swarm";
/// The scope in which predefined networks are listed.
pub(super) const LOCAL: &str = "local";

/// A built-in network that always exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Predefined {
    /// The name, which is also the ID.
    pub(crate) name: &'static str,
    pub(crate) driver: &'static str,
}

pub(super) const PREDEFINED: [Predefined; 3] = [
    Predefined {
        name: "host",
        driver: "host",
    },
    Predefined {
        name: "none",
        driver: "null",
    },
    Predefined {
        name: "bridge",
        driver: "bridge",
    },
];

/// Finds a predefined network by name or ID.
pub(crate) fn find(input: &str) -> Option<Predefined> {
    PREDEFINED.into_iter().find(|network| network.name == input)
}

/// Returns the cluster's creation time, which predefined networks report as their own.
pub(super) async fn created(api: &ApiState) -> Result<Time, ApiError> {
    let created = api.store.read(|state| {
        let cluster = state.cluster();
        Time::from_timestamp(cluster.and_then(|cluster| cluster.meta().created_at.as_ref()))
    });
    Ok(created.await?)
}

/// Inspects a predefined network, defaulting to the local scope.
pub(super) async fn inspect(
    api: &ApiState,
    version: ApiVersion,
    scope: &str,
    network: Predefined,
) -> Result<Response, ApiError> {
    let (scope, created) = match scope {
        "" | LOCAL => (LOCAL, created(api).await.unwrap_or_default()),
        // If a manager can't read the state, "not found" would hide the reason.
        SWARM if super::has_networks(api) => (SWARM, created(api).await?),
        _ => return Err(ApiError::not_found("network", network.name)),
    };
    respond::ok(&NetworkJson::predefined(network, scope, created, version))
}
