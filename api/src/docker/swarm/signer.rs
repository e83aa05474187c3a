//! External CAs, including those that hold the cluster's root key.

use waxseal_ca::{
    authority::rotation::{CrossSignature, NoCrossSignature, UnsignedRoot},
    import,
};
use waxseal_cluster::{
    SignerProbe, SigningCa,
    objects::{self, Cluster as ClusterObject, external_ca::Protocol},
};

use super::ca::Mode;
use crate::{
    cluster::ClusterError,
    http::{error::ApiError, state::ApiState},
    json::swarm::{Concealed, ExternalCa},
};

/// Maximum number of external CAs. They are tried in sequence, for up to 5 s each.
const MAX_EXTERNAL_CAS: usize = 16;

const REJECTS_CLIENT: &str = "it rejects this manager's certificate, so add the roots that the \
    managers use now to its trusted client CAs";

/// Parses the external CAs in a request.
///
/// # Errors
/// Fails if there are too many CAs, or if one uses a protocol other than cfssl.
pub(super) fn external_cas(given: &[ExternalCa]) -> Result<Vec<objects::ExternalCa>, ApiError> {
    check_count(given.len())?;
    given.iter().map(external_ca).collect()
}

fn check_count(count: usize) -> Result<(), ApiError> {
    if count > MAX_EXTERNAL_CAS {
        return Err(ApiError::invalid_argument(format!(
            "too many external CAs: got {count}, but the maximum is {MAX_EXTERNAL_CAS}"
        )));
    }
    Ok(())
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
    cluster.spec().ca_config().external_cas.clone()
}

/// Makes these URLs the only external CAs for the root in `cert`.
///
/// # Errors
/// Fails if a URL doesn't use HTTPS, or if the cluster would have too many.
pub(crate) fn set_external_cas(
    cluster: &mut ClusterObject,
    cert: &str,
    urls: &[Concealed],
) -> Result<(), ApiError> {
    let is_current = import::same_certificates(cert.as_bytes(), SigningCa::current(cluster).root);
    let mut cas = external_cas_of(cluster);
    cas.retain(|ca| match ca.ca_cert.trim_ascii() {
        [] => !is_current,
        root => !import::same_certificates(root, cert.as_bytes()),
    });
    cas.extend(urls.iter().map(|url| objects::ExternalCa {
        protocol: Protocol::Cfssl.into(),
        url: url.0.to_string(),
        ca_cert: cert.into(),
        ..objects::ExternalCa::default()
    }));
    check_count(cas.len())?;
    check_addresses(&cas)?;
    let spec = cluster.spec.get_or_insert_default();
    spec.ca_config.get_or_insert_default().external_cas = cas;
    Ok(())
}

/// A cluster's external CAs, according to its new settings.
pub(crate) struct Signers<'a> {
    pub(crate) api: &'a ApiState,
    pub(crate) cluster: &'a ClusterObject,
}

impl Signers<'_> {
    fn urls(&self, root: &[u8]) -> Vec<String> {
        let ca = SigningCa {
            root,
            ..SigningCa::default()
        };
        ca.external_urls(self.cluster)
    }

    async fn probe(&self, urls: Vec<String>, root: &[u8]) -> Result<SignerProbe, ApiError> {
        if urls.is_empty() {
            return Ok(SignerProbe::Unreachable(
                "no URL is configured for it".to_owned(),
            ));
        }
        Ok(self.api.node.probe_signer(urls, root.to_vec()).await?)
    }

    pub(super) async fn rejects_this_manager(&self, root: &[u8]) -> Result<bool, ApiError> {
        Ok(self.probe(self.urls(root), root).await? == SignerProbe::RejectsClient)
    }

    /// Checks that a CA holding the key of `root` responds. `which` names the root in the error.
    pub(crate) async fn check_reachable(&self, root: &[u8], which: &str) -> Result<(), ApiError> {
        let cause = match self.probe(self.urls(root), root).await? {
            SignerProbe::Reachable => return Ok(()),
            SignerProbe::Untrusted(cause) => format!("; {cause}"),
            SignerProbe::RejectsClient => format!("; {REJECTS_CLIENT}"),
            // For this case, the message must be exactly Docker Engine's.
            SignerProbe::Unreachable(problem) => {
                tracing::info!(%problem, "the external CA is not reachable");
                String::new()
            }
        };
        Err(ApiError::invalid_argument(format_args!(
            "there must be at least one valid, reachable external CA corresponding to the {which} \
             CA certificate{cause}"
        )))
    }

    /// Checks the TLS certificate of each CA that starts signing with these settings. A CA that is
    /// down is accepted, as in Docker Engine, and is reported once it fails to sign.
    pub(super) async fn check_added(&self, old: &ClusterObject) -> Result<(), ApiError> {
        let ca = SigningCa::of(self.cluster);
        let known = Signers {
            cluster: old,
            ..*self
        }
        .urls(ca.root);
        let mut added = self.urls(ca.root);
        added.retain(|item| !known.contains(item));
        if !added.is_empty() && ca.has_intermediate() {
            return Err(ApiError::invalid_argument(
                "an external CA can't sign while your intermediate does; to move to it, run \
                 `waxseal ca rotate --cert ROOT --external-ca-url URL`",
            ));
        }
        let probes = added.into_iter().map(async |url| {
            let shown = objects::ExternalCa::masked_url(&url);
            let cause = match self.probe(vec![url], ca.root).await? {
                SignerProbe::Untrusted(cause) => cause,
                SignerProbe::RejectsClient => REJECTS_CLIENT.to_owned(),
                SignerProbe::Reachable | SignerProbe::Unreachable(_) => return Ok(()),
            };
            Err(ApiError::invalid_argument(format_args!(
                "the managers can't use the external CA at {shown}: {cause}"
            )))
        });
        futures::future::try_join_all(probes).await.map(drop)
    }

    /// Asks the current root's external CA to cross-sign the new root.
    pub(super) async fn cross_sign(
        &self,
        new: &UnsignedRoot,
        mode: Mode,
    ) -> Result<CrossSignature, ApiError> {
        let root = SigningCa::current(self.cluster).root;
        let (urls, node) = (self.urls(root), &self.api.node);
        let request = new.request.clone().filter(|_| mode == Mode::Apply);
        let problem = match (self.probe(urls.clone(), root).await?, request) {
            (SignerProbe::Untrusted(cause) | SignerProbe::Unreachable(cause), _) => cause,
            (SignerProbe::RejectsClient, _) => REJECTS_CLIENT.to_owned(),
            (SignerProbe::Reachable, None) => return Ok(CrossSignature::Pending),
            (SignerProbe::Reachable, Some(request)) => {
                match node
                    .cross_sign(urls, root.to_vec(), request, &new.info)
                    .await
                {
                    Ok(pem) => return Ok(CrossSignature::Signed(pem)),
                    Err(ClusterError::Internal(problem)) => problem,
                    Err(error) => return Err(error.into()),
                }
            }
        };
        Ok(CrossSignature::Unavailable(NoCrossSignature::ExternalCa(
            problem,
        )))
    }
}
