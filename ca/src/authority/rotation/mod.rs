//! Root rotation: which members renew next, what delays the rotation, and when it is finished.
//!
//! [`plan()`] is pure and idempotent: it takes a view of the members and the time, and returns the
//! actions due now. The leader runs it after every change; if it fails between two actions, the
//! next leader carries out the rest. As in swarmkit, the issuer switches first, before any plan,
//! and trust and join tokens switch last, with [`Action::Finish`].

mod change;
mod pace;
mod plan;
#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;

use time::{Duration, OffsetDateTime};

use crate::node::chain::IssuerInfo;
use crate::node::role::Role;

pub use change::{
    Change, ChangeRefusal, CurrentCa, NewRoot, RequestedCa, UnsignedRoot, decide_change,
};
pub use pace::{MAX_WINDOW, Pace};
pub use plan::plan;

/// Time after which a member that does not react to a request to renew is skipped, so that others
/// can renew in its place.
pub(crate) const STALL_TIMEOUT: Duration = Duration::seconds(10);
/// Time that a member has to renew. After it, a failed or lost renewal is requested again, and a
/// rotation past its deadline ends without the member.
pub(crate) const RENEWAL_TIMEOUT: Duration = Duration::seconds(30);
/// Largest clock difference that is not reported. Certificates are backdated by an hour.
const MAX_CLOCK_SKEW: Duration = Duration::minutes(50);

/// The treatment of members that have not renewed at the deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Laggards {
    /// The rotation waits for them, as in swarmkit.
    #[default]
    Wait,
    /// It ends without them; when they return, they must prove possession of their old key.
    Quarantine,
    /// Workers are removed. Managers are quarantined, as only a demotion can remove them.
    Evict,
}

/// The operator's options for a rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// When the issuer switched.
    pub started_at: OffsetDateTime,
    /// When `laggards` applies to members that have not renewed; `None`: never.
    pub deadline: Option<OffsetDateTime>,
    /// The treatment of those members.
    pub laggards: Laggards,
}

/// Whether a member is connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contact {
    /// It has a session.
    Here,
    /// It has none, since this time if known.
    Away(Option<OffsetDateTime>),
    /// It is on record and has never connected.
    Never,
}

/// The program that a member runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Waxseal.
    Waxseal,
    /// A Docker Engine.
    Engine,
    /// Not reported yet.
    Unknown,
}

/// State of a member's newest certificate on record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateState {
    /// None.
    Nothing,
    /// The member requested it; it is not signed yet.
    Requested,
    /// The member was asked to renew.
    RenewalRequested,
    /// Signed.
    Issued,
    /// Could not be signed.
    Failed,
}

/// The record of a member.
#[derive(Debug, Clone)]
pub struct Member<'a> {
    /// Its id.
    pub node_id: &'a str,
    /// Its role.
    pub role: Role,
    /// Whether it votes in the Raft group.
    pub votes: bool,
    /// The program that it runs.
    pub kind: Kind,
    /// Whether it is connected.
    pub contact: Contact,
    /// Subject and key (DER) of the issuer of the certificate that it reports.
    pub holds: Option<(&'a [u8], &'a [u8])>,
    /// State of the newest certificate.
    pub on_record: CertificateState,
    /// Whether the new root issued its newest signed certificate; `None` if the record does not
    /// say.
    pub issued_by_target: Option<bool>,
    /// When it was last asked to renew, or got a certificate.
    pub asked_at: Option<OffsetDateTime>,
    /// When it was last quarantined: a rotation ended, or is about to end, without it.
    pub quarantined_at: Option<OffsetDateTime>,
    /// How far its clock is ahead, where known.
    pub clock_ahead: Option<Duration>,
}

/// The input of a plan.
#[derive(Debug, Clone)]
pub struct View<'a> {
    /// The root that every leaf must be issued by.
    pub target: &'a IssuerInfo,
    /// CurrentCa while the root rotates.
    pub rotation: Option<Options>,
    /// All nodes on record.
    pub members: Vec<Member<'a>>,
    /// Most members that renew at the same time.
    pub window: usize,
    /// The leader's clock.
    pub now: OffsetDateTime,
}

/// An action that is due now. Each is independent of the others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Ask these members to renew their certificates.
    RequestRenewal(Vec<String>),
    /// Record that the rotation ends without these.
    Quarantine(Vec<String>),
    /// Remove these workers.
    Evict(Vec<String>),
    /// Switch trust and join tokens.
    Finish,
}

/// How far a member's renewal is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// It holds a certificate of the new root.
    Done,
    /// It waits for its turn.
    Queued,
    /// It was asked and has not reacted yet.
    Asked,
    /// Its request is being signed, or it has not yet reported the new certificate.
    Renewing,
    /// It is connected, but has not reacted for too long.
    Silent,
    /// Its request could not be signed, and it will be asked again.
    Failed,
    /// It has no session.
    Away,
    /// It has never connected.
    NeverSeen,
    /// The rotation ends without it.
    Quarantined,
}

/// Why a rotation is not finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// Some members have not renewed yet.
    Members {
        /// How many.
        count: usize,
    },
    /// All members that have not renewed are disconnected, and it does not end without them yet.
    Absent {
        /// How many.
        count: usize,
    },
    /// The managers that have renewed are not a majority, so they could not work without the
    /// others.
    Quorum {
        /// How many have.
        done: usize,
        /// How many are needed.
        needed: usize,
    },
}

/// Actions due now, and the progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// In order.
    pub actions: Vec<Action>,
    /// Progress of each member, in the order of the view.
    pub progress: Vec<Progress>,
    /// Whether the managers that have renewed are a majority, which can work without the others.
    pub has_quorum: bool,
    /// Why the rotation is not finished; `None` if there is no rotation.
    pub wait: Option<Wait>,
    /// When to plan again if nothing changes until then.
    pub wake_at: Option<OffsetDateTime>,
}

impl Member<'_> {
    /// Whether its clock is so far off that new certificates may seem invalid to it.
    pub fn clock_is_off(&self) -> bool {
        self.clock_ahead
            .is_some_and(|ahead| ahead.abs() > MAX_CLOCK_SKEW)
    }
}
