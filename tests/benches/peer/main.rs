//! Benchmarks Waxseal against a stock Docker Engine. The same client runs against each in turn, in
//! pairs of runs.
//!
//! Clients share CPUs with the server, so they use one thread and do as little work as possible:
//! requests are constant, and responses are parsed only as far as needed. A joining node connects,
//! completes a TLS 1.3 handshake, and makes both gRPC calls. Keys and requests are generated before
//! the timer starts, and issued certificates are verified after it stops. The manager's certificate
//! is verified on the first connection.
//!
//! Run `cargo bench -p waxseal-tests --bench peer` as root, with Debian's `docker.io` installed. It
//! builds the release binary first. Data is stored under `TMPDIR`, so you can measure another disk,
//! or use a tmpfs to measure only the CPU. Pass `-- --rounds N` to set the number of rounds, and
//! `-- --only WORD` to select one of these parts:
//!
//! - One manager: `secrets`, `lists`, `objects` (lists of 10,000 objects), `joins`, and `unlock`.
//! - Three managers: `managers` (writes and reads), `failover` (lost leaders and stalled disks),
//!   `catchup` (Waxseal only), and `memory` (including unlocking).
//! - One manager with a simulated fleet: `fleet-joins`, `fleet-idle`, `fleet-rotation` (root
//!   rotation), `fleet-quarantine` (Waxseal only), `fanout` (delivering a service's secret to its
//!   tasks), `stack` (deploying on overlay networks until all tasks run), `addresses` and
//!   `failover-networks` (Waxseal with and without networks), and `contents` (delivering new secret
//!   data to running tasks, Waxseal only).
//! - `one-socket` compares a Docker Engine behind the Waxseal daemon with the engine's own socket.
//! - `console` loads each page of the web console with 1,000 nodes and 10,000 secrets. Set
//!   `WAXSEAL_CONSOLE_NODES` for another size.
//! - `logs` reads a million lines with `docker service logs`.
//! - `takeover` imports a large stock swarm, and measures the API outage of a live takeover.
//! - `audit` compares writes with and without the audit log, and searches a million records. Set
//!   `WAXSEAL_AUDIT_RECORDS` for another number.
//! - `identities` compares signing with Vault, which `tests/identity/install` provides, and
//!   measures what an identity costs a task. `WAXSEAL_IDENTITY_TASKS` changes the number of tasks.
//! - `sources` refreshes 1,000 unchanged secrets from that Vault, and times a changed value.

mod clients;
mod engine;
mod fleet;
mod machine;
mod measure;
mod one_manager;
mod report;
mod servers;
mod three_managers;

use std::{env, process::Command, time::Instant};

use anyhow::{Context, Result, bail, ensure};
use waxseal_tests::{Scene, scenario};

use crate::{
    engine::{logs, one_socket, takeover},
    one_manager::{audit, backup, joins, lists, secrets, unlock},
    three_managers::{catchup, failover, managers, standing},
};

/// Default number of run pairs.
const ROUNDS: usize = 3;
/// Maximum number of rounds, which limits the load on loopback ports and the disk.
const MAX_ROUNDS: usize = 20;

/// The parts that can be run individually.
const PARTS: [&str; 26] = [
    "secrets",
    "lists",
    "objects",
    "joins",
    "unlock",
    "backup",
    "managers",
    "failover",
    "catchup",
    "memory",
    "fleet-joins",
    "fleet-idle",
    "fleet-rotation",
    "fleet-quarantine",
    "fanout",
    "stack",
    "addresses",
    "failover-networks",
    "contents",
    "console",
    "one-socket",
    "logs",
    "takeover",
    "audit",
    "identities",
    "sources",
];

/// The benchmark selection from the command line.
struct Plan {
    rounds: usize,
    only: Option<String>,
}

impl Plan {
    fn from_arguments() -> Result<Plan> {
        let mut plan = Plan {
            rounds: ROUNDS,
            only: None,
        };
        let mut words = env::args().skip(1);
        while let Some(word) = words.next() {
            match word.as_str() {
                // Cargo passes this flag.
                "--bench" => {}
                "--rounds" => {
                    let rounds = words.next().context("--rounds needs a number")?;
                    plan.rounds = rounds.parse().context("--rounds needs a number")?;
                    ensure!(
                        (1..=MAX_ROUNDS).contains(&plan.rounds),
                        "--rounds is 1 to {MAX_ROUNDS}"
                    );
                }
                "--only" => {
                    let only = words.next().context("--only needs a word")?;
                    ensure!(
                        PARTS.contains(&only.as_str()),
                        "--only is one of {}",
                        PARTS.join(", ")
                    );
                    plan.only = Some(only);
                }
                other => bail!("unknown argument {other}"),
            }
        }
        Ok(plan)
    }

    fn wants(&self, part: &str) -> bool {
        self.only.as_deref().is_none_or(|only| only == part)
    }
}

fn main() -> Result<()> {
    let plan = Plan::from_arguments()?;
    build(&["--package", "waxseal"])?;
    if plan.wants("audit") {
        build(&["--package", "waxseal-tests", "--example", "waxseal-fault"])?;
    }
    scenario("bench", |scene| {
        machine::describe(scene.dir())?;
        for part in PARTS {
            if plan.wants(part) {
                let begin = Instant::now();
                println!("{part}, load {}:", machine::load()?);
                measure_part(scene, part, plan.rounds)?;
                println!("({part}: {:.0} s)\n", begin.elapsed().as_secs_f64());
            }
        }
        Ok(())
    })
}

fn measure_part(scene: &Scene, part: &str, rounds: usize) -> Result<()> {
    match part {
        "secrets" => secrets::create(scene, rounds),
        "lists" => secrets::read(scene, rounds),
        "objects" => lists::objects(scene, rounds),
        "joins" => joins::certify(scene, rounds),
        "unlock" => unlock::unlock(scene, rounds),
        "audit" => audit::audit(scene, rounds),
        "backup" => backup::backup(scene, rounds),
        "managers" => managers::measure_all(scene, rounds),
        "failover" => {
            failover::failover(scene, rounds)?;
            failover::stall(scene)
        }
        "catchup" => catchup::catch_up(scene),
        "memory" => standing::standing(scene, rounds),
        "fleet-joins" => fleet::joins(scene, rounds),
        "fanout" => fleet::fanout(scene, rounds),
        "stack" => fleet::stack(scene, rounds),
        "addresses" => fleet::addresses(scene, rounds),
        "failover-networks" => fleet::failover(scene, rounds),
        "contents" => fleet::contents(scene, rounds),
        "console" => fleet::console(scene, rounds),
        "identities" => fleet::identities(scene, rounds),
        "sources" => fleet::sources(scene, rounds),
        "one-socket" => one_socket::one_socket(scene, rounds),
        "logs" => logs::logs(scene, rounds),
        "takeover" => takeover::takeover(rounds),
        "fleet-idle" => fleet::idle(scene),
        "fleet-rotation" => fleet::rotation(scene),
        "fleet-quarantine" => fleet::quarantine(scene),
        other => bail!("no part is called {other}"),
    }
}

/// Builds the binary under test with the Cargo that runs this benchmark, replacing the release
/// build. Without Cargo, the binary must already exist.
fn build(target: &[&str]) -> Result<()> {
    let Some(cargo) = env::var_os("CARGO") else {
        return Ok(());
    };
    let status = Command::new(cargo)
        .args(["build", "--profile", "bench"])
        .args(target)
        .status()
        .context("start cargo")?;
    ensure!(status.success(), "the release binary is not built");
    Ok(())
}
