//! Ping, version, and `docker info`: adds the swarm's state to the engine's responses.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use axum::{
    extract::{Request, State},
    response::{IntoResponse, Response},
};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{
    CombinedApi,
    client::{EngineUnreachable, IfDown},
    json::{BufferedJson, list_or_null, take_list},
    request_head::RequestHead,
};
use crate::{cluster::authorization_problem, health::with_fix, http::version::ApiVersion};

/// Timeout for the engine's part of a response.
const ENGINE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// A shorter timeout for an engine that has already timed out, so that a hung engine doesn't delay
/// every swarm command.
const HUNG_TIMEOUT: Duration = Duration::from_millis(500);

impl CombinedApi {
    /// Responds to a ping without waiting for the engine, since clients ping before every command.
    pub(super) async fn ping(&self, request: Request) -> Response {
        let mut response = self.swarm.respond(request).await;
        if response.status().is_success() {
            response
                .headers_mut()
                .extend(self.facts.ping_headers().await);
        }
        response
    }

    /// Sends the engine a request that the swarm also handles. Fails immediately if the engine is
    /// not running.
    pub(super) async fn query_engine(
        &self,
        head: &RequestHead,
    ) -> Result<Response, EngineUnreachable> {
        let limit = if self.is_hung.load(Ordering::Relaxed) {
            HUNG_TIMEOUT
        } else {
            ENGINE_RESPONSE_TIMEOUT
        };
        let (engine, request) = (self.engine.clone(), head.request());
        let facts = Arc::clone(&self.facts);
        let mut asking = Box::pin(async move { facts.send(&engine, request, IfDown::Fail).await });
        let response = timeout(limit, &mut asking).await;
        self.is_hung.store(response.is_err(), Ordering::Relaxed);
        if let Ok(response) = response {
            return Ok(response?.0);
        }
        // Keep waiting in the background and clear `is_hung` on a late response. Otherwise, a busy
        // engine would stay on the short timeout forever.
        let is_hung = Arc::clone(&self.is_hung);
        tokio::spawn(async move {
            if timeout(ENGINE_RESPONSE_TIMEOUT - limit, asking)
                .await
                .is_ok()
            {
                is_hung.store(false, Ordering::Relaxed);
            }
        });
        Err(self
            .engine
            .unreachable_error("it accepted the request but did not respond in time"))
    }

    /// Sends a request to both sides. If either rejects it, that response goes to the client.
    async fn query_both(
        &self,
        head: &RequestHead,
    ) -> Result<(BufferedJson, Result<BufferedJson, EngineUnreachable>), Response> {
        let swarm = self.swarm.respond(head.request());
        let (swarm, engine) = tokio::join!(swarm, self.query_engine(head));
        let swarm = BufferedJson::read(swarm).await?;
        Ok(match engine {
            Ok(engine) => (swarm, Ok(BufferedJson::read(engine).await?)),
            Err(error) => (swarm, Err(error)),
        })
    }
}

/// Returns the engine's version information with Waxseal added as a component.
pub(super) async fn version(
    State(api): State<Arc<CombinedApi>>,
    head: RequestHead,
) -> Result<Response, Response> {
    let (mut swarm, engine) = api.query_both(&head).await?;
    let Ok(mut engine) = engine else {
        let newest = api.facts.versions.announce().newest.to_string();
        for place in ["/ApiVersion", "/Components/0/Details/ApiVersion"] {
            if let Some(version) = swarm.value.pointer_mut(place) {
                *version = json!(newest);
            }
        }
        return Ok(swarm.into_response());
    };
    if let Some(newest) = engine.value["ApiVersion"].as_str() {
        api.facts.versions.promise(ApiVersion::parse(newest));
    }
    let own = swarm.value.pointer_mut("/Components/0").map(Value::take);
    if let (Some(Value::Object(mut own)), Some(Value::Array(components))) =
        (own, engine.value.get_mut("Components"))
    {
        own.insert("Name".to_owned(), json!("Waxseal"));
        components.push(own.into());
    }
    Ok(engine.into_response())
}

/// Returns the engine's info with the swarm state and the warnings from both sides.
pub(super) async fn info(
    State(api): State<Arc<CombinedApi>>,
    head: RequestHead,
) -> Result<Response, Response> {
    let (mut swarm, engine) = api.query_both(&head).await?;
    let mut warnings = take_list(&mut swarm.value, "Warnings");
    let (mut response, swarm) = match engine {
        Ok(engine) => (engine, swarm.value.get_mut("Swarm").map(Value::take)),
        Err(error) => {
            warnings.push(json!(format!("WARNING: {error}")));
            (swarm, None)
        }
    };
    let mut all = take_list(&mut response.value, "Warnings");
    // The cluster reports this warning too, but only after the daemon has checked the engine.
    let plugins = Vec::<String>::deserialize(&response.value["Plugins"]["Authorization"]);
    let bypassed = authorization_problem(&plugins.unwrap_or_default());
    let bypassed = bypassed.map(|it| json!(format!("WARNING: {}", with_fix(&it))));
    all.extend(bypassed.filter(|warning| !warnings.contains(warning)));
    all.append(&mut warnings);
    if let Value::Object(fields) = &mut response.value {
        fields.extend(swarm.map(|swarm| ("Swarm".to_owned(), swarm)));
        fields.insert("Warnings".to_owned(), list_or_null(all));
    }
    Ok(response.into_response())
}
