//! Decides what happens to a rotation whose new root isn't valid yet.
//!
//! Nothing can be signed until such a root becomes valid. Either a clock was ahead when the
//! rotation started, or the clock that checks the root is behind now. The leader's clock alone
//! can't tell these apart, so the leader cancels only when it has evidence.

use time::{Duration, OffsetDateTime};
use waxseal_ca::{CaChain, PublicKeyDigest};

use super::{
    ca_change::is_signer_leaked,
    signing_ca::{SigningCa, signing_certificate},
};
use crate::{State, objects::Cluster};

/// The managers' clocks may differ by this much, so it's better to wait for a root that becomes
/// valid sooner.
const TOLERATED_WAIT: Duration = Duration::minutes(5);

/// A rotation's new root that isn't valid yet, although the current root is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FutureRoot {
    /// When the new root's whole chain becomes valid.
    pub valid_from: OffsetDateTime,
}

/// What the leader knows about the time, apart from what its clock reads.
#[derive(Clone, Debug, Default)]
pub struct ClockEvidence {
    /// The current time on each other node that is online and reports its clock.
    pub other_nodes: Vec<OffsetDateTime>,
    /// The latest time that the leader's clock has shown. Set only if the clock now matches the
    /// manager's start time plus the elapsed monotonic time.
    pub returned_from: Option<OffsetDateTime>,
}

impl FutureRoot {
    /// Returns `None` if there is no such rotation, or if canceling it wouldn't help.
    pub fn find(cluster: &Cluster, now: OffsetDateTime) -> Option<FutureRoot> {
        let start = |chain: &CaChain| chain.validities().map(|ca| ca.not_before).max();
        let next = SigningCa::next(cluster)?.chain().ok()?;
        let current = SigningCa::current(cluster).chain().ok()?;
        let cross_signed = CaChain::from_pem(&cluster.rotation()?.cross_signed_ca_cert).ok();
        let valid_from = start(&next).max(cross_signed.as_ref().and_then(start))?;
        (valid_from > now + TOLERATED_WAIT && start(&current)? <= now && !current.has_expired(now))
            .then_some(FutureRoot { valid_from })
    }

    /// Returns true if the leader must cancel the rotation without waiting for an operator.
    pub fn must_cancel(self, state: &State, leader_id: &str, clocks: &ClockEvidence) -> bool {
        state.cluster().is_some_and(|cluster| {
            !is_signer_leaked(cluster)
                && self.is_confirmed_by(clocks)
                && !is_used_by_others(state, cluster, leader_id)
        })
    }

    /// Returns true if most of the evidence agrees that the root isn't valid yet.
    fn is_confirmed_by(self, clocks: &ClockEvidence) -> bool {
        let others = &clocks.other_nodes;
        let against = others.iter().filter(|at| **at >= self.valid_from).count();
        let has_returned = clocks.returned_from >= Some(self.valid_from);
        others.len() - against + usize::from(has_returned) > against
    }
}

/// Returns true if another node has opened a session with a certificate from the new root. Signing
/// a certificate isn't enough, because a node with a correct clock rejects it.
fn is_used_by_others(state: &State, cluster: &Cluster, leader_id: &str) -> bool {
    let key = PublicKeyDigest::of_certificate_pem(signing_certificate(cluster));
    let key = key.as_ref().map(|key| key.as_bytes().as_slice());
    let others = state.nodes().filter(|node| node.id != leader_id);
    others
        .flat_map(|node| state.certificates_of(&node.id))
        .any(|record| record.used_at != 0 && record.issuer.as_deref() == key)
}

#[cfg(test)]
mod tests {
    use waxseal_ca::RootAuthority;

    use super::*;
    use crate::objects::{RootCa, RootRotation};

    const NOW: OffsetDateTime = time::macros::datetime!(2027-01-01 00:00 UTC);
    const LATER: OffsetDateTime = time::macros::datetime!(2027-02-01 00:00 UTC);

    fn rotating(old: OffsetDateTime, new: OffsetDateTime) -> Cluster {
        let root = |at| RootAuthority::generate(at).unwrap().cert_pem().into();
        Cluster {
            root_ca: Some(RootCa {
                ca_cert: root(old),
                root_rotation: Some(RootRotation {
                    ca_cert: root(new),
                    ..RootRotation::default()
                }),
                ..RootCa::default()
            }),
            ..Cluster::default()
        }
    }

    #[test]
    fn a_root_is_in_the_future_only_if_canceling_helps() {
        assert_eq!(FutureRoot::find(&Cluster::default(), NOW), None);
        assert_eq!(FutureRoot::find(&rotating(NOW, NOW), NOW), None);
        assert_eq!(FutureRoot::find(&rotating(LATER, LATER), NOW), None);
        let expired = NOW - Duration::days(100 * 365);
        assert_eq!(FutureRoot::find(&rotating(expired, LATER), NOW), None);
        let cluster = rotating(NOW, LATER);
        let valid_from = FutureRoot::find(&cluster, NOW).unwrap().valid_from;
        assert_eq!(
            FutureRoot::find(&cluster, valid_from - TOLERATED_WAIT),
            None
        );
    }

    #[test]
    fn most_of_the_evidence_must_agree_with_the_leaders_clock() {
        for (other_nodes, returned_from, expected) in [
            (&[][..], None, false),
            (&[], Some(NOW), false),
            (&[LATER], None, false),
            (&[LATER], Some(LATER), false),
            (&[NOW, LATER], None, false),
            (&[], Some(LATER), true),
            (&[NOW], None, true),
            (&[NOW, NOW, LATER], None, true),
        ] {
            let clocks = ClockEvidence {
                other_nodes: other_nodes.to_vec(),
                returned_from,
            };
            let root = FutureRoot { valid_from: LATER };
            assert_eq!(root.is_confirmed_by(&clocks), expected, "{clocks:?}");
        }
    }
}
