//! Monitors a manager's log and disk and produces warnings for the operator.

pub(crate) mod conditions;
pub(crate) mod latent;
pub(crate) mod metrics;
pub(crate) mod timings;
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
    MAX_COMMAND_BYTES, PARTED_LEVEL, hostname,
    objects::{NodeObservation, ObserveNodes, command::Op},
};
use waxseal_raft_store::LogFull;

use crate::{
    consensus::{RaftId, node::RaftNode},
    context::Core,
    election::Leader,
    engines::ports,
    health::conditions::Condition,
    ticks::next_tick,
    warning::WarningKind,
};

/// Interval at which the log flushes entries that are waiting to be batched.
const FLUSH_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between checks of files and free space.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the log's end position is written to the vote file.
const VOTE_FILE_INTERVAL: Duration = Duration::from_secs(60);

impl RaftNode {
    /// Monitors the log and the disk until `stopped` is canceled, and logs every manager's
    /// problems.
    pub(crate) async fn keep_healthy(self, core: Arc<Core>, stopped: CancellationToken) {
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
            let now: BTreeSet<String> = self.warnings(&core).into_keys().collect();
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
        let is_known = core.read(|state| {
            let cluster = state.cluster();
            cluster.is_some_and(|cluster| cluster.feature_level >= PARTED_LEVEL)
        });
        if !is_known {
            return;
        }
        let unrecorded = self.conditions.unrecorded();
        if unrecorded.is_empty() || !matches!(&*self.leader.borrow(), Leader::Me { .. }) {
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
        let leads = matches!(&*self.leader.borrow(), Leader::Me { .. });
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
            .end(|condition| is_disk_condition(condition) && Some(*condition) != found);
        if let Some(found) = found {
            self.conditions.begin(found);
        }
    }

    /// Connects to each of the other members, and returns the errors by node ID.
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

    /// Returns true if log files were deleted while this manager was running.
    pub(crate) fn has_lost_files(&self) -> bool {
        self.conditions
            .has(|condition| *condition == Condition::LogRemoved)
    }

    /// Returns true if the other managers went on without committed entries that this manager has.
    pub(crate) fn has_diverged(&self) -> bool {
        self.conditions
            .has(|condition| matches!(condition, Condition::Diverged(_)))
    }

    /// Returns true if no leader can be elected because a manager that is needed for a quorum
    /// hasn't determined which entries its disk is missing.
    pub(crate) fn cannot_elect(&self) -> bool {
        let unverified = self.conditions.unverified();
        let now = std::time::Instant::now();
        let may_vote = |raft_id: &RaftId| {
            let is_there = *raft_id == self.me.raft_id || self.lease.is_reachable(*raft_id, now);
            is_there && !unverified.contains(raft_id)
        };
        !unverified.is_empty() && !self.with_quorum(|quorum| quorum.is_reached(may_vote))
    }

    /// Returns warnings about the managers' logs and disks, and about nodes that networks can't
    /// reach.
    pub(crate) fn warnings(&self, core: &Core) -> BTreeMap<String, WarningKind> {
        let mut warnings = self.warnings_of_managers(core);
        warnings.extend(ports::warnings(core));
        warnings.extend(latent::warnings(core));
        warnings.extend(self.audit.warnings());
        warnings.extend(self.demotion_warnings(core));
        warnings
    }

    fn warnings_of_managers(&self, core: &Core) -> BTreeMap<String, WarningKind> {
        let (all, former_leader) = (self.conditions.all(), self.conditions.former_leader());
        if all.is_empty() && former_leader.is_none() {
            return BTreeMap::new();
        }
        let members = self.members();
        let name = |raft_id: RaftId| {
            let member = members.iter().find(|member| member.raft_id == raft_id)?;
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
            let name = name.filter(|name| !name.is_empty()).unwrap_or(node_id);
            (two_swarms_warning(&name), WarningKind::SplitCluster)
        });
        all.into_iter()
            .filter_map(|(raft_id, condition)| {
                let text = match condition {
                    // The warning that another host holds this membership already includes the fix.
                    Condition::Unverified
                        if raft_id == self.me.raft_id && self.held_elsewhere().is_some() =>
                    {
                        None
                    }
                    // A manager that was left behind gets its instructions elsewhere.
                    Condition::Recreated(_) if self.is_left_behind() => None,
                    Condition::Recreated(by) => {
                        Some(describe_peer_condition(condition, &name(by)?))
                    }
                    _ if raft_id == self.me.raft_id => Some(describe_own_condition(
                        condition,
                        is_stored,
                        others_can_write,
                        &others,
                    )),
                    _ => Some(describe_peer_condition(condition, &name(raft_id)?)),
                };
                let kind = match condition {
                    Condition::DiskFull => WarningKind::DiskFull,
                    Condition::Recreated(_) => WarningKind::SplitCluster,
                    _ => WarningKind::RaftLog,
                };
                Some((text?, kind))
            })
            .chain(former_leader)
            .collect()
    }
}

/// Returns the warning for the manager that re-created the swarm.
fn two_swarms_warning(name: &str) -> String {
    format!(
        "there are two swarms: `docker swarm init --force-new-cluster` was run here, but the \
         previous swarm is still running with {name} as its leader; changes to one swarm do not \
         reach the other. To keep this swarm, run `docker swarm leave --force` on the previous \
         managers, then join them to this swarm; later changes to the previous swarm will be \
         lost. To keep the previous swarm, run `docker swarm leave --force` here, then join this \
         node to it, and run `waxseal node rejoin` on the workers that connected to this swarm"
    )
}

pub(crate) fn is_disk_condition(condition: &Condition) -> bool {
    matches!(condition, Condition::DiskFull | Condition::DiskFails)
}

/// Describes one of this manager's problems and how to fix it. `is_stored` means that a voter
/// still has the cluster's data on disk.
fn describe_own_condition(
    condition: Condition,
    is_stored: bool,
    others_can_write: bool,
    others: &[String],
) -> String {
    let effect = if others_can_write {
        "this manager cannot store changes, so use another manager"
    } else {
        "you cannot make changes"
    };
    match condition {
        Condition::RolledBack(upto) => format!(
            "this manager's disk was restored from an older copy, so its Raft log is missing \
             acknowledged entries up to {upto}; it will not vote until it has received them from \
             the leader"
        ),
        Condition::Unverified => format!(
            "this manager's data directory is a copy and may be missing acknowledged Raft log \
             entries; it will not vote until the other managers have responded{}; if one of them \
             is permanently lost, run `docker swarm init --force-new-cluster` on the manager with \
             the newest data and join the others to it again",
            match others {
                [] => String::new(),
                missing => format!(", so start {}", missing.join(", ")),
            }
        ),
        Condition::Diverged(upto) => format!(
            "the other managers continued from an older copy of a disk and lost acknowledged Raft \
             log entries up to {upto}; this manager still has those entries and is not following \
             any leader. To keep its data, run `docker swarm init --force-new-cluster` here and \
             join the others again; to discard its data, run `docker swarm leave --force` here \
             and join it again"
        ),
        Condition::DiskFull => format!(
            "the disk of this manager's Raft log is full: {effect} until you free up space under \
             the data root"
        ),
        Condition::DiskFails => format!(
            "cannot create files on the disk that holds this manager's Raft log: {effect} until \
             you repair the disk"
        ),
        Condition::LogRemoved if !is_stored => format!(
            "this manager's Raft log files were removed or replaced while it was running, so it \
             cannot acknowledge changes. {DO_NOT_RESTART}"
        ),
        Condition::Recreated(_) => describe_peer_condition(condition, "another manager"),
        Condition::LogRemoved => {
            "this manager's Raft log files were removed or replaced while it was running; the \
             other managers have all the data, so demote this manager and promote it again to \
             give it a new log"
                .to_owned()
        }
    }
}

/// Warning suffix for when the data exists only in memory.
const DO_NOT_RESTART: &str = "Do not restart this manager, because the only copy of the data is in its memory. First join \
     another manager with the command that `docker swarm join-token manager` prints, then demote \
     this one";

fn describe_peer_condition(condition: Condition, name: &str) -> String {
    match condition {
        Condition::RolledBack(upto) => format!(
            "the disk of manager {name} was restored from an older copy: its Raft log is missing \
             acknowledged entries up to {upto}, and it will not vote until it has them again"
        ),
        Condition::Unverified => format!(
            "manager {name} is running on a copy of its data directory, which may be missing \
             acknowledged Raft log entries; it will not vote until the leader or all other \
             managers have responded; start any managers that are down"
        ),
        Condition::Diverged(upto) => format!(
            "acknowledged changes were lost here: the managers continued from an older copy of a \
             disk, and only manager {name} has the Raft log entries up to {upto}. Run `waxseal \
             status` on {name} to see how to keep or discard its data"
        ),
        Condition::DiskFull => {
            format!("the disk of manager {name} is full: free up space on that host")
        }
        Condition::DiskFails => {
            format!("cannot create files on the disk of manager {name}: repair the disk")
        }
        Condition::Recreated(_) => format!(
            "there are two swarms: `docker swarm init --force-new-cluster` was run on manager \
             {name}, but this swarm is still running; changes to one swarm do not reach the \
             other. To keep this swarm, run `docker swarm leave --force` on {name}, run `docker \
             node demote` and `docker node rm` for it here, and join it again. To keep the swarm \
             on {name}, run `docker swarm leave --force` on the managers here, then join them to \
             it; later changes made here will be lost"
        ),
        Condition::LogRemoved => format!(
            "Raft log files on manager {name} were removed or replaced while it was running; run \
             `waxseal status` on that manager before you restart it"
        ),
    }
}
