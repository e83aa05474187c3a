//! Updates the cluster's settings, join tokens, and unlock key.

use axum::{extract::State, response::Response};
use http::StatusCode;
use waxseal_autolock::UnlockKey;
use waxseal_ca::{
    BundleDigest, JoinToken, authority::rotation::RequestedCa, node::token::TOKEN_SECRET_BYTES,
};
use waxseal_cluster::{
    Refusal,
    objects::{Cluster as ClusterObject, ClusterSpec, ExternalCa, JoinTokens, UnlockKeyRecord},
    trust::change_policy::Request,
    validate_cluster_spec, version_of,
};
use zeroize::Zeroizing;

use super::{
    ca::{change_root, parse_requested_ca},
    signer::{Signers, check_addresses, external_cas, external_cas_of},
};
use crate::{
    http::{
        error::ApiError,
        extract::{Caller, Json, Params},
        respond,
        state::ApiState,
    },
    json::{swarm::Spec, swarm_update::SpecUpdate},
};

/// The tokens and keys to rotate along with the settings update.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Rotate {
    worker_token: bool,
    manager_token: bool,
    unlock_key: bool,
}

impl Rotate {
    fn from_params(params: &Params) -> Result<Rotate, ApiError> {
        let flag = |name: &str| {
            params.strict(name).map_err(|value| {
                ApiError::bad_request(format!("invalid value for {name}: {value}"))
            })
        };
        Ok(Rotate {
            worker_token: flag("rotateWorkerToken")?,
            manager_token: flag("rotateManagerToken")?,
            unlock_key: flag("rotateManagerUnlockKey")?,
        })
    }

    fn is_any(self) -> bool {
        self.worker_token || self.manager_token || self.unlock_key
    }
}

/// Handles `POST /swarm/update`.
pub(super) async fn update(
    State(api): State<ApiState>,
    params: Params,
    Caller(actor): Caller,
    Json(update): Json<SpecUpdate>,
) -> Result<Response, ApiError> {
    // 1. Validate the query parameters.
    let read = params.version("swarm")?;
    let rotate = Rotate::from_params(&params)?;
    // 2. Check this node's state and read the current cluster object.
    let old = api.cluster_object().await?;
    // 3. Validate the resulting settings.
    let mut spec = update.applied_to(Spec::from(old.spec()));
    if spec.name.is_empty() {
        "default".clone_into(&mut spec.name);
    }
    if spec.name != "default" {
        return Err(ApiError::bad_request(
            "swarm spec must be named \"default\"",
        ));
    }
    let cert = std::mem::take(&mut spec.ca_config.signing_ca_cert);
    let key = std::mem::take(&mut spec.ca_config.signing_ca_key);
    let forced = spec.ca_config.force_rotate;
    let mut cas = external_cas(&spec.ca_config.external_cas)?;
    ExternalCa::unmask(&mut cas, &external_cas_of(&old))?;
    let mut spec = spec.into_replacement();
    if let Some(settings) = &mut spec.ca_config {
        settings.external_cas = cas;
    }
    validate_cluster_spec(&spec)?;
    // 4. Reject the update if the cluster's settings changed since the client or step 2 read them.
    let current = api.read(move |state| state.cluster_version_to_replace(read));
    let expected_version = version_of(old.meta.as_ref());
    // If a rotation request is sent twice, the second must not replace the new token or key.
    let is_outdated = rotate.is_any() && read != expected_version;
    if is_outdated || current.await? != Some(expected_version) {
        return Err(Refusal::Stale.into());
    }
    let wanted = parse_requested_ca(&cert, &key, forced)?;
    let new = with_settings(&api, &old, spec, &wanted, rotate).await?;
    api.update_cluster(actor, new, expected_version).await?;
    Ok(respond::empty(StatusCode::OK))
}

/// Returns the cluster object with new settings and the resulting root, tokens, and unlock key.
pub(super) async fn with_settings(
    api: &ApiState,
    old: &ClusterObject,
    spec: ClusterSpec,
    wanted: &RequestedCa,
    rotate: Rotate,
) -> Result<ClusterObject, ApiError> {
    let mut new = old.clone();
    let auto_lock = spec.encryption_config().auto_lock_managers;
    new.spec = Some(spec);
    // The CA key is stored only with the root CA, never in the cluster spec.
    change_root(api, &mut new, wanted, Request::default()).await?;
    let cas = external_cas_of(&new);
    check_addresses(&cas)?;
    if cas != external_cas_of(old) {
        let cluster = &new;
        Signers { api, cluster }.check_added(old).await?;
        // Clear any signing error, which came from the previous external CAs.
        new.signer_trouble = None;
    }
    rotate_tokens(&mut new, rotate)?;
    change_unlock_key(&mut new, auto_lock, rotate.unlock_key)?;
    Ok(new)
}

/// Replaces the secret part of the selected tokens, keeping the CA digest.
fn rotate_tokens(cluster: &mut ClusterObject, rotate: Rotate) -> Result<(), ApiError> {
    let digest = BundleDigest::of(&cluster.trusted_roots());
    let Some(root) = &mut cluster.root_ca else {
        return Ok(());
    };
    let tokens = root.join_tokens.get_or_insert_with(JoinTokens::default);
    if rotate.worker_token {
        tokens.worker = new_token(digest)?;
    }
    if rotate.manager_token {
        tokens.manager = new_token(digest)?;
    }
    Ok(())
}

fn new_token(digest: BundleDigest) -> Result<String, ApiError> {
    let mut secret = Zeroizing::new([0; TOKEN_SECRET_BYTES]);
    getrandom::fill(&mut *secret).map_err(no_random_bytes)?;
    Ok(JoinToken::generate(digest, &secret)
        .expose_text()
        .to_owned())
}

/// Applies the autolock setting to the unlock key. With autolock enabled, an existing key is kept
/// unless `rotate` is set. With autolock disabled, the key is removed. Every change increments the
/// epoch, so that no node mistakes an old key for the latest.
fn change_unlock_key(
    cluster: &mut ClusterObject,
    auto_lock: bool,
    rotate: bool,
) -> Result<(), ApiError> {
    let (epoch, has_key) = cluster
        .unlock_key
        .as_ref()
        .map_or((0, false), |record| (record.epoch, !record.key.is_empty()));
    let key = match (auto_lock, has_key) {
        (true, true) if !rotate => return Ok(()),
        (true, _) => UnlockKey::generate(|bytes| getrandom::fill(bytes))
            .map_err(no_random_bytes)?
            .expose_bytes()
            .to_vec(),
        (false, true) => Vec::new(),
        (false, false) => return Ok(()),
    };
    cluster.unlock_key = Some(UnlockKeyRecord {
        key,
        epoch: epoch + 1,
    });
    Ok(())
}

fn no_random_bytes(error: getrandom::Error) -> ApiError {
    ApiError::internal(format!(
        "failed to get random bytes from the system: {error}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unlock_key_follows_the_settings() {
        let mut cluster = ClusterObject::default();
        let record = |cluster: &ClusterObject| cluster.unlock_key.clone().unwrap();

        // Rotating the key does nothing while autolock is off.
        change_unlock_key(&mut cluster, false, true).unwrap();
        assert!(cluster.unlock_key.is_none());

        change_unlock_key(&mut cluster, true, false).unwrap();
        let first = record(&cluster);
        assert_eq!((first.key.len(), first.epoch), (32, 1));

        change_unlock_key(&mut cluster, true, false).unwrap();
        assert!(record(&cluster) == first, "on again keeps the key");

        change_unlock_key(&mut cluster, true, true).unwrap();
        let rotated = record(&cluster);
        assert!(rotated.key != first.key);
        assert_eq!(rotated.epoch, 2);

        change_unlock_key(&mut cluster, false, true).unwrap();
        let off = record(&cluster);
        assert!(off.key.is_empty());
        assert_eq!(off.epoch, 3);

        change_unlock_key(&mut cluster, true, false).unwrap();
        let again = record(&cluster);
        assert!(again.key != rotated.key && again.key.len() == 32);
        assert_eq!(again.epoch, 4);
    }
}
