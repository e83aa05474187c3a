//! Versions of secrets and configs: new data, going back, and which task has which version.
//! `/waxseal/v1/secrets/…`, `/waxseal/v1/configs/…`.

use axum::{extract::State, response::Response};
use serde::{Deserialize, Serialize};
use waxseal_cluster::{
    State as ClusterState,
    objects::{Actor, ChangeVersions, Meta, VersionChange, command::Op, version_change::Change},
    plan::pending_rejection,
};
use waxseal_secrets::Kind;

use crate::{
    http::{
        error::{ApiError, Problem},
        extract::{Caller, Id, Json, Params},
        respond,
        routes::{Routes, doc},
        shared::Shared,
    },
    json::common::{Base64, Time, random_bytes},
    waxseal::task_versions::{TaskVersion, name_of, restored_tasks},
};

/// The routes of this module.
pub(crate) fn routes() -> Routes {
    Routes::new()
        .post(
            "/waxseal/v1/secrets/versions",
            doc("Change the data of secrets, all of them or none")
                .success(http::StatusCode::OK)
                .lists("PresentVersion"),
            change_secrets,
        )
        .post(
            "/waxseal/v1/configs/versions",
            doc("Change the data of configs, all of them or none")
                .success(http::StatusCode::OK)
                .lists("PresentVersion"),
            change_configs,
        )
        .get(
            "/waxseal/v1/secrets/unused",
            doc("List secrets that nobody has used for a time")
                .query(&["seconds"])
                .lists("Unused"),
            unused_secrets,
        )
        .get(
            "/waxseal/v1/configs/unused",
            doc("List configs that nobody has used for a time")
                .query(&["seconds"])
                .lists("Unused"),
            unused_configs,
        )
        .get(
            "/waxseal/v1/secrets/{id}/versions",
            doc("The versions of a secret, and the tasks that have them").answers("Versions"),
            inspect_secret,
        )
        .get(
            "/waxseal/v1/configs/{id}/versions",
            doc("The versions of a config, and the tasks that have them").answers("Versions"),
            inspect_config,
        )
        .get(
            "/waxseal/v1/restore/tasks",
            doc("List tasks that may hold newer data than the restored backup")
                .lists("RestoredTask"),
            list_restored_tasks,
        )
}

/// A secret or config that nobody uses.
#[derive(Serialize)]
struct Unused {
    id: String,
    name: String,
    created_at: Time,
    /// When it was last in use, if that is on record.
    last_used: Option<Time>,
    /// The service that used it last.
    service: String,
}

async fn unused_secrets(State(api): State<Shared>, params: Params) -> Result<Response, Problem> {
    unused(&api, Kind::Secret, &params).await
}

async fn unused_configs(State(api): State<Shared>, params: Params) -> Result<Response, Problem> {
    unused(&api, Kind::Config, &params).await
}

/// Lists what nobody has used for so many seconds. What was never in use counts from its creation.
async fn unused(api: &Shared, kind: Kind, params: &Params) -> Result<Response, Problem> {
    let seconds = params
        .text("seconds")
        .parse::<i64>()
        .ok()
        .filter(|seconds| *seconds >= 0);
    let seconds = seconds
        .ok_or_else(|| ApiError::bad_request("seconds is missing; give a number of seconds"))?;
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
            let since = state.unused_since(kind, id)?;
            let last = state.last_use(kind, id);
            (since.seconds <= before).then(|| Unused {
                id: id.to_owned(),
                name: name_of(state, kind, id),
                created_at: Time::of(meta.and_then(|meta| meta.created_at.as_ref())),
                last_used: last.map(|last| Time::of(last.at.as_ref())),
                service: last.map_or_else(String::new, |last| last.service.clone()),
            })
        });
        unused.collect::<Vec<_>>()
    });
    Ok(respond::ok(&listed.await?)?)
}

/// Changes that are made together.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ContentChanges {
    changes: Vec<NewContent>,
}

/// One change; exactly one of `data`, `rollback` and `keep` is given.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct NewContent {
    /// Name or id.
    name: String,
    /// The data of a new version.
    data: Option<Base64>,
    /// The version that becomes current again; 0 means the last one that wasn't rejected.
    rollback: Option<u64>,
    /// The number of versions to keep.
    keep: Option<u32>,
}

/// The present version after a change.
#[derive(Serialize)]
struct Present {
    id: String,
    name: String,
    version: u64,
}

async fn change_secrets(
    State(api): State<Shared>,
    Caller(actor): Caller,
    Json(body): Json<ContentChanges>,
) -> Result<Response, Problem> {
    change(&api, actor, Kind::Secret, body.changes).await
}

async fn change_configs(
    State(api): State<Shared>,
    Caller(actor): Caller,
    Json(body): Json<ContentChanges>,
) -> Result<Response, Problem> {
    change(&api, actor, Kind::Config, body.changes).await
}

async fn change(
    api: &Shared,
    actor: Actor,
    kind: Kind,
    bodies: Vec<NewContent>,
) -> Result<Response, Problem> {
    if bodies.is_empty() {
        return Err(ApiError::bad_request(format!("no {kind} is named")).into());
    }
    let mut changes = Vec::with_capacity(bodies.len());
    for body in bodies {
        let object_id = id_of(api, kind, &body.name).await?;
        let change = match (body.data, body.rollback, body.keep) {
            (Some(data), None, None) => Change::Data(data.into_vec()),
            (None, Some(version), None) => Change::Rollback(version),
            (None, None, Some(keep)) => Change::Keep(keep),
            _ => {
                return Err(ApiError::bad_request(format!(
                    "{kind} {}: give one of data, rollback and keep",
                    body.name
                ))
                .into());
            }
        };
        changes.push(VersionChange {
            object_id,
            is_config: kind == Kind::Config,
            change: Some(change),
            ..VersionChange::default()
        });
    }
    let op = ChangeVersions {
        changes,
        digest_key: random_bytes::<32>()?.into(),
    };
    let checked = api.read(move |state| {
        state.check_new_versions(&op)?;
        let ids = op.changes.iter().map(|change| &change.object_id);
        let named = ids.map(|id| (id.clone(), name_of(state, kind, id)));
        Ok::<_, ApiError>((named.collect::<Vec<_>>(), op))
    });
    let (named, op) = checked.await??;
    let applied = api.propose(actor, Op::ChangeVersions(op)).await?;
    let mut versions = applied.current_versions;
    if versions.is_empty() {
        // A leader from before feature level 10 doesn't return them.
        let ids: Vec<String> = named.iter().map(|(id, _)| id.clone()).collect();
        let read = api.read(move |state| {
            ids.iter()
                .map(|id| state.current_version(kind, id))
                .collect()
        });
        versions = read.await?;
    }
    let present = named.into_iter().zip(versions);
    let present = present.map(|((id, name), version)| Present { id, name, version });
    Ok(respond::ok(&present.collect::<Vec<_>>())?)
}

async fn id_of(api: &Shared, kind: Kind, input: &str) -> Result<String, ApiError> {
    Ok(match kind {
        Kind::Secret => {
            let found = api.find("secret", input, ClusterState::find_secret).await?;
            found.id.clone()
        }
        Kind::Config => {
            let found = api.find("config", input, ClusterState::find_config).await?;
            found.id.clone()
        }
    })
}

/// The versions of a secret or config.
#[derive(Serialize)]
struct Versions {
    id: String,
    name: String,
    /// The present version.
    version: u64,
    /// All that are kept, the newest first.
    versions: Vec<Version>,
    /// The tasks that use it and have not ended.
    tasks: Vec<TaskVersion>,
}

#[derive(Serialize)]
struct Version {
    version: u64,
    created_at: Time,
    bytes: usize,
    /// The number of tasks that have it.
    tasks: usize,
    /// Why it was rejected; empty if it wasn't.
    problem: String,
}

async fn inspect_secret(State(api): State<Shared>, Id(id): Id) -> Result<Response, Problem> {
    inspect(&api, Kind::Secret, &id).await
}

async fn inspect_config(State(api): State<Shared>, Id(id): Id) -> Result<Response, Problem> {
    inspect(&api, Kind::Config, &id).await
}

async fn inspect(api: &Shared, kind: Kind, input: &str) -> Result<Response, Problem> {
    let id = id_of(api, kind, input).await?;
    let versions = api.read(move |state| versions(state, kind, id)).await?;
    let versions = versions.ok_or_else(|| ApiError::not_found(kind.as_str(), input))?;
    Ok(respond::ok(&versions)?)
}

fn versions(state: &ClusterState, kind: Kind, id: String) -> Option<Versions> {
    let mut history = state.full_history(kind, &id)?;
    // A failed task isn't listed, so a client must not see its version as good in the meantime.
    let current = history
        .versions
        .iter_mut()
        .find(|kept| kept.number == history.present);
    if let Some(current) = current.filter(|current| current.problem.is_empty()) {
        current.problem = pending_rejection(state, kind, &id).unwrap_or_default();
    }
    let tasks = state.tasks_with(kind, &id);
    let mut tasks: Vec<_> = tasks
        .map(|task| TaskVersion::new(state, kind, &id, task))
        .collect();
    tasks.sort_by(|one, other| one.name.cmp(&other.name));
    let versions = history.versions.into_iter().rev().map(|kept| Version {
        version: kept.number,
        created_at: Time::of(kept.created_at.as_ref()),
        bytes: state
            .version_bytes(kind, &id, kept.number)
            .unwrap_or_default(),
        tasks: tasks
            .iter()
            .filter(|task| task.version == kept.number)
            .count(),
        problem: kept.problem,
    });
    Some(Versions {
        name: name_of(state, kind, &id),
        version: history.present,
        versions: versions.collect(),
        tasks,
        id,
    })
}

async fn list_restored_tasks(State(api): State<Shared>) -> Result<Response, Problem> {
    Ok(respond::ok(&api.read(restored_tasks).await?)?)
}
