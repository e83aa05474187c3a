//! The methods that provide a manager's unlock key, with their settings and history.

pub(crate) mod cluster_key;
pub(crate) mod command;
pub(crate) mod history;
mod key_file;
mod methods;
pub(crate) mod running_save;
mod settings;

pub use key_file::KeyLocation;
pub(crate) use methods::{UnlockMethod, UnlockMethodStates, failed};
pub use settings::UnlockSettings;
pub use waxseal_sources::{CommandLine, CommandLineError};
