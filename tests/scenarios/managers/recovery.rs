//! Tests interrupted manager joins.

use std::{thread, thread::sleep, time::Duration};

use anyhow::{Result, ensure};
use waxseal_tests::{
    DaemonOptions, Managers, Waxseal, eventually,
    fault::{Fault, Op},
    interruption_delays, manager_token, next_write, scenario,
};

use super::SOON;

/// Duration of each disk sync, which leaves a window for the interruption.
const SYNC: Duration = Duration::from_millis(60);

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
        for (round, moment) in interruption_delays().into_iter().enumerate() {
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
