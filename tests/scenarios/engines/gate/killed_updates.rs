//! Tests killing a daemon, the leader, or an engine with SIGKILL during `waxseal secret update`.

use std::{collections::BTreeMap, fs, thread, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::{Value, json};
use waxseal_tests::{Cli, EngineSwarm, Output, Waxseal, eventually, long_run, scenario};

use super::{SOON, create};
use crate::secrets::versions::lines;

const HOSTS: u8 = 3;
/// Services with a task on each host.
const SERVICES: [(&str, &str, &str); 2] = [("containers", "bb:1", READ), ("native", "host", READ)];
const READ: &str =
    "trap 'exit 0' TERM; while :; do cat /run/secrets/key >/dev/null; sleep 0.05; done";
/// A service that keeps the file open, which makes the change take several steps over a few
/// seconds.
const HOLDERS: (&str, &str, &str) = ("holders", "bb:1", HOLD);
const HOLD: &str = "trap 'exit 0' TERM; exec 3</run/secrets/key; sleep 1000 & wait";

#[derive(Clone, Copy, Debug)]
enum Victim {
    Follower,
    Leader,
    Engine,
}

/// The process to kill, and the number of milliseconds after the update starts.
const KILLS: [(Victim, u64); 3] = [
    (Victim::Engine, 60),
    (Victim::Leader, 100),
    (Victim::Follower, 150),
];
/// Number of rounds of kills in a long run.
const LONG_ROUNDS: u64 = 10;
/// Milliseconds that each round adds to the delay before the kill.
const LATER: u64 = 35;
/// A kill that happens while a second file is mounted over the file that a task has open.
const COVERED: (Victim, u64) = (Victim::Leader, 3_000);

/// Returns the data for an update. It identifies the update, and each update has a different size.
fn data(update: usize) -> Vec<u8> {
    lines(&format!("update-{update}"), 10 + update * 7_919 % 20_000)
}

/// Returns the update that a file contains, and checks that the file is intact.
fn update_of(content: &[u8]) -> Result<usize> {
    let first = content.split(|byte| *byte == b'\n').next();
    let first = str::from_utf8(first.context("an empty file")?)?;
    let update = first
        .strip_prefix("update-")
        .context("no update")?
        .parse()?;
    ensure!(
        content == data(update),
        "a mixed file: {} bytes",
        content.len()
    );
    Ok(update)
}

/// Updates the secret, kills the victim during the update, and then restarts the victim.
fn kill_during_update(
    swarm: &mut EngineSwarm,
    update: usize,
    flags: &[&str],
    victim: Victim,
    after: Duration,
) -> Result<Output> {
    let target = match victim {
        Victim::Leader => swarm.managers.leader(0)?,
        Victim::Follower => swarm.managers.followers()?[update % 2],
        Victim::Engine => update % usize::from(HOSTS),
    };
    let cli = swarm.managers.nodes[(target + 1) % usize::from(HOSTS)]
        .cli
        .clone();
    let said = thread::scope(|scope| {
        let words = [&["secret", "update", "--detach"], flags, &["key", "-"]].concat();
        let updating = scope.spawn(move || cli.run_with_input(&words, &data(update)));
        thread::sleep(after);
        match victim {
            Victim::Engine => swarm.engines[target].kill_with_containerd()?,
            Victim::Leader | Victim::Follower => swarm.managers.nodes[target].kill()?,
        }
        updating
            .join()
            .map_err(|_| anyhow!("the client panicked"))?
    })?;
    match victim {
        Victim::Engine => swarm.engines[target].up()?,
        Victim::Leader | Victim::Follower => swarm.managers.nodes[target].up()?,
    }
    Ok(said)
}

/// Returns the rows of `waxseal secret history` or `waxseal secret ps`.
fn listed(node: &Waxseal, verb: &str) -> Result<Vec<Value>> {
    let said = node.cli.ok(&["secret", verb, "--format", "json", "key"])?;
    Ok(serde_json::from_str(&said)?)
}

/// Waits until every task has the newest version, both as recorded and in its files. Returns that
/// version and its update.
fn one_version(node: &Waxseal, services: usize) -> Result<(u64, usize)> {
    eventually("all tasks have one version", SOON, || {
        let history = listed(node, "history")?;
        let current = history[0]["version"].as_u64().context("no version")?;
        let tasks = listed(node, "ps")?;
        ensure!(tasks.len() == services * usize::from(HOSTS), "{tasks:?}");
        let mut updates = Vec::new();
        for task in &tasks {
            ensure!(
                task["version"] == current && task["pending"] == false,
                "{task}"
            );
            let id = task["id"].as_str().context("no id")?;
            let task = node.engine.get(&format!("/tasks/{id}"))?;
            let pid = &task["Status"]["ContainerStatus"]["PID"];
            let content = fs::read(format!("/proc/{pid}/root/run/secrets/key"))?;
            updates.push(update_of(&content).with_context(|| task["Status"].to_string())?);
            nothing_left(pid)?;
        }
        updates.dedup();
        ensure!(updates.len() == 1, "{updates:?}");
        Ok((current, updates[0]))
    })
}

/// Checks that a task sees its file through one mount, and that no engine file system is left
/// writable.
fn nothing_left(pid: &Value) -> Result<()> {
    let mounts = fs::read_to_string(format!("/proc/{pid}/mountinfo"))?;
    let file = mounts
        .lines()
        .filter(|line| line.contains(" /run/secrets/key "));
    let file: Vec<&str> = file.collect();
    let is_closed = |line: &&str| line.contains(" - tmpfs tmpfs ro");
    ensure!(file.len() <= 1 && file.iter().all(is_closed), "{file:?}");
    Ok(())
}

fn serve(docker: &Cli, (name, image, script): (&str, &str, &str), flags: &str) -> Result<()> {
    let words = format!("--secret key --network host --mode global --stop-signal KILL {flags}");
    create(docker, name, words.trim_end(), &[image, "sh", "-c", script])
}

/// Checks that an update that is interrupted by a kill still ends with one version everywhere, and
/// adds that version to `known`.
fn survives(
    swarm: &mut EngineSwarm,
    known: &mut BTreeMap<u64, usize>,
    flags: &[&str],
    (victim, after): (Victim, u64),
    services: usize,
) -> Result<()> {
    let update = known.values().max().map_or(0, |last| last + 1);
    let said = kill_during_update(swarm, update, flags, victim, Duration::from_millis(after))?;
    let what = format!("{victim:?} killed {after} ms after the begin of update {update}");
    let (version, has) = one_version(&swarm.managers.nodes[0], services).context(what.clone())?;
    println!("{what}: version {version}; {} {}", said.out(), said.err());
    let known = known.entry(version).or_insert(has);
    ensure!(*known == has, "{what}: version {version} has changed");
    // An acknowledged update is not lost.
    ensure!(said.code != 0 || has == update, "{what}: it is lost");
    Ok(())
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_killed_update_leaves_all_tasks_with_one_version() -> Result<()> {
    scenario("gate-killed", |scene| {
        let mut swarm = EngineSwarm::gated(scene, HOSTS, 0, &[], &[])?;
        let docker = swarm.docker().clone();
        docker.ok_with_input(&["secret", "create", "key", "-"], &data(0))?;
        for service in SERVICES {
            serve(&docker, service, "")?;
        }
        let services = SERVICES.len();
        let mut known = BTreeMap::from([one_version(&swarm.managers.nodes[0], services)?]);
        for round in 0..if long_run() { LONG_ROUNDS } else { 1 } {
            for (victim, after) in KILLS {
                let kill = (victim, after + round * LATER);
                survives(&mut swarm, &mut known, &[], kill, services)?;
            }
        }
        serve(&docker, HOLDERS, "--label waxseal.secrets=inplace")?;
        one_version(&swarm.managers.nodes[0], services + 1)?;
        // Without a trial, the holders get the update at a known time.
        survives(
            &mut swarm,
            &mut known,
            &["--immediate"],
            COVERED,
            services + 1,
        )?;
        ensure!(known.len() > KILLS.len() / 2, "{known:?}");
        docker.ok(&["service", "rm", "containers", "native", "holders"])?;
        eventually("all tasks have ended", SOON, || {
            let tasks = swarm.managers.nodes[0].engine.get("/tasks")?;
            ensure!(tasks == json!([]), "{tasks}");
            Ok(())
        })
    })
}
