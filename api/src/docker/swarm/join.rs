//! Swarm init and join routes.

use axum::{extract::State, response::Response};
use http::StatusCode;
use waxseal_ca::{authority::rotation::ChangeRefusal, import};
use waxseal_cluster::{
    default_cluster_spec,
    objects::{Availability, CaConfig, ExternalCa},
    validate_cluster_spec,
};

use super::address::{normalize_remote_addr, not_empty};
use super::forced::ForcedSettings;
use super::overlay;
use super::signer::{check_addresses, external_cas, external_cas_of};
use crate::{
    LeaveMode,
    cluster::{ClusterError, InitRequest, JoinRequest, LocalNode, LocalNodeState, dry_run},
    http::{
        error::ApiError,
        extract::{Caller, Json},
        respond,
        state::ApiState,
    },
    json::swarm::{InitBody, JoinBody, Spec},
    waxseal::root_ca::rotate_to,
};

/// Handles `POST /swarm/init`. All validation happens before the first change.
pub(super) async fn init(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Json(mut body): Json<InitBody>,
) -> Result<Response, ApiError> {
    let was_member = api.node.local().state != LocalNodeState::Inactive;
    if !body.force_new_cluster {
        check_not_in_swarm(&api.node.local())?;
    }
    // The first manager's certificate is signed locally. If an external CA holds the root's key,
    // start with a temporary root and then rotate, as Docker Engine does.
    let ca = &mut body.spec.ca_config;
    let external_root = if ca.signing_ca_key.0.is_empty() {
        std::mem::take(&mut ca.signing_ca_cert)
    } else {
        String::new()
    };
    let mut request = init_request(&body)?;
    let existing = api
        .store
        .local_cluster_object()
        .filter(|_| body.force_new_cluster);
    if let Some(ca) = &mut request.spec.ca_config {
        let stored = existing.as_deref().map(external_cas_of);
        ExternalCa::unmask(&mut ca.external_cas, &stored.unwrap_or_default())?;
    }
    let forced = existing.map(|cluster| ForcedSettings::new(body, &request, &cluster));
    let forced = forced.transpose()?;
    if dry_run::is_active() {
        api.node.check_init(request).await?;
        if let Some(settings) = forced {
            settings.rehearse(&api, &actor).await?;
        }
        return respond::ok(&api.node.local().node_id);
    }
    let node_id = api.node.init(request).await?;
    if let Some(settings) = forced {
        settings.apply(&api, &actor, &node_id).await?;
    }
    if !external_root.is_empty()
        && let Err(error) = rotate_to(&api, actor, external_root).await
    {
        if !was_member {
            api.node.leave(LeaveMode::Forced).await?;
            api.hub.forget();
        }
        return Err(settings_error(&error));
    }
    respond::ok(&node_id)
}

/// Rejects a node that is already in a swarm. A node in the error state passes this check so that
/// the daemon can report why its manager failed to start, instead of advising it to leave.
fn check_not_in_swarm(local: &LocalNode) -> Result<(), ApiError> {
    match local.state {
        LocalNodeState::Inactive | LocalNodeState::Error => Ok(()),
        LocalNodeState::Pending | LocalNodeState::Active | LocalNodeState::Locked => {
            Err(ClusterError::AlreadyInSwarm.into())
        }
    }
}

/// Builds Docker Engine's error for invalid settings in a new cluster.
fn settings_error(error: &ApiError) -> ApiError {
    ApiError::internal(format!(
        "error updating cluster settings: {}",
        error.message
    ))
}

fn init_request(body: &InitBody) -> Result<InitRequest, ApiError> {
    not_empty("ListenAddr", &body.listen_addr)?;
    if !matches!(body.spec.name.as_str(), "" | "default") {
        return Err(ApiError::bad_request(
            "swarm spec must be named \"default\"",
        ));
    }
    let signer = signing_ca(&body.spec)?;
    let networks = overlay::settings(body)?;
    let availability = availability(&body.availability)?;
    let auto_lock = body.auto_lock_managers || body.spec.encryption_config.auto_lock_managers;
    let mut spec = body.spec.clone().merged_into(default_cluster_spec());
    if let Some(encryption) = &mut spec.encryption_config {
        encryption.auto_lock_managers = auto_lock;
    }
    if let Some(settings) = &mut spec.ca_config {
        settings.external_cas = signer.external_cas;
        settings.signing_ca_cert = signer.signing_ca_cert;
        settings.signing_ca_key = signer.signing_ca_key;
    }
    validate_cluster_spec(&spec).map_err(|refusal| settings_error(&refusal.into()))?;
    Ok(InitRequest {
        listen_addr: body.listen_addr.clone(),
        advertise_addr: body.advertise_addr.clone(),
        data_path_addr: body.data_path_addr.clone(),
        force_new_cluster: body.force_new_cluster,
        spec,
        auto_lock_managers: auto_lock,
        availability,
        default_addr_pool: networks.pools,
        subnet_size: networks.subnet_size,
        data_path_port: networks.data_path_port,
    })
}

/// Returns a new cluster's CA config, with the root and key from the request, if any.
fn signing_ca(spec: &Spec) -> Result<CaConfig, ApiError> {
    let ca = &spec.ca_config;
    let cas = external_cas(&ca.external_cas)?;
    check_addresses(&cas)?;
    let (cert, key) = (&ca.signing_ca_cert, &ca.signing_ca_key.0);
    let (cert, key) = match (cert.is_empty(), key.is_empty()) {
        (true, true) => Default::default(),
        (true, false) => return Err(ApiError::invalid_argument(ChangeRefusal::KeyAlone)),
        (false, _) => {
            let pair = import::signing_pair(cert.as_bytes(), key.as_bytes());
            let pair = pair.map_err(ApiError::invalid_argument)?;
            (pair.cert_pem, pair.key_pem)
        }
    };
    Ok(CaConfig {
        external_cas: cas,
        signing_ca_cert: cert.into_bytes(),
        signing_ca_key: key.as_bytes().to_vec(),
        ..CaConfig::default()
    })
}

pub(super) async fn join(
    State(api): State<ApiState>,
    Json(body): Json<JoinBody>,
) -> Result<Response, ApiError> {
    check_not_in_swarm(&api.node.local())?;
    not_empty("ListenAddr", &body.listen_addr)?;
    if body.remote_addrs.is_empty() {
        return Err(ApiError::bad_request(
            "at least 1 RemoteAddr is required to join",
        ));
    }
    let remote_addrs = body
        .remote_addrs
        .iter()
        .map(|address| normalize_remote_addr(address))
        .collect::<Result<_, _>>()?;
    let request = JoinRequest {
        listen_addr: body.listen_addr,
        advertise_addr: body.advertise_addr,
        data_path_addr: body.data_path_addr,
        remote_addrs,
        join_token: body.join_token.in_one_line(),
        availability: availability(&body.availability)?,
    };
    api.node.join(request).await?;
    Ok(respond::empty(StatusCode::OK))
}

/// Parses a new node's availability. An empty string means active.
fn availability(text: &str) -> Result<Availability, ApiError> {
    match text {
        "" | "active" => Ok(Availability::Active),
        "pause" => Ok(Availability::Pause),
        "drain" => Ok(Availability::Drain),
        other => Err(ApiError::internal(format!(
            "invalid Availability: \"{other}\""
        ))),
    }
}
