//! Root rotation: which members renew next, what is blocking the rotation, and when it finishes.
//!
//! [`plan()`] is pure and idempotent. It takes a view of the members and the current time, and
//! returns the actions that are due. The leader runs it after every change, and if the leader fails
//! between two actions, the next leader carries out the rest. As in swarmkit, the new root starts
//! signing first, and the trust bundle and join tokens switch last, with [`Action::Finish`].
//!
//! Switching to a new issuer under the same root follows the same steps. At the end, the cluster
//! stops accepting the previous issuer.

mod change;
mod cross_signature;
mod pace;
mod plan;
#[cfg(test)]
mod properties;
mod refusal;
#[cfg(test)]
mod tests;

use time::{Duration, OffsetDateTime};

use crate::node::chain::IssuerInfo;
use crate::node::role::Role;

pub use change::{Change, CurrentCa, NewRoot, RequestedCa, UnsignedRoot, decide_change};
pub use cross_signature::{CrossSignature, NoCrossSignature};
pub use pace::{MAX_WINDOW, Pace};
pub use plan::plan;
pub use refusal::ChangeRefusal;

/// How long a member can ignore a renewal request before it is skipped so that another member can
/// renew in its place.
pub(crate) const STALL_TIMEOUT: Duration = Duration::seconds(10);
/// How long a member has to renew. After this time, a failed or lost renewal is requested again,
/// and a rotation that is past its deadline finishes without the member.
pub(crate) const RENEWAL_TIMEOUT: Duration = Duration::seconds(30);
/// The largest clock skew that isn't reported. Certificates are backdated by an hour.
const MAX_CLOCK_SKEW: Duration = Duration::minutes(50);

/// How to handle members that haven't renewed by the deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Laggards {
    /// Keep waiting for them, as swarmkit does.
    #[default]
    Wait,
    /// Finish without them. To rejoin, they must prove possession of their old key.
    Quarantine,
    /// Remove workers. Managers are quarantined instead because only a demotion can remove them.
    Evict,
}

/// The operator's options for a rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// When the new root started signing certificates.
    pub started_at: OffsetDateTime,
    /// When to apply `laggards` to members that haven't renewed. `None` means never.
    pub deadline: Option<OffsetDateTime>,
    /// How to handle members that haven't renewed by the deadline.
    pub laggards: Laggards,
}

/// Whether a member is connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contact {
    /// The member has a session.
    Here,
    /// The member has had no session since the given time, if known.
    Away(Option<OffsetDateTime>),
    /// The member is registered but has never connected.
    Never,
}

/// The program that a member runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Waxseal.
    Waxseal,
    /// A stock Docker Engine.
    Engine,
    /// Not reported yet.
    Unknown,
}

/// The state of a member's latest recorded certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateState {
    /// The member has no certificate.
    Nothing,
    /// The member requested a certificate, which hasn't been signed yet.
    Requested,
    /// The member was asked to renew.
    RenewalRequested,
    /// The certificate has been signed.
    Issued,
    /// Signing failed.
    Failed,
}

/// A cluster node's role, connection status, and certificate state.
#[derive(Debug, Clone)]
pub struct Member<'a> {
    /// The node ID.
    pub node_id: &'a str,
    /// The node's role.
    pub role: Role,
    /// Whether the member is a Raft voter.
    pub votes: bool,
    /// The program that the member runs.
    pub kind: Kind,
    /// Whether the member is connected.
    pub contact: Contact,
    /// The issuer (DER subject and public key) of the certificate that the member reports using.
    pub holds: Option<(&'a [u8], &'a [u8])>,
    /// The state of the latest certificate.
    pub on_record: CertificateState,
    /// Whether the new root issued the member's latest signed certificate. `None` if unknown.
    pub issued_by_target: Option<bool>,
    /// When the member was last asked to renew or last received a certificate.
    pub asked_at: Option<OffsetDateTime>,
    /// When the member was last quarantined, meaning that a rotation stopped waiting for it.
    pub quarantined_at: Option<OffsetDateTime>,
    /// How far ahead the member's clock is, if known.
    pub clock_ahead: Option<Duration>,
}

/// The cluster state that is used to decide a rotation's next actions.
#[derive(Debug, Clone)]
pub struct View<'a> {
    /// The root that must issue every leaf.
    pub target: &'a IssuerInfo,
    /// The rotation's options, if a rotation is in progress.
    pub rotation: Option<Options>,
    /// All registered nodes.
    pub members: Vec<Member<'a>>,
    /// Maximum number of members that renew concurrently.
    pub window: usize,
    /// The current time on the leader.
    pub now: OffsetDateTime,
}

/// An action that is due now. Actions are independent of each other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Ask these members to renew their certificates.
    RequestRenewal(Vec<String>),
    /// Record that the rotation will finish without these members.
    Quarantine(Vec<String>),
    /// Remove these workers.
    Evict(Vec<String>),
    /// Stop accepting the previous issuer. A new root also replaces the trust bundle and the
    /// tokens.
    Finish,
}

/// The progress of a member's renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// The member has a certificate from the new root.
    Done,
    /// The member is waiting for its turn.
    Queued,
    /// The member was asked to renew and hasn't responded yet.
    Asked,
    /// The request is being signed, or the member hasn't reported its new certificate yet.
    Renewing,
    /// The member is connected but hasn't responded for too long.
    Silent,
    /// Signing failed, and the member will be asked again.
    Failed,
    /// The member is offline.
    Away,
    /// The member has never connected.
    NeverSeen,
    /// The rotation finishes without this member.
    Quarantined,
}

/// The reason that a rotation hasn't finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// Some members have not renewed yet.
    Members {
        /// Number of remaining members.
        count: usize,
    },
    /// All remaining members are offline, and the rotation is still waiting for them.
    Absent {
        /// Number of remaining members.
        count: usize,
    },
    /// The managers that have renewed don't form a quorum, so they can't continue on their own.
    Quorum {
        /// Number of managers that have renewed.
        done: usize,
        /// Number of managers needed for a quorum.
        needed: usize,
    },
}

/// The actions that are due now, and the rotation's progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// The actions, in order.
    pub actions: Vec<Action>,
    /// Each member's progress, in the same order as `View::members`.
    pub progress: Vec<Progress>,
    /// Whether the managers that have renewed form a quorum on their own.
    pub has_quorum: bool,
    /// The reason that the rotation hasn't finished. `None` if there is no rotation.
    pub wait: Option<Wait>,
    /// When to recompute the next actions if the cluster state doesn't change before then.
    pub wake_at: Option<OffsetDateTime>,
}

impl Member<'_> {
    /// Returns whether the member's clock is so far off that it may reject new certificates.
    pub fn clock_is_off(&self) -> bool {
        self.clock_ahead
            .is_some_and(|ahead| ahead.abs() > MAX_CLOCK_SKEW)
    }
}
