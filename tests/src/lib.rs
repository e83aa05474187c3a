//! The scenario harness, which runs real daemons, Docker Engines, and the `docker` CLI.
//!
//! Each scenario runs in a `Scene`, which owns a scratch directory, a loopback address, and the
//! processes that the scenario starts. A passing scenario leaves nothing behind. A failing one
//! keeps its directory and prints the path. A missing prerequisite is a failure, never a skip.
//!
//! There are two kinds of scenarios. A `local_scenario` needs only the `waxseal` binary, so any
//! user can run it with `cargo test`. A `scenario` needs root and Docker, so it is marked
//! `#[ignore]` and `tests/run` runs it.

#![cfg(feature = "harness")]

mod checks;
mod clients;
mod daemons;
pub mod fault;
mod scene;
mod system;

pub use checks::golden::{golden, golden_with_version};
pub use checks::history;
pub use checks::nodes::{ROLE_CHANGE, interruption_delays};
pub use checks::quiet::{EverydayWork, RunCommand, stays_quiet};
pub use checks::search::{Finding, Markers, find};
pub use checks::wait::{assume_slow_checks, eventually, holds_for, stretched};
pub use clients::cli::{Cli, Output};
pub use clients::console::{Console, Reply, http_request};
pub use clients::engine::{ApiResponse, Connection, Engine, raw_exchange};
pub use clients::load::{Acknowledged, SecretLoad};
pub use clients::user::UserContext;
pub use clients::workload::Workload;
pub use clients::writer::{Writer, Written};
pub use daemons::dockerd::Dockerd;
pub use daemons::engine_swarm::{Container, EngineSwarm, GatedLayout};
pub use daemons::managers::{
    Managers, Standing, leader, manager_token, next_write, node_id, settled, standings,
};
pub use daemons::registry::Registry;
pub use daemons::stock_swarm::{Move, StockSwarm};
pub use daemons::waxseal::{DaemonOptions, Waxseal};
pub use scene::{Scene, exclusive_scenario, local_scenario, scenario};
pub use system::clock::{DaemonClock, clock_environment};
pub use system::engines::{Docker, EngineVersion};
pub use system::leftovers::{clear, mounts_below, processes_below};
pub use system::machine::{Machine, long_run, require};
pub use system::namespace::NetworkNamespace;
pub use system::process::{Running, run, run_with_input};
pub use system::random::{Random, seed};
pub use system::switch::Switch;
