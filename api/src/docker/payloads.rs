//! Routes for secrets and configs, the payloads that managers store for tasks.

use std::sync::Arc;

use axum::{extract::State, response::Response};
use http::StatusCode;
use schemars::JsonSchema;
use serde::{Serialize, de::DeserializeOwned};
use waxseal_cluster::{
    State as ClusterState,
    access::{Grant, Owned},
    objects::{
        self, Config, CreateConfig, CreateSecret, RemoveConfig, RemoveSecret, Secret,
        UpdateConfigObject, UpdateSecret, command::Op,
    },
    validate_config_spec,
    versions::STACK_LABEL,
};
use waxseal_secrets::Kind;

use crate::{
    access::is_reduced,
    http::{
        error::ApiError,
        extract::{Caller, Granted, Id, Json, Params, Visible},
        filters::Filters,
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
        version::ApiVersion,
    },
    json::{
        common::{Labels, new_id, random_bytes},
        payload::{ConfigSpec, PayloadJson, PayloadSpec, PayloadView, VERSION_LABEL},
    },
    waxseal::sources::supply,
};

/// The first API version that supports templating.
const TEMPLATING_SINCE: ApiVersion = ApiVersion::new(37);

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/secrets",
            Permission::ReadPayloads,
            doc("List secrets")
                .query(&["filters"])
                .lists::<PayloadJson>(),
            list::<Secret>,
        )
        .post(
            "/secrets/create",
            Permission::Deploy,
            doc("Create a secret").dry_run().creates::<IdResponse>(),
            create::<Secret>,
        )
        .get(
            "/secrets/{id}",
            Permission::ReadPayloads,
            doc("Inspect a secret").returns::<PayloadJson>(),
            inspect::<Secret>,
        )
        .delete(
            "/secrets/{id}",
            Permission::Deploy,
            doc("Remove a secret").dry_run().no_content(),
            remove::<Secret>,
        )
        .post(
            "/secrets/{id}/update",
            Permission::Deploy,
            doc("Update the labels of a secret, or deploy a new file for a stack's secret")
                .query(&["version"])
                .empty(),
            update::<Secret>,
        )
        .get(
            "/configs",
            Permission::ReadPayloads,
            doc("List configs; with `omitData=true`, their data is left out")
                .query(&["filters", "omitData"])
                .lists::<PayloadJson>(),
            list::<Config>,
        )
        .post(
            "/configs/create",
            Permission::Deploy,
            doc("Create a config").dry_run().creates::<IdResponse>(),
            create::<Config>,
        )
        .get(
            "/configs/{id}",
            Permission::ReadPayloads,
            doc("Inspect a config").returns::<PayloadJson>(),
            inspect::<Config>,
        )
        .delete(
            "/configs/{id}",
            Permission::Deploy,
            doc("Remove a config").dry_run().no_content(),
            remove::<Config>,
        )
        .post(
            "/configs/{id}/update",
            Permission::Deploy,
            doc("Update the labels of a config, or deploy a new file for a stack's config")
                .query(&["version"])
                .empty(),
            update::<Config>,
        )
}

/// A client's request to create or update a secret or config.
struct Request<'a> {
    api: &'a ApiState,
    grant: &'a Grant,
    spec: PayloadSpec,
}

/// The behavior that differs between secrets and configs.
trait Payload: Owned + Send + Sync + Sized + 'static {
    /// The name of the object type in error messages.
    const KIND: &'static str;
    /// The supported list filters.
    const FILTERS: &'static [&'static str];
    /// The request body type.
    type Spec: DeserializeOwned + JsonSchema + Default + Into<PayloadSpec> + Send;

    fn all(state: &ClusterState) -> impl Iterator<Item = &Arc<Self>>;
    fn view(&self) -> PayloadView<'_>;
    fn create(
        request: Request<'_>,
        id: String,
    ) -> impl Future<Output = Result<Op, ApiError>> + Send;
    fn update(
        &self,
        request: Request<'_>,
        expected_version: u64,
        digest_key: Vec<u8>,
    ) -> impl Future<Output = Result<Op, ApiError>> + Send;
    fn remove(&self) -> Op;
}

impl Payload for Secret {
    const KIND: &'static str = "secret";
    const FILTERS: &'static [&'static str] = &["id", "name", "names", "label"];
    type Spec = PayloadSpec;

    fn all(state: &ClusterState) -> impl Iterator<Item = &Arc<Secret>> {
        state.secrets().filter(|secret| !secret.internal)
    }

    fn view(&self) -> PayloadView<'_> {
        PayloadView::from_secret(self)
    }

    async fn create(Request { api, grant, spec }: Request<'_>, id: String) -> Result<Op, ApiError> {
        let mut secret = Secret {
            id,
            spec: Some(spec.into()),
            ..Secret::default()
        };
        supply::complete_new(api, grant, &mut secret).await?;
        let secret = Some(secret);
        Ok(Op::CreateSecret(CreateSecret { secret }))
    }

    async fn update(
        &self,
        Request { api, grant, spec }: Request<'_>,
        expected_version: u64,
        digest_key: Vec<u8>,
    ) -> Result<Op, ApiError> {
        let mut op = UpdateSecret {
            digest_key,
            secret_id: self.id.clone(),
            expected_version,
            spec: Some(spec.into()),
            origin_change: None,
        };
        supply::complete_update(api, grant, self, &mut op).await?;
        Ok(Op::UpdateSecret(op))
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

    fn view(&self) -> PayloadView<'_> {
        PayloadView::from_config(self)
    }

    async fn create(request: Request<'_>, id: String) -> Result<Op, ApiError> {
        let spec = config_spec(request).await?;
        validate_config_spec(&spec)?;
        let config = Some(Config {
            id,
            spec: Some(spec),
            ..Config::default()
        });
        Ok(Op::CreateConfig(CreateConfig { config }))
    }

    async fn update(
        &self,
        request: Request<'_>,
        expected_version: u64,
        digest_key: Vec<u8>,
    ) -> Result<Op, ApiError> {
        Ok(Op::UpdateConfig(UpdateConfigObject {
            digest_key,
            config_id: self.id.clone(),
            expected_version,
            spec: Some(config_spec(request).await?),
        }))
    }

    fn remove(&self) -> Op {
        let config_id = self.id.clone();
        Op::RemoveConfig(RemoveConfig { config_id })
    }
}

/// Converts a config's spec, and rejects a sealed file.
async fn config_spec(
    Request {
        api,
        grant,
        mut spec,
    }: Request<'_>,
) -> Result<objects::ConfigSpec, ApiError> {
    supply::open_if_sealed(api, grant, Kind::Config, &spec.name, &mut spec.data.0).await?;
    Ok(spec.into())
}

async fn list<P: Payload>(
    State(api): State<ApiState>,
    Granted(Grant { role, scope, .. }): Granted,
    params: Params,
) -> Result<Response, ApiError> {
    let filters = params.filters(P::FILTERS)?;
    let omits_data = params.flag("omitData")?;
    // The guard would read the entire response into memory, only to replace the data with `null`.
    let hides_data = is_reduced(role, Permission::ReadPayloads);
    let payloads = api
        .read(move |state| {
            let shown = P::all(state).filter(|payload| {
                // Build the view only for a filter, because its fields are rarely in the CPU cache.
                scope.sees(state, &***payload)
                    && (filters.is_empty() || passes(&payload.view(), &filters))
            });
            shown.cloned().collect::<Vec<_>>()
        })
        .await?;
    respond::large_list(payloads, move |payload, out| {
        let mut view = payload.view();
        view.data = view.data.filter(|_| !omits_data);
        view.data = view.data.map(|data| if hides_data { &[] } else { data });
        serde_json::to_writer(out, &view.json())
    })
}

fn passes(payload: &PayloadView<'_>, filters: &Filters) -> bool {
    let name = payload.name();
    filters.prefix("id", payload.id)
        && filters.prefix_any_case("name", name)
        && filters.any("names", |wanted| wanted.eq_ignore_ascii_case(name))
        && filters.stored_labels("label", &payload.annotations.labels)
}

/// The ID of a new secret or config.
#[derive(Serialize, JsonSchema)]
struct IdResponse {
    #[serde(rename = "ID")]
    id: String,
}

async fn create<P: Payload>(
    State(api): State<ApiState>,
    version: ApiVersion,
    Granted(grant): Granted,
    Caller(actor): Caller,
    Json(spec): Json<P::Spec>,
) -> Result<Response, ApiError> {
    let spec: PayloadSpec = spec.into();
    if spec.templating.is_some() && version < TEMPLATING_SINCE {
        return Err(ApiError::bad_request(format!(
            "{} templating is not supported on the specified API version: {version}",
            P::KIND
        )));
    }
    let id = new_id()?;
    let request = Request {
        api: &api,
        grant: &grant,
        spec,
    };
    match P::create(request, id.clone()).await {
        Ok(op) => supply::propose(&api, actor, op).await?,
        Err(error) => {
            // Report errors such as "not a manager" before validation errors.
            api.read(|_| ()).await?;
            return Err(error);
        }
    }
    respond::json(StatusCode::CREATED, &IdResponse { id })
}

async fn inspect<P: Payload>(
    State(api): State<ApiState>,
    Visible(scope): Visible,
    Id(id): Id,
) -> Result<Response, ApiError> {
    respond::ok(
        &api.find_visible::<P>(&scope, P::KIND, &id)
            .await?
            .view()
            .json(),
    )
}

async fn remove<P: Payload>(
    State(api): State<ApiState>,
    Visible(scope): Visible,
    Id(id): Id,
    Caller(actor): Caller,
) -> Result<Response, ApiError> {
    let payload = api.find_visible::<P>(&scope, P::KIND, &id).await?;
    api.propose(actor, payload.remove()).await?;
    Ok(respond::empty(StatusCode::NO_CONTENT))
}

async fn update<P: Payload>(
    State(api): State<ApiState>,
    Granted(grant): Granted,
    Id(id): Id,
    params: Params,
    Caller(actor): Caller,
    Json(spec): Json<P::Spec>,
) -> Result<Response, ApiError> {
    let expected_version = params.version_plain(P::KIND)?;
    let payload = api.find_visible::<P>(&grant.scope, P::KIND, &id).await?;
    // Check this first, because the later errors reveal whether the data matches.
    grant.check_name(P::KIND, payload.owning_name())?;
    let mut spec: PayloadSpec = spec.into();
    let digest_key = digest_key(&mut spec.labels)?;
    let request = Request {
        api: &api,
        grant: &grant,
        spec,
    };
    let mut op = payload
        .update(request, expected_version, digest_key)
        .await?;
    let checked = api.read(move |state| state.prepare_deployment(&mut op).map(|()| op));
    supply::propose(&api, actor, checked.await??).await?;
    Ok(respond::empty(StatusCode::OK))
}

/// Returns a random key for hashing the data if the update comes from `docker stack deploy`, or
/// else an empty key.
///
/// The version label appears only in responses. A client that sends it has copied the object from
/// an earlier response, so the data did not come from a stack file.
fn digest_key(labels: &mut Labels) -> Result<Vec<u8>, ApiError> {
    if labels.remove(VERSION_LABEL).is_some() || !labels.contains_key(STACK_LABEL) {
        return Ok(Vec::new());
    }
    Ok(random_bytes::<32>()?.into())
}
