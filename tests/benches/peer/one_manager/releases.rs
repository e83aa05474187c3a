//! Compares the current build with earlier releases and with a stock manager.

use std::{env, thread::sleep, time::Duration};

use anyhow::{Result, bail};
use waxseal_tests::{Scene, eventually};

use super::{joins, secrets};
use crate::{
    fleet,
    measure::{memory_kib, size, wakeups},
    report::Comparison,
    servers::server::{Program, Server},
};

/// The programs that the current build is compared with, unless `WAXSEAL_BASELINES` is set.
const BASELINES: &str = "b1ebaf7,stock";
/// Number of 1 KiB secrets for measuring memory, unless `WAXSEAL_MEMORY_SECRETS` is set.
const SECRETS: usize = 10_000;
/// Time for a new cluster to become idle, and the time during which its wakeups are counted.
const SETTLE: Duration = Duration::from_secs(3);
const IDLE_SPAN: Duration = Duration::from_secs(5);
/// Timeout for a restarted manager to serve its secrets.
const PATIENCE: Duration = Duration::from_mins(2);

/// The readings that [`footprint`] returns.
const READINGS: [&str; 5] = [
    "after the writes",
    "after the writes, without mapped files",
    "peak during the writes",
    "after a restart",
    "peak during the restart",
];

/// Runs the part `releases-{name}`.
pub(crate) fn compare(scene: &Scene, name: &str, rounds: usize) -> Result<()> {
    let programs = programs(scene)?;
    // A stock manager takes minutes to rotate the root of 1,000 nodes.
    let mut builds = programs.clone();
    builds.retain(|program| *program != Program::Stock);
    match name {
        "single" => secrets::SINGLE.compare(scene, &programs, rounds),
        "concurrent" => secrets::CONCURRENT.compare(scene, &programs, rounds),
        "large" => secrets::LARGE.compare(scene, &programs, rounds),
        "joins" => joins::compare(scene, &programs, rounds, joins::CONCURRENT),
        "joins-classical" => joins::compare_classical(scene, &programs, rounds),
        "rotation" => fleet::rotation_cpu(scene, &builds, rounds),
        "memory" => memory(scene, &programs, rounds),
        "idle" => idle(scene, &programs, rounds),
        "reads" => reads(scene, &programs, rounds),
        "fanout" => fleet::fanout(scene, &programs, rounds),
        other => bail!("no part is called releases-{other}"),
    }
}

/// Returns the current build and the selected baselines. Fails if one of them isn't installed.
fn programs(scene: &Scene) -> Result<Vec<Program>> {
    let selected = env::var("WAXSEAL_BASELINES").map_or(BASELINES, |names| names.leak());
    let mut programs = vec![Program::Current];
    for name in selected.split_terminator(',') {
        let program = match name {
            "stock" => Program::Stock,
            commit => Program::Release(commit),
        };
        program.path(scene)?;
        programs.push(program);
    }
    Ok(programs)
}

fn idle(scene: &Scene, programs: &[Program], rounds: usize) -> Result<()> {
    let runs = Comparison::run(programs, rounds, |program| {
        Server::with_fresh(scene, program, |server| {
            sleep(SETTLE);
            let before = wakeups(server.pid()?)?;
            sleep(IDLE_SPAN);
            let after = wakeups(server.pid()?)?.into_iter();
            let added = after.map(|(thread, count)| count - before.get(&thread).unwrap_or(&0));
            Ok(added.sum::<u64>() as f64 / IDLE_SPAN.as_secs_f64())
        })
    })?;
    runs.costs("wakeups of an idle manager", "per s", None, |rate| *rate);
    Ok(())
}

fn reads(scene: &Scene, programs: &[Program], rounds: usize) -> Result<()> {
    let runs = Comparison::run(programs, rounds, |program| {
        Server::with_fresh(scene, program, |server| {
            secrets::fill(server, secrets::LISTED)?;
            Ok((
                secrets::list(server, "/secrets")?,
                secrets::inspect(server)?,
            ))
        })
    })?;
    let title = format!("{} secrets listed", secrets::LISTED);
    runs.map(|run| run.0.clone()).rates(&title, None);
    runs.map(|run| run.1.clone())
        .rates("secrets inspected, 64 connections", None);
    Ok(())
}

fn memory(scene: &Scene, builds: &[Program], rounds: usize) -> Result<()> {
    let count = size("WAXSEAL_MEMORY_SECRETS", SECRETS)?;
    let runs = Comparison::run(builds, rounds, |build| {
        Server::with_fresh(scene, build, |server| footprint(server, count))
    })?;
    for (index, reading) in READINGS.into_iter().enumerate() {
        let title = format!("resident memory with {count} secrets of 1 KiB, {reading}");
        runs.costs(&title, "MiB", None, |kib| kib[index] as f64 / 1024.0);
    }
    Ok(())
}

/// Creates `count` secrets, restarts the server, and returns the [`READINGS`] in KiB.
fn footprint(server: &mut Server, count: usize) -> Result<[u64; 5]> {
    let read = |pid| -> Result<_> {
        // The daemon returns freed memory to the system every 10 seconds.
        sleep(Duration::from_secs(12));
        Ok((memory_kib(pid, "VmRSS")?, memory_kib(pid, "VmHWM")?))
    };
    secrets::fill(server, count)?;
    let (written, write_peak) = read(server.pid()?)?;
    let anonymous = memory_kib(server.pid()?, "RssAnon")?;
    server.stop()?;
    server.launch()?;
    // Inspect only one secret, because listing them all would add to the memory.
    let last = format!("/secrets/bench-{:010}", count - 1);
    eventually("the last secret is served", PATIENCE, || {
        server.engine.get(&last)
    })?;
    let (restarted, restart_peak) = read(server.pid()?)?;
    Ok([written, anonymous, write_peak, restarted, restart_peak])
}
