//! `POST /waxseal/v1/secrets/import`: creates and updates several secrets atomically.

use axum::{extract::State, response::Response};
use waxseal_api_types::{
    sources::{ImportRequest, SecretOutcome},
    versions::{VersionUpdate, VersionsRequest},
};
use waxseal_secrets::Kind;

use crate::{
    http::{
        error::Problem,
        extract::{Caller, Granted, Json},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    waxseal::versions::Update,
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
    let changes = request.secrets.into_iter().map(|secret| VersionUpdate {
        name: secret.name,
        data: Some(secret.data),
        ..VersionUpdate::default()
    });
    let update = Update {
        kind: Kind::Secret,
        grant: &grant,
        request: VersionsRequest {
            changes: changes.collect(),
            safe: request.safe,
            replace: request.replace,
            immediate: request.immediate,
            create: true,
            dry_run: request.dry_run,
        },
        is_import: true,
    };
    let results = update.submit(&api, actor).await?.into_iter();
    let outcomes = results.map(|result| SecretOutcome {
        id: result.id,
        name: result.name,
        outcome: result.outcome,
        version: result.version,
        ..SecretOutcome::default()
    });
    Ok(respond::ok(&outcomes.collect::<Vec<_>>())?)
}
