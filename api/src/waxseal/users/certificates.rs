//! Issues and revokes user certificates, and creates and replaces the CA that signs them.

use std::sync::Arc;

use axum::{extract::State, response::Response};
use http::StatusCode;
use waxseal_api_types::users::{NewUserCertificate, UserCertificateRequest, UserRevokeRequest};
use waxseal_ca::{AccessCa, Csr, Serial, canonical_host};
use waxseal_cluster::{
    Lookup, State as ClusterState, chain_text,
    objects::{
        AccessAuthority, Actor, IssueUserCertificate, RevokeUserCertificates,
        RotateAccessAuthority, StartAccessAuthority, User, UserCertificate, command::Op,
    },
    timestamp,
};

use super::find;
use crate::{
    http::{
        error::{ApiError, Problem, found},
        extract::{Caller, Id, Json},
        respond,
        state::ApiState,
    },
    json::common::{random_bytes, timestamp_text},
};

/// Maximum lifetime of a user certificate, so that a forgotten context eventually stops working.
const MAX_TTL_DAYS: i64 = 365;
/// The port in a context if neither the request nor the daemon's settings specify one.
const DEFAULT_PORT: u16 = 2376;

pub(super) async fn issue(
    State(api): State<ApiState>,
    Id(id): Id,
    Caller(actor): Caller,
    Json(body): Json<UserCertificateRequest>,
) -> Result<Response, Problem> {
    // 1. Validate the request. Only the key comes from the CSR.
    let user = find(&api, &id).await?;
    let csr = Csr::parse(body.csr.as_bytes());
    let csr = csr.map_err(|error| ApiError::bad_request(error.to_string()))?;
    let ttl = lifetime(body.ttl_secs)?;
    let listening = api.node.daemon().user_api;
    let (host, port) = endpoint(&api, &body, listening.as_ref())?;
    // 2. Record the serial, so that every signed certificate can be revoked.
    ensure_authority(&api, &actor).await?;
    let now = api.node.now();
    let mut not_after = now.saturating_add(ttl).truncate_to_second();
    if let Some(ca) = api.read(|state| state.access_authority()?.ca()).await? {
        if ca.validity.has_expired(now) {
            let expired = ca.expiration(now);
            let error = ApiError::new(StatusCode::CONFLICT, expired.text);
            return Err(error.hint(crate::health::fix(&expired.cause)).into());
        }
        not_after = not_after.min(ca.validity.not_after);
    }
    let serial = Serial::from_random(random_bytes()?).map_err(internal)?;
    let record = UserCertificate {
        serial: serial.as_bytes().to_vec(),
        not_after: Some(timestamp(not_after)),
        ..UserCertificate::default()
    };
    let op = Op::IssueUserCertificate(IssueUserCertificate {
        user_id: user.id.clone(),
        certificate: Some(record),
        host: host.clone(),
    });
    api.propose(actor, op).await?;
    // 3. Sign with the CA that the record belongs to.
    let authority = api.read(|state| authority_for(state, &user.id, serial));
    let authority = authority.await?.ok_or_else(|| {
        let text = "the user was removed or the access CA was replaced in the meantime";
        ApiError::new(StatusCode::CONFLICT, text).hint("try again")
    })?;
    let ca = AccessCa::from_pem(&authority.cert, &authority.key, now).map_err(internal)?;
    let certificate = ca.issue_user(&user.id, &csr, serial, not_after, now);
    let issued = NewUserCertificate {
        user: user.name.clone(),
        serial: serial.to_string(),
        expires_at: timestamp_text(Some(&timestamp(not_after))),
        certificate: certificate.map_err(internal)?,
        ca_certificate: ca.cert_pem().to_owned(),
        host,
        port,
        serves_users: listening.is_some(),
    };
    Ok(respond::json(StatusCode::CREATED, &issued)?)
}

pub(super) async fn revoke(
    State(api): State<ApiState>,
    Id(id): Id,
    Caller(actor): Caller,
    Json(body): Json<UserRevokeRequest>,
) -> Result<Response, Problem> {
    let user = find(&api, &id).await?;
    let serial = match &body.serial {
        Some(text) => found(find_serial(&user, text), "certificate", text)?.to_vec(),
        None => Vec::new(),
    };
    let op = Op::RevokeUserCertificates(RevokeUserCertificates {
        user_id: user.id.clone(),
        serial,
    });
    api.propose(actor, op).await?;
    Ok(respond::empty(StatusCode::NO_CONTENT))
}

pub(super) async fn rotate_ca(
    State(api): State<ApiState>,
    Caller(actor): Caller,
) -> Result<Response, Problem> {
    let authority = Some(generate_authority(&api)?);
    let op = Op::RotateAccessAuthority(RotateAccessAuthority { authority });
    api.propose(actor, op).await?;
    Ok(respond::empty(StatusCode::NO_CONTENT))
}

fn lifetime(ttl_secs: i64) -> Result<time::Duration, ApiError> {
    let ttl = time::Duration::seconds(ttl_secs);
    if ttl.is_positive() && ttl <= time::Duration::days(MAX_TTL_DAYS) {
        return Ok(ttl);
    }
    Err(
        ApiError::bad_request(format!("a lifetime of {ttl_secs} seconds is out of range")).hint(
            format!("use a lifetime between 1 second and {MAX_TTL_DAYS} days"),
        ),
    )
}

/// Returns the host and port for a context. The defaults point to this manager.
fn endpoint(
    api: &ApiState,
    body: &UserCertificateRequest,
    listening: Option<&(String, u16)>,
) -> Result<(String, u16), ApiError> {
    let host = match body.host.as_str() {
        // A wildcard address has no canonical form.
        "" => listening
            .and_then(|(host, _)| canonical_host(host))
            .unwrap_or_else(|| api.node.local().node_addr),
        host => host.to_owned(),
    };
    let host = canonical_host(&host).ok_or_else(|| {
        ApiError::bad_request(format!("{host:?} is not a valid host for a context"))
            .hint("use --host with the DNS name or IP address that the user connects to")
    })?;
    let port = match body.port {
        0 => listening.map_or(DEFAULT_PORT, |(_, port)| *port),
        port => port,
    };
    Ok((host, port))
}

/// Creates the access CA if the cluster doesn't have one yet.
async fn ensure_authority(api: &ApiState, actor: &Actor) -> Result<(), ApiError> {
    let exists = |state: &ClusterState| state.access_authority().is_some();
    if api.read(exists).await? {
        return Ok(());
    }
    let authority = Some(generate_authority(api)?);
    let op = Op::StartAccessAuthority(StartAccessAuthority { authority });
    match api.propose(actor.clone(), op).await {
        // A concurrent request may have created it.
        Err(error) if !api.read(exists).await.unwrap_or(false) => Err(error),
        _ => Ok(()),
    }
}

fn generate_authority(api: &ApiState) -> Result<AccessAuthority, ApiError> {
    let ca = AccessCa::generate(api.node.now()).map_err(internal)?;
    Ok(AccessAuthority {
        cert: ca.cert_pem().as_bytes().to_vec(),
        key: ca.key_pem().as_bytes().to_vec(),
        hosts: Vec::new(),
    })
}

/// Returns the access CA if the serial is still recorded. Replacing the CA removes all records.
fn authority_for(
    state: &ClusterState,
    user_id: &str,
    serial: Serial,
) -> Option<Arc<AccessAuthority>> {
    let mut certificates = state.user(user_id)?.certificates.iter();
    certificates.find(|cert| cert.serial == serial.as_bytes())?;
    state.access_authority().cloned()
}

/// Finds one of a user's serials by a prefix in hex.
fn find_serial(user: &User, text: &str) -> Lookup<Vec<u8>> {
    let prefix = text.to_ascii_lowercase();
    let serials = user.certificates.iter().map(|cert| &cert.serial);
    let mut matching =
        serials.filter(|serial| !prefix.is_empty() && hex::encode(serial).starts_with(&prefix));
    match (matching.next(), matching.count()) {
        (None, _) => Lookup::NotFound,
        (Some(serial), 0) => Lookup::Found(Arc::new(serial.clone())),
        (Some(_), more) => Lookup::Ambiguous(1 + more),
    }
}

fn internal(error: impl std::error::Error + 'static) -> ApiError {
    ApiError::internal(chain_text(&error))
}
