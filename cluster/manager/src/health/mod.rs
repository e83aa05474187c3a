//! Monitors a manager's log and disk and reports their problems.

mod conditions;
pub(crate) mod latent;
pub(crate) mod unlock_test;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use tokio::time::{self, Instant};
use tokio_util::sync::CancellationToken;
use waxseal_cluster::{
    MAX_COMMAND_BYTES,
    objects::{NodeObservation, ObserveNodes, command::Op},
    problem::Problem,
};
use waxseal_raft::{Condition, ticks::next_tick};
use waxseal_raft_store::LogFull;

use crate::{
    context::Core,
    engines::ports::{self, ClosedPorts},
    replica::Replica,
};

/// Interval at which the log flushes entries that are waiting to be batched.
const FLUSH_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between checks of files and free space.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the log's end position is written to the vote file.
const VOTE_FILE_INTERVAL: Duration = Duration::from_secs(60);

/// The results of the periodic checks that run in their own tasks.
#[derive(Clone, Default)]
pub(crate) struct Checks {
    pub(crate) closed_ports: ClosedPorts,
    pub(crate) faults: Arc<latent::LatentFaults>,
}

impl Replica {
    /// Monitors the log and the disk until `stopped` is canceled, and logs every manager's
    /// problems.
    pub(crate) async fn keep_healthy(
        self,
        core: Arc<Core>,
        checks: Checks,
        stopped: CancellationToken,
    ) {
        let (mut checked_at, mut vote_file_written_at) = (None::<Instant>, Instant::now());
        let mut reported = BTreeSet::new();
        loop {
            let tick = stopped.run_until_cancelled(next_tick(FLUSH_INTERVAL));
            if checked_at.is_some() && tick.await.is_none() {
                return;
            }
            let note = vote_file_written_at.elapsed() >= VOTE_FILE_INTERVAL;
            if note {
                vote_file_written_at = Instant::now();
            }
            // A failed log reports its own error.
            let _ = self.log.flush_committed(note);
            if checked_at.is_some_and(|at| at.elapsed() < CHECK_INTERVAL) {
                continue;
            }
            checked_at = Some(Instant::now());
            self.check_files().await;
            self.check_disk_space();
            self.record_parted(&core).await;
            let now = self.problems(&core, &checks);
            for warning in now.difference(&reported) {
                tracing::warn!("{warning}");
            }
            for over in reported.difference(&now) {
                tracing::info!("resolved: {over}");
            }
            reported = now;
        }
    }

    /// Loads from the state the members that split off into their own swarm while the original
    /// swarm kept running.
    pub(crate) fn load_parted(&self, core: &Core) {
        let members = self.members().into_iter();
        let parted = members.filter(|member| {
            core.read(|state| {
                let node = state.node(&member.node_id);
                node.is_some_and(|node| node.parted_at.is_some())
            })
        });
        let parted = parted.map(|member| member.raft_id).collect();
        self.conditions.set_parted(parted);
    }

    /// Records members that split off, so that after a restart the remaining managers keep running
    /// instead of concluding that they were left behind.
    async fn record_parted(&self, core: &Core) {
        self.load_parted(core);
        let unrecorded = self.conditions.unrecorded();
        if unrecorded.is_empty() || !self.is_leader() {
            return;
        }
        let members = self.members().into_iter();
        let nodes = members
            .filter(|member| unrecorded.contains(&member.raft_id))
            .map(|member| NodeObservation {
                node_id: member.node_id,
                parted: true,
                ..NodeObservation::default()
            })
            .collect();
        let op = Op::ObserveNodes(ObserveNodes { nodes });
        if let Ok(Err(error)) = time::timeout(CHECK_INTERVAL, core.propose_as("health", op)).await {
            tracing::debug!(%error, "could not record yet that there are two swarms");
        }
    }

    async fn check_files(&self) {
        let log = self.log.clone();
        let looking = self
            .monitor
            .work
            .spawn_blocking(move || log.check_files_exist());
        let Ok(found) = looking.await else { return };
        match found {
            Err(_) => self.conditions.begin(Condition::LogRemoved),
            Ok(()) => self
                .conditions
                .end(|condition| *condition == Condition::LogRemoved),
        }
        let leads = self.is_leader();
        if self.has_lost_files() && leads && !self.is_alone() {
            // Hand over to a manager whose log is durable.
            if let Err(error) = self.transfer_leadership(None).await {
                tracing::debug!(%error, "no other manager took over as leader");
            }
        }
    }

    /// Checks for a full disk. Each check retries creating the next file, so that writes resume
    /// automatically.
    fn check_disk_space(&self) {
        // The next file is still being created. The next check will see the result.
        if self.log.is_preparing() {
            return;
        }
        let found = match self.log.can_accept(MAX_COMMAND_BYTES) {
            Err(LogFull::NoSpace) => Some(Condition::DiskFull),
            Err(LogFull::Unwritable { .. }) => Some(Condition::DiskFails),
            _ => None,
        };
        self.conditions
            .end(|condition| condition.is_disk_problem() && Some(*condition) != found);
        if let Some(found) = found {
            self.conditions.begin(found);
        }
    }

    /// Connects to each of the other members, and returns the causes of failures by node ID.
    pub(crate) async fn probe_members(&self, own_id: &str) -> BTreeMap<String, String> {
        let members = self.peers.members().into_iter();
        let others = members.filter(|(_, member)| member.node_id != own_id);
        let probes = others.map(async |(_, member)| {
            let dialed = self
                .peers
                .dial_as(&member.addr, Some(&member.node_id))
                .await;
            dialed
                .err()
                .map(|error| (member.node_id, error.to_string()))
        });
        join_all(probes).await.into_iter().flatten().collect()
    }

    /// Returns the problems with the managers' logs and disks, and the nodes that networks can't
    /// reach.
    pub(crate) fn problems(&self, core: &Core, checks: &Checks) -> BTreeSet<Problem> {
        let mut problems = self.problems_of_managers(core);
        problems.extend(ports::problems(core, &checks.closed_ports));
        problems.extend(latent::problems(core, &checks.faults));
        problems.extend(self.audit.problems());
        problems.extend(self.demotion_problems(core));
        problems
    }
}
