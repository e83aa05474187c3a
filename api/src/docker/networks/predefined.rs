//! The engine's own networks that tasks can be attached to.
//!
//! As in an engine, each exists twice: in the local scope, which lists show, and in the swarm
//! scope, which the CLI asks for before it attaches a service. An engine gives a network an id apart
//! from its name. Here the name is also the id, since the objects refer to these networks by name,
//! and a client that sends back what it looked up (the CLI does) sends the name.

use axum::response::Response;

use super::json::NetworkJson;
use crate::{
    http::{error::ApiError, respond, shared::Shared, version::ApiVersion},
    json::common::Time,
};

/// The scope in which services are attached.
const SWARM: &str = "swarm";
/// The scope that networks are listed with.
pub(super) const LOCAL: &str = "local";

/// A network that exists without having been created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Predefined {
    /// The name, which is also the id.
    pub(crate) name: &'static str,
    /// Its driver.
    pub(crate) driver: &'static str,
}

/// The node's own network, no network, and the engine's default network.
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

/// The network with this name or id.
pub(crate) fn find(input: &str) -> Option<Predefined> {
    PREDEFINED.into_iter().find(|network| network.name == input)
}

/// The creation time of the cluster, which is also that of its predefined networks; `None` if it is
/// not known.
pub(super) async fn created(api: &Shared) -> Option<Time> {
    let created = api.store.read(|state| {
        let meta = state.cluster().and_then(|cluster| cluster.meta.as_ref());
        Time::of(meta.and_then(|meta| meta.created_at.as_ref()))
    });
    created.await.ok()
}

/// A network is in both scopes, and the local one comes first.
pub(super) async fn inspect(
    api: &Shared,
    version: ApiVersion,
    scope: &str,
    network: Predefined,
) -> Result<Response, ApiError> {
    let created = created(api).await;
    let scope = match scope {
        "" | LOCAL => Some(LOCAL),
        SWARM => created.is_some().then_some(SWARM),
        _ => None,
    };
    let scope = scope.ok_or_else(|| ApiError::not_found("network", network.name))?;
    let created = created.unwrap_or_default();
    respond::ok(&NetworkJson::predefined(network, scope, created, version))
}
