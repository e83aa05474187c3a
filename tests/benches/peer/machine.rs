//! Describes the machine properties that affect the results.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use waxseal_tests::Scene;

use crate::{
    clients::http,
    measure::{measure, median},
    one_manager::secrets::Gets,
    report::{Comparison, millis},
    servers::server::{Program, Server},
};

/// Number of synced writes to time.
const SYNCS: usize = 200;
/// Roughly the size of a sealed record with a 1 KiB secret.
const RECORD_BYTES: usize = 1536;
/// Roughly the size of 64 sealed records with 100 KiB secrets.
const BATCH_BYTES: usize = 6 << 20;
/// Number of synced batches to time.
const BATCHES: usize = 32;
/// Number of pings per run.
const PINGS: usize = 20_000;

/// Prints the CPUs, kernel, file system, and sync latency.
pub(crate) fn describe(dir: &Path) -> Result<()> {
    let cpus = fs::read_to_string("/proc/cpuinfo")?;
    let model = cpus.lines().find(|line| line.starts_with("model name"));
    let model = model
        .and_then(|line| line.split(": ").nth(1))
        .unwrap_or("processor");
    let cores = std::thread::available_parallelism()?;
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease")?;
    println!(
        "{cores} × {model}, Linux {}, {}, load before {}",
        kernel.trim(),
        file_system(dir)?,
        load()?,
    );
    let syncs = sync_times(dir, RECORD_BYTES, SYNCS, true)?;
    println!(
        "write and fdatasync of {RECORD_BYTES} bytes: p50 {:.2} ms, p99 {:.2} ms\n",
        median(&syncs).as_secs_f64() * 1e3,
        syncs[SYNCS * 99 / 100].as_secs_f64() * 1e3,
    );
    Ok(())
}

/// Measures what limits a write on this machine: the disk, and the cheapest request.
pub(crate) fn floor(scene: &Scene, rounds: usize) -> Result<()> {
    for (bytes, count) in [(RECORD_BYTES, SYNCS * 10), (BATCH_BYTES, BATCHES)] {
        for (method, is_prefilled) in [("append", false), ("overwrite", true)] {
            let times = sync_times(scene.dir(), bytes, count, is_prefilled)?;
            let rate = count as f64 / times.iter().sum::<Duration>().as_secs_f64();
            println!(
                "{method:9} and fdatasync of {:6.1} KiB: p50 {:.3} ms, p99 {:.3} ms, {rate:.0} per \
                 s, {:.1} MiB per s",
                bytes as f64 / 1024.0,
                millis(median(&times)),
                millis(times[count * 99 / 100]),
                rate * bytes as f64 / f64::from(1 << 20),
            );
        }
    }
    let server = Server::start(scene, Program::Current, "floor", false)?;
    for connections in [1, 64] {
        let runs = Comparison::run(&[server.program], rounds, |_| {
            let pings = Gets::of(std::iter::once("/_ping".to_owned()));
            measure(&[&server], || {
                http::run(server.engine.socket(), connections, PINGS, pings)
            })
        })?;
        runs.rates(&format!("GET /_ping, {connections} connections"), None);
        if connections == 1 {
            runs.costs("round trip, p50", "µs", None, |run| {
                millis(run.percentile(50)) * 1e3
            });
        }
    }
    Ok(())
}

/// Returns the one-minute load average.
pub(crate) fn load() -> Result<String> {
    let load = fs::read_to_string("/proc/loadavg")?;
    Ok(load.split(' ').next().unwrap_or_default().to_owned())
}

fn file_system(dir: &Path) -> Result<String> {
    let table = fs::read_to_string("/proc/self/mounts")?;
    let mounted = table.lines().filter_map(|line| {
        let mut words = line.split(' ').skip(1);
        Some((words.next()?, words.next()?))
    });
    mounted
        .filter(|(point, _)| dir.starts_with(point))
        .max_by_key(|(point, _)| point.len())
        .map(|(_, kind)| kind.to_owned())
        .context("the scratch directory is on no file system")
}

/// Times `count` sequential writes that are each synced, and returns the sorted times. If the file
/// is filled first, a sync doesn't have to record new blocks or a new length.
fn sync_times(dir: &Path, bytes: usize, count: usize, is_prefilled: bool) -> Result<Vec<Duration>> {
    let path = dir.join("syncs");
    let file = File::create(&path)?;
    let record = vec![7; bytes];
    let offsets = (0..count).map(|number| (number * bytes) as u64);
    if is_prefilled {
        for offset in offsets.clone() {
            file.write_all_at(&record, offset)?;
        }
    }
    file.sync_all()?;
    let mut times = Vec::with_capacity(count);
    for offset in offsets {
        let begin = Instant::now();
        file.write_all_at(&record, offset)?;
        file.sync_data()?;
        times.push(begin.elapsed());
    }
    times.sort_unstable();
    fs::remove_file(path)?;
    Ok(times)
}
