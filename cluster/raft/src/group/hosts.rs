//! Tracks which process owns each Raft membership, and which copies were rejected.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tonic::{Code, Status};
use waxseal_wire::problem_text;

use crate::types::RaftId;

/// Retry interval for a rejected manager.
pub const REFUSED_RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// How long a rejected host stays rejected without being checked again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long this manager considers itself rejected. Other members repeat the rejection for as long
/// as the cause persists.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(12);

/// Tracks which host owns each Raft membership. All clones of this value share state.
#[derive(Clone, Debug, Default)]
pub struct Hosts(Arc<Mutex<Known>>);

#[derive(Debug, Default)]
struct Known {
    members: BTreeMap<RaftId, Owner>,
    /// The latest report that another host owns this manager's membership, and when it arrived.
    own: Option<(String, Instant)>,
}

/// The process that owns a membership.
#[derive(Debug, Default)]
struct Owner {
    process: Option<u64>,
    refused: Option<Refused>,
}

/// A process that was denied a membership.
#[derive(Clone, Debug)]
pub struct Refused {
    /// The rejected process.
    pub process: u64,
    /// Address of the host that owns the membership.
    pub owner: String,
    /// Time of the rejection.
    pub at: Instant,
}

impl Hosts {
    /// Records which process owns a membership, or that none does.
    pub fn set_owner(&self, member: RaftId, process: Option<u64>) {
        let process = process.filter(|process| *process != 0);
        let mut known = self.0.lock();
        known.members.entry(member).or_default().process = process;
    }

    /// Records a rejection and returns true if it is new. A caller that timed out may have retried.
    pub fn refuse(&self, member: RaftId, refused: Refused) -> bool {
        let is_known = self.refused(member, refused.process).is_some();
        self.0.lock().members.entry(member).or_default().refused = Some(refused);
        !is_known
    }

    /// Returns the rejection of a process, if it was recent.
    pub fn refused(&self, member: RaftId, process: u64) -> Option<Refused> {
        let known = self.0.lock();
        let refused = known.members.get(&member)?.refused.clone()?;
        (refused.process == process && refused.at.elapsed() < RECHECK_INTERVAL).then_some(refused)
    }

    /// Returns true if a process may take part in elections as `member`. Older binaries don't send
    /// a process number.
    pub fn may_campaign(&self, member: RaftId, process: u64) -> bool {
        let known = self.0.lock();
        let owner = known.members.get(&member).and_then(|known| known.process);
        process == 0 || owner.is_none_or(|owner| owner == process)
    }

    /// Forgets all other members.
    pub fn retain(&self, members: &[RaftId]) {
        self.0.lock().members.retain(|id, _| members.contains(id));
    }

    /// Records `status` if it reports that another host owns this manager's membership.
    pub fn record_refusal(&self, status: &Status) {
        if status.code() == Code::AlreadyExists {
            let text = problem_text(status);
            let before = self.0.lock().own.replace((text.clone(), Instant::now()));
            if before.is_none_or(|(before, _)| before != text) {
                tracing::warn!("this manager cannot vote or become leader: {text}");
            }
        }
    }

    /// Returns true if a member has reported since `then` that another host owns this manager's
    /// membership.
    pub fn was_refused_since(&self, then: Instant) -> bool {
        let known = self.0.lock();
        known.own.as_ref().is_some_and(|(_, at)| *at >= then)
    }

    /// Returns the reason why this manager can't vote or lead even though its disk lists it as a
    /// member.
    pub fn refusal(&self) -> Option<String> {
        let known = self.0.lock();
        let (text, at) = known.own.as_ref()?;
        (at.elapsed() < REFUSAL_LIFETIME).then(|| text.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_process_that_is_the_member_campaigns() {
        let hosts = Hosts::default();
        assert!(hosts.may_campaign(3, 7), "nobody else asked");
        hosts.set_owner(3, Some(7));
        assert!(hosts.may_campaign(3, 7) && !hosts.may_campaign(3, 8));
        assert!(hosts.may_campaign(3, 0) && hosts.may_campaign(4, 8));
        // No host responds as this member anymore.
        hosts.set_owner(3, None);
        assert!(hosts.may_campaign(3, 8));
        hosts.set_owner(3, Some(0));
        assert!(hosts.may_campaign(3, 8));
        hosts.set_owner(3, Some(7));
        hosts.retain(&[4]);
        assert!(hosts.may_campaign(3, 8));
    }

    #[test]
    fn a_manager_knows_why_it_was_refused() {
        let hosts = Hosts::default();
        let begun = Instant::now();
        hosts.record_refusal(&Status::unavailable("no leader"));
        assert!(!hosts.was_refused_since(begun));
        assert_eq!(hosts.refusal(), None);
        hosts.record_refusal(&Status::already_exists("held at 192.0.2.3:2377"));
        assert!(hosts.was_refused_since(begun));
        assert_eq!(hosts.refusal().unwrap(), "held at 192.0.2.3:2377");
    }
}
