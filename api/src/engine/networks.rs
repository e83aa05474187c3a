//! Serves cluster networks and engine networks under the same paths.
//!
//! A cluster network that is in use on this host also exists in the engine, with the same ID. The
//! engine keeps its copy until the last container stops, which can be after the network was
//! removed. These leftover copies are hidden, so that the name can be reused immediately.

mod find;

use std::{collections::HashSet, sync::Arc, time::Duration};

use axum::{
    body::to_bytes,
    extract::{Path, Request, State},
    response::{IntoResponse, Response},
};
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::timeout;

use self::find::{Network, Purpose, SWARM, find};
use super::{
    CombinedApi,
    client::{EngineUnreachable, IfDown},
    json::{BufferedJson, list_of, list_or_null, take_list},
    request_head::RequestHead,
};
use crate::{
    docker::networks::{CompleteList, name_conflict},
    http::{error::ApiError, extract::Params, respond, state::MAX_BODY_BYTES},
    json::{
        address::address,
        decode::{TrailingBytes, decode},
    },
};

/// The scope of the engine's own networks.
const LOCAL: &str = "local";
/// The driver for networks that span hosts.
const OVERLAY: &str = "overlay";
/// Lists only cluster networks, using the filter `{"scope":["swarm"]}`.
const CLUSTER_NETWORKS_PATH: &str = "/networks?filters=%7B%22scope%22:[%22swarm%22]%7D";
/// Timeout for listing cluster networks. Without a leader, the list contains only the engine's
/// networks, which is enough for this host's containers.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(2);
/// Part of the engine's error when it rejects a network whose plugin driver spans hosts.
const MULTI_HOST: &str = "multi-host network";

/// Length of the IDs that `docker network ls` prints. Shorter input could just as well be a name.
const SHORT_ID_LENGTH: usize = 12;

struct Networks {
    /// `None` on a worker, and on a manager that can't read the cluster's state.
    cluster: Option<Vec<Network>>,
    engine: Result<Vec<Network>, EngineUnreachable>,
}

/// The network that a client's name or ID resolved to.
struct ResolvedNetwork {
    id: String,
    is_in_cluster: bool,
    is_in_engine: bool,
    /// False if the input matched as a short ID prefix but could also be a network's name.
    is_certain: bool,
}

impl CombinedApi {
    /// Lists the cluster networks that match the request, or `None` if they are unavailable.
    async fn cluster_networks(&self, head: &RequestHead) -> Result<Option<Vec<Value>>, Response> {
        let response = timeout(CLUSTER_TIMEOUT, self.swarm.respond(head.request()));
        let Ok(response) = response.await else {
            return Ok(None);
        };
        let is_complete = response.extensions().get::<CompleteList>().is_some();
        let mut networks = list_of(BufferedJson::read(response).await?.value);
        // Drop Waxseal's stand-ins for `host`, `none`, and `bridge`; the engine lists the real
        // ones.
        networks.retain(|network| network["Scope"] == SWARM);
        Ok(is_complete.then_some(networks))
    }

    async fn all_networks(&self, head: &RequestHead) -> Result<Networks, Response> {
        let (of_cluster, of_engine) = (head.get(CLUSTER_NETWORKS_PATH), head.get("/networks"));
        let (cluster, engine) = tokio::join!(
            self.cluster_networks(&of_cluster),
            self.query_engine(&of_engine)
        );
        Ok(Networks {
            cluster: cluster?.map(parse_networks),
            engine: match engine {
                Ok(response) => Ok(parse_networks(list_of(
                    BufferedJson::read(response).await?.value,
                ))),
                Err(error) => Err(error),
            },
        })
    }
}

impl Networks {
    fn find(&self, input: &str, purpose: Purpose<'_>) -> Result<ResolvedNetwork, ApiError> {
        let cluster = self.cluster.as_deref().unwrap_or_default();
        let has = |networks: &[Network], id: &str| networks.iter().any(|other| other.id == id);
        let is_leftover = |network: &Network| {
            self.cluster.is_some() && network.scope == SWARM && !has(cluster, &network.id)
        };
        let engine = self.engine.iter().flatten();
        // Containers refer to a leftover copy by its full ID.
        let engine = engine.filter(|network| network.id == input || !is_leftover(network));
        let engine: Vec<Network> = engine.cloned().collect();
        let found = find(&engine, cluster, input, purpose).map_err(|error| match &self.engine {
            // The network may exist in the unreachable engine.
            Err(no_response) if error.status == StatusCode::NOT_FOUND => no_response.clone().into(),
            _ => error,
        })?;
        Ok(ResolvedNetwork {
            id: found.id.clone(),
            is_in_cluster: has(cluster, &found.id),
            is_in_engine: has(&engine, &found.id),
            is_certain: found.name == input || input.len() >= SHORT_ID_LENGTH,
        })
    }
}

fn parse_networks(networks: Vec<Value>) -> Vec<Network> {
    let networks = networks.into_iter().map(serde_json::from_value);
    networks.filter_map(Result::ok).collect()
}

/// Lists the cluster networks, followed by the networks that only the engine has.
pub(super) async fn list(
    State(api): State<Arc<CombinedApi>>,
    head: RequestHead,
) -> Result<Response, Response> {
    let mut networks = api.cluster_networks(&head).await?.unwrap_or_default();
    let Ok(engine) = api.query_engine(&head).await else {
        return Ok(respond::list(networks).into_response());
    };
    let mut response = BufferedJson::read(engine).await?;
    let id = |network: &Value| network["Id"].as_str().unwrap_or_default().to_owned();
    let known: HashSet<String> = networks.iter().map(id).collect();
    let mut of_engine = list_of(response.value.take());
    of_engine.retain(|network| !known.contains(&id(network)));
    // A filter can match a cluster network and the engine's copy differently, so detect leftover
    // copies without the filter.
    if of_engine.iter().any(|network| network["Scope"] == SWARM)
        && let Some(all) = api
            .cluster_networks(&head.get(CLUSTER_NETWORKS_PATH))
            .await?
    {
        let existing: HashSet<String> = all.iter().map(id).collect();
        of_engine.retain(|network| network["Scope"] != SWARM || existing.contains(&id(network)));
    }
    networks.append(&mut of_engine);
    response.value = networks.into();
    Ok(response.into_response())
}

/// Inspects a network. If it is in use on this host, the engine responds and adds its containers.
pub(super) async fn inspect(
    State(api): State<Arc<CombinedApi>>,
    head: RequestHead,
    Path(input): Path<String>,
    params: Params,
) -> Result<Response, Response> {
    let scope = params.text("scope");
    // Clients send this request before attaching a service, which doesn't need the engine. The
    // predefined networks exist in both scopes.
    if scope == SWARM && !params.lenient_bool("verbose") {
        let response = api.swarm.respond(head.request()).await;
        if response.status() != StatusCode::NOT_FOUND {
            return Ok(response);
        }
    }
    let networks = api.all_networks(&head).await?;
    let named = networks.find(&input, Purpose::Inspect { scope });
    let named = named.map_err(ApiError::into_response)?;
    let head = head.with_path(&format!("/networks/{}", named.id));
    if !named.is_in_engine {
        return Ok(api.swarm.respond(head.request()).await);
    }
    let response = api.pass(head.request()).await.into_response();
    if !named.is_in_cluster && !params.lenient_bool("verbose") {
        return Ok(response);
    }
    let mut response = BufferedJson::read(response).await?;
    // Before version 29, the engine reports a missing virtual IP as `<nil>`.
    if let Some(Value::Object(services)) = response.value.get_mut("Services") {
        for vip in services.values_mut().filter_map(|it| it.get_mut("VIP")) {
            *vip = address(vip.as_str().unwrap_or_default()).into();
        }
    }
    // Only the managers track how many addresses are in use.
    if named.is_in_cluster
        && let Ok(swarm) = timeout(CLUSTER_TIMEOUT, api.swarm.respond(head.request())).await
        && let Ok(mut swarm) = BufferedJson::read(swarm).await
        && let Some(status) = swarm.value.get_mut("Status")
        && let Value::Object(fields) = &mut response.value
    {
        fields.insert("Status".to_owned(), status.take());
    }
    Ok(response.into_response())
}

/// Removes a network. A short ID prefix is accepted only if no network could have that name.
pub(super) async fn remove(
    State(api): State<Arc<CombinedApi>>,
    head: RequestHead,
    Path(input): Path<String>,
) -> Result<Response, Response> {
    let networks = api.all_networks(&head).await?;
    let named = networks.find(&input, Purpose::Remove);
    if let (Ok(named), Err(no_response)) = (&named, &networks.engine)
        && !named.is_certain
    {
        return Err(ApiError::from(no_response.clone()).into_response());
    }
    if networks.cluster.is_none() && !named.as_ref().is_ok_and(|named| named.is_certain) {
        // The cluster's networks couldn't be listed, so look up this one. A worker returns 404. A
        // manager that was only slow finds the network; otherwise, it returns an error.
        let probe = head.get(&format!("{}?scope={SWARM}", head.path()));
        match BufferedJson::read(api.swarm.respond(probe.request()).await).await {
            Ok(found) if found.value["Name"] == input || found.value["Id"] == input => {
                return Ok(api.swarm.respond(head.request()).await);
            }
            Err(error) if error.status().is_server_error() => return Err(error),
            _ => {}
        }
    }
    let named = named.map_err(ApiError::into_response)?;
    let request = head.with_path(&format!("/networks/{}", named.id)).request();
    if named.is_in_cluster {
        Ok(api.swarm.respond(request).await)
    } else {
        Ok(api.pass(request).await.into_response())
    }
}

/// The request fields that decide whether the cluster or the engine creates a network.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct CreateRouting {
    name: String,
    driver: String,
    scope: String,
    ingress: bool,
}

/// Creates multi-host and service networks in the cluster, and all others in the engine.
pub(super) async fn create(
    State(api): State<Arc<CombinedApi>>,
    head: RequestHead,
    request: Request,
) -> Result<Response, Response> {
    let body = to_bytes(request.into_body(), MAX_BODY_BYTES).await;
    let body = body.map_err(|error| ApiError::bad_request(error.to_string()).into_response())?;
    // Let the engine reject a malformed body.
    let wanted = decode::<CreateRouting>(&body, TrailingBytes::Ignored).unwrap_or_default();
    let is_taken = |networks: Vec<Value>, scope: &str| {
        let mut networks = parse_networks(networks).into_iter();
        networks.any(|network| network.name == wanted.name && network.scope == scope)
    };
    if wanted.driver == OVERLAY || wanted.scope == SWARM || wanted.ingress {
        let of_engine = head.get("/networks");
        if let Ok(response) = api.query_engine(&of_engine).await
            && is_taken(list_of(BufferedJson::read(response).await?.value), LOCAL)
        {
            return Err(name_conflict(&wanted.name).into_response());
        }
        return Ok(api.swarm.respond(head.with_body(body)).await);
    }
    let of_cluster = api
        .cluster_networks(&head.get(CLUSTER_NETWORKS_PATH))
        .await?;
    if is_taken(of_cluster.unwrap_or_default(), SWARM) {
        return Err(name_conflict(&wanted.name).into_response());
    }
    let response = api.pass(head.with_body(body.clone())).await;
    let response = response.map_err(ApiError::into_response)?;
    if response.status() != StatusCode::FORBIDDEN {
        return Ok(response);
    }
    // Only the engine can determine whether a plugin driver's networks span hosts.
    let (parts, text) = response.into_parts();
    let text = to_bytes(text, MAX_BODY_BYTES).await.unwrap_or_default();
    if String::from_utf8_lossy(&text).contains(MULTI_HOST) {
        Ok(api.swarm.respond(head.with_body(body)).await)
    } else {
        Ok(Response::from_parts(parts, text.into()))
    }
}

/// Removes unused networks from both the cluster and the engine.
pub(super) async fn prune(
    State(api): State<Arc<CombinedApi>>,
    head: RequestHead,
) -> Result<Response, Response> {
    const REMOVED: &str = "NetworksDeleted";
    let mut swarm = BufferedJson::read(api.swarm.respond(head.request()).await).await?;
    // Don't use a timeout: removing many networks is slow, and a timeout would cancel it.
    let pruning = api.facts.send(&api.engine, head.request(), IfDown::Fail);
    let Ok((engine, _connection)) = pruning.await else {
        return Ok(swarm.into_response());
    };
    let mut removed = take_list(&mut swarm.value, REMOVED);
    let mut engine = match BufferedJson::read(engine).await {
        Ok(engine) => engine,
        Err(error) if removed.is_empty() => return Err(error),
        Err(error) => return Err(partly_pruned(&removed, error).await.into_response()),
    };
    removed.extend(take_list(&mut engine.value, REMOVED));
    engine.value = json!({ REMOVED: list_or_null(removed) });
    Ok(engine.into_response())
}

/// Builds the error for a prune that removed cluster networks but failed in the engine.
async fn partly_pruned(removed: &[Value], error: Response) -> ApiError {
    let status = error.status();
    let body = to_bytes(error.into_body(), MAX_BODY_BYTES).await;
    let body: Value = serde_json::from_slice(&body.unwrap_or_default()).unwrap_or_default();
    let names: Vec<_> = removed.iter().filter_map(Value::as_str).collect();
    let text = format!(
        "the cluster's unused networks were removed ({}), but the Docker Engine didn't prune its \
         own: {}",
        names.join(", "),
        body["message"].as_str().unwrap_or(status.as_str())
    );
    ApiError::new(status, text)
}
