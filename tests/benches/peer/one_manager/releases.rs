//! Compares the current build with earlier releases and with a stock manager.

use std::{env, thread::sleep, time::Duration};

use anyhow::{Context, Result, bail};
use waxseal_tests::{Scene, eventually};

use super::{joins, secrets};
use crate::{
    fleet,
    measure::{memory_kib, size},
    report::Comparison,
    servers::server::{Program, Server},
};

/// The programs that the current build is compared with, unless `WAXSEAL_BASELINES` selects fewer.
const BASELINES: [Program; 3] = [
    Program::Release("62ec03a"),
    Program::Release("f5ee72f"),
    Program::Stock,
];
/// Number of 1 KiB secrets for measuring memory, unless `WAXSEAL_MEMORY_SECRETS` is set.
const SECRETS: usize = 100_000;
/// Timeout for a restarted manager to serve its secrets.
const PATIENCE: Duration = Duration::from_secs(120);

/// The readings that [`footprint`] returns.
const READINGS: [&str; 4] = [
    "after the writes (target ≤ 160 MiB)",
    "peak during the writes",
    "after a restart",
    "peak during the restart",
];

/// Runs the part `releases-{name}`.
pub(crate) fn compare(scene: &Scene, name: &str, rounds: usize) -> Result<()> {
    let programs = programs(scene)?;
    // A stock manager takes minutes to rotate the root of 1,000 nodes, and the memory target
    // applies only to Waxseal.
    let mut builds = programs.clone();
    builds.retain(|program| *program != Program::Stock);
    match name {
        "single" => secrets::SINGLE.compare(scene, &programs, rounds),
        "concurrent" => secrets::CONCURRENT.compare(scene, &programs, rounds),
        "large" => secrets::LARGE.compare(scene, &programs, rounds),
        "joins" => joins::compare(scene, &programs, rounds, joins::CONCURRENT),
        "rotation" => fleet::rotation_cpu(scene, &builds, rounds),
        "memory" => memory(scene, &builds, rounds),
        other => bail!("no part is called releases-{other}"),
    }
}

/// Returns the current build and the selected baselines. Fails if one of them isn't installed.
fn programs(scene: &Scene) -> Result<Vec<Program>> {
    let all = BASELINES.map(|baseline| baseline.to_string()).join(",");
    let selected = env::var("WAXSEAL_BASELINES").unwrap_or_else(|_| all.clone());
    let mut programs = vec![Program::Current];
    for name in selected.split_terminator(',') {
        let program = BASELINES.into_iter().find(|one| one.to_string() == name);
        let program = program
            .with_context(|| format!("WAXSEAL_BASELINES contains {name}; choose from {all}"))?;
        program.path(scene)?;
        programs.push(program);
    }
    Ok(programs)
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
fn footprint(server: &mut Server, count: usize) -> Result<[u64; 4]> {
    let read = |pid| -> Result<_> {
        // The daemon returns freed memory to the system every 10 seconds.
        sleep(Duration::from_secs(12));
        Ok((memory_kib(pid, "VmRSS")?, memory_kib(pid, "VmHWM")?))
    };
    secrets::fill(server, count)?;
    let (written, write_peak) = read(server.pid()?)?;
    server.stop()?;
    server.launch()?;
    // Inspect only one secret, because listing them all would add to the memory.
    let last = format!("/secrets/bench-{:010}", count - 1);
    eventually("the last secret is served", PATIENCE, || {
        server.engine.get(&last)
    })?;
    let (restarted, restart_peak) = read(server.pid()?)?;
    Ok([written, write_peak, restarted, restart_peak])
}
