//! Tests nodes that were offline while the CA or the managers changed.

use anyhow::{Result, ensure};
use waxseal_simulation::{Node, Space, simulate};
use waxseal_tests::{eventually, holds_for};

use super::{cluster, recovers, set_role, skip_days, status};
use crate::scenarios::{
    health::{Code, Critical, Doctor},
    own_ca::Ca,
    support::SOON,
};

/// Stops one of three managers during `change`, and then replaces a failed manager with it.
fn majority_after(flags: &str, change: impl FnOnce(&Node, &Node) -> Result<()>) -> Result<()> {
    let [a, mut b, mut c, mut worker] = cluster(3, flags)?;
    c.stop()?;
    worker.stop()?;
    change(&a, &b)?;
    recovers(&[&a, &b])?;
    b.kill();
    c.up()?;
    worker.up()?;
    holds_for(
        "the only manager with current data isn't told to leave",
        SOON,
        || {
            let status = status(&a)?.to_string();
            ensure!(!status.contains("swarm leave"), "{status}");
            Ok(())
        },
    )?;
    recovers(&[&a, &c, &worker])
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_manager_that_missed_rotations_restores_the_quorum() -> Result<()> {
    simulate(|| {
        majority_after("", |a, _| {
            (0..4).try_for_each(|_| a.cli.ok_line("ca rotate --deadline 1s").map(drop))
        })
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_manager_that_missed_a_new_intermediate_restores_the_quorum() -> Result<()> {
    simulate(|| {
        let root = Ca::new("root", 3650, None)?;
        let first = Ca::new("first", 400, Some(&root))?;
        let next = Ca::new("next", 1000, Some(&root))?;
        majority_after(&first.flags("--ca-"), |a, _| {
            a.cli
                .ok_line(&format!("ca rotate {}", next.flags("--")))
                .map(drop)
        })
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_manager_that_missed_the_retry_of_an_aborted_rotation_restores_the_quorum() -> Result<()> {
    simulate(|| {
        let [a, mut b, mut c, mut worker] = cluster(3, "")?;
        let rotate = format!("ca rotate {}", Ca::new("next", 1000, None)?.flags("--"));
        worker.stop()?;
        a.cli.ok_line(&format!("{rotate} --detach"))?;
        recovers(&[&a, &b, &c])?;
        a.cli.ok_line("ca rotate --abort")?;
        worker.up()?;
        recovers(&[&a, &b, &c, &worker])?;
        eventually("the aborted root is rejected", SOON, || {
            ensure!(!c.cli.ok_line("ca status")?.contains("abandoned"));
            Ok(())
        })?;
        c.stop()?;
        worker.stop()?;
        a.cli.ok_line(&format!("{rotate} --deadline 1s"))?;
        b.kill();
        c.up()?;
        worker.up()?;
        recovers(&[&a, &c, &worker])
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn nodes_that_missed_a_new_intermediate_return_to_a_leader() -> Result<()> {
    simulate(|| {
        let root = Ca::new("root", 3650, None)?;
        let [a, b, mut c, mut worker] =
            cluster(3, &Ca::new("first", 400, Some(&root))?.flags("--ca-"))?;
        c.stop()?;
        worker.stop()?;
        let next = Ca::new("next", 1000, Some(&root))?;
        a.cli.ok_line(&format!("ca rotate {}", next.flags("--")))?;
        recovers(&[&a, &b])?;
        c.up()?;
        worker.up()?;
        recovers(&[&a, &b, &c, &worker])
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_manager_elects_a_replacement_that_it_knew_only_as_a_worker() -> Result<()> {
    simulate(|| {
        let [mut a, mut b, mut c, new] = cluster(3, "")?;
        c.stop()?;
        set_role(&a, &new, true)?;
        set_role(&a, &b, false)?;
        a.cli.ok_line("ca rotate --deadline 1s")?;
        recovers(&[&new, &a])?;
        b.stop()?;
        a.kill();
        c.up()?;
        recovers(&[&new, &c])
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_manager_elects_one_that_was_demoted_and_promoted_again() -> Result<()> {
    simulate(|| {
        let [mut a, b, mut c, mut spare] = cluster(3, "")?;
        set_role(&a, &spare, true)?;
        c.stop()?;
        set_role(&a, &b, false)?;
        set_role(&a, &b, true)?;
        set_role(&a, &spare, false)?;
        spare.stop()?;
        a.kill();
        c.up()?;
        recovers(&[&b, &c])
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn only_an_operator_admits_a_manager_after_the_return_window() -> Result<()> {
    simulate(|| {
        let [a, mut b, mut c] = cluster(3, "")?;
        c.stop()?;
        a.cli.ok_line("ca rotate --deadline 1s")?;
        skip_days(40);
        recovers(&[&a, &b])?;
        c.up()?;
        holds_for("it needs approval while there is a leader", SOON, || {
            ensure!(c.secret_names().is_err());
            Ok(())
        })?;
        b.kill();
        holds_for("an outage doesn't admit it", SOON, || {
            ensure!(c.secret_names().is_err());
            Ok(())
        })?;
        let command = format!("manager peer {}", c.remote());
        ensure!(status(&a)?.to_string().contains(&command));
        a.cli.ok_line(&command)?;
        eventually("it can be approved", SOON * 2, || {
            a.cli.ok(&["node", "approve", &c.name])
        })?;
        recovers(&[&a, &c])
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn the_manager_role_moves_back_and_forth() -> Result<()> {
    simulate(|| {
        let nodes: [Node; 2] = cluster(1, "")?;
        for round in 0..6 {
            let (old, new) = (&nodes[round % 2], &nodes[1 - round % 2]);
            old.cli.ok(&["node", "promote", &new.name])?;
            eventually("the demotion is accepted", SOON, || {
                old.cli.ok(&["node", "demote", &old.name])
            })?;
            eventually("the old manager stops", SOON, || {
                ensure!(old.engine.get("/info")?["Swarm"]["ControlAvailable"] == false);
                Ok(())
            })?;
            recovers(&[new, old])?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn one_address_brings_back_a_worker_and_a_demoted_manager() -> Result<()> {
    simulate(|| {
        let [mut a, mut b, mut c, new, mut worker] = cluster(3, "")?;
        c.stop()?;
        worker.stop()?;
        a.cli.ok(&["node", "demote", &c.name])?;
        set_role(&a, &new, true)?;
        for old in [&mut a, &mut b] {
            set_role(&new, old, false)?;
            old.stop()?;
        }
        new.cli.ok_line("ca rotate --deadline 1s")?;
        for node in [&mut c, &mut worker] {
            node.up()?;
            eventually("status asks for an address", SOON, || {
                ensure!(status(node)?.to_string().contains("manager peer"));
                Ok(())
            })?;
            node.cli.ok(&["manager", "peer", &new.remote()])?;
        }
        recovers(&[&new, &c, &worker])
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_worker_learns_of_new_managers_from_one_without_a_leader() -> Result<()> {
    simulate(|| {
        let [old, b, c, mut worker] = cluster(1, "")?;
        worker.stop()?;
        for new in [&b, &c] {
            set_role(&old, new, true)?;
        }
        for new in [&b, &c] {
            old.host.cut_to(new.host);
            new.host.cut_to(old.host);
        }
        worker.up()?;
        recovers(&[&b, &c, &worker])
    })
}

#[test]
fn a_node_restarts_between_learning_a_root_and_rejoining() -> Result<()> {
    simulate(|| {
        let [manager, mut worker] = cluster(1, "")?;
        manager.cli.ok_line("node return-window 0s")?;
        worker.stop()?;
        manager.cli.ok_line("ca rotate --deadline 1s")?;
        worker.up()?;
        eventually("the node waits", SOON, || {
            ensure!(
                status(&worker)?
                    .to_string()
                    .contains("waiting for approval")
            );
            Ok(())
        })?;
        let (node, step) = ("node w1", "node returns");
        let pending = Doctor::on(&worker).finds(Code::RejoinPending, Critical, node, step)?;
        let waiting = Doctor::on(&manager).finds(Code::NodesAwaitApproval, Critical, node, step)?;
        worker.power_off();
        worker.up()?;
        manager.cli.ok(&["node", "approve", &worker.name])?;
        recovers(&[&manager, &worker])?;
        pending.clears()?;
        waiting.clears()
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_removed_manager_that_missed_a_rotation_is_not_told_to_force_a_cluster() -> Result<()> {
    simulate(|| {
        let [a, _b, mut c] = cluster(3, "")?;
        c.stop()?;
        a.cli.ok(&["node", "demote", &c.name])?;
        a.cli.ok(&["node", "rm", "--force", &c.name])?;
        a.cli.ok_line("ca rotate")?;
        c.up()?;
        eventually("it is told to leave", SOON * 2, || {
            let next = status(&c)?["next"].to_string();
            ensure!(
                next.contains("swarm leave") && !next.contains("force-new-cluster"),
                "{next}"
            );
            Ok(())
        })
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_worker_saves_the_managers_that_it_learned_of_while_its_disk_was_full() -> Result<()> {
    simulate(|| {
        let [mut old, new, mut worker] = cluster(1, "")?;
        worker.host.set_space(Space::Exhausted);
        set_role(&old, &new, true)?;
        set_role(&new, &old, false)?;
        old.stop()?;
        recovers(&[&new, &worker])?;
        worker.host.set_space(Space::Free);
        std::thread::sleep(SOON);
        worker.restart()?;
        set_role(&new, &worker, true)
    })
}
