//! Reads secrets from outside stores: [`Vault`] for Vault and OpenBao, [`acme`] for certificates
//! from a CA, and [`Programs`] for all others.
//!
//! This crate only fetches values. The manager decides when to fetch them, which stacks may read
//! them, and whether they have changed.

pub mod acme;
mod error;
mod exec;
#[doc(hidden)]
pub mod fuzz;
mod https;
mod vault;

use std::time::Duration;

pub use error::{Cause, FetchError, SettingsError};
pub use exec::{
    ProgramRequest, Programs,
    command_line::{CommandLine, CommandLineError},
    runner::{Outcome, Run},
};
pub use vault::{
    Vault,
    response::{self, Fields},
    settings::{Login, VaultSettings},
};

/// Time limit for one fetch. Even a store on another continent responds within seconds.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
