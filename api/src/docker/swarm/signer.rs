//! External CAs, also those that have the key of the cluster's root.

use waxseal_ca::{
    import,
    rotation::{NewRoot, UnsignedRoot},
};
use waxseal_cluster::{
    objects::{self, Cluster as ClusterObject, external_ca::Protocol},
    signer_urls, url_without_credentials,
};

use crate::{
    cluster::ClusterError,
    http::{
        error::{ApiError, Code},
        shared::Shared,
    },
    json::swarm::ExternalCa,
};

/// Limit on the external CAs of a cluster, as they are tried one after the other, for 5 s each.
const MAX_EXTERNAL_CAS: usize = 16;

/// Parses the external CAs of a request.
///
/// # Errors
/// For another protocol than cfssl, and for too many CAs.
pub(super) fn external_cas(given: &[ExternalCa]) -> Result<Vec<objects::ExternalCa>, ApiError> {
    if given.len() > MAX_EXTERNAL_CAS {
        return Err(ApiError::invalid_argument(format!(
            "{} external CAs are given, and a cluster has {MAX_EXTERNAL_CAS} at most",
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
    // The text is stored as written, because configuration tools compare it with what they read
    // back. The exception is a file that includes a private key, which must never be returned.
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

/// Refuses addresses that cannot be called. A Docker Engine keeps them and fails once it needs
/// them; here the error comes first.
///
/// # Errors
/// For an address without HTTPS.
pub(super) fn check_addresses(cas: &[objects::ExternalCa]) -> Result<(), ApiError> {
    let is_https = |ca: &objects::ExternalCa| {
        let uri: Option<http::Uri> = ca.url.parse().ok();
        uri.is_some_and(|uri| uri.scheme_str() == Some("https") && uri.host().is_some())
    };
    match cas.iter().find(|ca| !is_https(ca)) {
        None => Ok(()),
        Some(ca) => Err(ApiError::invalid_argument(format_args!(
            "invalid HTTP scheme: the external CA {:?} needs an address that begins with https://",
            url_without_credentials(&ca.url)
        ))),
    }
}

/// The external CAs in a cluster's settings.
pub(super) fn external_cas_of(cluster: &ClusterObject) -> Vec<objects::ExternalCa> {
    let settings = cluster
        .spec
        .as_ref()
        .and_then(|spec| spec.ca_config.as_ref());
    settings.map_or_else(Vec::new, |settings| settings.external_cas.clone())
}

/// The external CAs of a cluster with its new settings.
pub(super) struct Signers<'a> {
    pub(super) api: &'a Shared,
    pub(super) cas: Vec<objects::ExternalCa>,
    /// The trusted root in PEM.
    pub(super) current: Vec<u8>,
}

impl Signers<'_> {
    /// Checks that a CA with the key of `root` answers; `which` names that root in the error.
    pub(super) async fn reach(&self, root: &[u8], which: &str) -> Result<(), ApiError> {
        let urls = signer_urls(&self.cas, root, &self.current);
        let node = &self.api.node;
        let reached = !urls.is_empty() && node.reaches_signer(urls, root.to_vec()).await?;
        match reached {
            true => Ok(()),
            false => Err(ApiError::invalid_argument(format_args!(
                "there must be at least one valid, reachable external CA corresponding to the \
                 {which} CA certificate"
            ))),
        }
    }

    /// Lets the CA of the current root cross-sign the new one.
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
