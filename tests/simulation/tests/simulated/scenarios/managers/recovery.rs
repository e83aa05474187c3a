//! Tests interrupted manager joins and interrupted forced new clusters.

use std::{
    thread::{self, sleep},
    time::Duration,
};

use anyhow::{Result, ensure};
use waxseal_simulation::{Node, simulate};
use waxseal_tests::{
    eventually,
    fault::{Effect, Op, Rule},
    interruption_delays, next_write, settled,
};

use crate::scenarios::{
    health::{Code, Critical, Doctor},
    support::{FAILOVER, Managers, SOON, api_error},
};

/// Duration of each disk sync, which leaves a window for the interruption.
const SYNC: Duration = Duration::from_millis(60);

/// Runs a command, and kills the daemon after `moment`. Returns true if the command succeeded.
fn cut_short(node: &mut Node, words: &[&str], moment: Duration) -> Result<bool> {
    let cli = node.cli.clone();
    thread::scope(|scope| {
        let asking = scope.spawn(move || cli.run(words));
        sleep(moment);
        node.kill();
        let output = asking.join().expect("a panic ends the simulation")?;
        Ok(output.code == 0)
    })
}

/// Checks that an acknowledged secret exists. Names are never reused.
fn has(node: &Node, name: &str) -> Result<()> {
    let names = node.secret_names()?;
    ensure!(
        names.iter().any(|other| other == name),
        "no {name}: {names:?}"
    );
    Ok(())
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_forced_new_cluster_that_is_cut_short_is_one_or_none() -> Result<()> {
    simulate(|| {
        let Managers { nodes } = Managers::start(2, &[])?;
        let Ok([mut one, mut two]) = <[Node; 2]>::try_from(nodes) else {
            anyhow::bail!("not two");
        };
        for (round, moment) in interruption_delays().into_iter().enumerate() {
            let name = format!("kept{round}");
            next_write(&one.engine, &name, SOON)?;
            two.kill();
            // 1. The manager is killed while it is forcing a new cluster.
            one.faults
                .add(Rule::new(Effect::Delay(SYNC), Op::Sync, "raft/"));
            let force = ["swarm", "init", "--force-new-cluster"];
            let told = cut_short(&mut one, &force, moment)?;
            one.up()?;
            one.reaches("active")?;
            // 2. Either it is now alone and acknowledges writes, or it waits for the other manager.
            let name = format!("alone{round}");
            let hasty = one.engine.clone().with_limit(Duration::from_secs(3));
            let alone = next_write(&hasty, &name, Duration::from_secs(2)).is_ok();
            ensure!(alone || !told, "it was forced and is not alone");
            println!("cut after {moment:?}: told {told}, alone {alone}");
            two.up()?;
            two.reaches("active")?;
            if alone {
                // 3. A removed member can't undo the writes that the manager acknowledged alone.
                eventually("the other is told what to do", SOON, || {
                    let said = two.cli.ok(&["status"])?;
                    ensure!(
                        said.contains("this manager is no longer part of the swarm"),
                        "{said}"
                    );
                    Ok(())
                })?;
                next_write(&one.engine, &format!("still{round}"), FAILOVER)?;
                has(&one, &format!("{name}-1"))?;
                ensure!(api_error(&two, "/secrets")?.contains("leader"));
                two.cli.ok(&["swarm", "leave", "--force"])?;
                two.join(&one.manager_token()?, &one.remote())?;
            }
            let group = Managers {
                nodes: vec![one, two],
            };
            group.settled()?;
            for node in &group.nodes {
                has(node, &format!("kept{round}-1"))?;
            }
            let Ok([first, second]) = <[Node; 2]>::try_from(group.nodes) else {
                anyhow::bail!("not two");
            };
            // Force the new cluster on each manager in turn.
            (one, two) = (second, first);
        }
        Ok(())
    })
}

#[test]
fn a_manager_that_has_its_certificate_finishes_joining_after_an_outage() -> Result<()> {
    simulate(|| {
        let mut first = Node::start("first")?;
        first.init(&[])?;
        let node = Node::start("node")?;
        let (token, remote) = (first.manager_token()?, first.remote());
        // 1. The node creates its log after it gets a certificate and before it asks to join the
        //    Raft group. The only manager dies at that point.
        let fault = &node.faults;
        fault.add(Rule::new(Effect::Delay(SOON), Op::Sync, "raft/"));
        let joined = thread::scope(|scope| {
            let joining = scope.spawn(|| node.join(&token, &remote));
            wait_for_stall(&node)?;
            first.kill();
            fault.clear();
            joining
                .join()
                .map_err(|_| anyhow::anyhow!("the command's thread panicked"))
        })?;
        let said = format!("{joined:?}");
        ensure!(said.contains("keeps trying in the background"), "{said}");
        // 2. The outage outlasts the first attempt, and the status shows the cause.
        eventually("the status shows the cause", SOON, || {
            let status = node.cli.run(&["status"])?.out().to_string();
            let expected = ["manager is not running", &remote];
            ensure!(
                expected.iter().all(|message| status.contains(message)),
                "{status}"
            );
            Ok(())
        })?;
        let (doctor, step) = (Doctor::on(&node), "fix the cause");
        let found = doctor.finds(Code::ManagerNotRunning, Critical, "node node", step)?;
        // 3. The join completes automatically.
        first.up()?;
        found.clears()?;
        let nodes = vec![first, node];
        Managers { nodes }.settled()
    })
}

#[test]
fn leaving_during_a_manager_join_keeps_the_quorum() -> Result<()> {
    simulate(|| {
        let first = Node::start("first")?;
        first.init(&[])?;
        let node = Node::start("node")?;
        let (token, remote) = (first.manager_token()?, first.remote());
        // The node leaves before it asks to join the Raft group, and then while it is being added.
        for (round, stalled) in [&node, &first].into_iter().enumerate() {
            node.faults
                .add(Rule::new(Effect::Delay(SOON), Op::Sync, "raft/"));
            thread::scope(|scope| {
                scope.spawn(|| node.join(&token, &remote));
                wait_for_stall(&node)?;
                if round == 1 {
                    first
                        .faults
                        .add(Rule::new(Effect::Delay(SOON), Op::Sync, "raft/log-"));
                    node.faults.clear();
                    wait_for_stall(&first)?;
                }
                let leaving = scope.spawn(|| node.cli.ok_line("swarm leave --force"));
                node.reaches("inactive")?;
                stalled.faults.clear();
                leaving
                    .join()
                    .map_err(|_| anyhow::anyhow!("the command's thread panicked"))?
            })?;
            next_write(&first.engine, &format!("after{round}"), SOON)?;
            settled(std::slice::from_ref(&first.engine))?;
        }
        Ok(())
    })
}

fn wait_for_stall(node: &Node) -> Result<()> {
    eventually("the disk stalls", SOON, || {
        ensure!(node.faults.hits() > 0);
        Ok(())
    })
}
