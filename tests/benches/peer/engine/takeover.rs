//! Measures importing a large stock swarm, and the API outage of a live takeover.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use waxseal_tests::{Engine, Move, Scene, StockSwarm, eventually, scenario};

use crate::{
    clients::http,
    measure::memory_kib,
    one_manager::secrets::Creations,
    report::{self, middle},
};

const SERVICES: usize = 1_000;
/// Number of tasks of each service. No node meets their constraint, so they stay pending.
const REPLICAS: usize = 10;
/// Number of 1 KiB secrets.
const SECRETS: usize = 10_000;
/// Timeout for the stock manager to create the tasks, and for one import.
const LIMIT: Duration = Duration::from_mins(10);
/// How long a restarted manager runs before its usual memory is read.
const IDLE: Duration = Duration::from_secs(5);

/// The time and memory of one import.
struct Import {
    elapsed: Duration,
    cli_peak_kib: u64,
    daemon_peak_kib: u64,
    /// The daemon's memory after a restart with the imported state.
    usual_kib: u64,
}

pub(crate) fn takeover(rounds: usize) -> Result<()> {
    println!(
        "{SERVICES} services, {} tasks, and {SECRETS} secrets",
        SERVICES * REPLICAS
    );
    for managers in [1, 3] {
        // Each swarm needs its own directory, because its hosts have fixed names.
        scenario("bench-takeover", |scene| {
            let mut swarm = StockSwarm::start(scene, managers, 0, false)?;
            fill(swarm.api(0))?;
            if managers == 1 {
                swarm.engines[0].stop()?;
                let imports = (0..rounds).map(|round| import(scene, &swarm, round));
                report_imports(&imports.collect::<Result<Vec<_>>>()?);
                swarm.engines[0].up()?;
            }
            outages(&mut swarm, rounds)
        })?;
    }
    Ok(())
}

fn fill(api: &Engine) -> Result<()> {
    http::run(api.socket(), 16, SECRETS, Creations::from(0)?)?;
    let services = Creations::of("/services/create", 0, |name| {
        format!(
            r#"{{"Name":"{name}","TaskTemplate":{{"ContainerSpec":{{"Image":"bb:1"}},"Placement":{{"Constraints":["node.labels.absent==true"]}}}},"Mode":{{"Replicated":{{"Replicas":{REPLICAS}}}}}}}"#
        )
    })?;
    http::run(api.socket(), 4, SERVICES, services)?;
    eventually("all tasks are pending", LIMIT, || {
        sleep(Duration::from_secs(1));
        let tasks = api.get("/tasks")?;
        let tasks = tasks.as_array().context("not a list")?.iter();
        let pending = tasks.filter(|task| task["Status"]["State"] == "pending");
        let pending = pending.count();
        ensure!(pending == SERVICES * REPLICAS, "{pending} are pending");
        Ok(())
    })
}

/// Imports the stopped manager's directory into a new daemon.
fn import(scene: &Scene, swarm: &StockSwarm, round: usize) -> Result<Import> {
    let mut daemon = swarm.start_daemon(scene, &format!("import{round}"), 0)?;
    let path = swarm.state_dir(0).display().to_string();
    let words = ["takeover", "import", "--yes", &path];
    let begin = Instant::now();
    let mut command = daemon
        .cli
        .start(&words, &[], &daemon.dir().join("import.log"))?;
    let mut cli_peak_kib = 0;
    let status = loop {
        // The kernel keeps the peak only while the process runs, so use the last reading.
        cli_peak_kib = memory_kib(command.pid(), "VmHWM").unwrap_or(cli_peak_kib);
        if let Some(status) = command.ended()? {
            break status;
        }
        ensure!(begin.elapsed() < LIMIT, "timed out: {}", command.tail());
        sleep(Duration::from_millis(2));
    };
    let elapsed = begin.elapsed();
    ensure!(status.success(), "{}", command.tail());
    let daemon_peak_kib = memory_kib(daemon.pid()?, "VmHWM")?;
    daemon.restart()?;
    daemon.reaches("active")?;
    sleep(IDLE);
    let usual_kib = memory_kib(daemon.pid()?, "VmRSS")?;
    let tasks = SERVICES * REPLICAS;
    for (path, count) in [
        ("/services", SERVICES),
        ("/tasks", tasks),
        ("/secrets", SECRETS),
    ] {
        let listed = daemon.engine.get(path)?.as_array().map_or(0, Vec::len);
        ensure!(listed == count, "{listed} in {path}");
    }
    daemon.stop()?;
    Ok(Import {
        elapsed,
        cli_peak_kib,
        daemon_peak_kib,
        usual_kib,
    })
}

fn report_imports(imports: &[Import]) {
    let times: Vec<Duration> = imports.iter().map(|import| import.elapsed).collect();
    report::times("import, target < 10 s", &times);
    let usual = middle(imports, |import| import.usual_kib as f64) / 1024.0;
    println!("usual memory of the manager: {usual:.0} MiB");
    let cli = middle(imports, |import| import.cli_peak_kib as f64) / 1024.0;
    let daemon = middle(imports, |import| import.daemon_peak_kib as f64) / 1024.0;
    for (process, peak) in [("CLI", cli), ("daemon", daemon)] {
        let ratio = peak / usual;
        println!("peak memory of the {process}: {peak:.0} MiB, ratio {ratio:.2}×, target < 2");
    }
}

/// Moves the swarm to Waxseal and back, and reports the longest time without a successful write.
fn outages(swarm: &mut StockSwarm, rounds: usize) -> Result<()> {
    let mut outages = [(Move::Run, Vec::new()), (Move::Back, Vec::new())];
    for round in 0..rounds {
        for (direction, times) in &mut outages {
            let writer = swarm.writer(&format!("{direction:?}-{round}"))?;
            swarm.perform(*direction)?;
            times.push(writer.finish()?.outage);
        }
    }
    let managers = swarm.daemons.len();
    for (direction, times) in outages {
        let title = format!("API outage, {direction:?}, managers: {managers}, target < 30 s");
        report::times(&title, &times);
    }
    Ok(())
}
