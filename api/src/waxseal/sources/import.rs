//! `POST /waxseal/v1/secrets/import`: creates and updates several secrets atomically.

use axum::{extract::State, response::Response};
use waxseal_api_types::sources::{
    ImportRequest, ImportedSecret, SecretOutcome,
    SyncOutcome::{self, Created, Unchanged, Updated},
};
use waxseal_cluster::{
    PayloadId, Refusal, State as ClusterState,
    objects::{
        ChangeVersions, ImportSecrets, Secret, SecretSpec, VersionChange, command::Op,
        version_change::Change,
    },
    secret_name, shell_word,
};
use waxseal_secrets::Kind;

use crate::{
    http::{
        error::{ApiError, Problem},
        extract::{Caller, Granted, Json},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    json::common::{Labels, annotations, new_id, random_bytes},
};

pub(super) fn routes() -> Routes {
    Routes::new().post(
        "/waxseal/v1/secrets/import",
        Permission::Deploy,
        doc("Create or update several secrets atomically").lists::<SecretOutcome>(),
        import,
    )
}

async fn import(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Granted(grant): Granted,
    Json(request): Json<ImportRequest>,
) -> Result<Response, Problem> {
    if request.secrets.is_empty() {
        return Err(ApiError::bad_request("no secret was specified").into());
    }
    for secret in &request.secrets {
        // Check this first, because the outcomes reveal whether the data matches.
        (grant.check_name("secret", &secret.name)).map_err(ApiError::from)?;
    }
    let (op, mut outcomes) = api.read(|state| plan(state, request.secrets)).await??;
    if request.dry_run {
        let created = outcomes
            .iter_mut()
            .filter(|outcome| outcome.outcome == Created);
        created.for_each(|outcome| outcome.id.clear());
        return Ok(respond::ok(&outcomes)?);
    }
    let applied = api.propose(actor, Op::ImportSecrets(op)).await?;
    let existing = outcomes
        .iter_mut()
        .filter(|outcome| outcome.outcome != Created);
    for (outcome, version) in existing.zip(applied.current_versions) {
        outcome.outcome = update_outcome(outcome.version != version);
        outcome.version = version;
    }
    Ok(respond::ok(&outcomes)?)
}

/// Returns the checked command, and the expected outcomes with each secret's version before it.
fn plan(
    state: &ClusterState,
    secrets: Vec<ImportedSecret>,
) -> Result<(ImportSecrets, Vec<SecretOutcome>), ApiError> {
    let (mut created, mut changes, mut outcomes) = (Vec::new(), Vec::new(), Vec::new());
    for ImportedSecret { name, mut data } in secrets {
        state.open_if_sealed(Kind::Secret, &name, &mut data.0)?;
        let mut outcome = SecretOutcome {
            name: name.clone(),
            ..SecretOutcome::default()
        };
        if let Some(secret) = state.secret_named(&name) {
            // Names ignore case, so the stored name may be spelled differently.
            secret_name(secret).clone_into(&mut outcome.name);
            if let Some(origin) = &secret.origin {
                return Err(ApiError::bad_request(format!(
                    "secret {} gets its value from driver {}, so it can't be imported",
                    shell_word(&outcome.name),
                    origin.driver_name()
                ))
                .hint(format!(
                    "remove it from the file, or replace its value with `waxseal secret update {}`",
                    shell_word(&outcome.name)
                )));
            }
            (state.check_new_data(PayloadId::secret(&secret.id), &data.0))
                .map_err(|error| Refusal::invalid(format!("secret {name:?}: {error}")))?;
            outcome.id.clone_from(&secret.id);
            changes.push(VersionChange {
                object_id: secret.id.clone(),
                change: Some(Change::Data(data.into_vec())),
                ..VersionChange::default()
            });
        } else {
            (outcome.id, outcome.outcome) = (new_id()?, Created);
            created.push(Secret {
                id: outcome.id.clone(),
                spec: Some(SecretSpec {
                    annotations: Some(annotations(name, Labels::new())),
                    data: data.into_vec(),
                    ..SecretSpec::default()
                }),
                ..Secret::default()
            });
        }
        outcome.version = state.current_version(PayloadId::secret(&outcome.id));
        outcomes.push(outcome);
    }
    let updated = Some(ChangeVersions {
        changes,
        digest_key: random_bytes::<32>()?.into(),
    });
    let op = ImportSecrets { created, updated };
    let existing = outcomes
        .iter_mut()
        .filter(|outcome| outcome.outcome != Created);
    for (outcome, is_changed) in existing.zip(state.check_import(&op)?) {
        outcome.outcome = update_outcome(is_changed);
    }
    Ok((op, outcomes))
}

fn update_outcome(is_changed: bool) -> SyncOutcome {
    if is_changed { Updated } else { Unchanged }
}
