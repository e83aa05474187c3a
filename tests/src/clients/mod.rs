//! Clients of the daemons: CLIs, plain API calls, and load generators.

pub(crate) mod cli;
pub(crate) mod console;
pub(crate) mod engine;
pub(crate) mod load;
pub(crate) mod user;
pub(crate) mod workload;
pub(crate) mod writer;
