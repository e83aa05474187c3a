//! Monitoring of a manager's log and disk, with warnings for the operator.

pub(crate) mod conditions;
pub(crate) mod metrics;
pub(crate) mod timings;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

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
    warning::WarningKind,
};

/// Interval at which the log writes entries that wait to be batched.
const FLUSH_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between checks of files and free space.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the end of the log is written to the vote file.
const VOTE_FILE_INTERVAL: Duration = Duration::from_secs(60);

impl RaftNode {
    /// Monitors the log and the disk until `stopped`, and logs problems of any manager.
    pub(crate) async fn keep_healthy(self, core: Arc<Core>, stopped: CancellationToken) {
        let mut tick = time::interval(FLUSH_INTERVAL);
        tick.set_missed_tick_behavior(time::MissedTickBehavior::Delay);
        let (mut checked_at, mut vote_file_written_at) = (None::<Instant>, Instant::now());
        let mut reported = BTreeSet::new();
        loop {
            tokio::select! {
                _ = tick.tick() => {}
                () = stopped.cancelled() => return,
            }
            let note = vote_file_written_at.elapsed() >= VOTE_FILE_INTERVAL;
            if note {
                vote_file_written_at = Instant::now();
            }
            // A log that failed reports that itself.
            let _ = self.log.tend(note);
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
                tracing::info!("no longer the case: {over}");
            }
            reported = now;
        }
    }

    /// Loads from the state which members created a swarm of their own while this one continued.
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

    /// Records those members, so that these managers also continue after a restart and do not take
    /// themselves for the former ones.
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
            tracing::debug!(%error, "it could not be recorded yet that there are two swarms");
        }
    }

    async fn check_files(&self) {
        let log = self.log.clone();
        let looking = self
            .monitor
            .work
            .spawn_blocking(move || log.look_for_files());
        let Ok(found) = looking.await else { return };
        match found {
            Err(_) => self.conditions.begin(Condition::LogRemoved),
            Ok(()) => self
                .conditions
                .end(|condition| *condition == Condition::LogRemoved),
        }
        let leads = matches!(&*self.leader.borrow(), Leader::Me { .. });
        if self.has_lost_files() && leads && !self.is_alone() {
            // Other managers have a durable log.
            if let Err(error) = self.transfer_leadership(None).await {
                tracing::debug!(%error, "no other manager took over");
            }
        }
    }

    /// Each check of a full disk tries again to create the next file, so that writes resume by
    /// themselves.
    fn check_disk_space(&self) {
        // The next file is being created; the next check shows whether that succeeded.
        if self.log.is_preparing() {
            return;
        }
        let found = match self.log.can_accept(MAX_COMMAND_BYTES) {
            Err(LogFull::NoSpace) => Some(Condition::DiskFull),
            Err(LogFull::Unwritable { .. }) => Some(Condition::DiskFails),
            _ => None,
        };
        self.conditions
            .end(|condition| is_of_disk(condition) && Some(*condition) != found);
        if let Some(found) = found {
            self.conditions.begin(found);
        }
    }

    /// Returns true if files of the log were removed while this manager ran.
    pub(crate) fn has_lost_files(&self) -> bool {
        self.conditions
            .has(|condition| *condition == Condition::LogRemoved)
    }

    /// Returns true if the others continued without committed entries that this manager has.
    pub(crate) fn has_diverged(&self) -> bool {
        self.conditions
            .has(|condition| matches!(condition, Condition::Diverged(_)))
    }

    /// Returns true if no leader can be elected, because a manager that is needed for a quorum does
    /// not know which entries its disk lacks.
    pub(crate) fn cannot_elect(&self) -> bool {
        let unverified = self.conditions.unverified();
        let now = std::time::Instant::now();
        let may_vote = |raft_id: &RaftId| {
            let is_there = *raft_id == self.me.raft_id || self.lease.is_reachable(*raft_id, now);
            is_there && !unverified.contains(raft_id)
        };
        !unverified.is_empty() && !self.with_quorum(|quorum| quorum.is_reached(may_vote))
    }

    /// Warnings about the managers' logs and disks, and about nodes that networks do not reach.
    pub(crate) fn warnings(&self, core: &Core) -> BTreeMap<String, WarningKind> {
        let mut warnings = self.warnings_of_managers(core);
        warnings.extend(ports::warnings(core));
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
        let is_alone = members.len() < 2;
        let others: Vec<_> = members
            .iter()
            .filter(|member| member.raft_id != self.me.raft_id && !member.reachable)
            .filter_map(|member| name(member.raft_id))
            .collect();
        let former_leader = former_leader.map(|node_id| {
            let name = core.read(|state| Some(hostname(state.node(&node_id)?).to_owned()));
            let name = name.filter(|name| !name.is_empty()).unwrap_or(node_id);
            (former_leads(&name), WarningKind::SplitCluster)
        });
        all.into_iter()
            .filter_map(|(raft_id, condition)| {
                let text = match condition {
                    // The refusal already names the remedy.
                    Condition::Unverified
                        if raft_id == self.me.raft_id && self.held_elsewhere().is_some() =>
                    {
                        None
                    }
                    // A manager that was left behind gets its instructions elsewhere.
                    Condition::Recreated(_) if self.is_left_behind() => None,
                    Condition::Recreated(by) => Some(text_of(condition, &name(by)?)),
                    _ if raft_id == self.me.raft_id => Some(own_text(condition, is_alone, &others)),
                    _ => Some(text_of(condition, &name(raft_id)?)),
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

/// Warning on the manager that re-created the swarm.
fn former_leads(name: &str) -> String {
    format!(
        "there are two swarms: `docker swarm init --force-new-cluster` was run here, but the \
         former swarm still runs, led by {name}; changes to one do not reach the other. To keep \
         this one, run `docker swarm leave --force` on the former managers, then join them here; \
         later changes to the former one are lost. To keep the former one, run `docker swarm leave \
         --force` here, then join this node to it"
    )
}

fn is_of_disk(condition: &Condition) -> bool {
    matches!(condition, Condition::DiskFull | Condition::DiskFails)
}

/// Describes a problem of this manager, with a remedy.
fn own_text(condition: Condition, is_alone: bool, others: &[String]) -> String {
    match condition {
        Condition::RolledBack(upto) => format!(
            "this manager's disk was restored from an older copy: its Raft log lacks confirmed \
             entries, up to {upto}; it gets them from the leader and does not vote until then"
        ),
        Condition::Unverified => format!(
            "this manager's data directory is a copy and may lack confirmed entries of the Raft log; \
             it does not vote until the other managers have answered{}; if one of them is lost for \
             good, run `docker swarm init --force-new-cluster` on the manager with the newest data \
             and join the others to it again",
            match others {
                [] => String::new(),
                missing => format!(": start {}", missing.join(", ")),
            }
        ),
        Condition::Diverged(upto) => format!(
            "the other managers continued from an older copy of a disk and lost acknowledged \
             entries of the Raft log, up to {upto}; this manager still has them, and follows no \
             leader. To keep its data, run `docker swarm init --force-new-cluster` here and join \
             the others again; to discard its data, run `docker swarm leave --force` here and join \
             it again"
        ),
        Condition::DiskFull => "the disk of this manager's Raft log is full: nothing can be \
                                changed until you free some space under the data root"
            .to_owned(),
        Condition::DiskFails => "no new file can be created on the disk of this manager's Raft \
                                 log: nothing can be changed until you repair the disk"
            .to_owned(),
        Condition::LogRemoved if is_alone => format!(
            "files of this manager's Raft log were removed or replaced while it was running, so it \
             acknowledges no changes. {DO_NOT_RESTART}"
        ),
        Condition::Recreated(_) => text_of(condition, "another manager"),
        Condition::LogRemoved => "files of this manager's Raft log were removed or replaced while \
                                  it was running; the other managers have all data: demote this \
                                  one, then promote it again, which gives it a new log"
            .to_owned(),
    }
}

/// Added if this is the only manager, whose memory is the only copy.
const DO_NOT_RESTART: &str = "Do not restart this manager, which has all data in its memory only: \
                              join another manager first, with the line that `docker swarm \
                              join-token manager` prints, then demote this one";

/// Describes a problem of another manager.
fn text_of(condition: Condition, name: &str) -> String {
    match condition {
        Condition::RolledBack(upto) => format!(
            "the disk of manager {name} was restored from an older copy: its Raft log lacks \
             confirmed entries, up to {upto}, and it does not vote until it has them again"
        ),
        Condition::Unverified => format!(
            "manager {name} runs on a copy of its data directory, which may lack confirmed entries \
             of the Raft log; it does not vote until the leader, or all other managers, have \
             answered; start those that are down"
        ),
        Condition::Diverged(upto) => format!(
            "acknowledged changes were lost here: the managers continued from an older copy of a \
             disk, and only manager {name} has the entries of the Raft log up to {upto}. `waxseal \
             status` on {name} says how to keep its data, or to discard it"
        ),
        Condition::DiskFull => format!("the disk of manager {name} is full: free some space there"),
        Condition::DiskFails => {
            format!("no new file can be created on the disk of manager {name}: repair the disk")
        }
        Condition::Recreated(_) => format!(
            "there are two swarms: `docker swarm init --force-new-cluster` was run on manager \
             {name}, but this swarm still runs; changes to one do not reach the other. To keep this \
             one, run `docker swarm leave --force` on {name}, then `docker node demote` and `docker \
             node rm` for it here, and join it again. To keep the one on {name}, run `docker swarm \
             leave --force` on the managers here, then join them to it; later changes made here are \
             lost"
        ),
        Condition::LogRemoved => format!(
            "files of the Raft log of manager {name} were removed or replaced while it was \
             running; run `waxseal status` there before you restart it"
        ),
    }
}
