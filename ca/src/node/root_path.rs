//! The path from a root that a node trusts to the cluster's present root.
//!
//! Each root rotation leaves a certificate of the new root signed by the one before it. A node that
//! missed rotations fetches these cross-signed certificates and follows them from the root that it
//! trusts to the present one. It checks each signature, so it need not trust the server.

use time::OffsetDateTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::FromDer;
use x509_parser::x509::SubjectPublicKeyInfo;

use crate::node::chain::{ChainError, IssuerInfo, IssuerRules, first_certificate};
use crate::skew::time_text;
use crate::x509::root::{ROOT_SIGNATURES, TrustBundle, TrustError, may_sign_certificates};
use crate::x509::signature;

/// Most steps of a path: as many former roots as a cluster stores.
pub const MAX_PATH_STEPS: usize = 16;
/// Largest certificate of a step, in bytes of DER; a generated root has about 400.
const MAX_STEP_BYTES: usize = 4 * 1024;

/// Why a path does not lead to the root at its end. `step` counts from 1.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RootPathError {
    /// Too many steps, or too large ones.
    #[error("the path to the cluster's present root has more than 16 steps, or too large ones")]
    TooLong,
    /// The present root is not usable.
    #[error("the root that the managers have now cannot be used: {0}")]
    Present(#[source] TrustError),
    /// There are several present roots.
    #[error("the managers have several roots now, and the path leads to one only")]
    SeveralRoots,
    /// A step is not a certificate.
    #[error("step {step} of the path to the cluster's present root is malformed")]
    Malformed {
        /// Which.
        step: usize,
    },
    /// A step is not signed by the root before it.
    #[error(
        "step {step} of the path to the cluster's present root is not signed by the root before it"
    )]
    NotSigned {
        /// Which.
        step: usize,
    },
    /// A step is not a CA certificate, or has unknown critical extensions.
    #[error("step {step} of the path to the cluster's present root is not a root's certificate")]
    NotARoot {
        /// Which.
        step: usize,
    },
    /// A step is not valid now.
    #[error(
        "step {step} of the path to the cluster's present root is not valid at {}", time_text(*now)
    )]
    NotValid {
        /// Which.
        step: usize,
        /// The time it was judged at.
        now: OffsetDateTime,
    },
    /// A step leads to a CA that is not accepted, or no longer.
    #[error("step {step} leads to a root that the cluster does not accept: {source}")]
    Issuer {
        /// Which.
        step: usize,
        /// Why.
        source: ChainError,
    },
    /// The path ends at another root than the managers'.
    #[error("the path does not end at the root that the managers have now")]
    Elsewhere,
}

/// Follows `steps` from the trusted roots, `held`, to the `present` root, and returns that.
///
/// Each step is a CA certificate in DER, valid at `now`, with subject and key of a root, signed by
/// the root before it with an algorithm that roots may use. The first is signed by one of the held
/// roots that are valid at `now`; the last has subject and key of the only root in `present`, which
/// is checked as every trust bundle is. Without a step, `present` must be the same as `held`.
///
/// `rules` restrict the issuers below the held roots. The first step must satisfy all of them; for
/// later steps only the refused keys matter, as the root before has signed them.
///
/// # Errors
/// See [`RootPathError`].
pub fn follow_root_path(
    held: &TrustBundle,
    steps: &[Vec<u8>],
    present: &[u8],
    rules: &IssuerRules,
    now: OffsetDateTime,
) -> Result<TrustBundle, RootPathError> {
    // 1. Bounds, before anything is parsed or any signature checked.
    if steps.len() > MAX_PATH_STEPS || steps.iter().any(|step| step.len() > MAX_STEP_BYTES) {
        return Err(RootPathError::TooLong);
    }
    let present = TrustBundle::from_pem(present, now).map_err(RootPathError::Present)?;
    if steps.is_empty() {
        return match present.digest() == held.digest() {
            true => Ok(present),
            false => Err(RootPathError::Elsewhere),
        };
    }
    if present.only_root().is_none() {
        return Err(RootPathError::SeveralRoots);
    }
    // 2. Step by step, each from the root before it alone.
    let mut from: Vec<IssuerInfo> = held.valid_issuers(now).cloned().collect();
    let mut rules = rules.clone();
    for (step, der) in (1..).zip(steps) {
        let next = follow_step(&from, der, step, now)?;
        let accepted = rules.check(&next);
        accepted.map_err(|source| RootPathError::Issuer { step, source })?;
        rules.only = None;
        from = vec![next];
    }
    // 3. The last step is the present root, which is self-signed.
    match from.first() == Some(present.issuer_info()) {
        true => Ok(present),
        false => Err(RootPathError::Elsewhere),
    }
}

/// Subject and key of the root in this step, which one of `from` must have signed.
fn follow_step(
    from: &[IssuerInfo],
    der: &[u8],
    step: usize,
    now: OffsetDateTime,
) -> Result<IssuerInfo, RootPathError> {
    let Ok(([], certificate)) = X509Certificate::from_der(der) else {
        return Err(RootPathError::Malformed { step });
    };
    if !from.iter().any(|root| is_signed_by(&certificate, root)) {
        return Err(RootPathError::NotSigned { step });
    }
    if !may_sign_certificates(&certificate) || has_unknown_critical_extension(&certificate) {
        return Err(RootPathError::NotARoot { step });
    }
    let validity = certificate.validity();
    if now < validity.not_before.to_datetime() || now > validity.not_after.to_datetime() {
        return Err(RootPathError::NotValid { step, now });
    }
    Ok(IssuerInfo::of(&certificate))
}

/// Whether this issuer signed a certificate, with an algorithm that roots may use.
pub(crate) fn is_signed_by(certificate: &X509Certificate<'_>, issuer: &IssuerInfo) -> bool {
    let is_named = certificate.issuer().as_raw() == issuer.subject_der;
    if !is_named || !ROOT_SIGNATURES.contains(&certificate.signature_algorithm.algorithm) {
        return false;
    }
    match SubjectPublicKeyInfo::from_der(&issuer.public_key_der) {
        Ok(([], key)) => signature::check(certificate, &key).is_ok(),
        _ => false,
    }
}

/// Whether there are critical extensions other than those that restrict a CA.
fn has_unknown_critical_extension(certificate: &X509Certificate<'_>) -> bool {
    certificate.extensions().iter().any(|extension| {
        let known = matches!(
            extension.parsed_extension(),
            ParsedExtension::BasicConstraints(_)
                | ParsedExtension::KeyUsage(_)
                | ParsedExtension::NameConstraints(_)
        );
        extension.critical && !known
    })
}

/// The record of a root that was replaced.
#[derive(Debug, Clone, Copy)]
pub struct FormerRoot<'a> {
    /// The root in PEM, exactly as nodes store it.
    pub root_pem: &'a [u8],
    /// The root that replaced it, signed by it, in PEM; empty once that was deleted.
    pub next_cross_signed_pem: &'a [u8],
}

/// Why there is no path from a root to the present one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NoRootPath {
    /// The root never was this cluster's, or its record was deleted.
    #[error(
        "this cluster has no record of the root that the node trusts; run `docker swarm leave \
         --force` on the node, then join it with a token of this cluster"
    )]
    UnknownRoot,
    /// A cross-signed certificate on the path was deleted.
    #[error(
        "the cluster's root was replaced too long ago, or as compromised, and nothing leads from \
         the root that the node trusts to the present one; run `docker swarm leave --force` on \
         the node, then join it with a token"
    )]
    Dropped,
}

/// The steps in DER from the root whose PEM has the digest `held` to the present one. `former` are
/// the roots before `present`, in the order in which they were replaced.
///
/// # Errors
/// See [`NoRootPath`].
pub fn root_path(
    held: &[u8],
    former: &[FormerRoot<'_>],
    present: &[u8],
) -> Result<Vec<Vec<u8>>, NoRootPath> {
    let digest = |pem: &[u8]| *crate::BundleDigest::of(pem).as_bytes();
    if digest(present) == held {
        return Ok(Vec::new());
    }
    // A root can have been in use more than once: the path starts at the latest time.
    let start = former
        .iter()
        .rposition(|root| digest(root.root_pem) == held)
        .ok_or(NoRootPath::UnknownRoot)?;
    let mut steps = Vec::new();
    for root in former.get(start..).unwrap_or_default() {
        // Certificates after the first lead to older roots.
        let step = first_certificate(root.next_cross_signed_pem);
        steps.push(step.ok_or(NoRootPath::Dropped)?);
    }
    Ok(steps)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::RootAuthority;
    use crate::test_roots::{NOW, cross_sign, foreign_root, leaf, profile};

    fn root() -> RootAuthority {
        RootAuthority::generate(NOW).unwrap()
    }

    fn der(pem: &str) -> Vec<u8> {
        first_certificate(pem.as_bytes()).unwrap()
    }

    /// From the first root to the last, each signing the next.
    fn steps(roots: &[&RootAuthority]) -> Vec<Vec<u8>> {
        let pairs = roots.windows(2);
        pairs
            .map(|pair| der(&cross_sign(pair[1], pair[0])))
            .collect()
    }

    fn follow(
        held: &RootAuthority,
        steps: &[Vec<u8>],
        present: &RootAuthority,
    ) -> Result<TrustBundle, RootPathError> {
        let rules = IssuerRules::default();
        follow_root_path(held.trust(), steps, present.trust().pem(), &rules, NOW)
    }

    #[test]
    fn another_root_without_a_step_is_refused() {
        let (held, other) = (root(), root());
        assert_eq!(
            follow(&held, &[], &other).unwrap_err(),
            RootPathError::Elsewhere
        );
        assert!(follow(&held, &[], &held).is_ok());
    }

    #[test]
    fn a_step_that_is_not_signed_by_the_root_before_it_is_refused() {
        let (held, second, third, thief) = (root(), root(), root(), root());
        let forged = steps(&[&thief, &second]);
        assert_eq!(
            follow(&held, &forged, &second).unwrap_err(),
            RootPathError::NotSigned { step: 1 }
        );
        // One left out, and two in the wrong order.
        let mut whole = steps(&[&held, &second, &third]);
        assert_eq!(
            follow(&held, &whole[1..], &third).unwrap_err(),
            RootPathError::NotSigned { step: 1 }
        );
        whole.swap(0, 1);
        assert_eq!(
            follow(&held, &whole, &third).unwrap_err(),
            RootPathError::NotSigned { step: 1 }
        );
        // Signed by the root before the one before it: each step starts where the last ended.
        let past = vec![
            der(&cross_sign(&second, &held)),
            der(&cross_sign(&third, &held)),
        ];
        assert_eq!(
            follow(&held, &past, &third).unwrap_err(),
            RootPathError::NotSigned { step: 2 }
        );
    }

    #[test]
    fn a_path_to_another_root_than_the_present_one_is_refused() {
        let (held, second, thief) = (root(), root(), root());
        let path = steps(&[&held, &second]);
        assert_eq!(
            follow(&held, &path, &thief).unwrap_err(),
            RootPathError::Elsewhere
        );
        let both = [second.trust().pem(), thief.trust().pem()].concat();
        assert_eq!(
            follow_root_path(held.trust(), &path, &both, &IssuerRules::default(), NOW).unwrap_err(),
            RootPathError::SeveralRoots
        );
    }

    #[test]
    fn a_path_over_a_refused_or_foreign_ca_is_refused() {
        let (held, ours, next, thief) = (root(), root(), root(), root());
        let key = |root: &RootAuthority| {
            crate::PublicKeyDigest::of_spki(&root.issuer_info().public_key_der)
        };
        let follow = |roots: &[&RootAuthority], rules: &IssuerRules| {
            let end = roots[roots.len() - 1].trust().pem();
            let found = follow_root_path(held.trust(), &steps(roots), end, rules, NOW);
            found.map(|found| found.pem() == end)
        };
        let refused = |step, source| Err(RootPathError::Issuer { step, source });
        let refusing = IssuerRules {
            only: None,
            refused: vec![key(&thief)],
        };
        let former = ChainError::FormerIssuer;
        assert_eq!(
            follow(&[&held, &thief], &refusing),
            refused(1, former.clone())
        );
        assert_eq!(
            follow(&[&held, &ours, &thief], &refusing),
            refused(2, former)
        );
        assert_eq!(follow(&[&held, &ours], &refusing), Ok(true));
        let pinned = IssuerRules {
            only: Some(vec![key(&held), key(&ours)]),
            refused: Vec::new(),
        };
        let foreign = ChainError::ForeignIssuer;
        assert_eq!(follow(&[&held, &thief], &pinned), refused(1, foreign));
        // The cluster's own next root may sign the one after it.
        assert_eq!(follow(&[&held, &ours, &next], &pinned), Ok(true));
    }

    #[test]
    fn a_node_certificate_is_not_a_step() {
        let held = root();
        let (issued, key) = leaf(&held, &profile("n1", crate::Role::Manager), NOW);
        drop(key);
        assert_eq!(
            follow(&held, &[issued.der.to_vec()], &held).unwrap_err(),
            RootPathError::NotARoot { step: 1 }
        );
    }

    #[test]
    fn expired_steps_and_roots_are_refused() {
        // A cross-signed certificate expires with its root, after 20 years.
        let (held, present) = (root(), root());
        let second = RootAuthority::generate(NOW - time::Duration::days(100)).unwrap();
        let path = steps(&[&held, &second, &present]);
        let late = NOW + time::Duration::days(7250);
        let rules = IssuerRules::default();
        assert_eq!(
            follow_root_path(held.trust(), &path, present.trust().pem(), &rules, late).unwrap_err(),
            RootPathError::NotValid { step: 1, now: late }
        );
        // A held root that has expired is refused too.
        let short = foreign_root(Duration::from_secs(3600));
        let path = steps(&[&short, &second]);
        let late = NOW + time::Duration::hours(2);
        assert_eq!(
            follow_root_path(short.trust(), &path, second.trust().pem(), &rules, late).unwrap_err(),
            RootPathError::NotSigned { step: 1 }
        );
    }

    #[test]
    fn long_and_malformed_paths_are_refused() {
        let held = root();
        let many = vec![vec![0]; MAX_PATH_STEPS + 1];
        assert_eq!(
            follow(&held, &many, &held).unwrap_err(),
            RootPathError::TooLong
        );
        let large = vec![vec![0; MAX_STEP_BYTES + 1]];
        assert_eq!(
            follow(&held, &large, &held).unwrap_err(),
            RootPathError::TooLong
        );
        let malformed = follow(&held, &[vec![0x30, 0x80]], &held);
        assert_eq!(malformed.unwrap_err(), RootPathError::Malformed { step: 1 });
        let mut trailing = steps(&[&held, &root()]);
        trailing[0].push(0);
        let malformed = follow(&held, &trailing, &held);
        assert_eq!(malformed.unwrap_err(), RootPathError::Malformed { step: 1 });
    }

    #[test]
    fn a_path_over_several_rotations_leads_to_the_present_root() {
        let roots: Vec<_> = (0..4).map(|_| root()).collect();
        let [first, second, third, fourth] = &roots[..] else {
            unreachable!()
        };
        let path = steps(&[first, second, third, fourth]);
        let found = follow(first, &path, fourth).unwrap();
        assert_eq!(found.pem(), fourth.trust().pem());
    }

    #[test]
    fn a_cluster_knows_the_path_from_each_former_root() {
        let (first, second, present) = (root(), root(), root());
        let crosses = [cross_sign(&second, &first), cross_sign(&present, &second)];
        let mut former = [
            FormerRoot {
                root_pem: first.trust().pem(),
                next_cross_signed_pem: crosses[0].as_bytes(),
            },
            FormerRoot {
                root_pem: second.trust().pem(),
                next_cross_signed_pem: crosses[1].as_bytes(),
            },
        ];
        let now = present.trust().pem();
        let from = |held: &RootAuthority, former: &[FormerRoot<'_>]| {
            root_path(held.trust().digest().as_bytes(), former, now)
        };
        assert_eq!(from(&root(), &former), Err(NoRootPath::UnknownRoot));
        assert_eq!(
            root_path(b"short", &former, now),
            Err(NoRootPath::UnknownRoot)
        );
        assert_eq!(from(&present, &former), Ok(Vec::new()));
        for held in [&first, &second] {
            let path = from(held, &former).unwrap();
            assert!(follow(held, &path, &present).is_ok());
        }
        // A deleted step also breaks the paths from earlier roots.
        former[1].next_cross_signed_pem = b"";
        assert_eq!(from(&first, &former), Err(NoRootPath::Dropped));
        assert_eq!(from(&second, &former), Err(NoRootPath::Dropped));
    }
}
