//! Sources under `/waxseal/v1/sources`, and the routes for the secrets that come from them.

mod acme;
mod import;
mod keys;
mod origins;
pub(crate) mod supply;

use axum::{extract::State, response::Response};
use http::StatusCode;
use waxseal_api_types::sources::{self as json, Source, SourceRequest};
use waxseal_cluster::{
    State as ClusterState, node_name,
    objects::{RemoveSource, SecretSource, SetSource, SourceGrant, VaultSource, command::Op},
    shell_word,
    sources::{DEFAULT_REFRESH_SECS, Reports, SourceHealth, login_issuer},
    version_of,
};

pub(crate) use self::origins::mismatch;
use crate::{
    http::{
        error::{ApiError, Problem},
        extract::{Caller, Id, Json},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    json::common::timestamp_text,
};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/waxseal/v1/sources",
            Permission::Admin,
            doc("List the outside stores that secrets can come from").lists::<Source>(),
            list,
        )
        .post(
            "/waxseal/v1/sources",
            Permission::Admin,
            doc("Add a source").returns::<Source>(),
            create,
        )
        .get(
            "/waxseal/v1/sources/{id}",
            Permission::Admin,
            doc("Inspect a source").returns::<Source>(),
            inspect,
        )
        .post(
            "/waxseal/v1/sources/{id}/update",
            Permission::Admin,
            doc("Change a source's settings or grants").returns::<Source>(),
            update,
        )
        .delete(
            "/waxseal/v1/sources/{id}",
            Permission::Admin,
            doc("Remove a source that no secret uses")
                .dry_run()
                .no_content(),
            remove,
        )
        .merge(origins::routes())
        .merge(import::routes())
        .merge(keys::routes())
}

async fn list(State(api): State<ApiState>) -> Result<Response, Problem> {
    let reports = origins::reports(&api).await?;
    Ok(respond::ok(
        &api.read(|state| describe_all(state, &reports)).await?,
    )?)
}

async fn inspect(State(api): State<ApiState>, Id(name): Id) -> Result<Response, Problem> {
    let reports = origins::reports(&api).await?;
    Ok(respond::ok(&read_source(&api, &name, &reports).await?)?)
}

async fn create(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Json(mut request): Json<SourceRequest>,
) -> Result<Response, Problem> {
    let name = request.name.take().unwrap_or_default();
    let acme = acme::new_source(&mut request)?;
    let vault = (!std::mem::take(&mut request.exec) && acme.is_none()).then(|| {
        let mut vault = VaultSource::default();
        "secret".clone_into(&mut vault.mount);
        vault
    });
    let source = SecretSource {
        name: name.clone(),
        refresh_secs: acme
            .as_ref()
            .map_or(DEFAULT_REFRESH_SECS, |_| acme::DEFAULT_REFRESH_SECS),
        vault,
        acme,
        ..SecretSource::default()
    };
    api.propose(actor, changed(&api, source, request).await?)
        .await?;
    Ok(respond::ok(
        &read_source(&api, &name, &Reports::new()).await?,
    )?)
}

async fn update(
    State(api): State<ApiState>,
    Id(name): Id,
    Caller(actor): Caller,
    Json(request): Json<SourceRequest>,
) -> Result<Response, Problem> {
    let has_directory = request.acme.iter().any(|acme| acme.directory.is_some());
    if request.name.is_some() || request.exec || has_directory {
        let message = "a source's name, kind, and ACME directory can't change";
        return Err(ApiError::bad_request(message)
            .hint("add another source instead")
            .into());
    }
    let old = api.read(|state| state.source(&name).cloned()).await?;
    let old = old.ok_or_else(|| ApiError::not_found("source", &name))?;
    // Ask first, because the leader may be lost right after the commit.
    let reports = origins::reports(&api).await?;
    let replaces_account = request.acme.iter().any(|acme| acme.new_account);
    let op = changed(&api, SecretSource::clone(&old), request).await?;
    api.propose(actor, op).await?;
    let warning = match old.acme.as_ref().filter(|_| replaces_account) {
        Some(old) => acme::deactivate(&api, old).await.err(),
        None => None,
    };
    let source = read_source(&api, &name, &reports).await?;
    Ok(respond::ok(&Source {
        warning: warning.unwrap_or_default(),
        ..source
    })?)
}

async fn remove(
    State(api): State<ApiState>,
    Id(name): Id,
    Caller(actor): Caller,
) -> Result<Response, Problem> {
    (api.propose(actor, Op::RemoveSource(RemoveSource { name }))).await?;
    Ok(respond::empty(StatusCode::NO_CONTENT))
}

/// Returns the command that applies a request to a new or stored source.
async fn changed(
    api: &ApiState,
    mut source: SecretSource,
    mut request: SourceRequest,
) -> Result<Op, ApiError> {
    source.refresh_secs = request.refresh_secs.unwrap_or(source.refresh_secs);
    for removed in &request.grants_rm {
        let SourceGrant { stack, prefix } = stored_grant(&source, removed)?;
        let count = source.grants.len();
        (source.grants)
            .retain(|grant| grant.stack != stack || !(prefix.is_empty() || grant.prefix == prefix));
        if source.grants.len() == count {
            return Err(
                ApiError::bad_request(format!("stack {stack:?} has no such grant")).hint(format!(
                    "run `waxseal source allow {}` to list the grants",
                    shell_word(&source.name)
                )),
            );
        }
    }
    for added in &request.grants_add {
        source.grants.push(stored_grant(&source, added)?);
    }
    let acme_request = request.acme.take();
    match &mut source.acme {
        Some(acme) => {
            acme.ca_cert = request
                .ca_cert
                .take()
                .unwrap_or_else(|| acme.ca_cert.clone())
        }
        None if acme_request.is_none() => {}
        None => {
            return Err(ApiError::bad_request(
                "only an ACME source has ACME settings",
            ));
        }
    }
    let mut unused = VaultSource::default();
    change_vault(source.vault.as_mut().unwrap_or(&mut unused), &mut request)?;
    match &source.vault {
        Some(vault) => api
            .store
            .check_vault(vault)
            .map_err(ApiError::bad_request)?,
        None if unused == VaultSource::default() => {}
        None if source.acme.is_some() => {
            return Err(ApiError::bad_request(
                "an ACME source has no Vault settings",
            ));
        }
        None => {
            return Err(
                ApiError::bad_request("an exec source has no Vault settings")
                    .hint("name its program under secret-commands in each manager's daemon.json"),
            );
        }
    }
    Box::pin(acme::change(
        api,
        &mut source,
        acme_request.unwrap_or_default(),
    ))
    .await?;
    Ok(Op::SetSource(SetSource {
        expected_version: version_of(source.meta.as_ref()),
        source: Some(source),
    }))
}

fn stored_grant(source: &SecretSource, grant: &json::SourceGrant) -> Result<SourceGrant, ApiError> {
    let (scope, other, flag) = match source.acme {
        Some(_) => (grant.domain.to_ascii_lowercase(), &grant.prefix, "--domain"),
        None => (grant.prefix.clone(), &grant.domain, "--prefix"),
    };
    if !other.is_empty() {
        let message = format!("source {} doesn't have this kind of grant", source.name);
        return Err(ApiError::bad_request(message).hint(format!("use {flag}")));
    }
    Ok(SourceGrant::new(&grant.stack, &scope))
}

fn change_vault(vault: &mut VaultSource, request: &mut SourceRequest) -> Result<(), ApiError> {
    let old_method = (!vault.role.is_empty()).then(|| auth_method(vault));
    let secret_id = request.secret_id.take().map(|it| it.in_one_line());
    let has_secret_id = secret_id
        .as_ref()
        .map_or(!vault.secret_id.is_empty(), |secret| !secret.is_empty());
    match (request.jwt_role.take(), request.role_id.take(), &secret_id) {
        (None, None, None) => {}
        (Some(role), None, None) => (vault.role, vault.secret_id) = (role, String::new()),
        (None, role_id, _)
            if has_secret_id && (role_id.is_some() || old_method == Some("approle")) =>
        {
            if let Some(role_id) = role_id {
                vault.role = role_id;
            }
            if let Some(secret_id) = &secret_id {
                secret_id.as_str().clone_into(&mut vault.secret_id);
            }
        }
        _ => {
            return Err(ApiError::bad_request(
                "specify either a JWT role, or an AppRole's role ID together with its secret ID",
            ));
        }
    }
    if !vault.role.is_empty() && old_method != Some(auth_method(vault)) {
        auth_method(vault).clone_into(&mut vault.auth_mount);
    }
    if let Some(addresses) = request.addresses.take() {
        vault.addresses = addresses;
    }
    if let Some(ca_cert) = request.ca_cert.take() {
        vault.ca_cert = ca_cert;
    }
    for (stored, path) in [
        (&mut vault.namespace, &request.namespace),
        (&mut vault.mount, &request.mount),
        (&mut vault.auth_mount, &request.auth_mount),
    ] {
        if let Some(path) = path {
            // Vault prints these paths with a trailing slash.
            path.trim_matches('/').clone_into(stored);
        }
    }
    Ok(())
}

/// Returns the name of the auth method, which is also its default path.
fn auth_method(vault: &VaultSource) -> &'static str {
    if vault.secret_id.is_empty() {
        "jwt"
    } else {
        "approle"
    }
}

async fn read_source(api: &ApiState, name: &str, reports: &Reports) -> Result<Source, ApiError> {
    let all = api.read(|state| describe_all(state, reports)).await?;
    let source = all.into_iter().find(|source| source.name == name);
    source.ok_or_else(|| ApiError::not_found("source", name))
}

fn describe_all(state: &ClusterState, reports: &Reports) -> Vec<Source> {
    // Both are ordered by name.
    let sources = state
        .sources()
        .zip(state.source_health(reports).into_values());
    sources
        .map(|(source, health)| describe(state, source, &health))
        .collect()
}

fn describe(state: &ClusterState, source: &SecretSource, health: &SourceHealth) -> Source {
    let meta = source.meta.unwrap_or_default();
    let vault = source.vault.as_ref().map(|vault| {
        let cluster = state.cluster().filter(|_| vault.secret_id.is_empty());
        json::VaultSource {
            addresses: vault.addresses.clone(),
            ca_cert: vault.ca_cert.clone(),
            namespace: vault.namespace.clone(),
            mount: vault.mount.clone(),
            auth: auth_method(vault).to_owned(),
            auth_mount: vault.auth_mount.clone(),
            role: vault.role.clone(),
            jwt_issuer: cluster
                .map(|cluster| login_issuer(&cluster.id))
                .unwrap_or_default(),
            jwt_audience: cluster.map(|_| source.name.clone()).unwrap_or_default(),
        }
    });
    let grants = source.grants.iter().map(|grant| {
        let (stack, scope) = (grant.stack.clone(), grant.prefix.clone());
        let (prefix, domain) = match source.acme {
            Some(_) => (String::new(), scope),
            None => (scope, String::new()),
        };
        json::SourceGrant {
            stack,
            prefix,
            domain,
        }
    });
    let lacking = state.managers_without_program(source);
    Source {
        name: source.name.clone(),
        kind: source.kind().to_owned(),
        created_at: timestamp_text(meta.created_at.as_ref()),
        updated_at: timestamp_text(meta.updated_at.as_ref()),
        refresh_secs: source.refresh_secs,
        vault,
        acme: source.acme.as_deref().map(acme::describe),
        warning: String::new(),
        managers_without_program: lacking.map(|node| node_name(node).to_owned()).collect(),
        grants: grants.collect(),
        secrets: health.secrets,
        failing: health.failing,
        status: json::RefreshStatus {
            last_success: health.succeeded_at.map(|at| timestamp_text(Some(&at))),
            overridden: false,
            ..origins::status(&source.name, health.last_failure.as_ref(), true)
        },
    }
}
