//! Service routes. The submodules convert between JSON and stored services.

mod container_from_object;
mod container_into_object;
mod defaults;
mod files;
mod from_object;
mod into_object;
mod names;
mod native;
mod refuse;
mod round_trip;
#[cfg(test)]
mod tests;
mod view;
mod warnings;

use axum::{extract::State as AppState, response::Response};
pub(crate) use from_object::{generic, port, task_spec};
use http::{HeaderMap, StatusCode, header::USER_AGENT};
#[cfg(test)]
pub(crate) use into_object::service_spec;
use time::OffsetDateTime;
use waxseal_api_types::docker;
use waxseal_cluster::{
    State,
    access::Scope,
    objects::{
        CreateService, RemoveService, Service, ServiceSpec, UpdateService, command::Op,
        container_spec::PullOptions, service_spec::Mode,
    },
    plan::{check_version_labels, homes_at_removal, is_host_image},
    service_name, validate_service_spec,
};
use zeroize::Zeroizing;

use crate::{
    cluster::NodeControl,
    docker::{
        distribution::{RegistryAuth, check_registry, pin_image, registry_of},
        networks,
    },
    http::{
        error::{ApiError, found_visible},
        extract::{Caller, Granted, Id, Json, Params, Visible},
        filters::Filters,
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
        version::ApiVersion,
    },
    json::common::{new_id, random_bytes},
};

const FILTERS: [&str; 5] = ["id", "label", "mode", "name", "runtime"];

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/services",
            Permission::ReadServices,
            doc("List services")
                .query(&["filters", "status"])
                .lists::<docker::Service>(),
            list,
        )
        .post(
            "/services/create",
            Permission::Deploy,
            doc("Create a service").creates::<docker::ServiceCreated>(),
            create,
        )
        .get(
            "/services/{id}",
            Permission::ReadServices,
            doc("Inspect a service")
                .query(&["insertDefaults"])
                .returns::<docker::Service>(),
            inspect,
        )
        .delete(
            "/services/{id}",
            Permission::Deploy,
            doc("Remove a service").dry_run().empty(),
            remove,
        )
        .post(
            "/services/{id}/update",
            Permission::Deploy,
            doc("Update or roll back a service")
                .query(&["version", "registryAuthFrom", "rollback"])
                .returns::<docker::Warnings>(),
            update,
        )
}

async fn list(
    AppState(api): AppState<ApiState>,
    Visible(scope): Visible,
    version: ApiVersion,
    params: Params,
) -> Result<Response, ApiError> {
    // Docker 20.10 returns 400 here, although it returns 500 for the other lists.
    let filters = params
        .filters(&FILTERS)
        .map_err(|error| ApiError::bad_request(error.message))?;
    // The status field was added in API 1.41.
    let with_status = version >= ApiVersion::new(41) && params.flag("status")?;
    let now = api.node.now();
    let services = api
        .store
        .read(move |state| {
            state
                .services()
                .filter(|service| scope.owns(service_name(service)) && is_listed(service, &filters))
                .map(|service| {
                    let status = with_status.then(|| view::service_status(state, service));
                    (
                        view::as_reported(state, service, now),
                        view::virtual_ips(state, service),
                        status,
                    )
                })
                .collect::<Vec<_>>()
        })
        .await?;
    respond::list(
        services
            .iter()
            .map(|(service, ips, status)| view::service(service, version, ips, false, *status)),
    )
}

fn is_listed(service: &Service, filters: &Filters) -> bool {
    let mode = match service.spec().mode {
        Some(Mode::Global(_)) => "global",
        Some(Mode::ReplicatedJob(_)) => "replicated-job",
        Some(Mode::GlobalJob(_)) => "global-job",
        Some(Mode::Replicated(_)) | None => "replicated",
    };
    filters.prefix("id", &service.id)
        && filters.prefix("name", service_name(service))
        && filters.any("mode", |wanted| wanted == mode)
        && filters.any("runtime", |wanted| wanted == "container")
        && filters.stored_labels("label", &service.spec().annotations().labels)
}

async fn inspect(
    AppState(api): AppState<ApiState>,
    Visible(scope): Visible,
    version: ApiVersion,
    Id(id): Id,
    params: Params,
) -> Result<Response, ApiError> {
    let fill = params.flag("insertDefaults")?;
    let now = api.node.now();
    let (service, ips) = api
        .store
        .read(move |state| {
            let service = found_visible::<Service>(state, &scope, "service", &id)?;
            let ips = view::virtual_ips(state, &service);
            Ok::<_, ApiError>((view::as_reported(state, &service, now), ips))
        })
        .await??;
    respond::ok(&view::service(&service, version, &ips, fill, None))
}

fn warning_list(warnings: Vec<String>) -> docker::Warnings {
    docker::Warnings {
        warnings: (!warnings.is_empty()).then_some(warnings),
    }
}

async fn create(
    AppState(api): AppState<ApiState>,
    Granted(grant): Granted,
    Caller(actor): Caller,
    version: ApiVersion,
    RegistryAuth(auth): RegistryAuth,
    Json(spec): Json<docker::ServiceSpec>,
) -> Result<Response, ApiError> {
    let mut spec = into_object::service_spec(spec)?;
    grant.check_name("service", &spec.annotations().name)?;
    let scope = grant.scope;
    check_native(&*api.node, &spec)?;
    check_registry(&api, &scope, &spec, None).await?;
    let sent = auth.as_ref().map(|auth| auth.as_str());
    let unpinned = pin_image(&api, &scope, version, &mut spec, sent).await;
    if let Some(auth) = auth {
        set_registry_auth(&mut spec, Some(auth));
    }
    let random = random_bytes()?;
    let now = api.node.now();
    let (spec, mut warnings) = api
        .store
        .read(move |state| {
            ensure_name(state, &mut spec, random);
            networks::resolve(state, &scope, &mut spec)?;
            validate_service_spec(&spec)?;
            check_version_labels(&spec)?;
            state.check_service_networks(&spec)?;
            state.check_identity_labels(&spec, None)?;
            state.check_variable_labels(&scope, &spec, None)?;
            files::check_files(state, &spec, None)?;
            state.check_task_size(&spec)?;
            let warnings = warnings::warnings(state, "", &spec, now);
            Ok::<_, ApiError>((spec, warnings))
        })
        .await??;
    let id = new_id()?;
    let service = Service {
        id: id.clone(),
        spec: Some(spec),
        ..Service::default()
    };
    let op = Op::CreateService(Box::new(CreateService {
        service: Some(service),
    }));
    api.propose(actor, op).await?;
    warnings.extend(unpinned);
    let warnings = warning_list(warnings);
    let is_shown = version.is_modern() || warnings.warnings.is_some();
    respond::json(
        StatusCode::CREATED,
        &docker::ServiceCreated {
            id,
            warnings: is_shown.then_some(warnings),
        },
    )
}

/// Fails early for a native task spec that every node would reject.
fn check_native(node: &dyn NodeControl, spec: &ServiceSpec) -> Result<(), ApiError> {
    let container = spec.task().container();
    if !is_host_image(&container.image) {
        return Ok(());
    }
    node.check_native(container)
        .map_err(|why| ApiError::invalid_argument(format!("ContainerSpec: {why}")))
}

fn ensure_name(state: &State, spec: &mut ServiceSpec, random: [u8; names::RANDOM_BYTES]) {
    let annotations = spec.annotations.get_or_insert_default();
    if annotations.name.is_empty() {
        annotations.name = names::choose(random, |name| {
            state
                .services()
                .any(|service| service_name(service).eq_ignore_ascii_case(name))
        });
    }
}

fn set_registry_auth(spec: &mut ServiceSpec, auth: Option<Zeroizing<String>>) {
    let container = spec.task.as_mut().and_then(|task| task.container.as_mut());
    if let Some(container) = container {
        container.pull_options = auth.map(|mut auth| PullOptions {
            registry_auth: std::mem::take(&mut *auth),
        });
    }
}

/// How an update request changes a service's spec.
enum Change {
    /// Replaces the spec, using credentials from the request or from a stored spec.
    Replace(Box<ServiceSpec>, round_trip::TopLevel, Auth),
    /// Restores the previous spec, ignoring the request body.
    Rollback,
}

/// The source of an updated service's registry credentials.
enum Auth {
    Header(Zeroizing<String>),
    CurrentSpec,
    PreviousSpec,
}

impl Auth {
    fn from_request(
        sent: Option<Zeroizing<String>>,
        params: &Params,
        version: ApiVersion,
    ) -> Result<Auth, ApiError> {
        if let Some(auth) = sent {
            return Ok(Auth::Header(auth));
        }
        match params.text("registryAuthFrom") {
            "" | "spec" => Ok(Auth::CurrentSpec),
            "previous-spec" => Ok(Auth::PreviousSpec),
            other if version.is_engine_29() => Err(ApiError::bad_request(format!(
                "invalid registryAuthFrom '{other}'"
            ))),
            _ => Err(ApiError::internal("unsupported registryAuthFrom value")),
        }
    }

    /// Puts the credentials into `spec`. Stored credentials stay with the registry that they were
    /// sent for. Returns a warning if they are dropped for that reason.
    fn apply(
        self,
        state: &State,
        service: &Service,
        spec: &mut ServiceSpec,
    ) -> Result<Option<String>, ApiError> {
        let source = match (self, &service.previous_spec) {
            (Auth::Header(auth), _) => {
                set_registry_auth(spec, Some(auth));
                return Ok(None);
            }
            (Auth::CurrentSpec, _) => service.spec.as_ref(),
            (Auth::PreviousSpec, Some(previous)) => Some(previous),
            (Auth::PreviousSpec, None) => {
                return Err(ApiError::internal("service does not have a previous spec"));
            }
        };
        let stored = |spec: &ServiceSpec| state.registry_auth(spec.task.as_ref()?);
        // Going back to the previous image's registry brings back its credentials.
        let is_same = |service_spec: &&ServiceSpec| registry_of(service_spec) == registry_of(spec);
        let same = (source.into_iter().chain(&service.previous_spec)).find(is_same);
        let auth = same.and_then(stored);
        let dropped = source.and_then(stored).filter(|_| auth.is_none());
        set_registry_auth(spec, auth);
        Ok(dropped.map(|_| {
            "the stored registry credentials were removed, because the new image is in another \
             registry; if the image is private, update the service again with --with-registry-auth"
                .to_owned()
        }))
    }
}

#[expect(clippy::too_many_arguments, reason = "each argument is an extractor")]
async fn update(
    AppState(api): AppState<ApiState>,
    Visible(scope): Visible,
    Caller(actor): Caller,
    Id(id): Id,
    params: Params,
    version: ApiVersion,
    RegistryAuth(auth): RegistryAuth,
    headers: HeaderMap,
    Json(spec): Json<docker::ServiceSpec>,
) -> Result<Response, ApiError> {
    let read = params.version("service")?;
    let mut unpinned = None;
    let change = match params.text("rollback") {
        "" | "none" => {
            let client = headers.get(USER_AGENT).map(|value| value.as_bytes());
            let is_cli = client.is_some_and(|agent| agent.starts_with(b"Docker-Client/"));
            let top_level = round_trip::TopLevel {
                networks: into_object::attachments(spec.networks.clone()),
                // A spec that sets `Runtime` was probably copied from a response, because new specs
                // rarely set it. The Docker CLI handles both network lists correctly.
                may_have_read_both_lists: view::has_networks_in_both_places(version)
                    && !spec.task_template.runtime.is_empty()
                    && !is_cli,
            };
            let mut spec = into_object::service_spec(spec)?;
            check_native(&*api.node, &spec)?;
            check_registry(&api, &scope, &spec, Some(&id)).await?;
            // Of the Docker CLI's commands, only `docker service update` sends this parameter.
            if is_cli && params.text("registryAuthFrom") == "spec" {
                api.read(|state| state.complete_cap_add(&mut spec)).await?;
            }
            let sent = auth.as_ref().map(|auth| auth.as_str());
            unpinned = pin_image(&api, &scope, version, &mut spec, sent).await;
            Change::Replace(
                Box::new(spec),
                top_level,
                Auth::from_request(auth, &params, version)?,
            )
        }
        "previous" => Change::Rollback,
        other => {
            return Err(ApiError::internal(format!(
                "unrecognized rollback option {other}"
            )));
        }
    };
    let now = api.node.now();
    let (update, mut warnings) = api
        .store
        .read(move |state| plan_update(state, &scope, &id, change, now))
        .await??;
    let service = update.service_id.clone();
    let current = move |state: &State, read| state.service_version_to_replace(&service, read);
    let op = |expected_version| {
        Op::UpdateService(UpdateService {
            expected_version,
            ..update.clone()
        })
    };
    api.replace_spec(actor, read, current, op).await?;
    warnings.extend(unpinned);
    respond::ok(&warning_list(warnings))
}

/// Builds the update operation and the warnings for the client. The state machine later checks that
/// the name and mode are unchanged, and that a rollback has a previous spec.
fn plan_update(
    state: &State,
    scope: &Scope,
    input: &str,
    change: Change,
    now: OffsetDateTime,
) -> Result<(UpdateService, Vec<String>), ApiError> {
    let service = found_visible::<Service>(state, scope, "service", input)?;
    let warnings = |spec: &ServiceSpec| warnings::warnings(state, &service.id, spec, now);
    let mut update = UpdateService {
        service_id: service.id.clone(),
        ..UpdateService::default()
    };
    match change {
        Change::Rollback => {
            update.rollback = true;
            let previous = service.previous_spec.as_ref();
            previous.map_or(Ok(()), |spec| state.check_task_size(spec))?;
            let warnings = previous.map_or_else(Vec::new, warnings);
            Ok((update, warnings))
        }
        Change::Replace(mut spec, top_level, auth) => {
            let stored = service.spec.as_ref();
            let ambiguity = stored
                .and_then(|service_spec| round_trip::reconcile(&mut spec, top_level, service_spec));
            networks::resolve(state, scope, &mut spec)?;
            validate_service_spec(&spec)?;
            check_version_labels(&spec)?;
            state.check_service_networks(&spec)?;
            state.check_identity_labels(&spec, service.spec.as_ref())?;
            state.check_variable_labels(scope, &spec, service.spec.as_ref())?;
            files::check_files(state, &spec, service.spec.as_ref())?;
            let dropped = auth.apply(state, &service, &mut spec)?;
            state.check_task_size(&spec)?;
            let mut warnings = warnings(&spec);
            warnings.extend(ambiguity.into_iter().chain(dropped));
            update.spec = Some(*spec);
            Ok((update, warnings))
        }
    }
}

async fn remove(
    AppState(api): AppState<ApiState>,
    Visible(scope): Visible,
    Caller(actor): Caller,
    Id(id): Id,
) -> Result<Response, ApiError> {
    let now = api.node.now();
    let removal = move |state: &State| {
        let service = found_visible::<Service>(state, &scope, "service", &id)?;
        Ok::<_, ApiError>(RemoveService {
            service_id: service.id.clone(),
            homes: homes_at_removal(state, &service, now),
        })
    };
    let op = Op::RemoveService(api.store.read(removal).await??);
    api.propose(actor, op).await?;
    Ok(respond::empty(StatusCode::OK))
}
