//! Keeps the manager running while the node has the manager role, and adds it back to the Raft
//! group if the other managers removed it.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tokio::sync::watch;
use tonic::Code;
use waxseal_agent::dial_verified;
use waxseal_ca::LiveTls;
use waxseal_cluster::{Backoff, chain_text};
use waxseal_manager::{Leader, Manager};
use waxseal_wire::{
    engine_text,
    waxseal::{MembersRequest, ReadIndexRequest},
};

use crate::{error::MemberError, member::node_runtime::NodeRuntime};

/// Initial delay before retrying a failed start. It doubles after each failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Interval between leader checks. After [`MAX_LEADERLESS_POLLS`] checks without a leader, the
/// supervisor queries the other managers about this manager's membership.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_LEADERLESS_POLLS: u32 = 3;
/// Timeout for each manager's response.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts or stops the manager when a renewal changes the certificate's role.
pub(super) struct Supervisor {
    pub(super) node_runtime: Arc<NodeRuntime>,
    /// The agent's renewal counter.
    pub(super) renewed: watch::Receiver<u64>,
}

impl Supervisor {
    pub(super) async fn run(mut self) {
        let mut backoff = Backoff::new(RETRY_DELAY, MAX_RETRY_DELAY);
        let (mut leaderless, mut has_waited) = (0, false);
        loop {
            self.renewed.mark_unchanged();
            let failed = match self.step(&mut leaderless).await {
                Ok(()) => false,
                Err(_) if self.node_runtime.stopped.is_cancelled() => return,
                // Don't back off, so that the manager starts as soon as its interface is up.
                Err(error) if error.awaits_address() => {
                    if !std::mem::replace(&mut has_waited, true) {
                        let error = chain_text(&error);
                        tracing::warn!(%error, "this node's manager is waiting for its address");
                    }
                    false
                }
                Err(error) => {
                    let error = chain_text(&error);
                    tracing::warn!(%error, "this node's manager is not running; retrying shortly");
                    true
                }
            };
            let pause = if failed {
                backoff.advance()
            } else {
                backoff.reset();
                waxseal_manager::until_tick(POLL_INTERVAL)
            };
            tokio::select! {
                changed = self.renewed.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    backoff.reset();
                }
                () = self.node_runtime.start_due.notified() => backoff.reset(),
                () = tokio::time::sleep(pause) => {}
                () = self.node_runtime.stopped.cancelled() => return,
            }
        }
    }

    async fn step(&self, leaderless: &mut u32) -> Result<(), MemberError> {
        let node_runtime = &self.node_runtime;
        match (node_runtime.is_manager(), node_runtime.manager()) {
            (true, None) => node_runtime.start_manager().await?,
            // A demotion stops the manager before it installs the worker certificate. This also
            // clears the error from an attempt to start the manager in between.
            (false, _) => node_runtime.stop_manager().await,
            (true, Some(manager)) => {
                if *manager.raft.leader().borrow() == Leader::None {
                    *leaderless = leaderless.saturating_add(1);
                } else {
                    *leaderless = 0;
                    node_runtime.left_behind.store(false, Ordering::Relaxed);
                }
                if *leaderless >= MAX_LEADERLESS_POLLS {
                    *leaderless = 0;
                    self.check_raft_membership(&manager).await?;
                }
            }
        }
        node_runtime.confirm_join().await;
        Ok(())
    }

    /// Checks this manager's membership with the other managers. They may have removed it from the
    /// group, for example if it was demoted and promoted again before it noticed.
    async fn check_raft_membership(&self, manager: &Manager) -> Result<(), MemberError> {
        if manager.raft.is_left_behind() {
            self.report_left_behind();
            return Ok(());
        }
        let node_runtime = &self.node_runtime;
        let others = node_runtime.context.storage.node_file()?.other_managers();
        let incarnation = manager.read(|state| state.cluster().map(|c| c.incarnation));
        let raft_id = node_runtime
            .keys
            .lock()
            .await
            .file()
            .raft
            .as_ref()
            .map(|raft| raft.raft_id);
        let Some((raft_id, incarnation)) = raft_id.zip(incarnation) else {
            return Ok(());
        };
        let left_behind = &node_runtime.left_behind;
        match find_membership_status(&others, &node_runtime.tls, raft_id, incarnation).await {
            RaftMembershipStatus::Unknown => {}
            RaftMembershipStatus::Member => left_behind.store(false, Ordering::Relaxed),
            // Another warning already explains that the swarm has split and how to fix that.
            RaftMembershipStatus::LeftBehind if manager.raft.has_parted() => {}
            RaftMembershipStatus::LeftBehind => self.report_left_behind(),
            RaftMembershipStatus::Removed => {
                tracing::info!(
                    "the other managers removed this manager from the Raft group; joining again"
                );
                node_runtime.prepare_rejoin(manager).await?;
                return Box::pin(self.step(&mut 0)).await;
            }
        }
        Ok(())
    }

    /// Logs a warning once, and shows it in the node's status for as long as the condition lasts.
    fn report_left_behind(&self) {
        let left_behind = &self.node_runtime.left_behind;
        if !left_behind.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "the swarm was recreated without this manager, for example with `docker swarm \
                 init --force-new-cluster`; run `waxseal status` on this node to see what to do"
            );
        }
    }
}

/// A leaderless manager's membership status, according to managers that have a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RaftMembershipStatus {
    /// No manager responded with a status.
    Unknown,
    Member,
    /// The manager was removed from the Raft group and should join it again.
    Removed,
    /// The cluster was recreated from another manager's data, without this manager.
    LeftBehind,
}

/// Queries the other managers for this manager's membership status. Only a leader responds.
async fn find_membership_status(
    others: &[String],
    tls: &Arc<LiveTls>,
    raft_id: u64,
    incarnation: u64,
) -> RaftMembershipStatus {
    for manager in others {
        let asking = query_membership_status(manager, tls, raft_id, incarnation);
        match tokio::time::timeout(CALL_TIMEOUT, asking).await {
            Ok(Ok(standing)) => return standing,
            Ok(Err(error)) => {
                tracing::debug!(%manager, %error, "failed to check Raft membership with another manager");
            }
            Err(_) => {
                tracing::debug!(%manager, "timed out checking Raft membership with another manager")
            }
        }
    }
    RaftMembershipStatus::Unknown
}

async fn query_membership_status(
    manager: &str,
    tls: &Arc<LiveTls>,
    raft_id: u64,
    incarnation: u64,
) -> Result<RaftMembershipStatus, String> {
    // The response can make this manager discard its log.
    let dialed = dial_verified(tls, manager, tls).await;
    let (channel, _) = dialed.map_err(|error| error.to_string())?;
    let mut control = channel.control();
    let members = control.members(MembersRequest {}).await;
    let members = members.map_err(|status| engine_text(&status))?.into_inner();
    if members
        .members
        .iter()
        .any(|member| member.raft_id == raft_id)
    {
        return Ok(RaftMembershipStatus::Member);
    }
    match control.read_index(ReadIndexRequest { incarnation }).await {
        Ok(_) => Ok(RaftMembershipStatus::Removed),
        Err(status) if status.code() == Code::FailedPrecondition => {
            Ok(RaftMembershipStatus::LeftBehind)
        }
        Err(status) => Err(engine_text(&status)),
    }
}
