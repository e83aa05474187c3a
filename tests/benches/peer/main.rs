//! Benchmarks Waxseal against a stock Docker Engine. The same client runs against each in turn, in
//! pairs of runs.
//!
//! Clients share CPUs with the server, so they use one thread and do as little work as possible:
//! requests are constant, and responses are parsed only as far as needed. A joining node connects,
//! completes a TLS 1.3 handshake, and makes both gRPC calls. Keys and requests are generated before
//! the timer starts, and issued certificates are verified after it stops. The manager's certificate
//! is verified on the first connection.
//!
//! Run `tests/install/engines 28`, and then `cargo bench -p waxseal-tests --bench peer` as root. It
//! builds Waxseal first, unless `WAXSEAL_TEST_BINARY` has the absolute path of a binary to measure.
//! Data is stored under `TMPDIR`, so you can measure another disk, or use a tmpfs to measure only
//! the CPU. Pass `-- --rounds N` to set the number of rounds, and `-- --only PART` to select parts.
//! You can repeat `--only` or separate the parts with commas.
//!
//! - One manager: `secrets`, `objects` (lists of 10,000 objects), `joins`, `unlock`, and `backup`.
//! - `vault` compares writes with Vault on Raft storage. Run `tests/identity/install` first.
//! - `floor` measures what limits a write: syncing the disk, and the cheapest request.
//! - `releases` compares this build with the previous release and a stock manager. Run
//!   `tests/install/releases` first. It selects all of the following parts. To compare with other
//!   programs, set `WAXSEAL_BASELINES` to a list such as `62ec03a,stock`, or to an empty string.
//!   - `releases-single` and `releases-concurrent` create 1 KiB secrets on 1 and 64 connections.
//!   - `releases-large` creates 100 KiB secrets on 64 connections.
//!   - `releases-joins` measures the manager's CPU time per join. Its clients offer only X25519.
//!   - `releases-joins-classical` measures joins by clients without the post-quantum group, which
//!     offer the same groups as older engines.
//!   - `releases-rotation` measures its CPU time for a root rotation of 1,000 nodes (Waxseal only).
//!     Set `WAXSEAL_ROTATION_NODES` for another number.
//!   - `releases-memory` measures its memory with 10,000 secrets. Set `WAXSEAL_MEMORY_SECRETS` for
//!     another number.
//!   - `releases-idle` counts the wakeups of an idle manager.
//!   - `releases-reads` lists and inspects secrets.
//!   - `releases-fanout` delivers a service's secret to 1,000 nodes.
//! - Three managers: `managers` (writes and reads), `failover` (lost or restarted leaders, and
//!   stalled disks),
//!   `catchup` (Waxseal only), and `memory` (including unlocking).
//! - One manager with a simulated fleet: `fleet-joins`, `fleet-idle`, `fleet-rotation` (root
//!   rotation), `fleet-quarantine` (Waxseal only), `scale` (delivery and `doctor` with 10,000
//!   nodes), `stack` (deploying on overlay networks until all tasks run), `addresses` and
//!   `failover-networks` (Waxseal with and without networks), and `contents` (delivering new secret
//!   data to running tasks, Waxseal only).
//! - `growth` compares the cost of a workload at two sizes, one ten times the other. It selects all
//!   of the following parts. Each variable sets the smaller size.
//!   - `growth-services` deploys, changes, and removes 100 services (`WAXSEAL_GROWTH_SERVICES`), and
//!     runs `docker info`.
//!   - `growth-tasks` creates 10,000 tasks (`WAXSEAL_GROWTH_TASKS`), with and without nodes.
//!   - `growth-delivery` delivers a secret to 1,000 nodes (`WAXSEAL_GROWTH_NODES`).
//! - `one-socket` compares a Docker Engine behind the Waxseal daemon with the engine's own socket.
//! - `exec-output` does the same for a gigabyte of output from `docker exec`.
//! - `first-container` times `swarm init` and `swarm join` until a container runs.
//! - `rollouts` times `waxseal secret update` with three containers: a good value, a bad value, and
//!   a program that reads only at startup, which it compares with `docker service update --force`.
//! - `console` loads each page of the web console, and runs `waxseal doctor`, with 1,000 nodes and
//!   10,000 secrets. Set `WAXSEAL_CONSOLE_NODES` for another size.
//! - `logs` reads a million lines with `docker service logs`.
//! - `launcher` compares starting a program with and without variables from secrets.
//! - `takeover` imports a large stock swarm, and measures the API outage of a live takeover.
//! - `audit` measures what authorization costs, and searches a million audit records. Set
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
    engine::{first_container, launcher, logs, one_socket, rollouts, takeover},
    one_manager::{audit, backup, joins, lists, releases, secrets, unlock, vault},
    three_managers::{catchup, failover, managers, standing},
};

/// Default number of run pairs.
const ROUNDS: usize = 3;
/// Maximum number of rounds, which limits the load on loopback ports and the disk.
const MAX_ROUNDS: usize = 20;

/// The parts that can be run individually.
const PARTS: [&str; 44] = [
    "floor",
    "secrets",
    "vault",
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
    "scale",
    "growth-services",
    "growth-tasks",
    "growth-delivery",
    "stack",
    "addresses",
    "failover-networks",
    "contents",
    "console",
    "one-socket",
    "exec-output",
    "first-container",
    "rollouts",
    "logs",
    "launcher",
    "takeover",
    "audit",
    "identities",
    "sources",
    "releases-single",
    "releases-concurrent",
    "releases-large",
    "releases-joins",
    "releases-joins-classical",
    "releases-rotation",
    "releases-memory",
    "releases-idle",
    "releases-reads",
    "releases-fanout",
];

/// The benchmark selection from the command line.
struct Plan {
    rounds: usize,
    /// The selected parts. If this is empty, all parts run.
    only: Vec<&'static str>,
}

impl Plan {
    fn from_arguments() -> Result<Plan> {
        let mut plan = Plan {
            rounds: ROUNDS,
            only: Vec::new(),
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
                    let names = words.next().context("--only needs the name of a part")?;
                    for name in names.split(',') {
                        plan.select(name)?;
                    }
                }
                other => bail!("unknown argument {other}"),
            }
        }
        Ok(plan)
    }

    fn select(&mut self, name: &str) -> Result<()> {
        let is_group = ["releases", "growth"].contains(&name);
        let is_named = |part: &&str| *part == name || is_group && part.starts_with(name);
        let before = self.only.len();
        self.only.extend(PARTS.into_iter().filter(is_named));
        ensure!(
            self.only.len() > before,
            "no part is called {name:?}; choose from {}, releases, growth",
            PARTS.join(", ")
        );
        Ok(())
    }

    fn wants(&self, part: &str) -> bool {
        self.only.is_empty() || self.only.contains(&part)
    }
}

fn main() -> Result<()> {
    let plan = Plan::from_arguments()?;
    if env::var_os("WAXSEAL_TEST_BINARY").is_none() {
        build(&["--package", "waxseal"])?;
    }
    if plan.wants("audit") {
        build(&["--package", "waxseal-tests", "--example", "waxseal-fault"])?;
    }
    scenario("bench", |scene| machine::describe(scene.dir()))?;
    for part in PARTS.into_iter().filter(|part| plan.wants(part)) {
        let begin = Instant::now();
        println!("{part}, load {}:", machine::load()?);
        // Each part has its own scene, which frees the part's addresses and disk space.
        scenario("bench", |scene| measure_part(scene, part, plan.rounds))?;
        println!("({part}: {:.0} s)\n", begin.elapsed().as_secs_f64());
    }
    Ok(())
}

fn measure_part(scene: &Scene, part: &str, rounds: usize) -> Result<()> {
    if let Some(name) = part.strip_prefix("releases-") {
        return releases::compare(scene, name, rounds);
    }
    if let Some(name) = part.strip_prefix("growth-") {
        return fleet::growth(scene, name, rounds);
    }
    match part {
        "floor" => machine::floor(scene, rounds),
        "secrets" => secrets::create(scene, rounds),
        "vault" => vault::compare(scene, rounds),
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
        "scale" => fleet::scale(scene, rounds),
        "stack" => fleet::stack(scene, rounds),
        "addresses" => fleet::addresses(scene, rounds),
        "failover-networks" => fleet::failover(scene, rounds),
        "contents" => fleet::contents(scene, rounds),
        "console" => fleet::console(scene, rounds),
        "identities" => fleet::identities(scene, rounds),
        "sources" => fleet::sources(scene, rounds),
        "one-socket" => one_socket::one_socket(scene, rounds),
        "exec-output" => one_socket::exec_output(scene, rounds),
        "first-container" => first_container::first_container(scene, rounds),
        "rollouts" => rollouts::rollouts(scene, rounds),
        "logs" => logs::logs(scene, rounds),
        "launcher" => launcher::launcher(scene, rounds),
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
