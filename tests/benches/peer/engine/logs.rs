//! Measures `docker service logs` for a container that wrote a million lines. Compares a Waxseal
//! manager in front of a Docker Engine with the same engine version as a stock manager.

use std::{
    fs,
    io::{BufRead, BufReader},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use waxseal_tests::{Cli, Dockerd, Engine, EngineSwarm, Scene, eventually};

use crate::{
    measure::{memory_kib, reset_peak},
    report::{self, Pairs},
};

const LINES: u32 = 1_000_000;
/// Timeout for the container to write all lines.
const WRITE_TIMEOUT: Duration = Duration::from_mins(10);
/// The slow reader's initial pause. It's long enough for a node with blocked heartbeats to lose its
/// session.
const STALL: Duration = Duration::from_secs(20);
/// After that, the slow reader pauses for `PAUSE` after every `LINES_PER_PAUSE` lines.
const PAUSE: Duration = Duration::from_millis(25);
const LINES_PER_PAUSE: u32 = 1_000;

/// One complete read of the log.
struct Run {
    elapsed: Duration,
    /// Sum of the peak memory of the host's daemons.
    peak_kib: u64,
    /// How far that peak exceeded their memory before the read.
    growth_kib: u64,
}

/// Prints time and memory for a fast and a slow reader. Fails if any line is missing.
pub(crate) fn logs(scene: &Scene, rounds: usize) -> Result<()> {
    let hosts = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
    let (daemon, engine) = (&hosts.managers.nodes[0], &hosts.engines[0]);
    let stock = Dockerd::start(scene, "stock", None)?;
    let address = stock.address.to_string();
    let addresses = ["--listen-addr", &address, "--advertise-addr", &address];
    stock
        .docker
        .ok(&[&["swarm", "init"], &addresses[..]].concat())?;
    write_lines(&daemon.docker, &engine.docker)?;
    write_lines(&stock.docker, &stock.docker)?;
    let sides = [
        (&daemon.engine, vec![daemon.pid()?, pid(engine)?]),
        (&stock.engine, vec![pid(&stock)?]),
    ];
    for (reader, is_slow) in [("fast reader", false), ("slow reader", true)] {
        let mut pairs = Pairs::default();
        for round in 0..rounds {
            for side in [round % 2, (round + 1) % 2] {
                let (socket, pids) = &sides[side];
                let run = read(scene, socket, pids, is_slow)?;
                [&mut pairs.ours, &mut pairs.other][side].push(run);
            }
        }
        println!("{reader}, all {LINES} lines in order:");
        report::figure("  time", "s", &pairs, None, |run| run.elapsed.as_secs_f64());
        report::figure(
            "  peak memory",
            "MiB",
            &pairs,
            None,
            |run| mib(run.peak_kib),
        );
        let growth = |runs: &[Run]| report::middle(runs, |run| mib(run.growth_kib));
        let (ours, other) = (growth(&pairs.ours), growth(&pairs.other));
        println!("  growth during a read: waxseal {ours:.1} MiB, stock {other:.1} MiB");
    }
    println!("target: time ratio ≤ 1× for the fast reader; Waxseal's memory includes its engine's");
    Ok(())
}

/// Creates the service and waits for its last line.
fn write_lines(manager: &Cli, engine: &Cli) -> Result<()> {
    let script = format!("busybox seq {LINES}; exec sleep 100000");
    let create =
        "service create -d --no-resolve-image --stop-signal KILL --network host --name chatty";
    let words = create.split(' ').chain(["bb:1", "sh", "-c", &script]);
    manager.ok(&words.collect::<Vec<_>>())?;
    eventually("the container has written all lines", WRITE_TIMEOUT, || {
        let container = engine.ok(&["ps", "-q"])?;
        let last = engine.ok(&["logs", "--tail", "1", &container])?;
        ensure!(last == LINES.to_string(), "the last line is {last}");
        Ok(())
    })
}

/// Reads the log with the Docker CLI and checks every line.
fn read(scene: &Scene, socket: &Engine, pids: &[u32], is_slow: bool) -> Result<Run> {
    let memory = |name| {
        pids.iter()
            .map(|pid| memory_kib(*pid, name))
            .sum::<Result<u64>>()
    };
    pids.iter().try_for_each(|pid| reset_peak(*pid))?;
    let before_kib = memory("VmRSS")?;
    let begin = Instant::now();
    let mut client = Command::new(&scene.machine().docker()?.cli)
        .env(
            "DOCKER_HOST",
            format!("unix://{}", socket.socket().display()),
        )
        .args(["service", "logs", "--raw", "chatty"])
        .stdout(Stdio::piped())
        .spawn()?;
    let output = BufReader::new(client.stdout.take().context("no output")?);
    if is_slow {
        thread::sleep(STALL);
    }
    let mut count = 0;
    for line in output.lines() {
        let line = line?;
        count += 1;
        ensure!(line.parse() == Ok(count), "line {count} is {line}");
        if is_slow && count % LINES_PER_PAUSE == 0 {
            thread::sleep(PAUSE);
        }
    }
    let status = client.wait()?;
    ensure!(
        status.success() && count == LINES,
        "{count} lines, {status}"
    );
    let peak_kib = memory("VmHWM")?;
    Ok(Run {
        elapsed: begin.elapsed(),
        peak_kib,
        growth_kib: peak_kib.saturating_sub(before_kib),
    })
}

fn pid(engine: &Dockerd) -> Result<u32> {
    Ok(fs::read_to_string(engine.dir().join("pid"))?
        .trim()
        .parse()?)
}

fn mib(kib: u64) -> f64 {
    kib as f64 / 1024.0
}
