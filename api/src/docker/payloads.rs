//! Routes of secrets and configs, the payloads that managers keep for tasks.

use std::sync::Arc;

use axum::{extract::State, response::Response};
use http::StatusCode;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;
use waxseal_cluster::{
    Lookup, Refusal, State as ClusterState, config_name,
    objects::{
        Config, CreateConfig, CreateSecret, RemoveConfig, RemoveSecret, Secret, UpdateConfigObject,
        UpdateSecret, command::Op,
    },
    secret_name, validate_config_spec, validate_secret_spec,
    versions::STACK_LABEL,
};

use crate::{
    http::{
        error::ApiError,
        extract::{Caller, Id, Json, Params},
        filters::Filters,
        respond,
        routes::{Routes, doc},
        shared::Shared,
        version::ApiVersion,
    },
    json::{
        common::{Labels, VERSION_LABEL, new_id, random_bytes},
        config::{self, ConfigSpec},
        secret::{self, SecretSpec},
    },
};

/// The first version in which clients may ask for templates.
const TEMPLATING_SINCE: ApiVersion = ApiVersion::new(37);

/// The routes of this module.
pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/secrets",
            doc("List secrets").query(&["filters"]).lists("Secret"),
            list::<Secret>,
        )
        .post(
            "/secrets/create",
            doc("Create a secret").creates("IdResponse"),
            create::<Secret>,
        )
        .get(
            "/secrets/{id}",
            doc("Inspect a secret").answers("Secret"),
            inspect::<Secret>,
        )
        .delete(
            "/secrets/{id}",
            doc("Remove a secret").no_content(),
            remove::<Secret>,
        )
        .post(
            "/secrets/{id}/update",
            doc("Update the labels of a secret, or deploy a new file for a stack's secret")
                .query(&["version"])
                .empty(),
            update::<Secret>,
        )
        .get(
            "/configs",
            doc("List configs").query(&["filters"]).lists("Config"),
            list::<Config>,
        )
        .post(
            "/configs/create",
            doc("Create a config").creates("IdResponse"),
            create::<Config>,
        )
        .get(
            "/configs/{id}",
            doc("Inspect a config").answers("Config"),
            inspect::<Config>,
        )
        .delete(
            "/configs/{id}",
            doc("Remove a config").no_content(),
            remove::<Config>,
        )
        .post(
            "/configs/{id}/update",
            doc("Update the labels of a config, or deploy a new file for a stack's config")
                .query(&["version"])
                .empty(),
            update::<Config>,
        )
}

/// What differs between secrets and configs.
trait Payload: Send + Sync + Sized + 'static {
    /// The word for one in errors.
    const KIND: &'static str;
    /// The filters of the list.
    const FILTERS: &'static [&'static str];
    /// The body of requests.
    type Spec: DeserializeOwned + Default + Send;

    fn all(state: &ClusterState) -> impl Iterator<Item = &Arc<Self>>;
    fn find(state: &ClusterState, input: &str) -> Lookup<Self>;
    fn passes(&self, filters: &Filters) -> bool;
    /// The object as clients see it.
    fn shown(&self) -> impl Serialize;
    fn is_template(spec: &Self::Spec) -> bool;
    fn create(id: String, spec: Self::Spec) -> Result<Op, Refusal>;
    fn update(&self, expected_version: u64, spec: Self::Spec) -> Result<Op, ApiError>;
    fn remove(&self) -> Op;
}

impl Payload for Secret {
    const KIND: &'static str = "secret";
    const FILTERS: &'static [&'static str] = &["id", "name", "names", "label"];
    type Spec = SecretSpec;

    fn all(state: &ClusterState) -> impl Iterator<Item = &Arc<Secret>> {
        state.secrets().filter(|secret| !secret.internal)
    }

    fn find(state: &ClusterState, input: &str) -> Lookup<Secret> {
        state.find_secret(input)
    }

    fn passes(&self, filters: &Filters) -> bool {
        let name = secret_name(self);
        let spec = self.spec.as_ref();
        filters.prefix("id", &self.id)
            && filters.prefix_any_case("name", name)
            && filters.any("names", |wanted| wanted.eq_ignore_ascii_case(name))
            && filters.annotations("label", spec.and_then(|spec| spec.annotations.as_ref()))
    }

    fn shown(&self) -> impl Serialize {
        secret::Secret::from(self)
    }

    fn is_template(spec: &SecretSpec) -> bool {
        spec.templating.is_some()
    }

    fn create(id: String, spec: SecretSpec) -> Result<Op, Refusal> {
        let spec = spec.into();
        validate_secret_spec(&spec)?;
        let secret = Some(Secret {
            id,
            spec: Some(spec),
            ..Secret::default()
        });
        Ok(Op::CreateSecret(CreateSecret { secret }))
    }

    fn update(&self, expected_version: u64, mut spec: SecretSpec) -> Result<Op, ApiError> {
        Ok(Op::UpdateSecret(UpdateSecret {
            digest_key: digest_key(&mut spec.labels)?,
            secret_id: self.id.clone(),
            expected_version,
            spec: Some(spec.into()),
        }))
    }

    fn remove(&self) -> Op {
        let secret_id = self.id.clone();
        Op::RemoveSecret(RemoveSecret { secret_id })
    }
}

impl Payload for Config {
    const KIND: &'static str = "config";
    const FILTERS: &'static [&'static str] = &["id", "name", "label"];
    type Spec = ConfigSpec;

    fn all(state: &ClusterState) -> impl Iterator<Item = &Arc<Config>> {
        state.configs()
    }

    fn find(state: &ClusterState, input: &str) -> Lookup<Config> {
        state.find_config(input)
    }

    fn passes(&self, filters: &Filters) -> bool {
        let spec = self.spec.as_ref();
        filters.prefix("id", &self.id)
            && filters.prefix_any_case("name", config_name(self))
            && filters.annotations("label", spec.and_then(|spec| spec.annotations.as_ref()))
    }

    fn shown(&self) -> impl Serialize {
        config::Config::from(self)
    }

    fn is_template(spec: &ConfigSpec) -> bool {
        spec.templating.is_some()
    }

    fn create(id: String, spec: ConfigSpec) -> Result<Op, Refusal> {
        let spec = spec.into();
        validate_config_spec(&spec)?;
        let config = Some(Config {
            id,
            spec: Some(spec),
            ..Config::default()
        });
        Ok(Op::CreateConfig(CreateConfig { config }))
    }

    fn update(&self, expected_version: u64, mut spec: ConfigSpec) -> Result<Op, ApiError> {
        Ok(Op::UpdateConfig(UpdateConfigObject {
            digest_key: digest_key(&mut spec.labels)?,
            config_id: self.id.clone(),
            expected_version,
            spec: Some(spec.into()),
        }))
    }

    fn remove(&self) -> Op {
        let config_id = self.id.clone();
        Op::RemoveConfig(RemoveConfig { config_id })
    }
}

async fn list<P: Payload>(State(api): State<Shared>, params: Params) -> Result<Response, ApiError> {
    let filters = params.filters(P::FILTERS)?;
    let payloads = api
        .read(move |state| {
            let shown = P::all(state).filter(|payload| payload.passes(&filters));
            shown.cloned().collect::<Vec<_>>()
        })
        .await?;
    respond::list(payloads.iter().map(|payload| payload.shown()))
}

async fn create<P: Payload>(
    State(api): State<Shared>,
    version: ApiVersion,
    Caller(actor): Caller,
    Json(spec): Json<P::Spec>,
) -> Result<Response, ApiError> {
    if P::is_template(&spec) && version < TEMPLATING_SINCE {
        return Err(ApiError::bad_request(format!(
            "{} templating is not supported on the specified API version: {version}",
            P::KIND
        )));
    }
    let id = new_id()?;
    match P::create(id.clone(), spec) {
        Ok(op) => drop(api.propose(actor, op).await?),
        Err(refusal) => {
            // Errors about the state of the node come before errors in the request.
            api.read(|_| ()).await?;
            return Err(refusal.into());
        }
    }
    respond::json(StatusCode::CREATED, &json!({ "ID": id }))
}

async fn inspect<P: Payload>(State(api): State<Shared>, Id(id): Id) -> Result<Response, ApiError> {
    respond::ok(&api.find(P::KIND, &id, P::find).await?.shown())
}

async fn remove<P: Payload>(
    State(api): State<Shared>,
    Id(id): Id,
    Caller(actor): Caller,
) -> Result<Response, ApiError> {
    let payload = api.find(P::KIND, &id, P::find).await?;
    api.propose(actor, payload.remove()).await?;
    Ok(respond::empty(StatusCode::NO_CONTENT))
}

async fn update<P: Payload>(
    State(api): State<Shared>,
    Id(id): Id,
    params: Params,
    Caller(actor): Caller,
    Json(spec): Json<P::Spec>,
) -> Result<Response, ApiError> {
    let expected_version = params.version_plain(P::KIND)?;
    let payload = api.find(P::KIND, &id, P::find).await?;
    let mut op = payload.update(expected_version, spec)?;
    let checked = api.read(move |state| state.prepare_deployment(&mut op).map(|()| op));
    api.propose(actor, checked.await??).await?;
    Ok(respond::empty(StatusCode::OK))
}

/// Returns a new digest key if an update comes from `docker stack deploy`, and otherwise nothing.
///
/// The version label isn't stored. A client that sends it has copied the object from an earlier
/// response, so its data isn't a file of the stack.
fn digest_key(labels: &mut Labels) -> Result<Vec<u8>, ApiError> {
    if labels.remove(VERSION_LABEL).is_some() || !labels.contains_key(STACK_LABEL) {
        return Ok(Vec::new());
    }
    Ok(random_bytes::<32>()?.into())
}
