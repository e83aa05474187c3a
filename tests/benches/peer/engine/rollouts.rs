//! Measures how long `waxseal secret update` takes with real containers and default settings.
//! Docker can't change a secret, so the peer is a stock manager that restarts the service.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use waxseal_tests::{Cli, Dockerd, EngineSwarm, Scene, Waxseal, eventually};

use crate::report::{self, Pairs};

const REPLICAS: usize = 3;
/// Reads its secret once a second, and fails if the value is bad.
const REREADS: &str =
    "while read -r key </run/secrets/key && test $key != bad; do sleep 1; done; exit 1";
const READS_ONCE: &str = "read -r key </run/secrets/key && exec sleep 100000";
/// Target for the time that a rollout adds to restarting the service, in seconds.
const ADDED_TARGET: f64 = 25.0;
/// Timeout for a removed service's containers to stop.
const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn rollouts(scene: &Scene, rounds: usize) -> Result<()> {
    let hosts = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
    let daemon = &hosts.managers.nodes[0];
    let stock = Dockerd::start(scene, "stock", None)?;
    let init = format!(
        "swarm init --listen-addr {0} --advertise-addr {0}",
        stock.address
    );
    stock.docker.ok_line(&init)?;
    let (mut good, mut bad, mut restarts) = (Vec::new(), Vec::new(), Pairs::default());
    for round in 0..rounds {
        good.push(good_value(daemon, REREADS, REPLICAS)?);
        bad.push(bad_value(daemon)?);
        for side in [round % 2, (round + 1) % 2] {
            match side {
                0 => restarts.ours.push(good_value(daemon, READS_ONCE, 0)?),
                _ => restarts.other.push(forced_update(&stock.docker)?),
            }
        }
    }
    report::times("a good value that is reread, target ≤ 12 s", &good);
    report::times("a bad value until it's rolled back, target ≤ 10 s", &bad);
    let title = "a value that is read only at startup, and docker service update --force";
    report::figure(title, "s", &restarts, None, Duration::as_secs_f64);
    let pairs: Vec<_> = restarts.ours.iter().zip(&restarts.other).collect();
    let added = report::middle(&pairs, |(ours, stock)| {
        ours.as_secs_f64() - stock.as_secs_f64()
    });
    println!("difference: {added:+.1} s, target ≤ {ADDED_TARGET} s\n");
    Ok(())
}

/// Times an update that must succeed and leave `kept` of the original tasks running.
fn good_value(daemon: &Waxseal, program: &str, kept: usize) -> Result<Duration> {
    time_change(&daemon.docker, program, kept, || {
        let update = ["secret", "update", "key", "-"];
        daemon.cli.ok_with_input(&update, b"second\n").map(drop)
    })
}

/// Times an update until the command reports the rollback. Only the trial's task may fail.
fn bad_value(daemon: &Waxseal) -> Result<Duration> {
    time_change(&daemon.docker, REREADS, REPLICAS - 1, || {
        let update = ["secret", "update", "key", "-"];
        let said = daemon.cli.fails_with_input(&update, b"bad\n")?;
        let versions = daemon.engine.get("/waxseal/v1/secrets/key/versions")?;
        ensure!(versions["version"] == 1, "nothing was rolled back: {said}");
        Ok(())
    })
}

fn forced_update(docker: &Cli) -> Result<Duration> {
    time_change(docker, READS_ONCE, 0, || {
        let update = "service update --quiet --no-resolve-image --force web";
        docker.ok_line(update).map(drop)
    })
}

/// Times a change to a new service that runs `program`, and verifies that it keeps `kept` tasks.
fn time_change(
    docker: &Cli,
    program: &str,
    kept: usize,
    change: impl FnOnce() -> Result<()>,
) -> Result<Duration> {
    docker.ok_with_input(&["secret", "create", "key", "-"], b"first\n")?;
    // Without `--detach`, this waits until the tasks have run for their monitoring period.
    let create = format!(
        "service create --quiet --no-resolve-image --stop-signal KILL --network host \
         --replicas {REPLICAS} --secret key --name web bb:1 sh -c"
    );
    docker.ok(&Vec::from_iter(create.split(' ').chain([program])))?;
    let before = tasks(docker)?;
    let begin = Instant::now();
    change()?;
    let elapsed = begin.elapsed();
    let after = tasks(docker)?;
    let count = before.intersection(&after).count();
    ensure!(count == kept, "{before:?} became {after:?}");
    docker.ok_line("service rm web")?;
    eventually("the containers have stopped", TIMEOUT, || {
        let containers = docker.ok_line("ps --quiet")?;
        ensure!(containers.is_empty(), "{containers}");
        docker.ok_line("secret rm key")
    })?;
    Ok(elapsed)
}

fn tasks(docker: &Cli) -> Result<BTreeSet<String>> {
    let ids = docker.ok_line("service ps --quiet --filter desired-state=running web")?;
    Ok(ids.lines().map(str::to_owned).collect())
}
