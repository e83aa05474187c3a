//! Tests a disk that is slow, fails, fills up, or stops in the middle of a write.

use std::{
    fs,
    path::PathBuf,
    thread::{self, sleep},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::json;
use waxseal_autolock::{UnlockKey, key_file::KeyFile};
use waxseal_tests::{
    DaemonOptions, Engine, Scene, SecretLoad, Waxseal, eventually,
    fault::{Effect, Fault, Op, Rule, SOCKET_VARIABLE},
    local_scenario, standings,
};

const SOON: Duration = Duration::from_secs(20);
/// Duration of a sync on a slow disk.
const STALL: Duration = Duration::from_secs(1);
/// Duration of a sync that blocks until the fault is cleared.
const FOREVER: Duration = Duration::from_hours(1);
/// Number of concurrent clients.
const CLIENTS: usize = 8;

fn with_faults(scene: &Scene, name: &str) -> Result<(Waxseal, Fault)> {
    let options = DaemonOptions {
        faults: true,
        ..DaemonOptions::default()
    };
    let node = Waxseal::start(scene, name, &options)?;
    let fault = Fault::on(&node);
    Ok((node, fault))
}

/// Tries to create a secret, and returns the status, the message, and the elapsed time.
fn create(engine: &Engine, name: &str) -> Result<(u16, String, Duration)> {
    let begin = Instant::now();
    let body = json!({"Name": name, "Data": "eA=="});
    let response = engine.call("POST", "/secrets/create", Some(&body))?;
    let said = String::from_utf8_lossy(&response.body).into_owned();
    Ok((response.status.as_u16(), said, begin.elapsed()))
}

fn made(engine: &Engine, name: &str) -> Result<Duration> {
    let (status, said, time) = create(engine, name)?;
    ensure!(status == 201, "{name}: {status} {said}");
    Ok(time)
}

#[test]
fn a_slow_disk_delays_writes_and_nothing_else() -> Result<()> {
    local_scenario("slow", |scene| {
        let (node, fault) = with_faults(scene, "node")?;
        node.init(&[])?;
        let worker = scene.waxseal("worker")?;
        worker.join(&node.worker_token()?, &node.remote())?;
        made(&node.engine, "before")?;
        // 1. Each sync takes a second. Waiting writes share one sync.
        fault.delay("raft/log-", Op::Sync, STALL)?;
        let times = thread::scope(|scope| {
            let creating: Vec<_> = (0..CLIENTS)
                .map(|number| {
                    let engine = &node.engine;
                    scope.spawn(move || made(engine, &format!("slow{number}")))
                })
                .collect();
            creating
                .into_iter()
                .map(|thread| thread.join().map_err(|_| anyhow!("panicked"))?)
                .collect::<Result<Vec<_>>>()
        })?;
        ensure!(
            times.iter().all(|time| *time >= STALL),
            "acknowledged before the sync: {times:?}"
        );
        // The count includes a sync that is still in progress.
        let syncs = fault.hits()?;
        ensure!(syncs <= 5, "{CLIENTS} requests caused {syncs} syncs");
        // 2. While a sync hangs, no write is acknowledged, reads don't wait, and no node is lost.
        fault.clear()?;
        fault.delay("raft/log-", Op::Sync, FOREVER)?;
        thread::scope(|scope| {
            let held = scope.spawn(|| made(&node.engine, "held"));
            eventually("the sync is held", SOON, || {
                ensure!(fault.hits()? > 0, "no sync");
                Ok(())
            })?;
            sleep(2 * STALL);
            let secrets = node.engine.get("/secrets");
            let ready = standings(&node.engine);
            let responded = held.is_finished();
            fault.clear()?;
            ensure!(!responded, "acknowledged before the sync");
            ensure!(secrets?.as_array().map(Vec::len) == Some(CLIENTS + 1));
            let ready = ready?;
            ensure!(
                ready.iter().filter(|node| node.state == "ready").count() == 2,
                "{ready:?}"
            );
            held.join().map_err(|_| anyhow!("panicked"))?
        })?;
        // This would time out if syncs were still delayed.
        made(&node.engine, "after")?;
        let names = node.secret_names()?;
        ensure!(
            names.len() == CLIENTS + 3 && names.contains(&"held".to_owned()),
            "{names:?}"
        );
        worker.cli.ok(&["swarm", "leave"])?;
        node.cli.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

#[test]
fn a_broken_disk_stops_the_manager_and_loses_nothing() -> Result<()> {
    local_scenario("broken", |scene| {
        let (mut node, fault) = with_faults(scene, "node")?;
        node.init(&[])?;
        let mut kept = Vec::new();
        for (number, rule) in [
            Rule::new(Effect::Broken, Op::Sync, "raft/log-"),
            Rule::new(Effect::Broken, Op::Write, "raft/log-"),
            Rule::new(Effect::Full, Op::Write, "raft/log-"),
            // Only part of a record reaches the disk.
            Rule::new(Effect::Cut(100), Op::Write, "raft/log-"),
        ]
        .into_iter()
        .enumerate()
        {
            // With a single client, the write that hits the fault isn't acknowledged.
            fault.set(&rule)?;
            let (status, said, _) = create(&node.engine, &format!("alone{number}"))?;
            ensure!(status >= 500, "{rule}: {status} {said}");
            stopped(&node, &fault).context(rule.to_string())?;
            node.restart()?;
            node.reaches("active")?;
            kept.extend(under_load(&node, &fault, &rule, number).context(rule.to_string())?);
            stopped(&node, &fault).context(rule.to_string())?;
            node.restart()?;
            node.reaches("active")?;
            let names = node.secret_names()?;
            for name in &kept {
                ensure!(names.contains(name), "{rule}: {name} was lost");
            }
            made(&node.engine, &format!("after{number}"))?;
            kept.push(format!("after{number}"));
        }
        node.cli.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

/// Injects a fault under load, and returns the names that were acknowledged before the disk failed.
fn under_load(node: &Waxseal, fault: &Fault, rule: &Rule, number: usize) -> Result<Vec<String>> {
    let load = SecretLoad::start(&node.engine, &format!("f{number}"), CLIENTS);
    eventually("the load runs", SOON, || {
        ensure!(load.count() >= CLIENTS, "{} made", load.count());
        Ok(())
    })?;
    fault.set(rule)?;
    node.reaches("error")?;
    // The clients stop at their first error.
    let all = load.finish();
    ensure!(
        fault.hits()? == 1,
        "written {} times to a broken disk",
        fault.hits()?
    );
    Ok(all.into_iter().map(|made| made.name).collect())
}

/// Checks that the manager reports the fault and the fix, and keeps rejecting writes after the disk
/// recovers. Only a restart can determine what a failed sync left on disk.
fn stopped(node: &Waxseal, fault: &Fault) -> Result<()> {
    node.reaches("error")?;
    let error = node.engine.get("/info")?["Swarm"]["Error"].to_string();
    for part in ["raft/log-", "check the disk", "restart the daemon"] {
        ensure!(error.contains(part), "no {part:?} in {error}");
    }
    fault.clear()?;
    let (status, said, _) = create(&node.engine, "late")?;
    ensure!(status == 503, "{status} {said}");
    node.engine.call("GET", "/secrets", None)?.expect(503)?;
    node.engine.call("GET", "/_ping", None)?.expect(200)?;
    Ok(())
}

#[test]
fn short_writes_are_no_faults() -> Result<()> {
    local_scenario("short", |scene| {
        let (mut node, fault) = with_faults(scene, "node")?;
        for part in ["raft/", "certificates/", "node.pb"] {
            fault.set(&Rule::new(Effect::Short(61), Op::Write, part))?;
        }
        node.init(&["--autolock"])?;
        for number in 0..10 {
            made(&node.engine, &format!("s{number}"))?;
        }
        let key = node.unlock_key()?;
        ensure!(fault.hits()? > 100, "{} short writes only", fault.hits()?);
        node.kill()?;
        node.up()?;
        node.reaches("locked")?;
        node.unlock(&key)?;
        ensure!(node.secret_names()?.len() == 10);
        node.cli.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

#[test]
fn a_key_file_is_replaced_whole_or_not_at_all() -> Result<()> {
    local_scenario("keyfile", |scene| {
        let (mut node, fault) = with_faults(scene, "node")?;
        // 1. An init that can't write its files has no effect.
        for (part, op) in [
            ("swarm-node.key", Op::Write),
            ("node.pb", Op::Sync),
            ("raft/", Op::Allocate),
            ("certificates/", Op::Rename),
        ] {
            fault.full(part, op)?;
            let said = node
                .init(&[])
                .err()
                .context(format!("{part} was not needed"))?;
            let said = format!("{said:#}").to_lowercase();
            ensure!(said.contains("no space"), "{part}: {said}");
            node.reaches("inactive")?;
            fault.clear()?;
        }
        node.init(&[])?;
        made(&node.engine, "before")?;
        // 2. Autolock is turned on while the key file can't be written. The file stays unchanged,
        //    and is updated once it can be written.
        let file = key_file(&node);
        let open = fs::read(&file)?;
        fault.full("swarm-node.key", Op::Sync)?;
        let said = node.cli.fails(&["swarm", "update", "--autolock=true"])?;
        for part in ["swarm-node.key", "o space left", "the daemon will retry"] {
            ensure!(said.contains(part), "no {part:?} in {said}");
        }
        let key = node.unlock_key()?;
        ensure!(fs::read(&file)? == open, "the key file was changed");
        made(&node.engine, "meanwhile")?;
        fault.clear()?;
        eventually("the key file is sealed", SOON, || {
            let text = fs::read_to_string(&file)?;
            ensure!(!text.contains("PRIVATE KEY"), "still open");
            Ok(())
        })?;
        node.restart()?;
        node.reaches("locked")?;
        // 3. An unreadable log is named in the error, and the node stays locked until it is
        //    readable.
        fault.broken("raft/log-", Op::Read)?;
        let body = json!({"UnlockKey": key});
        let response = node
            .engine
            .call("POST", "/swarm/unlock", Some(&body))?
            .expect(500)?;
        let error = response.message()?;
        ensure!(
            error.contains("raft/log-") && error.contains("check the disk"),
            "{error}"
        );
        node.reaches("locked")?;
        fault.clear()?;
        node.unlock(&key)?;
        ensure!(
            node.secret_names()? == ["before", "meanwhile"],
            "{:?}",
            node.secret_names()?
        );
        node.cli.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_snapshot_waits_for_room_and_names_a_broken_disk() -> Result<()> {
    local_scenario("snapshot", |scene| {
        let (mut node, fault) = with_faults(scene, "node")?;
        node.init(&["--autolock"])?;
        made(&node.engine, "before")?;
        // An unlock key rotation finishes with a snapshot, so that no file needs the previous key.
        let rotate = ["swarm", "unlock-key", "--rotate", "-q"];
        let snapshots = |node: &Waxseal| -> Result<Vec<String>> {
            let names = fs::read_dir(node.data_root().join("swarm/raft"))?;
            let names = names.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
            let names: Vec<String> = names.collect::<Result<_>>()?;
            Ok(names
                .into_iter()
                .filter(|name| name.ends_with(".snap"))
                .collect())
        };
        eventually("the first snapshot", SOON, || {
            ensure!(snapshots(&node)?.len() == 1);
            Ok(())
        })?;
        let first = snapshots(&node)?;
        // 1. Without disk space, the rotation waits, but nothing else does.
        fault.full("raft/snapshot-", Op::Allocate)?;
        let key = node.cli.ok(&rotate)?;
        eventually("it is tried", SOON, || {
            ensure!(fault.hits()? > 0, "not yet");
            Ok(())
        })?;
        made(&node.engine, "meanwhile")?;
        ensure!(snapshots(&node)? == first, "{:?}", snapshots(&node)?);
        ensure!(count_retired_keys(&node, &key)? > 0);
        fault.clear()?;
        forgotten(&node, &key)?;
        ensure!(snapshots(&node)?.len() == 1, "{:?}", snapshots(&node)?);
        // 2. A disk failure during the rotation stops the manager, and the next start resumes the
        //    rotation. The delay, applied four times, lets the client fetch the new key.
        fault.delay("raft/snapshot-", Op::Allocate, Duration::from_secs(2))?;
        fault.broken("raft/snapshot-", Op::Sync)?;
        let key = node.cli.ok(&rotate)?;
        node.reaches("error")?;
        let error = node.engine.get("/info")?["Swarm"]["Error"].to_string();
        ensure!(
            error.contains("raft/snapshot-") && error.contains("check the disk"),
            "{error}"
        );
        let former = snapshots(&node)?;
        node.restart()?;
        node.reaches("locked")?;
        // 3. Startup fails if the vote can't be written, but a retry succeeds.
        fault.broken("raft/vote", Op::Sync)?;
        let body = json!({"UnlockKey": key});
        let response = node
            .engine
            .call("POST", "/swarm/unlock", Some(&body))?
            .expect(500)?;
        let said = response.message()?;
        ensure!(
            said.contains("raft/vote") && said.contains("check the disk"),
            "{said}"
        );
        fault.clear()?;
        node.unlock(&key)?;
        let names = node.secret_names()?;
        ensure!(names == ["before", "meanwhile"], "{names:?}");
        eventually("a snapshot under the new key", SOON, || {
            ensure!(snapshots(&node)? != former, "{former:?}");
            Ok(())
        })?;
        node.cli.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

fn key_file(node: &Waxseal) -> PathBuf {
    node.data_root().join("swarm/certificates/swarm-node.key")
}

fn count_retired_keys(node: &Waxseal, unlock_key: &str) -> Result<usize> {
    let unlock_key = UnlockKey::parse(unlock_key)?;
    let file = KeyFile::open(&fs::read_to_string(key_file(node))?, Some(&unlock_key))?;
    Ok(file.raft.as_ref().context("no Raft keys")?.retired.len())
}

/// Waits until the rotation finishes by rewriting the key file without the log's previous keys.
fn forgotten(node: &Waxseal, unlock_key: &str) -> Result<()> {
    eventually("former keys are forgotten", SOON, || {
        let left = count_retired_keys(node, unlock_key)?;
        ensure!(left == 0, "{left} previous keys are left");
        Ok(())
    })
}

#[test]
fn rotations_that_overtake_each_other_lose_no_key() -> Result<()> {
    local_scenario("overtaken", |scene| {
        let (mut node, fault) = with_faults(scene, "node")?;
        node.init(&["--autolock"])?;
        made(&node.engine, "before")?;
        // 1. The next rotation starts while this one's snapshot is still being synced.
        let rotate = ["swarm", "unlock-key", "--rotate", "-q"];
        fault.delay("raft/snapshot-", Op::Sync, FOREVER)?;
        node.cli.ok(&rotate)?;
        eventually("the sync is held", SOON, || {
            ensure!(fault.hits()? > 0, "no sync");
            Ok(())
        })?;
        let key = node.cli.ok(&rotate)?;
        // 2. Once no file needs a previous key, the key file is rewritten without it.
        ensure!(count_retired_keys(&node, &key)? > 0);
        fault.clear()?;
        forgotten(&node, &key)?;
        made(&node.engine, "after")?;
        node.restart()?;
        node.reaches("locked")?;
        node.unlock(&key)?;
        let names = node.secret_names()?;
        ensure!(names == ["after", "before"], "{names:?}");
        node.cli.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

#[test]
fn a_forced_cluster_that_is_cut_short_can_be_left() -> Result<()> {
    local_scenario("forced", |scene| {
        let (mut node, fault) = with_faults(scene, "node")?;
        node.init(&[])?;
        made(&node.engine, "before")?;
        // 1. The disk fails partway through, so the node is a member of neither the old cluster nor
        //    the new one.
        fault.broken("raft/", Op::Sync)?;
        let force = ["swarm", "init", "--force-new-cluster"];
        let said = node.cli.fails(&force)?;
        // The manager may already have stopped because one of its own writes failed first.
        let is_told = ["could not be started", "is not running: cannot write"];
        ensure!(is_told.iter().any(|text| said.contains(text)), "{said}");
        // 2. Leaving abandons the unfinished cluster.
        node.cli.ok(&["swarm", "leave", "--force"])?;
        node.reaches("inactive")?;
        fault.clear()?;
        // 3. Nothing is left of that cluster.
        node.init(&[])?;
        ensure!(node.secret_names()?.is_empty());
        made(&node.engine, "after")?;
        node.restart()?;
        node.reaches("active")?;
        ensure!(node.secret_names()? == ["after"]);
        node.cli.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn the_product_knows_no_faults() -> Result<()> {
    local_scenario("nofault", |scene| {
        // The real binary doesn't open a fault socket.
        let socket = scene.dir().join("faults");
        let options = DaemonOptions {
            environment: vec![(SOCKET_VARIABLE, socket.display().to_string())],
            ..DaemonOptions::default()
        };
        let node = Waxseal::start(scene, "node", &options)?;
        node.init(&[])?;
        ensure!(!socket.exists(), "{} was made", socket.display());
        node.cli.ok(&["swarm", "leave", "--force"])?;
        // Unlike the fault injection build, it doesn't even contain the variable's name.
        let machine = scene.machine();
        let fault = machine.waxseal_fault()?;
        for (program, holds) in [(&machine.waxseal, false), (&fault, true)] {
            let bytes = fs::read(program)?;
            let name = SOCKET_VARIABLE.as_bytes();
            let found = bytes.windows(name.len()).any(|window| window == name);
            ensure!(found == holds, "{}: {found}", program.display());
        }
        Ok(())
    })
}
