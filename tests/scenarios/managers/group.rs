//! Tests managers that join, are killed, and come back.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread::{self, sleep},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use serde_json::{Value, json};
use waxseal_tests::{
    Engine, Managers, Workload, eventually, local_scenario, long_run, manager_token, next_write,
    node_id, scenario,
};

use super::{FAILOVER, SOON};

/// Number of times that a manager is killed under load.
const KILLS: usize = 4;
const LONG_KILLS: usize = 60;
/// Number of times that three of seven managers are killed.
const TRIPLES: usize = 1;
const LONG_TRIPLES: usize = 12;
/// Number of entries that a manager misses, and the time limit for catching up.
const ENTRIES: u64 = 400;
const LONG_ENTRIES: u64 = 100_000;
const CATCH_UP: Duration = Duration::from_secs(60);
/// Number of clients per manager.
const CLIENTS: usize = 2;
/// How long the load runs before a manager is killed, and before it is restarted.
const LOAD: Duration = Duration::from_millis(700);

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn three_managers_as_the_stock_cli_shows_them() -> Result<()> {
    scenario("group", |scene| {
        let group = Managers::start(scene, 3, &[])?;
        for node in &group.nodes {
            // 1. Check the node list and a single node.
            let rows =
                node.docker
                    .ok(&["node", "ls", "--format", "{{.Status}} {{.ManagerStatus}}"])?;
            let mut rows: Vec<&str> = rows.lines().collect();
            rows.sort_unstable();
            ensure!(
                rows == ["Ready Leader", "Ready Reachable", "Ready Reachable"],
                "{rows:?}"
            );
            let own = node
                .engine
                .get(&format!("/nodes/{}", node_id(&node.engine)?))?;
            let status = &own["ManagerStatus"];
            ensure!(
                status["Addr"] == node.remote() && status["Reachability"] == "reachable",
                "{status}"
            );
            ensure!(
                !matches!(status.get("Leader"), Some(Value::Bool(false))),
                "Leader is there only when it is true: {status}"
            );
            ensure!(own["Spec"]["Role"] == "manager", "{own}");
            // 2. Check what the daemon reports about itself.
            eventually("info names all managers", SOON, || {
                let info = node.docker.ok(&["info"])?;
                for line in ["Is Manager: true", "Managers: 3", "Nodes: 3"] {
                    ensure!(
                        info.lines().any(|found| found.trim() == line),
                        "no {line:?}: {info}"
                    );
                }
                for other in &group.nodes {
                    ensure!(
                        info.contains(&other.remote()),
                        "no {}: {info}",
                        other.remote()
                    );
                }
                Ok(())
            })?;
            let other = node.docker.ok(&["node", "inspect", "self", "--pretty"])?;
            ensure!(other.contains("Raft Status:\t\tReachable"), "{other}");
        }
        // 3. Every manager serves every request, and immediately sees writes that another one
        //    acknowledged.
        for (index, node) in group.nodes.iter().enumerate() {
            let name = format!("made-{index}");
            node.docker
                .ok_with_input(&["secret", "create", &name, "-"], b"x")?;
            for other in &group.nodes {
                other.docker.ok(&["secret", "inspect", &name])?;
            }
        }
        for words in [
            &["swarm", "join-token", "-q", "manager"][..],
            &["swarm", "join-token", "-q", "worker"],
            &["swarm", "ca"],
        ] {
            let said = group.nodes[0].docker.ok(words)?;
            for node in &group.nodes[1..] {
                ensure!(node.docker.ok(words)? == said, "{words:?} differ");
            }
        }
        // 4. A worker joins through a follower.
        let follower = group.followers()?[0];
        let worker = scene.waxseal("worker")?;
        worker.join(
            &group.nodes[0].worker_token()?,
            &group.nodes[follower].remote(),
        )?;
        let rows = group.nodes[0].docker.ok(&["node", "ls", "-q"])?;
        ensure!(rows.lines().count() == 4, "{rows}");
        worker.docker.ok(&["swarm", "leave"])?;
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn an_address_that_nobody_reaches_is_refused_before_it_counts() -> Result<()> {
    scenario("unreachable", |scene| {
        let first = scene.waxseal("first")?;
        first.init(&[])?;
        let node = scene.waxseal("node")?;
        let token = manager_token(&first)?;
        // Nothing listens on this address.
        let nowhere = format!("{}:1", node.address);
        let said = node.docker.fails(&[
            "swarm",
            "join",
            "--listen-addr",
            &node.remote(),
            "--advertise-addr",
            &nowhere,
            "--token",
            &token,
            &first.remote(),
        ])?;
        ensure!(
            said.contains(&nowhere) && said.contains("--advertise-addr"),
            "{said}"
        );
        node.reaches("inactive")?;
        next_write(&first.engine, "after", FAILOVER)?;
        let managers = first
            .docker
            .ok(&["info", "--format", "{{.Swarm.Managers}}"])?;
        ensure!(managers == "1", "{managers}");
        // The same node can join with a reachable address.
        node.join(&token, &first.remote())?;
        let group = Managers {
            nodes: vec![first, node],
        };
        group.settled()?;
        let info = group.nodes[0].docker.run(&["info"])?;
        ensure!(
            info.err().contains("two-manager configuration"),
            "{}",
            info.err()
        );
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_minority_dies_under_load_and_comes_back() -> Result<()> {
    local_scenario("kills", |scene| {
        let mut group = Managers::start(scene, 3, &[])?;
        let all = group.engines(0..3);
        let load = Workload::start(&all, CLIENTS, &[])?;
        let kills = if long_run() { LONG_KILLS } else { KILLS };
        let mut times = Vec::new();
        for round in 0..kills {
            sleep(LOAD);
            // Alternate between killing the leader and a follower.
            let leader = group.leader(round % 3)?;
            let dies = match round % 2 {
                0 => leader,
                _ => (leader + 1) % 3,
            };
            group.nodes[dies].kill()?;
            let asked = (dies + 1) % 3;
            let time = next_write(&group.nodes[asked].engine, &format!("k{round}"), FAILOVER)?;
            times.push((dies == leader, time));
            sleep(LOAD);
            group.nodes[dies].up()?;
            group
                .settled()
                .with_context(|| format!("after kill {round}"))?;
        }
        let count = load.finish(&all, scene.dir())?;
        println!("{count} acknowledged; next write after a kill (of the leader?): {times:?}");
        Ok(())
    })
}

#[test]
fn a_wait_ends_only_when_the_cluster_can_lose_a_manager() -> Result<()> {
    local_scenario("status-wait", |scene| {
        let mut group = Managers::start(scene, 3, &[])?;
        let wait = |timeout| ["status", "--wait", "--timeout", timeout];
        group.nodes[1].cli.ok(&wait("1m"))?;
        // The leader hasn't noticed this yet when the next command starts.
        group.nodes[2].kill()?;
        let error = group.nodes[1].cli.fails(&wait("1s"))?;
        ensure!(error.contains("with 2 of 3 managers up"), "{error}");
        ensure!(group.nodes[2].cli.run(&wait("0s"))?.code == 3);
        group.nodes[2].up()?;
        group.nodes[2].cli.ok(&wait("1m"))?;
        let status = group.nodes[2].engine.get("/waxseal/v1/status")?;
        ensure!(status["group"]["managers_up"] == 3, "{status}");
        Ok(())
    })
}

#[test]
fn all_die_at_once_and_come_back() -> Result<()> {
    local_scenario("all-die", |scene| {
        let mut group = Managers::start(scene, 3, &[])?;
        let all = group.engines(0..3);
        let load = Workload::start(&all, CLIENTS, &[])?;
        sleep(LOAD);
        for node in &mut group.nodes {
            node.kill()?;
        }
        for node in &mut group.nodes {
            node.up()?;
        }
        group.settled()?;
        sleep(LOAD);
        load.finish(&all, scene.dir())?;
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn seven_managers_lose_any_three() -> Result<()> {
    local_scenario("seven", |scene| {
        let mut group = Managers::start(scene, 7, &[])?;
        let all = group.engines(0..7);
        let load = Workload::start(&all, 1, &[])?;
        let rounds = if long_run() { LONG_TRIPLES } else { TRIPLES };
        for round in 0..rounds {
            sleep(LOAD);
            // Alternate between including the leader and leaving it out.
            let first = group.leader(round % 7)? + round % 2;
            let step = 1 + round % 3;
            let dead: Vec<usize> = (0..3).map(|number| (first + number * step) % 7).collect();
            for index in &dead {
                group.nodes[*index].kill()?;
            }
            for index in (0..7).filter(|index| !dead.contains(index)) {
                let name = format!("four{round}-{index}");
                let time = next_write(&group.nodes[index].engine, &name, FAILOVER)?;
                println!("{dead:?} died; next write through {index}: {time:?}");
            }
            for index in dead {
                group.nodes[index].up()?;
            }
            group.settled()?;
        }
        load.finish(&all, scene.dir())?;
        Ok(())
    })
}

/// A manager that was offline catches up while the others keep working.
#[test]
#[ignore = "slow; run tests/run"]
fn a_manager_that_missed_many_entries_catches_up() -> Result<()> {
    local_scenario("catch-up", |scene| {
        let mut group = Managers::start(scene, 3, &[])?;
        let away = group.followers()?[0];
        group.nodes[away].kill()?;
        let engine = group.nodes[group.leader((away + 1) % 3)?].engine.clone();
        // Send the writes sequentially so that each gets its own entry, and remove each secret
        // again.
        let mut connection = engine.connect()?;
        let entries = if long_run() { LONG_ENTRIES } else { ENTRIES };
        let begin = Instant::now();
        for _ in 0..entries / 2 {
            let body = json!({"Name": "short-lived", "Data": "eA=="});
            let made = connection.call("POST", "/secrets/create", Some(&body))?;
            let id = made.expect(201)?.json()?["ID"].clone();
            let path = format!("/secrets/{}", id.as_str().context("no id")?);
            connection.call("DELETE", &path, None)?.expect(204)?;
        }
        one_call(&engine, "last")?;
        let wrote = begin.elapsed();
        let all = group.engines(0..3);
        let begin = Instant::now();
        group.nodes[away].up()?;
        let sent = Instant::now();
        one_call(&engine, "meanwhile")?;
        ensure!(sent.elapsed() < FAILOVER, "catching up blocked a write");
        let secrets = eventually("it has caught up", CATCH_UP, || {
            group.nodes[away].engine.get("/secrets")
        })?;
        println!(
            "{entries} entries, written in {wrote:?}, caught up in {:?}",
            begin.elapsed()
        );
        let count = secrets.as_array().map_or(0, Vec::len);
        ensure!(count == 2, "{count} secrets");
        group.settled()?;
        // The manager is a full member again, and keeps working when another one is killed.
        let other = (0..3).find(|index| *index != away).context("no other")?;
        group.nodes[other].kill()?;
        next_write(&all[away], "after", FAILOVER)?;
        group.nodes[other].up()?;
        group.settled()
    })
}

/// Clients of the managers that stay up get their responses, even if they are delayed.
#[test]
fn managers_are_restarted_one_by_one_and_no_call_fails() -> Result<()> {
    local_scenario("rolling", |scene| {
        let mut group = Managers::start(scene, 3, &[])?;
        for restarted in 0..3 {
            let others: Vec<usize> = (0..3).filter(|index| *index != restarted).collect();
            let engines = group.engines(others);
            let stop = AtomicBool::new(false);
            let failures = Mutex::new(Vec::new());
            let longest = Mutex::new(Duration::ZERO);
            thread::scope(|scope| -> Result<()> {
                for (client, engine) in engines.iter().enumerate() {
                    let (stop, failures, longest) = (&stop, &failures, &longest);
                    scope.spawn(move || {
                        for number in 0.. {
                            if stop.load(Ordering::Relaxed) {
                                return;
                            }
                            let name = format!("r{restarted}-{client}-{number}");
                            let begin = Instant::now();
                            let done = one_call(engine, &name);
                            let mut longest = longest.lock();
                            *longest = longest.max(begin.elapsed());
                            if let Err(error) = done {
                                let text = format!("{name} after {:?}: {error:#}", begin.elapsed());
                                failures.lock().push(text);
                            }
                        }
                    });
                }
                let restart = (|| {
                    sleep(LOAD);
                    group.nodes[restarted].restart()?;
                    group.settled()?;
                    sleep(LOAD);
                    Ok(())
                })();
                stop.store(true, Ordering::Relaxed);
                restart
            })?;
            let longest = longest.into_inner();
            println!("manager {restarted} restarted; the longest call took {longest:?}");
            let failures = failures.into_inner();
            ensure!(
                failures.is_empty(),
                "{} calls failed: {failures:#?}",
                failures.len()
            );
        }
        Ok(())
    })
}

/// Writes a secret and reads it back.
fn one_call(engine: &Engine, name: &str) -> Result<()> {
    let body = json!({"Name": name, "Data": "eA=="});
    let made = engine
        .call("POST", "/secrets/create", Some(&body))?
        .expect(201)?
        .json()?;
    let id = made["ID"].as_str().context("no id")?;
    engine
        .call("GET", &format!("/secrets/{id}"), None)?
        .expect(200)?;
    Ok(())
}
