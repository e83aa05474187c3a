//! Measures the overhead of reaching the host's Docker Engine through the Waxseal socket instead of
//! its own, and the daemon's idle cost for providing that.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, Read, Write},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::json;
use waxseal_tests::{Cli, DaemonOptions, Engine, EngineSwarm, Scene, Waxseal};

use crate::{
    clients::{http, relay},
    measure::{cpu, median, memory_kib, reset_peak},
    one_manager::secrets::Gets,
    report::{self, Pairs},
};

/// Number of random bytes in the image that is loaded and saved.
const IMAGE_BYTES: u64 = 1 << 30;
/// The name of that image.
const IMAGE: &str = "large:1";
/// Target for the transfer time as a multiple of the direct time, which is 90% of the throughput.
const TRANSFER_TARGET: f64 = 1.11;
/// Number of small requests per socket, and the number sent before switching sockets.
const REQUESTS: usize = 2_000;
const TURN: usize = 100;
/// Number of times per round to exec `true` through each socket. The times vary by milliseconds.
const EXECS: usize = 300;
/// Target for the latency added to a small request or an `exec`, in ms.
const DELAY_TARGET: f64 = 0.3;
/// Target for the latency of a ping, in ms.
const PING_TARGET: f64 = 0.5;
/// Time for activity to settle after startup.
const SETTLE: Duration = Duration::from_secs(10);
/// Duration of the idle measurement.
const IDLE: Duration = Duration::from_secs(30);

/// Runs all measurements with an engine behind a cluster's only manager.
pub(crate) fn one_socket(scene: &Scene, rounds: usize) -> Result<()> {
    let hosts = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
    let (daemon, engine) = (&hosts.managers.nodes[0], &hosts.engines[0]);
    at_rest(scene, daemon)?;
    let sockets = [&daemon.engine, &engine.engine];
    small_requests(sockets)?;
    pings(&daemon.engine, "the engine runs")?;
    engine.signal(Signal::STOP)?;
    let hung = pings(&daemon.engine, "the engine hangs");
    engine.signal(Signal::CONT)?;
    hung?;
    start_container(&engine.docker)?;
    execs(scene, sockets, rounds)?;
    engine.docker.ok(&["rm", "-f", "rests"])?;
    transfers(scene, sockets, daemon.pid()?, rounds)
}

/// Measures how fast the Docker CLI gets the output of `exec` through each socket.
pub(crate) fn exec_output(scene: &Scene, rounds: usize) -> Result<()> {
    let hosts = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
    let sockets = [&hosts.managers.nodes[0].engine, &hosts.engines[0].engine];
    start_container(&hosts.engines[0].docker)?;
    let docker = &scene.machine().docker()?.cli;
    let words = Vec::from_iter(
        "exec rests busybox dd if=/dev/zero bs=1M count=1024 status=none".split(' '),
    );
    let mut times = Pairs::of(["one socket", "the engine's"]);
    for round in 0..rounds {
        for side in [round % 2, (round + 1) % 2] {
            let runs = [&mut times.ours, &mut times.other];
            runs[side].push(timed(&mut client(docker, sockets[side], &words))?);
        }
    }
    let title = "docker exec with 1 GiB of output";
    report::figure(title, "ms", &times, None, |took| report::millis(*took));
    println!("target: ratio ≤ 1.05×\n");
    hosts.engines[0].docker.ok(&["rm", "-f", "rests"]).map(drop)
}

fn start_container(docker: &Cli) -> Result<()> {
    let words = "run -d --name rests --network host bb:1 sleep 100000";
    docker.ok(&Vec::from_iter(words.split(' '))).map(drop)
}

/// Compares the idle daemon with a daemon that has no engine.
fn at_rest(scene: &Scene, daemon: &Waxseal) -> Result<()> {
    let options = DaemonOptions {
        quiet: true,
        ..DaemonOptions::default()
    };
    let plain = Waxseal::start(scene, "plain", &options)?;
    plain.init(&[])?;
    std::thread::sleep(SETTLE);
    let pids = [daemon.pid()?, plain.pid()?];
    let before = [cpu(pids[0])?, cpu(pids[1])?];
    std::thread::sleep(IDLE);
    for (index, name) in ["with an engine", "without"].into_iter().enumerate() {
        let used = cpu(pids[index])?.saturating_sub(before[index]);
        println!(
            "idle {name}: {:.1} MiB, processor {:.2} %",
            memory_kib(pids[index], "VmRSS")? as f64 / 1024.0,
            100.0 * used.as_secs_f64() / IDLE.as_secs_f64()
        );
    }
    println!("target: 3 MiB more, no more processor time\n");
    Ok(())
}

fn small_requests(sockets: [&Engine; 2]) -> Result<()> {
    let mut latencies = [Vec::new(), Vec::new()];
    for _ in 0..REQUESTS / TURN {
        for (socket, latencies) in sockets.iter().zip(&mut latencies) {
            let requests = Gets::of(["/containers/json".to_owned()].into_iter());
            latencies.extend(http::run(socket.socket(), 1, TURN, requests)?);
        }
    }
    delay("GET /containers/json", latencies);
    Ok(())
}

fn pings(socket: &Engine, state: &str) -> Result<()> {
    let requests = Gets::of(["/_ping".to_owned()].into_iter());
    let mut latencies = http::run(socket.socket(), 1, REQUESTS, requests)?;
    latencies.sort_unstable();
    println!(
        "ping while {state}: p50 {:.3} ms, p99 {:.3} ms, target ≤ {PING_TARGET} ms",
        report::millis(median(&latencies)),
        report::millis(latencies[latencies.len() * 99 / 100]),
    );
    Ok(())
}

/// Measures `exec` through both sockets and through a bare relay, which shows the cost of any
/// intermediate process.
fn execs(scene: &Scene, [daemon, engine]: [&Engine; 2], rounds: usize) -> Result<()> {
    let relay = Engine::new(&scene.dir().join("relay"));
    relay::start(relay.socket(), engine.socket(), 2 * rounds * EXECS)?;
    let sockets = [daemon, &relay, engine];
    let mut times: [(Vec<_>, Vec<_>); 3] = Default::default();
    for turn in 0..rounds * EXECS {
        // Cycle through all six orders, because each run leaves work behind for the next.
        let step = 1 + turn / 3 % 2;
        for index in [0, 1, 2].map(|place| (turn + place * step) % 3) {
            let (whole, running) = exec(sockets[index])?;
            times[index].0.push(whole);
            times[index].1.push(whole - running);
        }
    }
    let [daemon, relay, engine] = times;
    for (title, times) in [("exec true", daemon), ("through a bare relay", relay)] {
        delay(title, [times.0, engine.0.clone()]);
        delay(
            "  its five requests, without the wait for the process",
            [times.1, engine.1.clone()],
        );
    }
    Ok(())
}

/// Sends the requests for `docker exec rests true` on two connections, as the CLI does. Returns the
/// total time, and the part of it during which the engine ran the process.
fn exec(socket: &Engine) -> Result<(Duration, Duration)> {
    let begin = Instant::now();
    let mut api = socket.connect()?;
    api.call("HEAD", "/_ping", None)?.expect(200)?;
    api.call("GET", "/containers/rests/json", None)?
        .expect(200)?;
    let asked = json!({ "AttachStdout": true, "Cmd": ["true"] });
    let made = api.call("POST", "/containers/rests/exec", Some(&asked))?;
    let made = made.expect(201)?.json()?;
    let id = made["Id"].as_str().context("no id")?;
    let start = format!(
        "POST /exec/{id}/start HTTP/1.1\r\nHost: d\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\
         Content-Type: application/json\r\nContent-Length: 2\r\n\r\n{{}}"
    );
    let mut stream = BufReader::new(UnixStream::connect(socket.socket())?);
    stream.get_mut().write_all(start.as_bytes())?;
    let mut head = String::new();
    while stream.read_line(&mut head)? > "\r\n".len() {}
    ensure!(head.starts_with("HTTP/1.1 101"), "{head}");
    let started = Instant::now();
    io::copy(&mut stream, &mut io::sink())?;
    let running = started.elapsed();
    api.call("GET", &format!("/exec/{id}/json"), None)?
        .expect(200)?;
    Ok((begin.elapsed(), running))
}

/// Prints how much slower the first socket is than the second, as the median over all pairs.
fn delay(title: &str, latencies: [Vec<Duration>; 2]) {
    let pairs = latencies[0].iter().zip(&latencies[1]);
    let mut more: Vec<f64> = pairs
        .map(|(through, direct)| report::millis(*through) - report::millis(*direct))
        .collect();
    more.sort_unstable_by(f64::total_cmp);
    // The 95% confidence interval of a median extends √n ranks to each side.
    let (middle, reach) = (more.len() / 2, more.len().isqrt());
    let [through, direct] = latencies.map(|mut latencies| {
        latencies.sort_unstable();
        report::millis(median(&latencies))
    });
    println!(
        "{title}: p50 {through:.3} ms, the engine itself {direct:.3} ms, {:+.3} ms ({:+.3}..{:+.3}), target ≤ {DELAY_TARGET} ms",
        more[middle],
        more[middle - reach],
        more[middle + reach]
    );
}

/// Measures `docker load` and `docker save` of a large image through each socket in turn.
fn transfers(scene: &Scene, sockets: [&Engine; 2], daemon: u32, rounds: usize) -> Result<()> {
    let docker = &scene.machine().docker()?.cli;
    let file = make_image(scene, docker, sockets[1])?;
    let mut saves = Pairs::of(["one socket", "the engine's"]);
    let mut loads = Pairs::of(["one socket", "the engine's"]);
    let before = memory_kib(daemon, "VmRSS")?;
    reset_peak(daemon)?;
    for round in 0..rounds {
        for index in [round % 2, (round + 1) % 2] {
            let socket = sockets[index];
            let save = timed(&mut client(docker, socket, &["save", IMAGE]))?;
            client(docker, sockets[1], &["rmi", IMAGE]).status()?;
            let mut load = client(docker, socket, &["load"]);
            let load = timed(load.stdin(File::open(&file)?))?;
            eprintln!("  {index}: save {save:.2?}, load {load:.2?}");
            let [saves, loads] = match index {
                0 => [&mut saves.ours, &mut loads.ours],
                _ => [&mut saves.other, &mut loads.other],
            };
            saves.push(save);
            loads.push(load);
        }
    }
    let more = memory_kib(daemon, "VmHWM")?.saturating_sub(before);
    for (title, pairs) in [("docker save", &saves), ("docker load", &loads)] {
        report::figure(title, "ms", pairs, None, |took| report::millis(*took));
    }
    println!(
        "target of both: ratio ≤ {TRANSFER_TARGET}×; image of {} MiB, the daemon's memory grew by {:.1} MiB\n",
        IMAGE_BYTES >> 20,
        more as f64 / 1024.0
    );
    fs::remove_file(file)?;
    Ok(())
}

/// Builds the image and saves it to a file.
fn make_image(scene: &Scene, docker: &Path, socket: &Engine) -> Result<PathBuf> {
    let root = scene.dir().join("large");
    fs::create_dir(&root)?;
    let mut random = File::open("/dev/urandom")?.take(IMAGE_BYTES);
    io::copy(&mut random, &mut File::create(root.join("random"))?)?;
    let mut tar = Command::new("tar")
        .arg("-C")
        .arg(&root)
        .args(["-c", "random"])
        .stdout(Stdio::piped())
        .spawn()?;
    let content = tar.stdout.take().context("no output")?;
    timed(client(docker, socket, &["import", "-", IMAGE]).stdin(content))?;
    ensure!(tar.wait()?.success(), "tar failed");
    fs::remove_dir_all(root)?;
    let file = scene.dir().join("large.tar");
    timed(client(docker, socket, &["save", IMAGE]).stdout(File::create(&file)?))?;
    Ok(file)
}

/// Returns a Docker CLI command for this socket, with its output discarded.
fn client(docker: &Path, socket: &Engine, words: &[&str]) -> Command {
    let mut command = Command::new(docker);
    command
        .env(
            "DOCKER_HOST",
            format!("unix://{}", socket.socket().display()),
        )
        .args(words)
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    command
}

fn timed(command: &mut Command) -> Result<Duration> {
    // Flush the previous run's writes, so that they don't slow down this run.
    rustix::fs::sync();
    let begin = Instant::now();
    let status = command.status()?;
    ensure!(status.success(), "{command:?} failed");
    Ok(begin.elapsed())
}
