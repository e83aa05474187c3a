//! Measures the startup time, unlock time, and memory of a locked manager with many secrets.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use waxseal_tests::{ApiResponse, Scene};

use crate::{
    measure::memory_kib,
    one_manager::secrets::fill,
    report::{self, Pairs},
    servers::server::{Server, Side, order},
};

/// Number of 1 KiB secrets in the cluster.
pub(crate) const SECRETS: usize = 10_000;
/// Timeout for the list to become available.
const PATIENCE: Duration = Duration::from_secs(60);
/// Pause between attempts.
const PAUSE: Duration = Duration::from_millis(1);
/// Pause between the list and the memory reading, so that temporary allocations are released.
pub(crate) const SETTLE: Duration = Duration::from_secs(2);

/// Measurements from one start of a locked manager.
struct Start {
    /// Time from process start until the manager reports that it is locked.
    locked: Duration,
    /// Time from the unlock call until the list of all secrets has arrived.
    listed: Duration,
    /// The process's resident memory shortly afterward.
    rss_kib: u64,
    /// The process's peak memory.
    peak_kib: u64,
}

/// Repeatedly starts each side on the same data, unlocks it, and lists the secrets.
pub(crate) fn unlock(scene: &Scene, rounds: usize) -> Result<()> {
    let mut ours = Server::start(scene, Side::Ours, "unlock", true)?;
    let mut stock = Server::start(scene, Side::Stock, "unlock", true)?;
    for server in [&ours, &stock] {
        fill(server, SECRETS)?;
        let pid = server.pid()?;
        println!(
            "{} with {SECRETS} secrets just created: {:.0} MiB, peak {:.0} MiB",
            server.program,
            memory_kib(pid, "VmRSS")? as f64 / 1024.0,
            memory_kib(pid, "VmHWM")? as f64 / 1024.0,
        );
    }
    let keys = [ours.unlock_key()?, stock.unlock_key()?];
    let mut pairs = Pairs::default();
    for round in 0..rounds {
        for side in order(round) {
            match side {
                Side::Ours => pairs.ours.push(start(&mut ours, &keys[0])?),
                Side::Stock => pairs.other.push(start(&mut stock, &keys[1])?),
            }
        }
    }
    let millis = |duration: Duration| duration.as_secs_f64() * 1e3;
    let mib = |kib: u64| kib as f64 / 1024.0;
    report::figure("process start to locked", "ms", &pairs, None, |start| {
        millis(start.locked)
    });
    let title = format!("unlock to first list of {SECRETS} secrets");
    report::figure(&title, "ms", &pairs, Some(200.0), |start| {
        millis(start.listed)
    });
    let title = format!("memory with {SECRETS} secrets (VmRSS)");
    report::figure(
        &title,
        "MiB",
        &pairs,
        Some(60.0),
        |start| mib(start.rss_kib),
    );
    let title = format!("peak memory with {SECRETS} secrets (VmHWM)");
    report::figure(&title, "MiB", &pairs, None, |start| mib(start.peak_kib));
    Ok(())
}

fn start(server: &mut Server, key: &str) -> Result<Start> {
    server.stop()?;
    let begin = Instant::now();
    server.lock_up()?;
    let locked = begin.elapsed();
    let begin = Instant::now();
    server.unlock(key)?;
    let list = first_list(server)?;
    let listed = begin.elapsed();
    count(&list)?;
    std::thread::sleep(SETTLE);
    let pid = server.pid()?;
    Ok(Start {
        locked,
        listed,
        rss_kib: memory_kib(pid, "VmRSS")?,
        peak_kib: memory_kib(pid, "VmHWM")?,
    })
}

/// Requests the list of secrets until the request succeeds.
pub(crate) fn first_list(server: &Server) -> Result<ApiResponse> {
    let begin = Instant::now();
    loop {
        let response = server.engine.call("GET", "/secrets", None)?;
        match response.status.as_u16() {
            200 => return Ok(response),
            // The manager hasn't caught up yet. Docker returns 500 while there is no leader.
            500 | 503 if begin.elapsed() < PATIENCE => std::thread::sleep(PAUSE),
            other => bail!("the list was answered with {other}"),
        }
    }
}

/// Checks that the list contains all secrets.
pub(crate) fn count(list: &ApiResponse) -> Result<()> {
    let list = list.json()?;
    let found = list.as_array().context("not a list")?.len();
    ensure!(found == SECRETS, "{found} secrets are there");
    Ok(())
}
