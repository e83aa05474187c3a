//! Networks of the cluster and of the engine, under the same paths.
//!
//! A network of the cluster that is in use on this host is in the engine as well, with the same id.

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

use self::find::{Network, find};
use super::{WholeApi, client::IfDown, json::JsonAnswer, question::Question};
use crate::{
    docker::networks::taken,
    http::{
        error::ApiError,
        extract::{MAX_BODY_BYTES, Params},
        respond,
    },
    json::decode::{Rest, decode},
};

/// The scope of the cluster's networks.
const SWARM: &str = "swarm";
/// The scope of the engine's own.
const LOCAL: &str = "local";
/// The driver of networks that span hosts.
const OVERLAY: &str = "overlay";
/// The cluster's networks alone: the filter is `{"scope":["swarm"]}`.
const OF_CLUSTER: &str = "/networks?filters=%7B%22scope%22:[%22swarm%22]%7D";
/// Timeout for the cluster's networks in a list. Without a leader the list has the engine's networks
/// only, which is enough for containers of this host.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(2);
/// A part of an engine's refusal of a network whose driver, a plugin's, spans hosts.
const MULTI_HOST: &str = "multi-host network";

/// A network that a client named.
struct Named {
    id: String,
    is_in_cluster: bool,
    is_in_engine: bool,
}

impl WholeApi {
    /// The cluster's networks, as the question asks for them.
    async fn cluster_networks(&self, question: &Question) -> Result<Vec<Value>, Response> {
        let answer = timeout(CLUSTER_TIMEOUT, self.swarm.answer(question.request()));
        let Ok(answer) = answer.await else {
            return Ok(Vec::new());
        };
        let mut networks = list_of(JsonAnswer::read(answer).await?.value);
        // The others stand for an engine's own, which is here.
        networks.retain(|network| network["Scope"] == SWARM);
        Ok(networks)
    }

    async fn find_network(
        &self,
        question: &Question,
        input: &str,
        scope: &str,
    ) -> Result<Named, Response> {
        let (of_cluster, of_engine) = (question.get(OF_CLUSTER), question.get("/networks"));
        let (cluster, engine) = tokio::join!(
            self.cluster_networks(&of_cluster),
            self.ask_engine(&of_engine)
        );
        let cluster = identified(cluster?);
        let (engine, no_answer) = match engine {
            Ok(answer) => (list_of(JsonAnswer::read(answer).await?.value), None),
            Err(error) => (Vec::new(), Some(error)),
        };
        let engine = identified(engine);
        let found = find(&engine, &cluster, input, scope).map_err(|error| match no_answer {
            // It may be one of the engine's.
            Some(no_answer) if error.status == StatusCode::NOT_FOUND => no_answer.into(),
            _ => error,
        });
        let id = found.map_err(ApiError::into_response)?.id.clone();
        let is_in = |networks: &[Network]| networks.iter().any(|network| network.id == id);
        Ok(Named {
            is_in_cluster: is_in(&cluster),
            is_in_engine: is_in(&engine),
            id,
        })
    }
}

fn list_of(value: Value) -> Vec<Value> {
    match value {
        Value::Array(networks) => networks,
        _ => Vec::new(),
    }
}

fn identified(networks: Vec<Value>) -> Vec<Network> {
    let networks = networks.into_iter().map(serde_json::from_value);
    networks.filter_map(Result::ok).collect()
}

/// The cluster's networks, then those that only the engine has.
pub(super) async fn list(
    State(api): State<Arc<WholeApi>>,
    question: Question,
) -> Result<Response, Response> {
    let mut networks = api.cluster_networks(&question).await?;
    let Ok(engine) = api.ask_engine(&question).await else {
        return Ok(respond::list(networks).into_response());
    };
    let mut answer = JsonAnswer::read(engine).await?;
    let id = |network: &Value| network["Id"].as_str().unwrap_or_default().to_owned();
    let known: HashSet<String> = networks.iter().map(id).collect();
    let of_engine = list_of(answer.value.take()).into_iter();
    networks.extend(of_engine.filter(|network| !known.contains(&id(network))));
    answer.value = networks.into();
    Ok(answer.into_response())
}

/// A network that is in use on this host is described by the engine, which knows its containers.
pub(super) async fn inspect(
    State(api): State<Arc<WholeApi>>,
    question: Question,
    Path(input): Path<String>,
    params: Params,
) -> Result<Response, Response> {
    let scope = params.text("scope");
    // Clients ask so before they attach a service, which needs no engine. The predefined networks
    // are in both scopes.
    if scope == SWARM && !params.loose("verbose") {
        let answer = api.swarm.answer(question.request()).await;
        if answer.status() != StatusCode::NOT_FOUND {
            return Ok(answer);
        }
    }
    let named = api.find_network(&question, &input, scope).await?;
    let request = question
        .with_path(&format!("/networks/{}", named.id))
        .request();
    match named.is_in_engine {
        true => Ok(api.pass(request).await.into_response()),
        false => Ok(api.swarm.answer(request).await),
    }
}

pub(super) async fn remove(
    State(api): State<Arc<WholeApi>>,
    question: Question,
    Path(input): Path<String>,
) -> Result<Response, Response> {
    let named = api.find_network(&question, &input, "").await?;
    let request = question
        .with_path(&format!("/networks/{}", named.id))
        .request();
    match named.is_in_cluster {
        true => Ok(api.swarm.answer(request).await),
        false => Ok(api.pass(request).await.into_response()),
    }
}

/// What decides about who creates a network.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Wanted {
    name: String,
    driver: String,
    scope: String,
    ingress: bool,
}

/// The cluster creates networks that span hosts or are for services, the engine all others.
pub(super) async fn create(
    State(api): State<Arc<WholeApi>>,
    question: Question,
    request: Request,
) -> Result<Response, Response> {
    let body = to_bytes(request.into_body(), MAX_BODY_BYTES).await;
    let body = body.map_err(|error| ApiError::bad_request(error.to_string()).into_response())?;
    // What cannot be read is refused by the engine.
    let wanted = decode::<Wanted>(&body, Rest::Ignored).unwrap_or_default();
    let is_taken = |networks: Vec<Value>, scope: &str| {
        let mut networks = identified(networks).into_iter();
        networks.any(|network| network.name == wanted.name && network.scope == scope)
    };
    if wanted.driver == OVERLAY || wanted.scope == SWARM || wanted.ingress {
        let of_engine = question.get("/networks");
        if let Ok(answer) = api.ask_engine(&of_engine).await
            && is_taken(list_of(JsonAnswer::read(answer).await?.value), LOCAL)
        {
            return Err(taken(&wanted.name).into_response());
        }
        return Ok(api.swarm.answer(question.with_body(body)).await);
    }
    if is_taken(
        api.cluster_networks(&question.get(OF_CLUSTER)).await?,
        SWARM,
    ) {
        return Err(taken(&wanted.name).into_response());
    }
    let answer = api.pass(question.with_body(body.clone())).await;
    let answer = answer.map_err(ApiError::into_response)?;
    if answer.status() != StatusCode::FORBIDDEN {
        return Ok(answer);
    }
    // Only the engine knows whether the networks of a plugin's driver span hosts.
    let (head, text) = answer.into_parts();
    let text = to_bytes(text, MAX_BODY_BYTES).await.unwrap_or_default();
    match String::from_utf8_lossy(&text).contains(MULTI_HOST) {
        true => Ok(api.swarm.answer(question.with_body(body)).await),
        false => Ok(Response::from_parts(head, text.into())),
    }
}

/// Both remove what nobody uses.
pub(super) async fn prune(
    State(api): State<Arc<WholeApi>>,
    question: Question,
) -> Result<Response, Response> {
    const REMOVED: &str = "NetworksDeleted";
    let mut swarm = JsonAnswer::read(api.swarm.answer(question.request()).await).await?;
    // Without a timeout, which would cancel it: an engine needs long to remove many networks.
    let mut engine = match api.send(question.request(), IfDown::Fail).await {
        Ok((answer, _)) => JsonAnswer::read(answer).await?,
        Err(_) => return Ok(swarm.into_response()),
    };
    let mut removed = Vec::new();
    for answer in [&mut swarm.value, &mut engine.value] {
        removed.extend(
            answer
                .get_mut(REMOVED)
                .map(Value::take)
                .map_or_else(Vec::new, list_of),
        );
    }
    let removed = if removed.is_empty() {
        Value::Null
    } else {
        removed.into()
    };
    engine.value = json!({ REMOVED: removed });
    Ok(engine.into_response())
}
