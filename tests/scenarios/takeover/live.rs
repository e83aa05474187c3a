//! Takes over a running swarm, uses it, gives it back, and takes it over again.

use std::{
    collections::BTreeSet,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use waxseal_tests::{
    Dockerd, Move, Scene, StockSwarm, Written, exclusive_scenario, scenario, stretched,
};

use super::{
    check_logs, create, files, node_is, runs, say,
    snapshot::Snapshot,
    stack::{self, Networking, SECRETS},
    task_reads,
};

/// The longest time that the cluster API may be unavailable during a move.
const MAX_API_OUTAGE: Duration = Duration::from_secs(30);

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn three_managers_and_two_workers_move_both_ways_without_disruption() -> Result<()> {
    exclusive_scenario("takeover", |scene| {
        let swarm = StockSwarm::start(scene, 3, 2, true)?;
        round_trip(scene, swarm, Networking::Basic)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_single_node_moves_both_ways_without_disruption() -> Result<()> {
    exclusive_scenario("takeover-one", |scene| {
        let swarm = StockSwarm::start(scene, 1, 0, false)?;
        round_trip(scene, swarm, Networking::Basic)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_dead_worker_does_not_delay_a_move_and_can_return_later() -> Result<()> {
    scenario("takeover-dead", |scene| {
        let mut swarm = StockSwarm::start(scene, 1, 2, false)?;
        say(swarm.docker(), "network create -d overlay front")?;
        create(swarm.docker(), "all", "--mode global --network front", ":")?;
        create(swarm.docker(), "some", "--replicas 3 --network front", ":")?;
        runs(swarm.docker(), "all", 3)?;
        runs(swarm.docker(), "some", 3)?;
        swarm.engines[2].stop()?;
        node_is(&swarm, 2, "Down")?;
        runs(swarm.docker(), "all", 2)?;
        runs(swarm.docker(), "some", 3)?;
        for (name, direction) in [("a", Move::Run), ("b", Move::Back), ("c", Move::Run)] {
            move_intact(&mut swarm, direction, name)?;
        }
        swarm.switch.reboot_stock_worker(2)?;
        swarm.engines[2].up()?;
        node_is(&swarm, 2, "Ready")?;
        runs(swarm.docker(), "all", 3)
    })
}

/// Moves a single node with one service to Waxseal and back.
pub(crate) fn short_round_trip(scene: &Scene) -> Result<()> {
    let mut swarm = StockSwarm::start(scene, 1, 0, true)?;
    let (docker, (name, data)) = (swarm.docker(), SECRETS[0]);
    docker.ok_with_input(&["secret", "create", name, "-"], data.as_bytes())?;
    say(docker, "network create -d overlay front")?;
    create(
        docker,
        "web",
        &format!("--network front --secret {name}"),
        ":",
    )?;
    runs(docker, "web", 1)?;
    for (direction, preview, service) in [
        (Move::Run, "takeover check", "taken"),
        (Move::Back, "takeover back --dry-run", "returned"),
    ] {
        say(&swarm.daemons[0].cli, preview)?;
        move_intact(&mut swarm, direction, service)?;
        say(&swarm.daemons[0].cli, "takeover status")?;
        task_reads(&swarm, service, "e0", &[(name, data)])?;
    }
    // An engine can fail to reopen a log that it converted. It would have preallocated 64 MB.
    let log = files(&swarm.state_dir(0).join("raft/wal-v3-encrypted"))?;
    let mut segments = log
        .iter()
        .filter(|(path, _)| path.extension().is_some_and(|name| name == "wal"));
    let (path, bytes) = segments.next().context("the log is empty")?;
    ensure!(bytes.len() < 1 << 20, "the engine wrote {}", path.display());
    Ok(())
}

/// Deploys the stack, and moves it to Waxseal, back to Docker, and to Waxseal again.
pub(super) fn round_trip(
    scene: &Scene,
    mut swarm: StockSwarm,
    networking: Networking,
) -> Result<()> {
    let caller = stack::deploy(scene, &swarm, networking)?;
    let token = say(swarm.docker(), "swarm join-token -q worker")?;
    let original = Snapshot::settled(&swarm)?.only_containers();
    say(&swarm.daemons[0].cli, "takeover check")?;
    // 1. Waxseal takes over, and manages the swarm.
    move_intact(&mut swarm, Move::Run, "first")?;
    change(&swarm, "waxseal", 2)?;
    say(&swarm.daemons[0].cli, "node renew --all")?;
    if networking == Networking::Basic {
        // On an emulated CPU, another engine takes minutes to start.
        join_worker(scene, &mut swarm, &token)?;
    }
    let plan = say(&swarm.daemons[0].cli, "takeover back --dry-run")?;
    ensure!(plan.contains("from-waxseal"), "a change is missing: {plan}");
    // 2. Docker's managers get the swarm back with those changes, and manage it.
    move_intact(&mut swarm, Move::Back, "back")?;
    task_reads(&swarm, "reread", "e0", &[("from-waxseal", "waxseal")])?;
    change(&swarm, "docker", 3)?;
    // 3. Waxseal takes over again, and the way back is closed.
    move_intact(&mut swarm, Move::Run, "second")?;
    finish(&swarm)?;
    let last = Snapshot::take(&swarm)?.only_containers();
    original.equals(&last.without_replacements(&original))?;
    println!("longest service outage: {:.2?}", caller.finish()?);
    // 4. The unlock key from the stock swarm unlocks a Waxseal manager.
    if let Some(key) = &swarm.unlock_key {
        swarm.daemons[0].restart()?;
        swarm.daemons[0].reaches("locked")?;
        swarm.daemons[0].unlock(key)?;
        swarm.daemons[0].reaches("active")?;
    }
    Ok(())
}

/// Performs a move, and checks that no object or container changes and no write is lost.
fn move_intact(swarm: &mut StockSwarm, direction: Move, name: &str) -> Result<()> {
    let record = |swarm: &StockSwarm| match direction {
        Move::Run => Snapshot::settled(swarm),
        Move::Back => Snapshot::settled(swarm).map(Snapshot::without_election_changes),
    };
    let before = record(swarm)?;
    let writer = swarm.writer(name)?;
    let begin = Instant::now();
    swarm.perform(direction)?;
    let elapsed = begin.elapsed();
    let written = writer.finish()?;
    let outage = written.outage;
    println!("{direction:?} took {elapsed:.1?}; the cluster API was unavailable for {outage:.1?}");
    let intact = before.survives_as(&record(swarm)?);
    intact.with_context(|| format!("after {direction:?}"))?;
    keeps(swarm, &written)?;
    ensure!(outage < stretched(MAX_API_OUTAGE), "no API for {outage:?}");
    Ok(())
}

/// Checks that every manager has every acknowledged secret.
pub(super) fn keeps(swarm: &StockSwarm, written: &Written) -> Result<()> {
    for host in 0..swarm.daemons.len() {
        // A stock manager forwards this request to the leader, so the list is current.
        let secrets = swarm.api(host).get("/secrets")?;
        let secrets = secrets.as_array().context("no list")?.iter();
        let ids: BTreeSet<&str> = secrets.filter_map(|one| one["ID"].as_str()).collect();
        let lost = written.secrets.iter().filter(|one| !ids.contains(&*one.id));
        let lost: Vec<&str> = lost.map(|secret| &*secret.name).collect();
        ensure!(
            lost.is_empty(),
            "e{host} lost acknowledged writes: {lost:?}"
        );
    }
    Ok(())
}

/// Scales a service, creates a secret and a service, and reads logs and the original secrets.
fn change(swarm: &StockSwarm, manager: &str, replicas: usize) -> Result<()> {
    let docker = swarm.docker();
    say(
        docker,
        &format!("service scale --detach shop_queue={replicas}"),
    )?;
    let name = format!("from-{manager}");
    docker.ok_with_input(&["secret", "create", &name, "-"], manager.as_bytes())?;
    task_reads(
        swarm,
        &name,
        "e0",
        &[SECRETS[0], SECRETS[1], (&name, manager)],
    )?;
    runs(docker, "shop_queue", replicas)?;
    check_logs(swarm, "shop_agent", |logs| {
        ensure!(
            logs.matches("started").count() == swarm.engines.len(),
            "{logs}"
        );
        Ok(())
    })?;
    check_logs(swarm, "migrate", |logs| {
        ensure!(logs == "migrated", "{logs}");
        Ok(())
    })
}

/// Joins a new stock worker with a token from before the takeover. It runs on the outside host.
fn join_worker(scene: &Scene, swarm: &mut StockSwarm, token: &str) -> Result<()> {
    let host = swarm.outside();
    let engine = Dockerd::on_switch(scene, &format!("e{host}"), &swarm.switch, host, &[])?;
    engine.join(token, &swarm.remote())?;
    swarm.engines.push(engine);
    runs(swarm.docker(), "shop_agent", swarm.engines.len())
}

/// Closes the way back, and deletes the stock managers' directories on every host.
fn finish(swarm: &StockSwarm) -> Result<()> {
    swarm.daemons[0].finds("takeover_unfinished")?;
    for (host, daemon) in swarm.daemons.iter().enumerate() {
        let status = daemon.engine.get("/waxseal/v1/takeover")?;
        let leftovers: Vec<String> = serde_json::from_value(status["leftovers"].clone())?;
        ensure!(!leftovers.is_empty(), "e{host} has no leftovers: {status}");
        say(&daemon.cli, "takeover finish --yes --wipe")?;
        for path in leftovers {
            ensure!(!Path::new(&path).exists(), "{path} still exists");
        }
        let raft = swarm.state_dir(host).join("raft/wal-v3-encrypted");
        ensure!(!raft.exists(), "{} still exists", raft.display());
        ensure!(swarm.phase(host)? == "none", "e{host} isn't finished");
    }
    swarm.daemons[0].clears("takeover_unfinished")?;
    let cli = &swarm.daemons[0].cli;
    cli.fails(&["takeover", "back", "--yes"]).map(drop)
}
