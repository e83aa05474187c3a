//! Tests interrupted manager joins and interrupted forced new clusters.

use std::{thread, thread::sleep, time::Duration};

use anyhow::{Result, ensure};
use waxseal_tests::{
    DaemonOptions, Managers, Waxseal, eventually,
    fault::{Fault, Op},
    local_scenario, long_run, manager_token, next_write, scenario, settled,
};

use super::{FAILOVER, SOON};

/// Delays between the request and the interruption.
const MOMENTS_MS: [u64; 3] = [30, 250, 600];
const LONG_MOMENTS: u64 = 24;
const LONG_STEP_MS: u64 = 45;
/// Duration of each disk sync, which leaves a window for the interruption.
const SYNC: Duration = Duration::from_millis(60);

fn moments() -> Vec<Duration> {
    let millis: Vec<u64> = if long_run() {
        (0..LONG_MOMENTS)
            .map(|number| number * LONG_STEP_MS)
            .collect()
    } else {
        MOMENTS_MS.to_vec()
    };
    millis.into_iter().map(Duration::from_millis).collect()
}

fn slow() -> DaemonOptions {
    DaemonOptions {
        faults: true,
        quiet: true,
        ..DaemonOptions::default()
    }
}

fn slows_down(node: &Waxseal) -> Result<()> {
    Fault::on(node).delay("raft/", Op::Sync, SYNC)
}

/// Runs a command, and kills a daemon after `moment`. Returns true if the command succeeded.
fn cut_short<'a>(
    asked: &Waxseal,
    words: &'a [&'a str],
    moment: Duration,
    die: impl FnOnce() -> Result<()>,
) -> Result<bool> {
    let docker = asked.docker.clone();
    thread::scope(|scope| {
        let asking = scope.spawn(move || docker.run(words));
        sleep(moment);
        die()?;
        let output = asking
            .join()
            .map_err(|_| anyhow::anyhow!("the command's thread panicked"))??;
        Ok(output.code == 0)
    })
}

/// Checks that an acknowledged secret exists. Names are never reused.
fn has(node: &Waxseal, name: &str) -> Result<()> {
    let names = node.docker.ok(&["secret", "ls", "--format", "{{.Name}}"])?;
    ensure!(
        names.lines().any(|known| known == name),
        "no {name}: {names}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_forced_new_cluster_that_is_cut_short_is_one_or_none() -> Result<()> {
    scenario("force-cut", |scene| {
        let Managers { nodes } = Managers::with(scene, vec![slow(); 2], &[])?;
        let Ok([mut one, mut two]) = <[Waxseal; 2]>::try_from(nodes) else {
            anyhow::bail!("not two");
        };
        for (round, moment) in moments().into_iter().enumerate() {
            let name = format!("kept{round}");
            next_write(&one.engine, &name, SOON)?;
            two.kill()?;
            // 1. The manager is killed while it is forcing a new cluster.
            slows_down(&one)?;
            let pid = one.pid()?;
            let force = ["swarm", "init", "--force-new-cluster"];
            let told = cut_short(&one, &force, moment, || kill(pid))?;
            one.kill()?;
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
                ensure!(two.docker.fails(&["secret", "ls"])?.contains("leader"));
                two.docker.ok(&["swarm", "leave", "--force"])?;
                two.join(&manager_token(&one)?, &one.remote())?;
            }
            let group = Managers {
                nodes: vec![one, two],
            };
            group.settled()?;
            for node in &group.nodes {
                has(node, &format!("kept{round}-1"))?;
            }
            let Ok([first, second]) = <[Waxseal; 2]>::try_from(group.nodes) else {
                anyhow::bail!("not two");
            };
            // Force the new cluster on each manager in turn.
            (one, two) = (second, first);
        }
        Ok(())
    })
}

/// Sends SIGKILL by PID, for a daemon that another thread has borrowed.
fn kill(pid: u32) -> Result<()> {
    let pid = i32::try_from(pid)
        .ok()
        .and_then(rustix::process::Pid::from_raw);
    let pid = pid.ok_or_else(|| anyhow::anyhow!("no pid"))?;
    rustix::process::kill_process(pid, rustix::process::Signal::KILL)?;
    Ok(())
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_join_that_is_cut_short_costs_no_quorum() -> Result<()> {
    scenario("join-cut", |scene| {
        let mut first = Waxseal::start(scene, "first", &slow())?;
        first.init(&[])?;
        let mut node = Waxseal::start(scene, "node", &slow())?;
        for (round, moment) in moments().into_iter().enumerate() {
            let name = format!("before{round}");
            next_write(&first.engine, &name, SOON)?;
            let token = manager_token(&first)?;
            let (own, remote) = (node.remote(), first.remote());
            let join = [
                "swarm",
                "join",
                "--listen-addr",
                &own,
                "--advertise-addr",
                &own,
                "--token",
                &token,
                &remote,
            ];
            // 1. Alternate between killing the existing manager and the joining one.
            for daemon in [&first, &node] {
                slows_down(daemon)?;
            }
            let leader_dies = round % 2 == 0;
            let pid = if leader_dies {
                first.pid()?
            } else {
                node.pid()?
            };
            let told = cut_short(&node, &join, moment, || kill(pid))?;
            let died = if leader_dies { &mut first } else { &mut node };
            died.kill()?;
            died.up()?;
            for daemon in [&first, &node] {
                Fault::on(daemon).clear()?;
            }
            // 2. Whatever response the joining node got, there is still a quorum.
            let name = format!("after{round}");
            next_write(&first.engine, &name, SOON)?;
            let state = node.engine.get("/info")?["Swarm"]["LocalNodeState"].clone();
            println!("cut after {moment:?}: told {told}, the joiner is {state}");
            has(&first, &format!("before{round}-1"))?;
            // 3. The node is either already a member or able to join.
            if state == "inactive" {
                node.join(&manager_token(&first)?, &first.remote())?;
            }
            let group = Managers {
                nodes: vec![first, node],
            };
            group.settled()?;
            group.nodes[1].reaches("active")?;
            let Ok([one, two]) = <[Waxseal; 2]>::try_from(group.nodes) else {
                anyhow::bail!("not two");
            };
            (first, node) = (one, two);
            // 4. Go back to one manager for the next round. Leftovers of an interrupted join are
            //    removed.
            node.docker.ok(&["swarm", "leave", "--force"])?;
            eventually("it is alone again", SOON, || {
                let shown = first.cli.ok(&["manager", "ls"])?;
                ensure!(shown.contains("1 of 1 managers"), "{shown}");
                Ok(())
            })?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_manager_that_has_its_certificate_finishes_joining_after_an_outage() -> Result<()> {
    local_scenario("join-outage", |scene| {
        let mut first = Waxseal::start(scene, "first", &slow())?;
        first.init(&[])?;
        let node = Waxseal::start(scene, "node", &slow())?;
        let (token, remote) = (manager_token(&first)?, first.remote());
        // 1. The node creates its log after it gets a certificate and before it asks to join the
        //    Raft group. The only manager dies at that point.
        let fault = Fault::on(&node);
        fault.delay("raft/", Op::Sync, SOON)?;
        let joined = thread::scope(|scope| {
            let joining = scope.spawn(|| node.join(&token, &remote));
            wait_for_stall(&node)?;
            first.kill()?;
            fault.clear()?;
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
            ensure!(expected.iter().all(|it| status.contains(it)), "{status}");
            Ok(())
        })?;
        // 3. The join completes automatically.
        first.up()?;
        let nodes = vec![first, node];
        Managers { nodes }.settled()
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn leaving_during_a_manager_join_keeps_the_quorum() -> Result<()> {
    local_scenario("join-leave", |scene| {
        let first = Waxseal::start(scene, "first", &slow())?;
        first.init(&[])?;
        let node = Waxseal::start(scene, "node", &slow())?;
        let (token, remote) = (manager_token(&first)?, first.remote());
        // The node leaves before it asks to join the Raft group, and then while it is being added.
        for (round, stalled) in [&node, &first].into_iter().enumerate() {
            Fault::on(&node).delay("raft/", Op::Sync, SOON)?;
            thread::scope(|scope| {
                scope.spawn(|| node.join(&token, &remote));
                wait_for_stall(&node)?;
                if round == 1 {
                    Fault::on(&first).delay("raft/log-", Op::Sync, SOON)?;
                    Fault::on(&node).clear()?;
                    wait_for_stall(&first)?;
                }
                let leaving = scope.spawn(|| node.cli.ok_line("swarm leave --force"));
                node.reaches("inactive")?;
                Fault::on(stalled).clear()?;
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

fn wait_for_stall(node: &Waxseal) -> Result<()> {
    eventually("the disk stalls", SOON, || {
        ensure!(Fault::on(node).hits()? > 0);
        Ok(())
    })
}
