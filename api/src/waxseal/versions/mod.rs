//! Secret and config versions under `/waxseal/v1/secrets/…` and `/waxseal/v1/configs/…`: updating
//! data, rolling back, and showing which version each task has.

mod tasks;
mod update;
mod values;

use std::collections::BTreeSet;

use axum::{extract::State, http::StatusCode, response::Response};
use time::OffsetDateTime;
use waxseal_api_types::versions::{
    CurrentValue, CurrentVersion, RestoredTask, Rollout, SecretRollout, StoredCertificate,
    StoredVersion, Unused, Versions, VersionsRequest,
};
use waxseal_cluster::{
    PayloadId, State as ClusterState,
    access::Scope,
    objects::{Config, Meta, Secret, Service, SetSecretRollout, Task, command::Op},
    plan::{pending_rejection, rollout_status},
    service_name,
};
use waxseal_secrets::{Kind, RolloutPolicy};

use self::tasks::{describe_skipped, name_of, restored_tasks, task_version};
pub(crate) use self::update::Update;
use crate::{
    http::{
        error::{ApiError, Problem},
        extract::{Caller, Granted, Id, Json, Params, Visible},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    json::common::{time_text, timestamp_text},
};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .post(
            "/waxseal/v1/secrets/versions",
            Permission::Deploy,
            doc("Update the data of one or more secrets atomically")
                .dry_run()
                .lists::<CurrentVersion>(),
            async |api, caller, grant, body| update(Kind::Secret, api, caller, grant, body).await,
        )
        .post(
            "/waxseal/v1/configs/versions",
            Permission::Deploy,
            doc("Update the data of one or more configs atomically")
                .dry_run()
                .lists::<CurrentVersion>(),
            async |api, caller, grant, body| update(Kind::Config, api, caller, grant, body).await,
        )
        .get(
            "/waxseal/v1/secrets/unused",
            Permission::Admin,
            doc("List secrets that have been unused for a given time")
                .query(&["seconds"])
                .lists::<Unused>(),
            async |api, params| unused(Kind::Secret, api, params).await,
        )
        .get(
            "/waxseal/v1/configs/unused",
            Permission::Admin,
            doc("List configs that have been unused for a given time")
                .query(&["seconds"])
                .lists::<Unused>(),
            async |api, params| unused(Kind::Config, api, params).await,
        )
        .get(
            "/waxseal/v1/secrets/rollouts",
            Permission::ReadVersions,
            doc("Count the tasks that have the current version of each secret in use")
                .lists::<Rollout>(),
            async |api, scope| list_rollouts(Kind::Secret, api, scope).await,
        )
        .get(
            "/waxseal/v1/configs/rollouts",
            Permission::ReadVersions,
            doc("Count the tasks that have the current version of each config in use")
                .lists::<Rollout>(),
            async |api, scope| list_rollouts(Kind::Config, api, scope).await,
        )
        .get(
            "/waxseal/v1/secrets/certificates",
            Permission::ReadVersions,
            doc("List when the certificates in secrets expire").lists::<StoredCertificate>(),
            async |api, scope| list_certificates(Kind::Secret, api, scope).await,
        )
        .get(
            "/waxseal/v1/configs/certificates",
            Permission::ReadVersions,
            doc("List when the certificates in configs expire").lists::<StoredCertificate>(),
            async |api, scope| list_certificates(Kind::Config, api, scope).await,
        )
        .get(
            "/waxseal/v1/secrets/usage",
            Permission::ReadVersions,
            doc("List when each secret's value last changed, and the services that use it")
                .lists::<CurrentValue>(),
            async |api, scope| values::list(Kind::Secret, api, scope).await,
        )
        .get(
            "/waxseal/v1/configs/usage",
            Permission::ReadVersions,
            doc("List when each config's value last changed, and the services that use it")
                .lists::<CurrentValue>(),
            async |api, scope| values::list(Kind::Config, api, scope).await,
        )
        .get(
            "/waxseal/v1/secrets/{id}/versions",
            Permission::ReadVersions,
            doc("List a secret's versions and the tasks that use them")
                .dry_run()
                .returns::<Versions>(),
            async |api, scope, id| inspect(Kind::Secret, api, scope, id).await,
        )
        .get(
            "/waxseal/v1/configs/{id}/versions",
            Permission::ReadVersions,
            doc("List a config's versions and the tasks that use them")
                .dry_run()
                .returns::<Versions>(),
            async |api, scope, id| inspect(Kind::Config, api, scope, id).await,
        )
        .get(
            "/waxseal/v1/restore/tasks",
            Permission::Admin,
            doc("List tasks that may hold newer data than the restored backup")
                .lists::<RestoredTask>(),
            list_restored_tasks,
        )
        .get(
            "/waxseal/v1/secret-rollout",
            Permission::Admin,
            doc("Show how secrets and configs are rolled out by default")
                .returns::<SecretRollout>(),
            default_rollout,
        )
        .post(
            "/waxseal/v1/secret-rollout",
            Permission::Admin,
            doc("Set how secrets and configs are rolled out by default")
                .dry_run()
                .empty(),
            set_default_rollout,
        )
}

async fn default_rollout(State(api): State<ApiState>) -> Result<Response, Problem> {
    let safe = api.read(ClusterState::has_safe_rollouts).await?;
    Ok(respond::ok(&SecretRollout { safe: Some(safe) })?)
}

async fn set_default_rollout(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Json(SecretRollout { safe }): Json<SecretRollout>,
) -> Result<Response, Problem> {
    let safe = safe.ok_or_else(|| {
        ApiError::bad_request("the safe field is required").hint("specify true or false")
    })?;
    api.propose(actor, Op::SetSecretRollout(SetSecretRollout { safe }))
        .await?;
    Ok(respond::empty(StatusCode::OK))
}

/// Lists objects unused for at least `seconds`, measured from creation if they were never used.
async fn unused(
    kind: Kind,
    State(api): State<ApiState>,
    params: Params,
) -> Result<Response, Problem> {
    let seconds = params
        .text("seconds")
        .parse::<i64>()
        .ok()
        .filter(|seconds| *seconds >= 0);
    let seconds = seconds.ok_or_else(|| {
        ApiError::bad_request("the seconds parameter is missing or invalid")
            .hint("specify a non-negative number of seconds")
    })?;
    let before = api.node.now().unix_timestamp().saturating_sub(seconds);
    let listed = api.read(move |state| {
        let objects: Vec<(&str, Option<&Meta>)> = match kind {
            Kind::Secret => state
                .secrets()
                .map(|of| (of.id.as_str(), of.meta.as_ref()))
                .collect(),
            Kind::Config => state
                .configs()
                .map(|of| (of.id.as_str(), of.meta.as_ref()))
                .collect(),
        };
        let unused = objects.into_iter().filter_map(|(id, meta)| {
            let since = state.unused_since(PayloadId::new(kind, id))?;
            let last = state.last_use(PayloadId::new(kind, id));
            (since.seconds <= before).then(|| Unused {
                id: id.to_owned(),
                name: name_of(state, PayloadId::new(kind, id)),
                created_at: timestamp_text(meta.and_then(|meta| meta.created_at.as_ref())),
                last_used: last.map(|last| timestamp_text(last.at.as_ref())),
                service: last.map_or_else(String::new, |last| last.service.clone()),
            })
        });
        unused.collect::<Vec<_>>()
    });
    Ok(respond::ok(&listed.await?)?)
}

async fn update(
    kind: Kind,
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Granted(grant): Granted,
    Json(request): Json<VersionsRequest>,
) -> Result<Response, Problem> {
    let update = Update {
        kind,
        grant: &grant,
        request,
        is_import: false,
    };
    Ok(respond::ok(&update.submit(&api, actor).await?)?)
}

/// Returns the ID of a visible secret or config.
async fn find(api: &ApiState, scope: &Scope, kind: Kind, input: &str) -> Result<String, ApiError> {
    Ok(match kind {
        Kind::Secret => (api.find_visible::<Secret>(scope, "secret", input).await?)
            .id
            .clone(),
        Kind::Config => (api.find_visible::<Config>(scope, "config", input).await?)
            .id
            .clone(),
    })
}

async fn inspect(
    kind: Kind,
    State(api): State<ApiState>,
    Visible(scope): Visible,
    Id(input): Id,
) -> Result<Response, Problem> {
    let id = find(&api, &scope, kind, &input).await?;
    let now = api.node.now();
    let versions = api
        .read(move |state| versions(state, &scope, kind, id, now))
        .await?;
    let versions = versions.ok_or_else(|| ApiError::not_found(kind.as_str(), &input))?;
    Ok(respond::ok(&versions)?)
}

fn versions(
    state: &ClusterState,
    scope: &Scope,
    kind: Kind,
    id: String,
    now: OffsetDateTime,
) -> Option<Versions> {
    let object = PayloadId::new(kind, &id);
    let mut history = state.full_history(object)?;
    // Failed tasks aren't listed, so report a pending rejection here. Otherwise, the version would
    // appear healthy.
    let current = history
        .versions
        .iter_mut()
        .find(|kept| kept.number == history.current);
    let mut rejection_pending = false;
    if let Some(current) = current.filter(|current| !current.is_rejected())
        && let Some((problem, cause)) = pending_rejection(state, object)
    {
        (current.problem, current.rejection) = (problem, Some(cause));
        rejection_pending = true;
    }
    let tasks = state.tasks_with(PayloadId::new(kind, &id));
    let mut tasks: Vec<_> = tasks
        .filter(|task| scope.sees::<Task>(state, task))
        .map(|task| task_version(state, PayloadId::new(kind, &id), task, now))
        .collect();
    tasks.sort_by(|one, other| one.name.cmp(&other.name));
    let versions = history
        .versions
        .into_iter()
        .rev()
        .map(|kept| StoredVersion {
            version: kept.number,
            created_at: timestamp_text(kept.created_at.as_ref()),
            bytes: state
                .version_bytes(PayloadId::new(kind, &id), kept.number)
                .unwrap_or_default(),
            tasks: tasks
                .iter()
                .filter(|task| task.version == kept.number)
                .count(),
            safe: kept.is_safe(),
            invalidated: kept.number < history.valid_from,
            placeholder: state.versions().is_placeholder(object, kept.number),
            problem: match kept.failed_task() {
                Some(failed) if !scope.owns(&failed.service_name) => {
                    "a task outside your stacks failed with this version".to_owned()
                }
                _ => kept.problem,
            },
            created_by: kept.created_by,
        });
    let status = rollout_status(state, object, now, |task| scope.sees::<Task>(state, task));
    let pending = tasks.iter().filter(|task| task.pending);
    let pending: BTreeSet<&str> = pending.map(|task| task.service.as_str()).collect();
    let services: BTreeSet<&str> = state.services_using(object).collect();
    let services = services.into_iter().filter_map(|id| state.service(id));
    let delays = services
        .filter(|service| pending.contains(service_name(service)))
        .map(|service| delay_secs(service));
    Some(Versions {
        rejection_pending,
        delay_secs: delays.max().unwrap_or_default(),
        name: name_of(state, PayloadId::new(kind, &id)),
        version: history.current,
        changed_since_recovery: state
            .versions()
            .has_changed_since_gap(PayloadId::new(kind, &id)),
        versions: versions.collect(),
        restarting: status.restarting,
        skipped: describe_skipped(&status),
        failure: status.failure.unwrap_or_default(),
        tasks,
        id,
    })
}

/// Returns how long a service's own settings can delay a healthy rollout between tasks.
fn delay_secs(service: &Service) -> u64 {
    let spec = service.spec();
    let labels = spec.annotations().labels.iter();
    let policy = RolloutPolicy::of_labels(labels.map(|(key, value)| (&**key, &**value)));
    let update = spec.update.as_ref().and_then(|update| update.delay);
    let grace = (spec.task.as_ref()).and_then(|task| task.container().stop_grace_period);
    (update.into_iter().chain(grace))
        .map(|time| u64::try_from(time.seconds).unwrap_or_default())
        .fold(
            policy.unwrap_or_default().delay.as_secs(),
            u64::saturating_add,
        )
}

/// Summarizes each visible object that has visible tasks, or whose current version was rejected.
async fn list_rollouts(
    kind: Kind,
    State(api): State<ApiState>,
    Visible(scope): Visible,
) -> Result<Response, Problem> {
    let now = api.node.now();
    let listed = api.read(move |state| {
        let is_internal = |id| state.secret(id).is_some_and(|secret| secret.internal);
        let objects = state.payloads(kind).filter(|object| {
            // An object that was never updated has no history, and can't have been rejected.
            (state.tasks_with(*object).next().is_some() || state.history(*object).is_some())
                && scope.sees_payload(state, *object)
                && !is_internal(object.id)
        });
        let found = objects.filter_map(|it| versions(state, &scope, kind, it.id.to_owned(), now));
        let rollouts = found.map(|versions| versions.rollout());
        Vec::from_iter(rollouts.filter(|rollout| rollout.tasks > 0 || rollout.rejected))
    });
    Ok(respond::ok(&listed.await?)?)
}

async fn list_certificates(
    kind: Kind,
    State(api): State<ApiState>,
    Visible(scope): Visible,
) -> Result<Response, Problem> {
    let listed = api.read(move |state| {
        let visible = (state.payloads(kind)).filter(|object| scope.sees_payload(state, *object));
        let certificates = visible.filter_map(|object| {
            let version = state.current_version(object);
            let lifetime = state.versions().lifetime(object, version);
            let is_listed = lifetime.is_some() || state.versions().is_placeholder(object, version);
            is_listed.then(|| StoredCertificate {
                id: object.id.to_owned(),
                expires_at: lifetime.map(|lifetime| time_text(lifetime.not_after)),
                unused: lifetime.is_some() && state.versions().lifetimes_in_use(object).is_empty(),
            })
        });
        certificates.collect::<Vec<_>>()
    });
    Ok(respond::ok(&listed.await?)?)
}

async fn list_restored_tasks(State(api): State<ApiState>) -> Result<Response, Problem> {
    Ok(respond::ok(&api.read(restored_tasks).await?)?)
}
