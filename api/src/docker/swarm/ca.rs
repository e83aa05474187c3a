//! Root CA changes, shared by the swarm update route and the Waxseal routes.

use waxseal_ca::authority::rotation::{Change, CrossSignature, NoCrossSignature, RequestedCa};
use waxseal_cluster::{
    SigningCa, TokenSecrets,
    objects::Cluster as ClusterObject,
    trust::{
        ca_change::{self, CaChange, Context, Method},
        change_policy::Request,
    },
};

use super::signer::Signers;
use crate::{
    cluster::dry_run,
    http::{
        error::{ApiError, Code},
        state::ApiState,
    },
    json::swarm::Concealed,
};

/// Parses an operator's certificate and key, along with the counter that forces a rotation.
///
/// # Errors
/// Fails if the certificate or the key is malformed.
pub(crate) fn parse_requested_ca(
    cert: &str,
    key: &Concealed,
    forced: u64,
) -> Result<RequestedCa, ApiError> {
    RequestedCa::read(cert.as_bytes(), key.0.as_bytes(), forced).map_err(ApiError::invalid_argument)
}

/// Applies a requested root CA change to the cluster object, which must already have the new
/// settings. Doesn't propose anything. Returns how the nodes follow, or `None` if the CA doesn't
/// change.
///
/// # Errors
/// Returns the same messages as Docker Engine where it rejects the same change.
pub(crate) async fn change_root(
    api: &ApiState,
    cluster: &mut ClusterObject,
    wanted: &RequestedCa,
    request: Request,
) -> Result<Option<Method>, ApiError> {
    let mode = if dry_run::is_active() {
        Mode::Preview
    } else {
        Mode::Apply
    };
    let Some(change) = plan_change(api, cluster, wanted, request, mode).await? else {
        return Ok(None);
    };
    *cluster = change.outcome?;
    cluster.root_ca.get_or_insert_default().last_forced_rotation = wanted.forced();
    // Docker's CLI can't show the reason.
    if let Some(reason) = change.method.reason().filter(|_| mode == Mode::Apply) {
        tracing::warn!(%reason, "the new root is not cross-signed");
    }
    Ok(Some(change.method))
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Apply,
    /// Connects to external CAs, but doesn't ask them to sign.
    Preview,
}

/// Works out what a request would do. Returns `None` if it doesn't change the CA.
///
/// # Errors
/// Fails if the requested CA is unusable, or if the external CA that would sign is unreachable.
pub(crate) async fn plan_change(
    api: &ApiState,
    cluster: &ClusterObject,
    wanted: &RequestedCa,
    request: Request,
    mode: Mode,
) -> Result<Option<CaChange>, ApiError> {
    let (now, signers) = (api.node.now(), Signers { api, cluster });
    let own_expiry = api.node.certificate_expiry();
    let is_locked_out = ca_change::is_locked_out(cluster, own_expiry, now);
    let is_routine = wanted.ca().is_none();
    // 1. Decide what the request changes.
    let mut change = ca_change::decide(cluster, wanted, now).map_err(ApiError::invalid_argument)?;
    // 2. If the cluster won't have the signing key, an external CA must be reachable.
    if matches!(change, Change::Nothing) {
        let signer = SigningCa::of(cluster);
        if signer.key.is_none() && !is_locked_out {
            let which = cluster.rotation().map_or("current", |_| "next");
            signers.check_reachable(signer.root, which).await?;
        }
        return Ok(None);
    }
    if wanted.is_external() {
        let root = wanted.cert_pem().as_bytes();
        // An external CA can't trust the first root of a new cluster before that root exists.
        if !(request.is_new_cluster && signers.rejects_this_manager(root).await?) {
            signers.check_reachable(root, "desired").await?;
        }
    }
    let (nodes, identities) = api
        .read(|state| {
            (
                Vec::from_iter(state.nodes().cloned()),
                state.identity_authority().cloned(),
            )
        })
        .await?;
    if identities.is_some_and(|ca| ca.shares_a_key_with(wanted.cert_pem().as_bytes())) {
        return Err(ApiError::invalid_argument(
            "this CA has the same key as a root for services, so tasks could pass as managers; \
             nodes need a separate root with its own key",
        ));
    }
    // 3. Get the current external CA's cross-signature, or else go on without one.
    if let Change::RotateOnceSigned(new) = change {
        let signature = signers.cross_sign(&new, mode).await?;
        // A routine rotation must not overrule the external CA that holds the root's key.
        if let CrossSignature::Unavailable(NoCrossSignature::ExternalCa(problem)) = &signature
            && is_routine
            && !is_locked_out
        {
            let root = SigningCa::current(cluster).root;
            signers.check_reachable(root, "current").await?;
            return Err(ApiError::rpc(
                Code::Internal,
                format_args!(
                    "unable to generate a cross-signed certificate for root rotation: {problem}; \
                     to rotate without one, add --generate to `waxseal ca rotate`, and keep its \
                     other flags"
                ),
            ));
        }
        change = Change::Rotate(new.signed(signature));
    }
    let mut secrets = TokenSecrets::default();
    getrandom::fill(secrets.as_flattened_mut())
        .map_err(|_| ApiError::internal("failed to get random bytes from the system"))?;
    let context =
        Context::new(cluster, &nodes, own_expiry, now).map_err(ApiError::invalid_argument)?;
    let request = Request {
        is_routine,
        ..request
    };
    Ok(Some(context.plan(change, request, &secrets)))
}
