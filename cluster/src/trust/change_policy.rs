//! The options that control how a change to the node CA finishes.
//!
//! A root rotation stores them with the rotation, and any other change stores them with the
//! previous issuers. `waxseal_ca::authority::rotation::plan` applies them in the same way to both.

use prost_types::Timestamp;
use time::{Duration, OffsetDateTime};

use super::root::announcement_end;
use crate::{
    objects::{Cluster, Laggards, PastIssuer},
    timestamp,
};

/// How long nodes have to renew if the options need a deadline, but the operator didn't set one.
pub const DEFAULT_DEADLINE: Duration = Duration::minutes(10);

/// Options for a CA change.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RotationOptions {
    /// What to do with nodes that haven't renewed by the deadline.
    pub laggards: Laggards,
    /// The deadline for nodes to renew, if any.
    pub deadline: Option<Timestamp>,
    /// Maximum number of nodes that renew concurrently, or 0 to let the leader decide.
    pub pace: u32,
    /// True if a key that is being replaced is compromised.
    pub compromised: bool,
}

/// A change whose previous issuer is still accepted.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RunningChange {
    /// When the new issuer started signing.
    pub started_at: Option<Timestamp>,
    /// How the change ends.
    pub options: RotationOptions,
}

/// What the operator asked for, apart from the CA. An omitted option keeps its current value.
#[derive(Clone, Copy, Debug, Default)]
pub struct Request {
    /// What to do with nodes that haven't renewed by the deadline.
    pub laggards: Option<Laggards>,
    /// The deadline for nodes to renew.
    pub deadline: Option<Timestamp>,
    /// Maximum number of nodes that renew concurrently.
    pub pace: Option<u32>,
    /// True if the key that is being replaced has leaked.
    pub compromised: bool,
    /// True if the change may strand nodes that can't follow it.
    pub leaves_behind: bool,
    /// True if the change is part of creating the cluster.
    pub is_new_cluster: bool,
    /// True if the operator didn't specify a CA, so the cluster generates a root.
    pub is_routine: bool,
}

/// Returns the change that is in progress, if any.
pub fn running(cluster: &Cluster) -> Option<RunningChange> {
    let (started_at, laggards, deadline, pace) = match cluster.rotation() {
        Some(it) => (it.started_at, it.laggards(), it.deadline, it.pace),
        None => open_issuers(cluster)
            .next_back()
            .map(|it| (it.retired_at, it.laggards(), None, it.pace))?,
    };
    // Unless the change has a deadline, an announced root's `closes_at` only reflects its
    // expiration.
    let deadlines = open_issuers(cluster)
        .filter(|past| !past.is_announced || past.laggards() != Laggards::Wait)
        .map(|past| past.closes_at);
    let deadline = earliest(deadlines.chain([deadline]));
    let options = RotationOptions {
        laggards: with_deadline(laggards, deadline),
        deadline,
        pace,
        compromised: cluster.rotation().is_some_and(|it| it.compromised)
            || open_issuers(cluster).any(|past| past.compromised),
    };
    Some(RunningChange {
        started_at,
        options,
    })
}

/// Returns the previous issuers whose certificates are still accepted, oldest first.
pub fn open_issuers(cluster: &Cluster) -> impl DoubleEndedIterator<Item = &PastIssuer> {
    cluster.past_issuers.iter().filter(|past| !past.closed)
}

/// Returns the deadline that applies if the operator didn't set one.
pub(super) fn default_deadline(now: OffsetDateTime) -> Timestamp {
    timestamp(now + DEFAULT_DEADLINE)
}

impl Request {
    /// Returns true if the request has an option that matters only while nodes renew.
    pub(super) fn has_options(&self) -> bool {
        self.laggards.is_some() || self.deadline.is_some() || self.pace.is_some()
    }

    /// Returns the options after this request, given the `current` ones. `is_new_leak` is true if
    /// the request marks a key as compromised for the first time.
    pub(super) fn carry_over(
        &self,
        current: RotationOptions,
        is_new_leak: bool,
        now: OffsetDateTime,
    ) -> RotationOptions {
        let default = default_deadline(now);
        let is_sooner = (current.deadline).is_none_or(|old| default.seconds < old.seconds);
        // A restore clears the deadline, and keeps the other options.
        let needs_deadline = self.laggards.is_some()
            || self.leaves_behind
            || (self.compromised && current.laggards != Laggards::Wait);
        let (deadline, laggards) = match (self.deadline, self.laggards) {
            (_, Some(Laggards::Wait)) => (None, Laggards::Wait),
            // Default to quarantine, because the operator didn't choose to evict late nodes at this
            // earlier deadline.
            (None, laggards) if is_new_leak && is_sooner => {
                (Some(default), laggards.unwrap_or(Laggards::Quarantine))
            }
            (deadline, laggards) => (
                (deadline.or(current.deadline)).or(needs_deadline.then_some(default)),
                laggards.unwrap_or(current.laggards),
            ),
        };
        RotationOptions {
            laggards: with_deadline(laggards, deadline),
            deadline,
            pace: self.pace.unwrap_or(current.pace),
            compromised: current.compromised || is_new_leak,
        }
    }
}

/// Sets the deadline, the treatment of late nodes, and the pace of the change in progress.
pub(super) fn store(cluster: &mut Cluster, options: RotationOptions) {
    let root = cluster.root_ca.as_mut();
    if let Some(rotation) = root.and_then(|root| root.root_rotation.as_mut()) {
        (rotation.deadline, rotation.pace) = (options.deadline, options.pace);
        rotation.set_laggards(options.laggards);
    }
    for past in cluster.past_issuers.iter_mut().filter(|past| !past.closed) {
        past.closes_at = earliest([options.deadline, announcement_end(past)]);
        past.set_laggards(options.laggards);
        past.pace = options.pace;
    }
}

/// Removes the deadline of a restored change. It has probably passed, and would cut off workers
/// that can't renew yet.
pub(crate) fn clear_deadline(cluster: &mut Cluster) {
    let root = cluster.root_ca.as_mut();
    if let Some(rotation) = root.and_then(|root| root.root_rotation.as_mut()) {
        rotation.deadline = None;
    }
    // Below feature level 18, issuers don't have the `laggards` option, so they keep their
    // deadline.
    for past in &mut cluster.past_issuers {
        if !past.closed && past.laggards() != Laggards::Wait {
            past.closes_at = announcement_end(past);
        }
    }
}

/// A deadline has no effect unless something happens to the late nodes.
fn with_deadline(laggards: Laggards, deadline: Option<Timestamp>) -> Laggards {
    match (laggards, deadline) {
        (Laggards::Wait, Some(_)) => Laggards::Quarantine,
        _ => laggards,
    }
}

fn earliest(times: impl IntoIterator<Item = Option<Timestamp>>) -> Option<Timestamp> {
    times.into_iter().flatten().min_by_key(|at| at.seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_change_keeps_the_options_that_a_request_omits() {
        use Laggards::{Evict, Quarantine, Wait};
        let now = OffsetDateTime::UNIX_EPOCH;
        let after = |secs: Option<i64>| secs.map(|secs| timestamp(now + Duration::seconds(secs)));
        let ask = |laggards, deadline, pace, compromised| Request {
            laggards,
            deadline: after(deadline),
            pace,
            compromised,
            ..Request::default()
        };
        let late = |laggards| ask(Some(laggards), None, None, false);
        let (pace, leak) = (
            ask(None, None, Some(50), false),
            ask(None, None, None, true),
        );
        let soon = ask(None, Some(5), None, false);
        #[rustfmt::skip]
        let cases = [
            // The current (laggards, deadline, compromised), the request, and the expected
            // (laggards, deadline, pace).
            ((Quarantine, Some(90), true), pace, (Quarantine, Some(90), 50)),
            ((Quarantine, Some(90), true), leak, (Quarantine, Some(90), 3)),
            ((Evict, Some(9000), true), leak, (Evict, Some(9000), 3)),
            ((Evict, Some(9000), true), Request::default(), (Evict, Some(9000), 3)),
            ((Quarantine, Some(90), false), late(Evict), (Evict, Some(90), 3)),
            ((Evict, Some(90), false), soon, (Evict, Some(5), 3)),
            ((Evict, Some(9000), false), leak, (Quarantine, Some(600), 3)),
            ((Evict, Some(90), false), leak, (Evict, Some(90), 3)),
            ((Quarantine, None, true), late(Quarantine), (Quarantine, Some(600), 3)),
            ((Quarantine, None, true), leak, (Quarantine, Some(600), 3)),
            ((Quarantine, None, true), pace, (Quarantine, None, 50)),
            ((Evict, Some(90), false), late(Wait), (Wait, None, 3)),
            ((Wait, None, true), leak, (Wait, None, 3)),
            ((Wait, None, false), pace, (Wait, None, 50)),
            ((Wait, None, false), soon, (Quarantine, Some(5), 3)),
            ((Wait, None, false), late(Evict), (Evict, Some(600), 3)),
            ((Wait, None, false), leak, (Quarantine, Some(600), 3)),
        ];
        for ((laggards, deadline, compromised), request, expected) in cases {
            let current = RotationOptions {
                laggards,
                deadline: after(deadline),
                pace: 3,
                compromised,
            };
            let new = request.carry_over(current, request.compromised && !compromised, now);
            assert_eq!(
                (new.laggards, new.deadline, new.pace),
                (expected.0, after(expected.1), expected.2),
                "{request:?} after {current:?}"
            );
        }
    }
}
