//! The path from a root that a node trusts to the cluster's current root.
//!
//! Each root rotation produces a certificate for the new root that is signed by the previous root.
//! A node that missed rotations fetches these cross-signed certificates and follows them from its
//! trusted root to the current root. It verifies each signature, so it needn't trust the server.

use time::OffsetDateTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::FromDer;
use x509_parser::x509::SubjectPublicKeyInfo;

use crate::node::chain::{ChainError, IssuerInfo, IssuerRules, first_certificate};
use crate::skew::time_text;
use crate::x509::root::{TrustBundle, TrustError, may_sign_certificates};
use crate::x509::signature;

/// Maximum number of steps (cross-signed certificates) in a path, one per stored previous root.
pub const MAX_PATH_STEPS: usize = 16;
/// Maximum DER size of a step's certificate in bytes. A generated root takes about 400.
const MAX_STEP_BYTES: usize = 4 * 1024;

/// An error from following a root path. `step` starts at 1.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RootPathError {
    /// The path has too many steps, or a step is too large.
    #[error(
        "the manager sent more than 16 cross-signed root certificates, or one of them is too large"
    )]
    TooLong,
    /// The current root is invalid.
    #[error("the managers' current root cannot be used: {0}")]
    Present(#[source] TrustError),
    /// There are several current roots.
    #[error(
        "the managers have several current roots, but cross-signed certificates can verify only \
         one"
    )]
    SeveralRoots,
    /// A step is not a certificate.
    #[error("cross-signed root certificate {step} from the manager is malformed")]
    Malformed {
        /// The step number.
        step: usize,
    },
    /// A step isn't signed by the previous root.
    #[error(
        "cross-signed root certificate {step} from the manager is not signed by the previous root"
    )]
    NotSigned {
        /// The step number.
        step: usize,
    },
    /// A step is not a CA certificate, or has unknown critical extensions.
    #[error("cross-signed certificate {step} from the manager is not a root certificate")]
    NotARoot {
        /// The step number.
        step: usize,
    },
    /// A step isn't currently valid.
    #[error(
        "cross-signed root certificate {step} from the manager is not valid at {}", time_text(*now)
    )]
    NotValid {
        /// The step number.
        step: usize,
        /// The time of the check.
        now: OffsetDateTime,
    },
    /// A step leads to a CA that isn't accepted or is no longer accepted.
    #[error(
        "cross-signed certificate {step} is for a root that the cluster does not accept: {source}"
    )]
    Issuer {
        /// The step number.
        step: usize,
        /// The reason that the CA was rejected.
        source: ChainError,
    },
    /// The path ends at a root other than the managers' root.
    #[error(
        "the cross-signed certificates from the manager do not lead to the cluster's current root"
    )]
    Elsewhere,
}

/// Follows `steps` from the trusted roots in `held` to the root in `current`, and returns that
/// root.
///
/// Each step is a DER CA certificate that is valid at `now`, carries a root's subject and key, and
/// is signed by the previous root with an algorithm allowed for roots. The first step must be
/// signed by a held root that is valid at `now`. The last step must match the only root in
/// `current`, which is validated like any trust bundle. If there are no steps, `current` must equal
/// `held`.
///
/// `rules` restricts the issuers under the held roots. The first step must satisfy all of the
/// rules. Later steps are checked only against the rejected keys because the previous root signed
/// them.
///
/// # Errors
/// See [`RootPathError`].
pub fn follow_root_path(
    held: &TrustBundle,
    steps: &[Vec<u8>],
    current: &[u8],
    rules: &IssuerRules,
    now: OffsetDateTime,
) -> Result<TrustBundle, RootPathError> {
    // 1. Check the size limits before parsing anything or verifying signatures.
    if steps.len() > MAX_PATH_STEPS || steps.iter().any(|step| step.len() > MAX_STEP_BYTES) {
        return Err(RootPathError::TooLong);
    }
    let current = TrustBundle::from_pem(current, now).map_err(RootPathError::Present)?;
    if steps.is_empty() {
        return if current.digest() == held.digest() {
            Ok(current)
        } else {
            Err(RootPathError::Elsewhere)
        };
    }
    if current.only_root().is_none() {
        return Err(RootPathError::SeveralRoots);
    }
    // 2. Verify each step against the previous root only.
    let mut from: Vec<IssuerInfo> = held.valid_issuers(now).cloned().collect();
    let mut rules = rules.clone();
    for (step, der) in (1..).zip(steps) {
        let next = follow_step(&from, der, step, now)?;
        let accepted = rules.check(&next);
        accepted.map_err(|source| RootPathError::Issuer { step, source })?;
        rules.only = None;
        from = vec![next];
    }
    // 3. The last cross-signed certificate must match the current, self-signed root.
    if from.first() == Some(current.issuer_info()) {
        Ok(current)
    } else {
        Err(RootPathError::Elsewhere)
    }
}

/// Verifies that a root in `from` signed this step, and returns the step's subject and key.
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

/// Returns whether `issuer` signed the certificate with an algorithm allowed for roots.
pub(crate) fn is_signed_by(certificate: &X509Certificate<'_>, issuer: &IssuerInfo) -> bool {
    let is_named = certificate.issuer().as_raw() == issuer.subject_der;
    if !is_named || !signature::is_supported(certificate) {
        return false;
    }
    match SubjectPublicKeyInfo::from_der(&issuer.public_key_der) {
        Ok(([], key)) => signature::check(certificate, &key).is_ok(),
        _ => false,
    }
}

/// Returns whether there are critical extensions other than the standard CA constraints.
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

/// The record of a root that has been replaced.
#[derive(Debug, Clone, Copy)]
pub struct FormerRoot<'a> {
    /// The root in PEM format, exactly as nodes store it.
    pub root_pem: &'a [u8],
    /// The next root in PEM format, cross-signed by this root. Empty if it has been deleted.
    pub next_cross_signed_pem: &'a [u8],
}

/// The reason that there is no path from a root to the current root.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NoRootPath {
    /// The root never belonged to this cluster, or its record was deleted.
    #[error("this cluster has no record of the root that the node trusts")]
    UnknownRoot,
    /// A cross-signed certificate on the path was deleted.
    #[error(
        "there is no path from the root that the node trusts to the cluster's current root \
         because the old root was compromised or was replaced too long ago"
    )]
    Dropped,
}

/// Returns the DER steps from the root with the digest `held` to the current root. `former` lists
/// the roots before `current` in the order that they were replaced.
///
/// # Errors
/// See [`NoRootPath`].
pub fn root_path(
    held: &[u8],
    former: &[FormerRoot<'_>],
    current: &[u8],
) -> Result<Vec<Vec<u8>>, NoRootPath> {
    let digest = |pem: &[u8]| *crate::BundleDigest::of(pem).as_bytes();
    if digest(current) == held {
        return Ok(Vec::new());
    }
    // A root may have been used more than once, so start from its most recent use.
    let start = former
        .iter()
        .rposition(|root| digest(root.root_pem) == held)
        .ok_or(NoRootPath::UnknownRoot)?;
    let mut steps = Vec::new();
    for root in former.get(start..).unwrap_or_default() {
        // Use only the first certificate. The others link to older roots.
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

    /// Returns the steps from the first root to the last, with each root signing the next.
    fn steps(roots: &[&RootAuthority]) -> Vec<Vec<u8>> {
        let pairs = roots.windows(2);
        pairs
            .map(|pair| der(&cross_sign(pair[1], pair[0])))
            .collect()
    }

    fn follow(
        held: &RootAuthority,
        steps: &[Vec<u8>],
        current: &RootAuthority,
    ) -> Result<TrustBundle, RootPathError> {
        let rules = IssuerRules::default();
        follow_root_path(held.trust(), steps, current.trust().pem(), &rules, NOW)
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
        // Try a missing step, then two steps in the wrong order.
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
        // The second step is signed by the first root, but each step must start where the previous
        // one ended.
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
        // The cluster's own next root may sign its successor.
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
        let (held, current) = (root(), root());
        let second = RootAuthority::generate(NOW - time::Duration::days(100)).unwrap();
        let path = steps(&[&held, &second, &current]);
        let late = NOW + time::Duration::days(7250);
        let rules = IssuerRules::default();
        assert_eq!(
            follow_root_path(held.trust(), &path, current.trust().pem(), &rules, late).unwrap_err(),
            RootPathError::NotValid { step: 1, now: late }
        );
        // The path is also rejected if the root that the node holds has expired.
        let short = foreign_root(Duration::from_hours(1));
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
        let (first, second, current) = (root(), root(), root());
        let crosses = [cross_sign(&second, &first), cross_sign(&current, &second)];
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
        let now = current.trust().pem();
        let from = |held: &RootAuthority, former: &[FormerRoot<'_>]| {
            root_path(held.trust().digest().as_bytes(), former, now)
        };
        assert_eq!(from(&root(), &former), Err(NoRootPath::UnknownRoot));
        assert_eq!(
            root_path(b"short", &former, now),
            Err(NoRootPath::UnknownRoot)
        );
        assert_eq!(from(&current, &former), Ok(Vec::new()));
        for held in [&first, &second] {
            let path = from(held, &former).unwrap();
            assert!(follow(held, &path, &current).is_ok());
        }
        // A deleted step also breaks the paths from earlier roots.
        former[1].next_cross_signed_pem = b"";
        assert_eq!(from(&first, &former), Err(NoRootPath::Dropped));
        assert_eq!(from(&second, &former), Err(NoRootPath::Dropped));
    }
}
