//! Holds back changes while a takeover's first managers would have the only copies.
//!
//! Docker stored every change on a majority of its managers. Waxseal's Raft group starts with one
//! manager, so without this, losing that host would lose changes that clients saw succeed.

use std::time::Duration;

use time::OffsetDateTime;
use tokio::time::{Instant, sleep};
use waxseal_api::ClusterError;
use waxseal_cluster::{
    State, awaits_own_engine, date_time, hostname,
    objects::{Node, NodeRole, command::Op},
};
use waxseal_manager::Manager;

/// The other managers normally join within two seconds.
const TIMEOUT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// For this long after a takeover, a host's engine may arrive before its manager has joined.
const JOIN_PERIOD: time::Duration = time::Duration::minutes(1);

/// The cluster incarnation of a swarm that was converted from Docker's state.
const FIRST_INCARNATION: u64 = 1;

/// Waits until most of the managers that were taken over are voters, and rejects `op` if they
/// aren't. After a recovery, it waits for all of them. Nodes can always be demoted and removed.
pub(crate) async fn check_takeover_quorum(
    manager: &Manager,
    op: &Op,
    now: OffsetDateTime,
) -> Result<(), ClusterError> {
    if matches!(
        op,
        Op::UpdateNode(_) | Op::RemoveNode(_) | Op::GiveBack(_) | Op::NoteAccess(_)
    ) {
        return Ok(());
    }
    let deadline = Instant::now() + TIMEOUT;
    while let Some(awaited) = manager.read(|state| awaited_managers(state, now)) {
        if Instant::now() >= deadline {
            return Err(ClusterError::Unavailable(format!(
                "nothing was changed, because the takeover is waiting for these managers: \
                 {awaited}"
            ))
            .hint("run `waxseal takeover status`"));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn awaited_managers(state: &State, now: OffsetDateTime) -> Option<String> {
    let is_recent = date_time(&state.takeover()?.at?).is_some_and(|at| now < at + JOIN_PERIOD);
    let is_awaited = |node: &Node| {
        node.role() == NodeRole::Manager
            && node.manager_status.is_none()
            && (is_recent || awaits_own_engine(node))
    };
    let awaited = state.nodes().filter(|node| is_awaited(node));
    let awaited: Vec<_> = awaited.map(|node| hostname(node)).collect();
    let voters = state.nodes().filter(|node| node.manager_status.is_some());
    // After a recovery, any missing manager may hold a newer state from the earlier attempt. If
    // this cluster accepted changes, one of the two histories would have to be discarded.
    let is_recovered = state.cluster()?.incarnation > FIRST_INCARNATION;
    let must_wait = is_recovered || awaited.len() >= voters.count();
    (!awaited.is_empty() && must_wait).then(|| awaited.join(", "))
}
