//! `/waxseal/v1/identity`: certificates and tokens for services.

mod report;

use std::sync::Arc;

use axum::{extract::State, response::Response};
use http::StatusCode;
use time::OffsetDateTime;
use waxseal_api_types::identity::{
    IdentityBundle, IdentityRotateRequest, IdentityStatus, IdentityUpdateRequest, JwtRotateRequest,
    TaskIdentity,
};
use waxseal_ca::service::{JwtKey, ServiceCa};
use waxseal_cluster::{
    Refusal, State as ClusterState,
    access::Scope,
    chain_text,
    identity::{Reports, SettingsChange, settings_of},
    objects::{Actor, IdentityAuthority, RenewIdentities, Service, command::Op},
    service_name,
};

pub(crate) use self::report::Report;
use crate::http::{
    error::{ApiError, Problem, found},
    extract::{Caller, Id, Json, Visible},
    respond,
    routes::{Permission, Routes, doc},
    state::ApiState,
};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/waxseal/v1/identity",
            Permission::Admin,
            doc("Show the settings and health of service identities").returns::<IdentityStatus>(),
            status,
        )
        .get(
            "/waxseal/v1/identity/bundle",
            Permission::ReadIdentities,
            doc("Get the roots and token keys that verify services").returns::<IdentityBundle>(),
            bundle,
        )
        .post(
            "/waxseal/v1/identity/update",
            Permission::Admin,
            doc("Change the settings for service identities")
                .dry_run()
                .no_content(),
            update,
        )
        .post(
            "/waxseal/v1/identity/rotate",
            Permission::Admin,
            doc("Start replacing the root for services")
                .dry_run()
                .no_content(),
            rotate,
        )
        .post(
            "/waxseal/v1/identity/rotate-jwt",
            Permission::Admin,
            doc("Publish or activate a new token key")
                .dry_run()
                .no_content(),
            rotate_jwt,
        )
        .get(
            "/waxseal/v1/services/{id}/identities",
            Permission::ReadIdentities,
            doc("List the identities of a service's tasks").lists::<TaskIdentity>(),
            list,
        )
        .post(
            "/waxseal/v1/services/{id}/identities/renew",
            Permission::Deploy,
            doc("Start renewing the identities of a service's tasks").no_content(),
            renew,
        )
}

async fn status(State(api): State<ApiState>) -> Result<Response, Problem> {
    let (reports, now) = (reports(&api, "").await?, api.node.now());
    let unlocks_unattended = !api.node.local().unlock_methods.is_empty();
    let status = api.read(|state| Report::new(state, &reports, now).status(unlocks_unattended));
    Ok(respond::ok(&status.await?)?)
}

async fn reports(api: &ApiState, service_id: &str) -> Result<Reports, ApiError> {
    let held = api.store.held_identities(service_id).await?.into_iter();
    Ok(held
        .map(|identity| (identity.task_id.clone(), identity))
        .collect())
}

async fn bundle(State(api): State<ApiState>) -> Result<Response, Problem> {
    let authority = api
        .read(|state| state.identity_authority().cloned())
        .await?;
    let authority = authority.ok_or_else(|| {
        let text = "this cluster has no root for services yet";
        ApiError::new(StatusCode::NOT_FOUND, text).hint(
            "create a service with the label `waxseal.identity=true`, or run `waxseal identity \
             update` to create the root now",
        )
    })?;
    let bundle = authority.bundle().map_err(ApiError::from)?;
    let issuer = Some(&authority.issuer).filter(|issuer| !issuer.is_empty());
    Ok(respond::ok(&IdentityBundle {
        pem: bundle.roots_pem(),
        spiffe: bundle.spiffe_json(),
        jwks: bundle.oidc_jwks(),
        jwt_pem: bundle.jwt_keys_pem(),
        issuer: authority.issuer.clone(),
        discovery: issuer.map_or_else(String::new, |issuer| bundle.discovery_document(issuer)),
    })?)
}

async fn update(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Json(body): Json<IdentityUpdateRequest>,
) -> Result<Response, Problem> {
    let settings = SettingsChange {
        trust_domain: body.trust_domain,
        lifetime_secs: body.lifetime_secs,
        jwt_lifetime_secs: body.jwt_lifetime_secs,
        issuer: body.issuer,
        added_suffixes: body.add_dns_suffixes,
        removed_suffixes: body.remove_dns_suffixes,
    };
    let update = |state: &ClusterState, authority: &mut IdentityAuthority, now| {
        authority.change(&settings, now)?;
        state.check_removed_suffixes(authority)
    };
    change(&api, actor, update).await
}

async fn rotate(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Json(body): Json<IdentityRotateRequest>,
) -> Result<Response, Problem> {
    let is_given = !body.cert.is_empty() || !body.key.is_empty();
    let (cert, key) = (body.cert.as_bytes(), body.key.0.as_bytes());
    let imported = is_given.then(|| ServiceCa::import(cert, key, api.node.now()));
    let imported = imported.transpose().map_err(|error| invalid(&error))?;
    let rotate = |state: &ClusterState, authority: &mut IdentityAuthority, now| {
        (imported.iter()).try_for_each(|root| state.check_identity_root(root))?;
        authority.rotate_root(imported, body.compromised, now)
    };
    change(&api, actor, rotate).await
}

async fn rotate_jwt(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Json(body): Json<JwtRotateRequest>,
) -> Result<Response, Problem> {
    let imported = (!body.key.is_empty()).then(|| JwtKey::import(body.key.0.as_bytes()));
    match (imported.transpose(), body.activate) {
        (Err(error), _) => Err(invalid(&error).into()),
        (Ok(key), false) => {
            let publish = |state: &ClusterState, authority: &mut IdentityAuthority, _| {
                key.iter().try_for_each(|key| state.check_jwt_key(key))?;
                authority.publish_jwt_key(key)
            };
            change(&api, actor, publish).await
        }
        (Ok(None), true) => change(&api, actor, |_, it, now| it.activate_jwt_key(now)).await,
        (Ok(Some(_)), true) => {
            let text = "one request can't both publish and activate a key";
            Err(ApiError::bad_request(text)
                .hint("publish the key first, and then activate it in a second request")
                .into())
        }
    }
}

/// Changes a copy of the authority and proposes it. A concurrent change makes the request fail.
async fn change(
    api: &ApiState,
    actor: Actor,
    edit: impl FnOnce(&ClusterState, &mut IdentityAuthority, OffsetDateTime) -> Result<(), Refusal>
    + Send,
) -> Result<Response, Problem> {
    let now = api.node.now();
    let changed = api.read(|state| {
        let mut authority = state.identity_authority_or_new(now)?;
        edit(state, &mut authority, now)?;
        Ok::<_, ApiError>(authority)
    });
    api.propose(actor, changed.await??.into_op()).await?;
    Ok(respond::empty(StatusCode::NO_CONTENT))
}

async fn list(
    State(api): State<ApiState>,
    Visible(scope): Visible,
    Id(name): Id,
) -> Result<Response, Problem> {
    let service_id = find_service(&api, &scope, &name).await?.id.clone();
    let (reports, now) = (reports(&api, &service_id).await?, api.node.now());
    let tasks = api.read(|state| Report::new(state, &reports, now).tasks(&service_id));
    Ok(respond::ok(&tasks.await?)?)
}

async fn renew(
    State(api): State<ApiState>,
    Visible(scope): Visible,
    Caller(actor): Caller,
    Id(name): Id,
) -> Result<Response, Problem> {
    let service = find_service(&api, &scope, &name).await?;
    if service.spec.as_ref().and_then(settings_of).is_none() {
        return Err(ApiError::bad_request(format!(
            "service {} has no identity",
            service_name(&service)
        ))
        .hint("add the service label `waxseal.identity=true`")
        .into());
    }
    let service_id = service.id.clone();
    let op = Op::RenewIdentities(RenewIdentities { service_id });
    api.propose(actor, op).await?;
    Ok(respond::empty(StatusCode::NO_CONTENT))
}

async fn find_service(api: &ApiState, scope: &Scope, name: &str) -> Result<Arc<Service>, ApiError> {
    let service = api.read(|state| found(scope.find::<Service>(state, name), "service", name));
    service.await?
}

fn invalid(error: &(dyn std::error::Error + 'static)) -> ApiError {
    ApiError::bad_request(chain_text(error))
}
