//! Which CA signs node certificates, and which roots nodes trust.

use time::OffsetDateTime;
use waxseal_ca::{
    CaChain, IssuerInfo, Problem, RootAuthority, RootAuthorityError, TrustBundle, Verdict,
    import::ImportError, judge,
};

use crate::{
    objects::{Cluster, RootRotation},
    signer_urls,
};

/// A CA as the cluster object stores it. All parts are PEM.
#[derive(Clone, Copy, Default)]
pub struct SigningCa<'a> {
    /// The root.
    pub root: &'a [u8],
    /// The intermediates, starting with the signer. Empty if the root signs directly.
    pub issuer_chain: &'a [u8],
    /// The signer's key, unless only an external CA has it.
    pub key: Option<&'a [u8]>,
}

impl<'a> SigningCa<'a> {
    /// Returns the CA that signs new certificates. During a rotation, that is the new CA.
    pub fn of(cluster: &'a Cluster) -> SigningCa<'a> {
        SigningCa::next(cluster).unwrap_or_else(|| SigningCa::current(cluster))
    }

    /// Returns the CA that signs unless a rotation is in progress.
    pub fn current(cluster: &'a Cluster) -> SigningCa<'a> {
        (cluster.root_ca.as_ref()).map_or_else(SigningCa::default, |root| SigningCa {
            root: &root.ca_cert,
            issuer_chain: &cluster.issuer_chain,
            key: Some(&root.ca_key[..]).filter(|key| !key.is_empty()),
        })
    }

    /// Returns the CA that the rotation in progress is installing.
    pub fn next(cluster: &'a Cluster) -> Option<SigningCa<'a>> {
        cluster.rotation().map(|rotation| SigningCa {
            root: &rotation.ca_cert,
            issuer_chain: &rotation.issuer_chain,
            key: Some(&rotation.ca_key[..]).filter(|key| !key.is_empty()),
        })
    }

    /// Returns PEM that starts with the signing certificate.
    pub fn certificate(self) -> &'a [u8] {
        match self.issuer_chain {
            [] => self.root,
            chain => chain,
        }
    }

    /// Returns the whole chain, from the signing certificate to the root.
    pub fn chain_pem(self) -> Vec<u8> {
        [self.issuer_chain, self.root].concat()
    }

    /// Parses the whole chain.
    ///
    /// # Errors
    /// Fails if any certificate is unreadable.
    pub fn chain(self) -> Result<CaChain, ImportError> {
        CaChain::from_pem(&self.chain_pem())
    }

    /// Returns true if an intermediate signs.
    pub fn has_intermediate(self) -> bool {
        !self.issuer_chain.is_empty()
    }

    /// Returns true if an external CA signs. A configured one takes precedence over the key.
    pub fn is_external(self, cluster: &Cluster) -> bool {
        self.key.is_none() || !self.external_urls(cluster).is_empty()
    }

    /// Returns the URLs of the external CAs that sign in place of the managers. They have a root's
    /// key, so none applies while an intermediate signs.
    pub fn external_urls(self, cluster: &Cluster) -> Vec<String> {
        let settings = cluster.spec.as_ref().and_then(|it| it.ca_config.as_ref());
        let settings = settings.filter(|_| !self.has_intermediate());
        let cas = settings.map_or(&[][..], |config| &config.external_cas);
        signer_urls(cas, self.root, SigningCa::current(cluster).root)
    }

    /// Returns true if a certificate in the chain has expired.
    pub fn has_expired(self, now: OffsetDateTime) -> bool {
        self.chain().is_ok_and(|chain| chain.has_expired(now))
    }

    /// Judges the chain, without signing anything. Ignores its dates, which have their own warnings.
    pub fn verdict(self, now: OffsetDateTime) -> Verdict {
        let mut verdict = judge(&self.chain_pem(), &[], now);
        (verdict.objections)
            .retain(|objection| !matches!(objection.problem, Problem::Validity { .. }));
        verdict
    }

    /// Loads the CA for signing.
    ///
    /// # Errors
    /// Fails if the key doesn't match the certificate, or if the chain is not valid at `now`.
    pub fn load(self, now: OffsetDateTime) -> Result<RootAuthority, RootAuthorityError> {
        let key = self.key.unwrap_or_default();
        match self.issuer_chain {
            [] => RootAuthority::from_pem(self.root, key, now),
            _ => RootAuthority::intermediate_from_pem(&self.chain_pem(), key, now),
        }
    }
}

impl Cluster {
    /// Returns the root rotation in progress.
    pub fn rotation(&self) -> Option<&RootRotation> {
        self.root_ca().root_rotation.as_ref()
    }

    /// Returns the roots that nodes trust, as the exact PEM that join tokens pin. The current root
    /// comes first, followed by any announced root that certificates may still depend on.
    pub fn trusted_roots(&self) -> Vec<u8> {
        let aborted = self.past_issuers.iter();
        let aborted = aborted.filter(|issuer| issuer.is_announced && !issuer.closed);
        let next = self.rotation().filter(|rotation| rotation.is_announced());
        let mut roots = SigningCa::current(self).root.to_vec();
        for root in aborted.map(|it| &it.root).chain(next.map(|it| &it.ca_cert)) {
            if !lists_root(&roots, root) {
                // The root of a stock swarm may lack its last line break.
                roots.extend(roots.last().is_some_and(|it| *it != b'\n').then_some(b'\n'));
                roots.extend_from_slice(root);
            }
        }
        roots
    }
}

impl RootRotation {
    /// Returns true if the new root has no cross-signature, so that nodes must trust both roots.
    pub fn is_announced(&self) -> bool {
        self.cross_signed_ca_cert.is_empty()
    }
}

/// Returns true if a bundle has this root.
pub(crate) fn lists_root(bundle: &[u8], root: &[u8]) -> bool {
    root.is_empty() || bundle.windows(root.len()).any(|part| part == root)
}

/// Returns PEM that starts with the certificate that signs new node certificates.
pub fn signing_certificate(cluster: &Cluster) -> &[u8] {
    SigningCa::of(cluster).certificate()
}

/// Returns the subject and key of the CA that signs node certificates, or `None` if that CA is a
/// root that is not valid at `now`.
pub fn signing_issuer(cluster: &Cluster, now: OffsetDateTime) -> Option<IssuerInfo> {
    let ca = SigningCa::of(cluster);
    if ca.has_intermediate() {
        return Some(ca.chain().ok()?.signer().info.clone());
    }
    let root = TrustBundle::from_pem(ca.root, now).ok()?;
    Some(root.issuer_info().clone())
}
