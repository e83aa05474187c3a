//! Ping, versions and `docker info`: the engine's answers, with the state of the swarm in them.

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
    WholeApi,
    client::{IfDown, NoAnswer},
    json::{JsonAnswer, list_or_null, take_list},
    question::Question,
};
use crate::{cluster::authorization_warning, http::version::ApiVersion};

/// Time for the engine's part of an answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for an engine that has not answered in time before, so that a hung engine does not delay
/// each command about the swarm.
const HUNG_TIMEOUT: Duration = Duration::from_millis(500);

impl WholeApi {
    /// Clients ping before each command, so this does not wait for the engine.
    pub(super) async fn ping(&self, request: Request) -> Response {
        let mut answer = self.swarm.answer(request).await;
        if answer.status().is_success() {
            answer.headers_mut().extend(self.facts.ping_headers().await);
        }
        answer
    }

    /// The engine's answer to a question that the swarm answers too. It does not wait for an engine
    /// that is off.
    pub(super) async fn ask_engine(&self, question: &Question) -> Result<Response, NoAnswer> {
        let limit = match self.is_hung.load(Ordering::Relaxed) {
            true => HUNG_TIMEOUT,
            false => ANSWER_TIMEOUT,
        };
        let (engine, request) = (self.engine.clone(), question.request());
        let facts = Arc::clone(&self.facts);
        let mut asking = Box::pin(async move { facts.send(&engine, request, IfDown::Fail).await });
        let answer = timeout(limit, &mut asking).await;
        self.is_hung.store(answer.is_err(), Ordering::Relaxed);
        if let Ok(answer) = answer {
            return Ok(answer?.0);
        }
        // An engine that is only busy would never meet the short timeout, so a late answer counts too.
        let is_hung = Arc::clone(&self.is_hung);
        tokio::spawn(async move {
            if timeout(ANSWER_TIMEOUT - limit, asking).await.is_ok() {
                is_hung.store(false, Ordering::Relaxed);
            }
        });
        Err(self
            .engine
            .no_answer("it accepts requests but does not reply"))
    }

    /// Both answers. If one side refuses, its answer is the client's.
    async fn ask_both(
        &self,
        question: &Question,
    ) -> Result<(JsonAnswer, Result<JsonAnswer, NoAnswer>), Response> {
        let swarm = self.swarm.answer(question.request());
        let (swarm, engine) = tokio::join!(swarm, self.ask_engine(question));
        let swarm = JsonAnswer::read(swarm).await?;
        Ok(match engine {
            Ok(engine) => (swarm, Ok(JsonAnswer::read(engine).await?)),
            Err(error) => (swarm, Err(error)),
        })
    }
}

/// The engine's versions with one more component.
pub(super) async fn version(
    State(api): State<Arc<WholeApi>>,
    question: Question,
) -> Result<Response, Response> {
    let (mut swarm, engine) = api.ask_both(&question).await?;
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

/// The engine's facts with the state of the swarm, and the warnings of both.
pub(super) async fn info(
    State(api): State<Arc<WholeApi>>,
    question: Question,
) -> Result<Response, Response> {
    let (mut swarm, engine) = api.ask_both(&question).await?;
    let mut warnings = take_list(&mut swarm.value, "Warnings");
    let (mut answer, swarm) = match engine {
        Ok(engine) => (engine, swarm.value.get_mut("Swarm").map(Value::take)),
        Err(error) => {
            warnings.push(json!(format!("WARNING: {error}")));
            (swarm, None)
        }
    };
    let mut all = take_list(&mut answer.value, "Warnings");
    // The cluster's warnings have this one too, but only after the daemon has checked the engine.
    let plugins = Vec::<String>::deserialize(&answer.value["Plugins"]["Authorization"]);
    let bypassed = authorization_warning(&plugins.unwrap_or_default());
    let bypassed = bypassed.map(|text| json!(format!("WARNING: {text}")));
    all.extend(bypassed.filter(|warning| !warnings.contains(warning)));
    all.append(&mut warnings);
    if let Value::Object(fields) = &mut answer.value {
        fields.extend(swarm.map(|swarm| ("Swarm".to_owned(), swarm)));
        fields.insert("Warnings".to_owned(), list_or_null(all));
    }
    Ok(answer.into_response())
}
