//! Root CA changes, shared by the swarm update route and the Waxseal routes.

use waxseal_ca::{
    import,
    rotation::{Change, ChangeRefusal, CurrentCa, RequestedCa, decide_change},
};
use waxseal_cluster::{
    ISSUERS_LEVEL, ROOTS_LEVEL, ROTATION_LEVEL, RotationOptions, TRUST_LEVEL, TokenSecrets,
    change_issuer, extends_root, hostname, node_name,
    objects::{Cluster as ClusterObject, NodeRole, RootCa},
    replace_root, reported_feature_level, root_validity, start_rotation, timestamp,
    trust::expiry::node_cas,
};

use super::signer::{Signers, external_cas_of};
use crate::{
    http::{
        error::{ApiError, Code},
        state::ApiState,
    },
    json::swarm::Concealed,
};

const REPLACE_FIRST: &str = "nodes need their current certificates to follow this change, so \
    --compromised would disconnect all of them; replace the CA without that flag, and then rotate \
    again with it";

const COMPROMISE_RUNNING: &str = "a rotation is replacing a compromised root; wait for it to \
    finish, or cancel it with `waxseal ca rotate --abort` and rotate again with `--compromised` \
    after this change";

/// Parses an operator's certificate and key, along with the counter that forces a rotation.
///
/// # Errors
/// Fails if the certificate or the key is malformed.
pub(crate) fn parse_requested_ca(
    cert: &str,
    key: &Concealed,
    forced: u64,
) -> Result<RequestedCa, ApiError> {
    RequestedCa::read(cert.as_bytes(), key.0.as_bytes(), forced)
        .map_err(|refusal| ca_change_error(&refusal))
}

/// Applies a requested root CA change to the cluster object, which must already have the new
/// settings. Doesn't propose anything.
///
/// # Errors
/// Returns the same messages as Docker Engine. After an error, the object must be discarded.
pub(crate) async fn change_root(
    api: &ApiState,
    cluster: &mut ClusterObject,
    wanted: &RequestedCa,
    options: RotationOptions,
) -> Result<(), ApiError> {
    let now = api.node.now();
    let Some(root) = &cluster.root_ca else {
        return Ok(());
    };
    let signers = Signers {
        api,
        cas: external_cas_of(cluster),
        current: root.ca_cert.clone(),
    };
    // 1. If the cluster doesn't have the current root's key, its external CA must be reachable,
    //    because that CA signs until a new root takes over.
    let validity = root_validity(cluster);
    let has_expired = validity.as_ref().is_some_and(|it| it.has_expired(now));
    let is_external = root.ca_key.is_empty() && !has_current_root_key(wanted, root);
    // An external CA doesn't accept a manager whose certificate has expired.
    let is_locked_out = is_external && api.node.certificate_expiry().is_some_and(|end| now > end);
    if is_external && !is_locked_out {
        signers.check_reachable(&root.ca_cert, "current").await?;
    }
    let identities = api
        .read(|state| state.identity_authority().cloned())
        .await?;
    if identities.is_some_and(|it| it.shares_a_key_with(wanted.cert_pem().as_bytes())) {
        return Err(ApiError::invalid_argument(
            "this CA has the same key as a root for services, so tasks could pass as managers; \
             nodes need a separate root with its own key",
        ));
    }
    if options.compromised
        && node_cas(cluster)
            .iter()
            .any(|ca| ca.validity.has_expired(now))
    {
        return Err(ApiError::rpc(Code::FailedPrecondition, REPLACE_FIRST));
    }
    // 2. Decide what the request changes.
    let target = root.root_rotation.as_ref();
    let present = CurrentCa {
        cert_pem: &root.ca_cert,
        key_pem: &root.ca_key,
        issuer_chain_pem: &cluster.signing_way,
        target_pem: target.map(|target| target.ca_cert.as_slice()),
        forced: root.last_forced_rotation,
    };
    // A routine rotation must not discard an operator's root that still works. A root that a
    // restore generated is a placeholder, so their CA can replace it.
    let is_stand_in = target.is_none()
        && cluster
            .restoration
            .as_ref()
            .is_some_and(|it| it.at == cluster.root_since);
    let may_replace = has_expired
        || (wanted.has_key()
            && (is_stand_in || validity.is_some_and(|it| it.needs_replacement(now))));
    let change = match decide_change(&present, wanted, now) {
        Ok(Change::RotateOnceSigned(_)) if is_locked_out => {
            return replace_expiring_root(api, cluster, wanted, options).await;
        }
        Err(
            ChangeRefusal::OtherRoot
            | ChangeRefusal::RootIsOffline
            | ChangeRefusal::PathLength
            | ChangeRefusal::SameKey
            | ChangeRefusal::NotARoot(_),
        ) if may_replace => {
            return replace_expiring_root(api, cluster, wanted, options).await;
        }
        change => change.map_err(|refusal| ca_change_error(&refusal))?,
    };
    if matches!(change, Change::Nothing) {
        return match target {
            Some(target) if target.ca_key.is_empty() => {
                signers.check_reachable(&target.ca_cert, "next").await
            }
            _ => Ok(()),
        };
    }
    check_level(api, cluster, &change, change.old_managers_support(&present)).await?;
    // 3. If the new root comes without a key, its external CA must be reachable.
    if !wanted.cert_pem().is_empty() && !wanted.has_key() {
        signers
            .check_reachable(wanted.cert_pem().as_bytes(), "desired")
            .await?;
    }
    let change = match change {
        Change::RotateOnceSigned(new) => Change::Rotate(Box::new(signers.cross_sign(*new).await?)),
        other => other,
    };
    apply(cluster, change, options, timestamp(now));
    // Clear any signing error, which came from the previous CA.
    cluster.signer_trouble = None;
    if let Some(root) = &mut cluster.root_ca {
        root.last_forced_rotation = wanted.forced();
    }
    Ok(())
}

/// Replaces a root that can't cross-sign its successor, once an expiration leaves no other choice.
async fn replace_expiring_root(
    api: &ApiState,
    cluster: &mut ClusterObject,
    wanted: &RequestedCa,
    options: RotationOptions,
) -> Result<(), ApiError> {
    let now = api.node.now();
    let authority = wanted.authority(now).map_err(|it| ca_change_error(&it))?;
    let keeps_key = extends_root(cluster, &authority);
    let running = cluster
        .root_ca
        .as_ref()
        .and_then(|it| it.root_rotation.as_ref());
    if running.is_some_and(|it| it.compromised) {
        return Err(ApiError::rpc(Code::FailedPrecondition, COMPROMISE_RUNNING));
    }
    if options.compromised {
        return Err(ApiError::rpc(Code::FailedPrecondition, REPLACE_FIRST));
    }

    api.read(move |state| {
        state.require_level(TRUST_LEVEL, "replacing the root without cross-signing")?;
        let has_expired = state.node_ca_expiration().is_some_and(|end| now > end);
        let stranded = state
            .nodes()
            .filter(|it| {
                it.certified_until
                    .is_none_or(|end| now.unix_timestamp() <= end.seconds)
            })
            .filter(|it| reported_feature_level(it) < Some(TRUST_LEVEL));
        let stranded: Vec<_> = stranded
            .map(|it| format!("{} ({})", it.id, hostname(it)))
            .collect();

        if keeps_key || has_expired || stranded.is_empty() {
            return Ok(());
        }
        Err(ApiError::rpc(
            Code::FailedPrecondition,
            format_args!(
                "the current root can't sign the new one, so these nodes would lose their \
                 connection: {}; upgrade Waxseal on them or remove them, or renew the root with \
                 the same subject and key",
                stranded.join(", ")
            ),
        ))
    })
    .await??;
    let mut secrets = TokenSecrets::default();
    getrandom::fill(secrets.as_flattened_mut())
        .map_err(|_| ApiError::internal("failed to get random bytes from the system"))?;
    replace_root(cluster, &authority, &secrets, options, timestamp(now));
    cluster.root_ca.get_or_insert_default().last_forced_rotation = wanted.forced();
    Ok(())
}

/// Returns true if the request includes the current root's key, replacing the external CA.
fn has_current_root_key(wanted: &RequestedCa, root: &RootCa) -> bool {
    wanted.has_key() && import::same_certificates(wanted.cert_pem().as_bytes(), &root.ca_cert)
}

fn apply(
    cluster: &mut ClusterObject,
    change: Change,
    options: RotationOptions,
    now: prost_types::Timestamp,
) {
    match change {
        Change::Nothing | Change::RotateOnceSigned(_) => {}
        Change::KeepRoot {
            key_pem,
            issuer_chain_pem,
        } => {
            change_issuer(cluster, &key_pem, &issuer_chain_pem, options, now);
        }
        Change::Continue { key_pem } => {
            let root = cluster.root_ca.as_mut();
            if let Some(rotation) = root.and_then(|root| root.root_rotation.as_mut()) {
                rotation.ca_key = key_pem.as_bytes().to_vec();
            }
        }
        Change::Rotate(new) => {
            start_rotation(cluster, &new, options, now);
        }
    }
}

/// Converts a rejected change to the matching Docker Engine error.
pub(super) fn ca_change_error(refusal: &ChangeRefusal) -> ApiError {
    match refusal {
        ChangeRefusal::CrossSign(_) => ApiError::rpc(Code::Internal, refusal),
        _ => ApiError::invalid_argument(refusal),
    }
}

/// Checks that the cluster's feature level is high enough for the change.
async fn check_level(
    api: &ApiState,
    cluster: &ClusterObject,
    change: &Change,
    is_supported: bool,
) -> Result<(), ApiError> {
    let (level, what) = match change {
        _ if !is_supported => (ROOTS_LEVEL, "this type of root CA"),
        Change::KeepRoot {
            issuer_chain_pem, ..
        } if issuer_chain_pem.as_bytes() != cluster.signing_way => {
            (ISSUERS_LEVEL, "changing the issuer under the root CA")
        }
        _ => (ROTATION_LEVEL, "rotating the root CA"),
    };
    if cluster.feature_level >= level {
        return Ok(());
    }
    let behind = api.read(move |state| {
        let managers = state
            .nodes()
            .filter(|node| node.role() == NodeRole::Manager);
        let behind = managers.filter(|node| reported_feature_level(node) < Some(level));
        let named: Vec<String> = behind
            .map(|node| format!("{} ({})", node.id, node_name(node)))
            .collect();
        named.join(", ")
    });
    let behind = match behind.await {
        Ok(behind) if !behind.is_empty() => behind,
        _ => "the outdated managers".to_owned(),
    };
    let present = cluster.feature_level;
    Err(ApiError::rpc(
        Code::FailedPrecondition,
        format_args!(
            "{what} requires feature level {level}, but the managers are at level {present}; \
             upgrade waxseal on {behind}"
        ),
    ))
}
