//! Tests that memory, descriptors, threads, mounts, and disk use level off under steady churn.
//!
//! Every run verifies that descriptors, mounts, task directories, and child processes return to
//! their baseline after each round. A long run also verifies that everything else levels off. It
//! lasts an hour with `WAXSEAL_LONG=1`, or as long as `WAXSEAL_LEAK_MINUTES` specifies.
//!
//! A long run fails if memory grows by more than about 1 MiB between its second and last quarters.
//! By design, the audit log grows up to 1 GiB, and managers keep a record of each departed node
//! until its certificate expires.

mod churn;
mod trend;
mod usage;

use std::{
    env,
    net::Ipv4Addr,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use waxseal_tests::{Waxseal, eventually, long_run, scenario};

use churn::{Cluster, MANAGERS, RESIDENT_TASKS};
use trend::{Floors, MIN_SAMPLES};
use usage::{Held, Usage, audit_log_is_accounted_for, task_directories};

/// Timeout for anything that happens automatically, even on a busy machine.
const SOON: Duration = Duration::from_mins(2);
/// Extra pause before listing tasks, which would otherwise use more CPU than the churn itself.
const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// Number of rounds in a short run. The first one sets the baseline.
const SHORT_ROUNDS: usize = 3;
/// Minimum time between the starts of two rounds in a long run, which limits its CPU use.
const ROUND_INTERVAL: Duration = Duration::from_secs(10);
/// Number of rounds between two rotations in a long run.
const ROUNDS_PER_ROTATION: usize = 4;
/// Managers keep each visitor's certificate record and ban until its certificate has expired, which
/// takes months. This is the allowance for them in bytes.
const BYTES_PER_VISIT: u64 = 1024;
const KIB: u64 = 1024;

/// One row of the report.
struct Metric {
    name: &'static str,
    value: fn(&Usage) -> u64,
    /// The divisor for printing.
    unit: u64,
    /// How much the floor may rise, or `None` for the logs, which have their own checks.
    tolerance: Option<u64>,
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn nothing_leaks_under_steady_churn() -> Result<()> {
    let duration = duration()?;
    scenario("leaks", |scene| {
        let cluster = Cluster::start(scene)?;
        let permanent = &cluster.swarm.managers.nodes;
        let addresses: Vec<Ipv4Addr> = permanent.iter().map(|node| node.address).collect();
        let nodes: Vec<&Waxseal> = permanent.iter().chain([&cluster.visitor]).collect();
        let mut series: Vec<Vec<Usage>> = vec![Vec::new(); nodes.len()];
        let begin = Instant::now();
        for round in 0.. {
            let start = Instant::now();
            cluster.churn(round).context(format!("round {round}"))?;
            let interval = duration.map_or(1, |_| ROUNDS_PER_ROTATION);
            if round % interval == 0 {
                cluster.rotate(round / interval)?;
            }
            only_residents_are_left(&cluster, &nodes)?;
            for (node, samples) in nodes.iter().zip(&mut series) {
                if let Some(first) = samples.first() {
                    returns_to(&first.held, node, &addresses).context(format!("round {round}"))?;
                }
                samples.push(Usage::measure(node, &addresses)?);
            }
            match duration {
                None if round + 1 >= SHORT_ROUNDS => break,
                None => {}
                Some(duration) if begin.elapsed() >= duration && round >= MIN_SAMPLES => break,
                Some(_) => sleep(ROUND_INTERVAL.saturating_sub(start.elapsed())),
            }
        }
        println!("{} rounds in {:.0?}", series[0].len(), begin.elapsed());
        let leaks = report(&nodes, &series);
        ensure!(leaks.is_empty(), "these keep growing: {leaks:?}");
        permanent[..usize::from(MANAGERS)]
            .iter()
            .try_for_each(audit_log_is_accounted_for)?;
        cluster.stop()
    })
}

/// Returns the duration of a long run, or `None` for a short run.
fn duration() -> Result<Option<Duration>> {
    let minutes = match env::var("WAXSEAL_LEAK_MINUTES") {
        Ok(text) => Some(text.parse().context("WAXSEAL_LEAK_MINUTES")?),
        Err(_) => long_run().then_some(60),
    };
    Ok(minutes.map(Duration::from_mins))
}

/// Waits until only the resident services have tasks, containers, and task directories.
fn only_residents_are_left(cluster: &Cluster, nodes: &[&Waxseal]) -> Result<()> {
    eventually("the round's tasks are gone", SOON, || {
        sleep(POLL_INTERVAL);
        let tasks = nodes[0].engine.get("/tasks")?;
        let count = tasks.as_array().map(Vec::len);
        ensure!(count == Some(RESIDENT_TASKS), "{tasks}");
        let engine = &cluster.swarm.engines[0].engine;
        let containers = engine.get("/containers/json?all=1")?;
        let count = containers.as_array().map(Vec::len);
        ensure!(count == Some(1), "{containers}");
        let tasks = tasks.to_string();
        for path in nodes.iter().flat_map(|node| task_directories(node)) {
            let id = path.file_name().unwrap_or_default().to_string_lossy();
            ensure!(tasks.contains(&*id), "{} is left", path.display());
        }
        Ok(())
    })
}

/// Waits until a daemon holds no more than its baseline.
fn returns_to(baseline: &Held, node: &Waxseal, permanent: &[Ipv4Addr]) -> Result<()> {
    eventually(format!("{} releases everything", name(node)), SOON, || {
        let held = Held::measure(node, permanent)?;
        let mut counts = held.counts().into_iter().zip(baseline.counts());
        ensure!(
            counts.all(|(now, before)| now <= before),
            "it held {baseline:#?}, and now holds {held:#?}"
        );
        Ok(())
    })
}

/// Prints the floors of a long run, or the samples of a short run. Returns the rows that don't
/// level off.
fn report(nodes: &[&Waxseal], series: &[Vec<Usage>]) -> Vec<String> {
    let mut leaks = Vec::new();
    println!("The lowest value in each quarter of a long run, or each sample of a short run:");
    for (node, samples) in nodes.iter().zip(series) {
        // The quarters that are compared begin half of the run apart.
        for metric in metrics(samples.len() as u64 / 2) {
            let values: Vec<u64> = samples.iter().map(metric.value).collect();
            let floors = Floors::from_samples(&values);
            let shown = floors.map_or(values, |floors| floors.0.to_vec());
            let cells = shown
                .iter()
                .map(|amount| format!("{:>9}", amount / metric.unit));
            let (node, cells) = (name(node), cells.collect::<Vec<_>>().concat());
            println!("{node:<9}{:<20}{cells}", metric.name);
            let verdict = floors.zip(metric.tolerance);
            if verdict.is_some_and(|(floors, tolerance)| !floors.levels_off(tolerance)) {
                leaks.push(format!("{node}: {}", metric.name));
            }
        }
    }
    leaks
}

fn metrics(visits: u64) -> [Metric; 10] {
    let metric = |name, value, unit, tolerance| Metric {
        name,
        value,
        unit,
        tolerance,
    };
    let bytes = |name, value, tolerance| metric(name, value, KIB, tolerance);
    let count = |name, value, tolerance| metric(name, value, 1, Some(tolerance));
    let records = visits * BYTES_PER_VISIT;
    [
        bytes(
            "memory (KiB)",
            |usage| usage.memory,
            Some(1024 * KIB + records),
        ),
        count("threads", |usage| usage.threads, 4),
        // The leader has more connections, and any manager can become the leader.
        count("descriptors", |usage| usage.descriptors, 8),
        count("mounts", |usage| usage.held.mounts.len() as u64, 0),
        count("task directories", |usage| usage.held.tasks.len() as u64, 0),
        // A task's previous identity files stay for a while after each renewal.
        count("files", |usage| usage.files, 16),
        bytes("disk (KiB)", |usage| usage.disk, Some(16 * KIB)),
        bytes("state (KiB)", |usage| usage.state, Some(16 * KIB + records)),
        bytes("Raft log (KiB)", |usage| usage.raft, None),
        bytes("audit log (KiB)", |usage| usage.audit, None),
    ]
}

fn name(node: &Waxseal) -> String {
    let name = node.dir().file_name().unwrap_or_default();
    name.display().to_string()
}
