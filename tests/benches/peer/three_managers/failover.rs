//! Measures failover when a leader is killed or partitioned, and the effect of stalled disks.

use std::{
    fs,
    sync::atomic::{AtomicBool, Ordering},
    thread::{self, sleep},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::json;
use waxseal_tests::{
    DaemonOptions, Engine, Managers, Scene, SecretLoad, Switch, eventually,
    fault::{Effect, Fault, Op, Rule},
    next_write,
};

use crate::{
    report,
    servers::{
        group::{Group, MANAGERS},
        server::Side,
    },
};

/// Number of Waxseal leaders to kill per round, and the number to partition. Stock leaders are slow
/// to replace, so one of each is enough for them.
const OURS_PER_ROUND: usize = 3;
/// Timeout for a write to be acknowledged again.
const PATIENCE: Duration = Duration::from_secs(60);
/// Pause after the group has settled, before its leader is taken down.
const REST: Duration = Duration::from_millis(500);

/// Duration of a stalled sync, and the number of stalls on the leader and on a follower.
const STALL: Duration = Duration::from_secs(1);
const STALLS: usize = 5;
/// Pause between stalls.
const BETWEEN: Duration = Duration::from_millis(500);
const CLIENTS: usize = 2;

/// The way in which a leader fails.
#[derive(Debug, Clone, Copy)]
enum End {
    Killed,
    CutOff,
}

/// Measures the time from a leader failure to the next acknowledged write.
pub(crate) fn failover(scene: &Scene, rounds: usize) -> Result<()> {
    for (side, rounds) in [(Side::Ours, rounds * OURS_PER_ROUND), (Side::Stock, 1)] {
        let switch = Switch::new(scene, MANAGERS as u8)?;
        let places: Vec<DaemonOptions> = (0..MANAGERS as u8)
            .map(|host| switch.options(host))
            .collect();
        let mut group = Group::at(scene, side, "switched", false, &places)?;
        for end in [End::Killed, End::CutOff] {
            let times: Vec<Duration> = (0..rounds)
                .map(|round| lose_leader(&mut group, &switch, end, round))
                .collect::<Result<_>>()
                .with_context(|| format!("{side:?}, leader {end:?}"))?;
            let title =
                format!("{side:?}: next write after the leader was {end:?}, target ≤ 1.5 s");
            report::times(&title, &times);
        }
        let restarts = (0..rounds).map(|round| restart_leader(&mut group, round));
        let (pauses, failures): (Vec<_>, Vec<_>) = restarts.collect::<Result<_>>()?;
        let failures: usize = failures.iter().sum();
        let title = format!(
            "{side:?}: longest write during a planned restart of the leader, target < 0.3 s; {failures} writes failed, target 0"
        );
        report::times(&title, &pauses);
    }
    Ok(())
}

/// Restarts the leader cleanly while a client writes to another manager. Returns the longest time
/// between two acknowledged writes, and the number of writes that failed.
fn restart_leader(group: &mut Group, round: usize) -> Result<(Duration, usize)> {
    let (leader, asked) = rested(group, round)?;
    let is_done = AtomicBool::new(false);
    let write = || {
        let (mut longest, mut failures, mut last) = (Duration::ZERO, 0, Instant::now());
        for number in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
            let body = json!({"Name": format!("restart{round}-{number}"), "Data": "eA=="});
            match asked.call("POST", "/secrets/create", Some(&body)) {
                Ok(response) if response.status == 201 => {
                    longest = longest.max(last.elapsed());
                    last = Instant::now();
                }
                _ => failures += 1,
            }
        }
        (longest.max(last.elapsed()), failures)
    };
    thread::scope(|threads| {
        let writer = threads.spawn(write);
        sleep(REST);
        // A server is killed when the thread that started it exits, so restart it from this one.
        let stopped = group.servers[leader].stop();
        let restarted = stopped
            .and_then(|()| group.revive(leader))
            .and_then(|()| group.settled());
        is_done.store(true, Ordering::Relaxed);
        restarted?;
        writer.join().map_err(|_| anyhow!("the writer panicked"))
    })
}

fn lose_leader(group: &mut Group, switch: &Switch, end: End, round: usize) -> Result<Duration> {
    match end {
        End::Killed => kill_leader(group, round),
        End::CutOff => {
            let (leader, asked) = rested(group, round)?;
            switch.isolate(u8::try_from(leader)?)?;
            let time = next_write(&asked, &format!("cut{round}"), PATIENCE)?;
            switch.heal()?;
            Ok(time)
        }
    }
}

/// Kills and restarts the leader. Returns the time from SIGKILL to the next acknowledged write.
pub(crate) fn kill_leader(group: &mut Group, round: usize) -> Result<Duration> {
    let (leader, asked) = rested(group, round)?;
    group.servers[leader].kill()?;
    let time = next_write(&asked, &format!("killed{round}"), PATIENCE)?;
    group.revive(leader)?;
    Ok(time)
}

/// Waits until the group has settled. Returns the leader's index and a client for another manager.
fn rested(group: &Group, round: usize) -> Result<(usize, Engine)> {
    group.settled()?;
    sleep(REST);
    let leader = group.leader(round % MANAGERS)?;
    let asked = &group.servers[(leader + 1) % MANAGERS];
    Ok((leader, asked.engine.clone()))
}

/// Stalls individual syncs for a second while secrets are created, and counts the leader changes.
pub(crate) fn stall(scene: &Scene) -> Result<()> {
    let options = DaemonOptions {
        faults: true,
        quiet: true,
        ..DaemonOptions::default()
    };
    let group = Managers::with(scene, vec![options; MANAGERS], &[])?;
    for role in ["leader", "follower"] {
        let leader = group.leader(0)?;
        let stalled = match role {
            "leader" => leader,
            _ => (leader + 1) % MANAGERS,
        };
        let fault = Fault::on(&group.nodes[stalled]);
        let before = leaderships(&group)?;
        let load = SecretLoad::start(&group.nodes[leader].engine, role, CLIENTS);
        for _ in 0..STALLS {
            sleep(BETWEEN);
            fault.clear()?;
            fault.set(&Rule::new(Effect::Delay(STALL), Op::Sync, "raft/log-").times(1))?;
            eventually("a sync stalls", PATIENCE, || {
                ensure!(fault.hits()? > 0, "not yet");
                Ok(())
            })?;
            sleep(STALL);
        }
        sleep(BETWEEN);
        let created = load.finish().len();
        let begun = leaderships(&group)? - before;
        println!(
            "{STALLS} syncs of the {role} that took {} s each: {begun} leaderships began, target 0; \
             {created} secrets created meanwhile",
            STALL.as_secs()
        );
    }
    Ok(())
}

/// Counts how often any of the managers became the leader, according to their logs.
fn leaderships(group: &Managers) -> Result<usize> {
    let mut begun = 0;
    for node in &group.nodes {
        let log = fs::read_to_string(node.log())?;
        let leads = |line: &&str| line.contains("the swarm leader changed");
        begun += log
            .lines()
            .filter(leads)
            .filter(|line| line.contains("this manager (term"))
            .count();
    }
    ensure!(begun > 0, "the logs tell no leadership");
    Ok(begun)
}
