//! Decides which fault coincides with which change, and when.

use std::{
    thread::{self, sleep},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use waxseal_tests::{Random, Workload, eventually};

use super::{
    SOON,
    changes::{Change, Operator},
    cluster::{CANDIDATES, Cluster, Fault, Roles},
};

/// Maximum delay before a round's fault and before its change, so that either can come first.
const DELAY: Duration = Duration::from_millis(400);
/// Maximum time that a fault continues after the cluster has shown that it survives the fault.
const DOWNTIME: Duration = Duration::from_secs(3);
/// The same for one in four faults after the first pass. This exceeds most timeouts.
const LONG_DOWNTIME: Duration = Duration::from_secs(20);

/// Plays passes. A pass has every fault and every change, in random pairs.
pub(super) struct Schedule(Random);

/// One fault and one change. All random choices are made up front, so that they don't depend on
/// what happens.
#[derive(Debug)]
struct Round {
    fault: Fault,
    change: Change,
    fault_delay: Duration,
    change_delay: Duration,
    downtime: Duration,
    /// Selects the follower that suffers the fault.
    follower: usize,
    /// The node that the operator tries first.
    entry: usize,
    /// True to renew or demote the leader instead of that follower.
    targets_leader: bool,
}

impl Schedule {
    pub(super) fn new(seed: u64) -> Schedule {
        Schedule(Random::new(seed, 0))
    }

    /// Plays one complete pass, and continues until `duration` is over.
    pub(super) fn run(
        &mut self,
        cluster: &mut Cluster,
        load: &Workload,
        duration: Duration,
    ) -> Result<()> {
        let end = load.now() + duration;
        let mut leader = cluster.settle()?;
        for pass in 0.. {
            for round in self.pass(pass == 0) {
                if pass > 0 && load.now() >= end {
                    return Ok(());
                }
                let played = round.play(cluster, load, leader);
                leader = played.with_context(|| format!("in pass {pass}, {round:?}"))?;
            }
        }
        Ok(())
    }

    fn pass(&mut self, is_first: bool) -> Vec<Round> {
        let random = &mut self.0;
        let (mut faults, mut changes) = (Fault::ALL.to_vec(), Change::ALL.to_vec());
        let next = |_| {
            let is_long = !is_first && random.below(4) == 0;
            Round {
                fault: faults.swap_remove(random.below(faults.len())),
                change: changes.swap_remove(random.below(changes.len())),
                fault_delay: random.up_to(DELAY),
                change_delay: random.up_to(DELAY),
                downtime: random.up_to(if is_long { LONG_DOWNTIME } else { DOWNTIME }),
                // There are two or three followers.
                follower: random.below(2 * 3),
                entry: random.below(CANDIDATES),
                targets_leader: random.below(2) == 0,
            }
        };
        (0..Fault::ALL.len()).map(next).collect()
    }
}

impl Round {
    /// Returns the leader after the cluster has recovered.
    fn play(&self, cluster: &mut Cluster, load: &Workload, leader: usize) -> Result<usize> {
        let mut followers = cluster.managers();
        followers.retain(|index| *index != leader);
        let follower = followers[self.follower % followers.len()];
        let roles = Roles { leader, follower };
        let mut target = if self.targets_leader {
            leader
        } else {
            follower
        };
        let mut change = format!("{:?}", self.change);
        if self.change == Change::Role {
            let verb = cluster.spare.map_or("Demote", |_| "Promote");
            (target, cluster.spare) = cluster
                .spare
                .map_or((target, Some(target)), |spare| (spare, None));
            change = format!("{verb}({target})");
        }
        println!(
            "{:.1?}: {:?} for {:.1?} and {change}, {roles:?}",
            load.now(),
            self.fault,
            self.downtime
        );
        let mut engines = cluster.candidates();
        engines.rotate_left(self.entry);
        let node = cluster.ids[target].clone();
        let operator = Operator {
            load,
            engines,
            node,
        };
        if (self.fault, self.change) == (Fault::KillAllManagers, Change::UnlockKey) {
            // Nothing can unlock the managers if they all die before anyone has read the new key.
            operator.make(self.change)?;
            eventually("the key is saved", SOON, || cluster.save_unlock_key())?;
            self.suffer(cluster, load, roles)?;
        } else {
            thread::scope(|scope| {
                let changing = scope.spawn(|| {
                    sleep(self.change_delay);
                    operator.make(self.change)
                });
                // This stays on the main thread, because daemons die with the thread that started
                // them.
                self.suffer(cluster, load, roles)?;
                changing
                    .join()
                    .map_err(|_| anyhow!("the operator panicked"))?
            })?;
        }
        let repaired = load.now();
        eventually("every manager acknowledges writes again", SOON, || {
            let active = load.managers_that_wrote_since(repaired);
            ensure!(
                cluster
                    .managers()
                    .iter()
                    .all(|index| active.contains(index)),
                "only {active:?} do"
            );
            Ok(())
        })?;
        cluster.settle()
    }

    fn suffer(&self, cluster: &mut Cluster, load: &Workload, roles: Roles) -> Result<()> {
        load.burst(self.fault_delay + DELAY);
        sleep(self.fault_delay);
        cluster.inject(self.fault, roles)?;
        let injected = load.now();
        if self.fault != Fault::KillAllManagers {
            eventually("the majority acknowledges writes", SOON, || {
                ensure!(
                    !load.managers_that_wrote_since(injected).is_empty(),
                    "no manager does"
                );
                Ok(())
            })?;
        }
        sleep(self.downtime);
        cluster.repair(self.fault, roles)
    }
}
