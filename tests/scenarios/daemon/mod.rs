//! The daemon as a process: its CLI, signals, metrics, and handling of bad input.

mod alerts;
mod cli;
mod dry_run;
mod leave;
pub(crate) mod monitoring;
mod permissions;
mod process;
mod refusals;
mod wire;
