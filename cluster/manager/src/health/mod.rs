//! Monitors a manager's log and disk and reports their problems.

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
    AffectedManager, MAX_COMMAND_BYTES, ManagerProblem, PARTED_LEVEL, hostname,
    objects::{NodeObservation, ObserveNodes, command::Op},
};
use waxseal_raft::{Condition, Leader, RaftId, ticks::next_tick};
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
        let is_known = core.read(|state| state.feature_level() >= PARTED_LEVEL);
        if !is_known {
            return;
        }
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
            dialed.err().map(|error| (member.node_id, error.problem()))
        });
        join_all(probes).await.into_iter().flatten().collect()
    }

    /// Returns the problems with the managers' logs and disks, and the nodes that networks can't
    /// reach.
    pub(crate) fn problems(&self, core: &Core, checks: &Checks) -> BTreeSet<ManagerProblem> {
        let mut problems = self.problems_of_managers(core);
        problems.extend(ports::problems(core, &checks.closed_ports));
        problems.extend(latent::problems(core, &checks.faults));
        problems.extend(self.audit.problems());
        problems.extend(self.demotion_problems(core));
        problems
    }

    fn problems_of_managers(&self, core: &Core) -> BTreeSet<ManagerProblem> {
        let (all, former_leader) = (self.conditions.all(), self.conditions.former_leader());
        if all.is_empty() && former_leader.is_none() {
            return BTreeSet::new();
        }
        let members = self.members();
        let member = |raft_id: RaftId| members.iter().find(|member| member.raft_id == raft_id);
        let name = |raft_id: RaftId| {
            let member = member(raft_id)?;
            let name = core.read(|state| {
                let node = state.node(&member.node_id)?;
                Some(hostname(node).to_owned())
            });
            let name = name.filter(|name| !name.is_empty());
            Some(match name {
                Some(name) => format!("{name} ({})", member.addr),
                None => member.addr.clone(),
            })
        };
        // A joining manager may not have all the data until the membership change is complete.
        let is_stored = self.with_quorum(|quorum| {
            let established = quorum.membership.get_joint_config().first();
            let mut voters = established.into_iter().flatten();
            voters.any(|raft_id| !all.contains(&(*raft_id, Condition::LogRemoved)))
        });
        let others: Vec<_> = members
            .iter()
            .filter(|member| member.raft_id != self.me.raft_id && !member.reachable)
            .filter_map(|member| name(member.raft_id))
            .collect();
        let is_writable = |id: &RaftId| members.iter().any(|it| it.raft_id == *id && it.writable);
        let others_can_write = *self.leader.borrow() != Leader::None
            && self.with_quorum(|quorum| quorum.is_reached(is_writable));
        let former_leader = former_leader.map(|node_id| {
            let name = core.read(|state| Some(hostname(state.node(&node_id)?).to_owned()));
            let former_leader = name.filter(|name| !name.is_empty()).unwrap_or(node_id);
            ManagerProblem::RecreatedHere { former_leader }
        });
        let problem = |(raft_id, condition): (RaftId, Condition)| {
            let is_own = raft_id == self.me.raft_id;
            let manager = if is_own {
                AffectedManager::This
            } else {
                let (name, node_id) = (name(raft_id)?, member(raft_id)?.node_id.clone());
                AffectedManager::Other { name, node_id }
            };
            Some(match condition {
                // The warning that another host owns this membership replaces this one.
                Condition::Unverified if is_own && self.owned_elsewhere().is_some() => return None,
                // A manager that was left behind gets its instructions elsewhere.
                Condition::Recreated(_) if self.is_left_behind() => return None,
                Condition::Recreated(by) => ManagerProblem::RecreatedElsewhere { name: name(by)? },
                Condition::RolledBack(index) => ManagerProblem::RolledBack { manager, index },
                Condition::Diverged(index) => ManagerProblem::Diverged { manager, index },
                Condition::Unverified => ManagerProblem::Unverified {
                    manager,
                    unreachable: others.clone(),
                },
                Condition::DiskFull => ManagerProblem::DiskFull {
                    manager,
                    others_can_write,
                },
                Condition::DiskFails => ManagerProblem::DiskFails {
                    manager,
                    others_can_write,
                },
                Condition::LogRemoved if is_own && !is_stored => ManagerProblem::OnlyLogRemoved,
                Condition::LogRemoved => ManagerProblem::LogRemoved { manager },
            })
        };
        let problems = all.iter().copied().filter_map(problem);
        problems.chain(former_leader).collect()
    }
}
