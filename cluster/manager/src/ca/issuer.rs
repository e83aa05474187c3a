//! The CA's signing key, tokens, and settings, parsed once per version of the cluster object.

use std::{sync::Arc, time::Duration};

use time::OffsetDateTime;
use waxseal_ca::{
    CaKind, CaValidity, CertificateExpiry, IssuedCertificate, JoinTokens, LiveTls, NodeIdentity,
    PublicKeyDigest, RootAuthority, node::chain::MAX_CHAIN_CERTIFICATES,
};
use waxseal_cluster::{
    SigningCa, date_time, node_certificate_expiry,
    objects::{Cluster, JoinTokens as TokenTexts, PastRoot, RootCa, RootRotation},
    signing_certificate,
    trust::expiry::node_cas,
    version_of,
};

use super::external::ExternalSigner;
use crate::error::IssuerError;

/// How long after a rotation new certificates still include the root cross-signed by the previous
/// root. This lets a node that was offline for up to a day accept managers that have renewed.
const CROSS_SIGNED_PERIOD: Duration = Duration::from_hours(24);

/// Maximum number of cross-signed roots from past rotations. Each of the operator's intermediates
/// reduces this limit by one. The leaf and a current rotation use the other two slots in a chain.
const MAX_CROSS_SIGNED_ROOTS: usize = MAX_CHAIN_CERTIFICATES - 2;

/// The CA's parsed view of the cluster object.
pub(crate) struct Issuer {
    pub(crate) cluster_id: String,
    /// Version of the cluster object.
    pub(crate) version: u64,
    pub(crate) signer: Signer,
    /// The earliest expiration in the signer's chain.
    pub(crate) not_after: OffsetDateTime,
    /// Digest of the signing key.
    pub(crate) key: PublicKeyDigest,
    pub(crate) tokens: JoinTokens,
    pub(crate) expiry: CertificateExpiry,
    /// Certificates that are appended to each leaf, in order.
    intermediates: Vec<Intermediate>,
}

pub(crate) enum Signer {
    /// This manager signs with the key in the cluster state.
    Local(Box<RootAuthority>),
    /// An external CA signs. This takes precedence over a key in the cluster state.
    External(Box<ExternalSigner>),
    /// Nothing can be signed, for this reason. The manager still leads, so that it can accept a
    /// new CA.
    Unusable(String),
}

impl Signer {
    pub(super) fn urls(&self) -> &[String] {
        match self {
            Signer::Local(_) | Signer::Unusable(_) => &[],
            Signer::External(signer) => signer.urls(),
        }
    }
}

/// A cross-signed root that is sent with leaves.
struct Intermediate {
    pem: String,
    /// When to stop sending this root. `None` for the rotation in progress.
    until: Option<OffsetDateTime>,
}

/// A leaf with its intermediates.
pub(crate) struct IssuedChain {
    /// The chain in PEM format, leaf first.
    pub(crate) pem: String,
    /// The identity in the leaf.
    pub(crate) identity: NodeIdentity,
    /// The serial number that an external CA assigned to the leaf. Empty if this manager signed it.
    pub(crate) foreign_serial: Vec<u8>,
}

impl Issuer {
    /// Parses the cluster object. `expiry` overrides the configured lifetime for tests that need
    /// certificates lasting only a few minutes.
    pub(crate) fn from_cluster(
        cluster: &Cluster,
        tls: &Arc<LiveTls>,
        expiry: Option<CertificateExpiry>,
        now: OffsetDateTime,
    ) -> Result<Issuer, IssuerError> {
        let root = cluster.root_ca.as_ref().ok_or(IssuerError::NoRoot)?;
        let TokenTexts { worker, manager } =
            root.join_tokens.as_ref().ok_or(IssuerError::NoRoot)?;
        let expiry = expiry.unwrap_or_else(|| node_certificate_expiry(cluster));
        let first_to_expire = node_cas(cluster)
            .into_iter()
            .min_by_key(|ca| ca.validity.not_after)
            .ok_or(IssuerError::NoRoot)?;
        let signer = if first_to_expire.validity.has_expired(now) {
            Signer::Unusable(first_to_expire.expiration(now).text)
        } else {
            signer(cluster, tls, now).unwrap_or_else(|error| Signer::Unusable(error.to_string()))
        };
        Ok(Issuer {
            cluster_id: cluster.id.clone(),
            version: version_of(cluster.meta.as_ref()),
            key: PublicKeyDigest::of_certificate_pem(signing_certificate(cluster))
                .ok_or(IssuerError::NoRoot)?,
            not_after: first_to_expire.validity.not_after,
            signer,
            tokens: JoinTokens::parse(worker, manager)?,
            expiry,
            intermediates: intermediates(root, &cluster.past_roots, SigningCa::of(cluster)),
        })
    }

    /// Builds a chain from a signed leaf and the certificates that link it to older roots.
    pub(crate) fn chain(
        &self,
        issued: IssuedCertificate,
        foreign_serial: Vec<u8>,
        now: OffsetDateTime,
    ) -> IssuedChain {
        let mut pem = issued.pem;
        if let Signer::Local(authority) = &self.signer {
            pem.push_str(authority.issuer_chain_pem());
        }
        let wanted = |intermediate: &&Intermediate| intermediate.until.is_none_or(|at| now < at);
        for intermediate in self.intermediates.iter().take_while(wanted) {
            pem.push_str(&intermediate.pem);
        }
        IssuedChain {
            pem,
            identity: issued.identity,
            foreign_serial,
        }
    }
}

/// Chooses the signer: an external CA configured for the signing root, or else the key in the
/// cluster state. If neither exists, it returns an external CA with no addresses so that the
/// cluster keeps running and reports the problem. The CA's servers are verified against the trusted
/// root and, during a rotation, the new root.
fn signer(
    cluster: &Cluster,
    tls: &Arc<LiveTls>,
    now: OffsetDateTime,
) -> Result<Signer, IssuerError> {
    let ca = SigningCa::of(cluster);
    if !ca.is_external(cluster) {
        return Ok(Signer::Local(Box::new(ca.load(now)?)));
    }
    let trusted = [SigningCa::current(cluster).root, ca.root];
    let signer = ExternalSigner::new(ca.external_urls(cluster), ca.root, &trusted, tls, now)?;
    Ok(Signer::External(Box::new(signer)))
}

/// Returns the cross-signed certificates from the signing root to the trusted and earlier roots.
fn intermediates(root: &RootCa, past: &[PastRoot], ca: SigningCa<'_>) -> Vec<Intermediate> {
    if root
        .root_rotation
        .as_ref()
        .is_some_and(|rotation| rotation.is_announced())
    {
        return Vec::new();
    }
    let own = CaValidity::all_from_pem(CaKind::Intermediate, ca.issuer_chain).len();
    let text = |pem: &[u8]| String::from_utf8_lossy(pem).into_owned();
    let of_rotation = |rotation: &RootRotation| Intermediate {
        pem: text(&rotation.cross_signed_ca_cert),
        until: None,
    };
    let of_past = |past: &PastRoot| {
        let retired_at = past.retired_at.as_ref().and_then(date_time)?;
        let is_usable = !past.cross_signed.is_empty() && !past.compromised;
        let validity = CaValidity::all_from_pem(CaKind::Root, &past.cross_signed);
        let ends = validity.iter().map(|ca| ca.not_after);
        is_usable.then(|| Intermediate {
            pem: text(&past.cross_signed),
            until: Some(ends.fold(retired_at + CROSS_SIGNED_PERIOD, Ord::min)),
        })
    };
    let rotation = root.root_rotation.as_ref().map(of_rotation);
    let past = past
        .iter()
        .rev()
        .map_while(of_past)
        .take(MAX_CROSS_SIGNED_ROOTS.saturating_sub(own));
    rotation.into_iter().chain(past).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_chain_to_the_previous_root_for_a_day() {
        let past = |retired_at: i64, compromised| PastRoot {
            cross_signed: b"B by A".to_vec(),
            retired_at: Some(prost_types::Timestamp {
                seconds: retired_at,
                nanos: 0,
            }),
            compromised,
            ..PastRoot::default()
        };
        let rotating = RootCa {
            root_rotation: Some(RootRotation {
                cross_signed_ca_cert: b"C by B".to_vec(),
                ..RootRotation::default()
            }),
            ..RootCa::default()
        };
        let shown = |root: &RootCa, past: &[PastRoot]| -> Vec<(String, Option<i64>)> {
            intermediates(root, past, SigningCa::default())
                .into_iter()
                .map(|one| (one.pem, one.until.map(OffsetDateTime::unix_timestamp)))
                .collect()
        };
        let a_day_after = |at: i64| ("B by A".to_owned(), Some(at + 86_400));
        let rotated = || ("C by B".to_owned(), None);
        let still = RootCa::default;
        assert_eq!(shown(&still(), &[]), []);
        assert_eq!(shown(&rotating, &[]), [rotated()]);
        let two = [past(3, false), past(7, false)];
        assert_eq!(shown(&still(), &two), [a_day_after(7), a_day_after(3)]);
        let three = [past(1, false), past(3, false), past(7, false)];
        let all = shown(&rotating, &three);
        assert_eq!(all, [rotated(), a_day_after(7), a_day_after(3)]);
        // The chain stops at a missing certificate.
        let gone = [past(3, false), past(5, true), past(7, false)];
        assert_eq!(shown(&still(), &gone), [a_day_after(7)]);
        let dropped = PastRoot {
            cross_signed: Vec::new(),
            ..past(7, false)
        };
        assert_eq!(shown(&still(), &[past(3, false), dropped]), []);
    }
}
