//! Measures backups of a manager with many secrets, and their effect on writes. Docker has no
//! equivalent.

use std::{
    fs,
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use waxseal_tests::{Scene, run};

use crate::{
    clients::http,
    measure::{Measured, measure, memory_kib},
    one_manager::secrets::{Creations, fill},
    report::{self, Pairs, middle},
    servers::server::{Server, Side},
};

/// Number of 1 KiB secrets in the cluster.
const SECRETS: usize = 100_000;
/// Number of measured writes, and the number of connections that send them.
const WRITES: usize = 8_000;
const CONNECTIONS: usize = 16;
/// Timeout for writing a backup.
const LIMIT: Duration = Duration::from_mins(2);
/// The public key that backups are encrypted to.
const RECIPIENT: &str = "age1zvkyg2lqzraa2lnjvqej32nkuu0ues2s82hzrye869xeexvn73equnujwj";

pub(crate) fn backup(scene: &Scene, rounds: usize) -> Result<()> {
    let server = Server::start(scene, Side::Ours, "backup", false)?;
    fill(&server, SECRETS)?;
    // 1. Measure the time and memory of a single backup.
    let (mut times, mut memory) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        let before = memory_kib(server.pid()?, "VmRSS")?;
        let measured = measure(&[&server], || Ok(vec![write(scene, &server)?]))?;
        times.push(measured.elapsed);
        memory.push(measured.peak_kib.saturating_sub(before));
    }
    report::times(&format!("backup of {SECRETS} secrets"), &times);
    println!(
        "memory for it, above the idle manager: {:.0} MiB, target < 32 MiB",
        middle(&memory, |kib| *kib as f64 / 1024.0)
    );
    // 2. Measure writes with and without backups running continuously.
    let mut pairs = Pairs::of(["backups", "none"]);
    for round in 0..rounds {
        let first = SECRETS + 2 * round * WRITES;
        pairs.other.push(writes(&server, first)?);
        let over = AtomicBool::new(false);
        let during = std::thread::scope(|scope| {
            let backups = scope.spawn(|| {
                while !over.load(Ordering::Relaxed) {
                    write(scene, &server)?;
                }
                Ok::<_, anyhow::Error>(())
            });
            let during = writes(&server, first + WRITES);
            over.store(true, Ordering::Relaxed);
            backups.join().ok().context("a backup panicked")??;
            during
        });
        pairs.ours.push(during?);
    }
    report::rates("secrets created, 16 connections", &pairs, Some(0.8));
    Ok(())
}

fn writes(server: &Server, first: usize) -> Result<Measured> {
    let creations = Creations::from(first)?;
    measure(&[server], || {
        http::run(server.engine.socket(), CONNECTIONS, WRITES, creations)
    })
}

/// Writes one backup to disk, and returns how long that took.
fn write(scene: &Scene, server: &Server) -> Result<Duration> {
    let path = scene.dir().join("backup");
    let mut create = Command::new(&scene.machine().waxseal);
    create.arg("-H");
    create.arg(format!("unix://{}", server.engine.socket().display()));
    create
        .args(["backup", "create", "--recipient", RECIPIENT])
        .arg(&path);
    let begin = Instant::now();
    let said = run(&mut create, LIMIT)?;
    ensure!(said.code == 0, "{}", said.err());
    let took = begin.elapsed();
    fs::remove_file(path)?;
    Ok(took)
}
