//! External CAs, including those that hold the cluster's root key.

use waxseal_ca::{
    import,
    rotation::{NewRoot, UnsignedRoot},
};
use waxseal_cluster::{
    objects::{self, Cluster as ClusterObject, external_ca::Protocol},
    signer_urls,
};

use crate::{
    cluster::ClusterError,
    http::{
        error::{ApiError, Code},
        state::ApiState,
    },
    json::swarm::ExternalCa,
};

/// Maximum number of external CAs. They are tried in sequence, for up to 5 s each.
const MAX_EXTERNAL_CAS: usize = 16;

/// Parses the external CAs in a request.
///
/// # Errors
/// Fails if there are too many CAs, or if one uses a protocol other than cfssl.
pub(super) fn external_cas(given: &[ExternalCa]) -> Result<Vec<objects::ExternalCa>, ApiError> {
    if given.len() > MAX_EXTERNAL_CAS {
        return Err(ApiError::invalid_argument(format!(
            "too many external CAs: got {}, but the maximum is {MAX_EXTERNAL_CAS}",
            given.len()
        )));
    }
    given.iter().map(external_ca).collect()
}

fn external_ca(given: &ExternalCa) -> Result<objects::ExternalCa, ApiError> {
    if !given.protocol.eq_ignore_ascii_case("cfssl") {
        return Err(ApiError::bad_request(format!(
            "invalid protocol: {:?}",
            given.protocol
        )));
    }
    // Store the certificate as written, because configuration tools compare it with what they read
    // back. If it includes a private key, strip the key so that the API never returns it.
    let ca_cert = if given.ca_cert.contains("PRIVATE KEY") {
        import::certificates_pem(given.ca_cert.as_bytes()).map_err(|error| {
            ApiError::invalid_argument(format!("invalid external CA certificate: {error}"))
        })?
    } else {
        given.ca_cert.clone()
    };
    Ok(objects::ExternalCa {
        protocol: Protocol::Cfssl.into(),
        url: given.url.clone(),
        options: given.options.clone(),
        ca_cert: ca_cert.into_bytes(),
    })
}

/// Rejects unusable CA URLs up front. Docker Engine accepts them and fails only when it first needs
/// them.
///
/// # Errors
/// Fails if a URL doesn't use HTTPS.
pub(super) fn check_addresses(cas: &[objects::ExternalCa]) -> Result<(), ApiError> {
    let is_https = |ca: &objects::ExternalCa| {
        let uri: Option<http::Uri> = ca.url.parse().ok();
        uri.is_some_and(|uri| uri.scheme_str() == Some("https") && uri.host().is_some())
    };
    match cas.iter().find(|ca| !is_https(ca)) {
        None => Ok(()),
        Some(ca) => Err(ApiError::invalid_argument(format_args!(
            "invalid HTTP scheme: the external CA URL {:?} must start with https://",
            objects::ExternalCa::masked_url(&ca.url)
        ))),
    }
}

pub(super) fn external_cas_of(cluster: &ClusterObject) -> Vec<objects::ExternalCa> {
    let settings = cluster
        .spec
        .as_ref()
        .and_then(|spec| spec.ca_config.as_ref());
    settings.map_or_else(Vec::new, |settings| settings.external_cas.clone())
}

/// A cluster's external CAs, according to its new settings.
pub(super) struct Signers<'a> {
    pub(super) api: &'a ApiState,
    pub(super) cas: Vec<objects::ExternalCa>,
    /// The trusted root, as PEM.
    pub(super) current: Vec<u8>,
}

impl Signers<'_> {
    /// Checks that a CA holding the key of `root` responds. `which` names the root in the error.
    pub(super) async fn check_reachable(&self, root: &[u8], which: &str) -> Result<(), ApiError> {
        let urls = signer_urls(&self.cas, root, &self.current);
        let node = &self.api.node;
        let reached = !urls.is_empty() && node.reaches_signer(urls, root.to_vec()).await?;
        if reached {
            Ok(())
        } else {
            Err(ApiError::invalid_argument(format_args!(
                "there must be at least one valid, reachable external CA corresponding to the \
                 {which} CA certificate"
            )))
        }
    }

    /// Asks the current root's external CA to cross-sign the new root.
    pub(super) async fn cross_sign(&self, new: UnsignedRoot) -> Result<NewRoot, ApiError> {
        let urls = signer_urls(&self.cas, &self.current, &self.current);
        let signed = self
            .api
            .node
            .cross_sign(urls, self.current.clone(), &new)
            .await;
        match signed {
            Ok(pem) => Ok(new.signed(pem)),
            Err(ClusterError::Internal(problem)) => Err(ApiError::rpc(
                Code::Internal,
                format_args!(
                    "unable to generate a cross-signed certificate for root rotation: {problem}"
                ),
            )),
            Err(error) => Err(error.into()),
        }
    }
}
