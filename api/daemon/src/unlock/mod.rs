//! Unlocks this manager, with an operator's key or shares, or with the enabled automatic methods.
//!
//! While the manager is locked, [`attempts`] tries each method in turn to get the key. Once it is
//! running, [`keeper`] checks that each method has the current key, [`stores`] saves the key where
//! possible, and [`enrollment`] lets the other managers unlock this one.

mod attempts;
pub(crate) mod cluster_key;
mod command;
pub(crate) mod enrollment;
pub(crate) mod history;
pub(crate) mod keeper;
mod key_file;
mod methods;
mod open;
mod peers;
mod probe;
mod readiness;
mod running_save;
mod settings;
mod shares;
pub(crate) mod state;
pub(crate) mod stores;

pub use key_file::KeyLocation;
pub(crate) use methods::{UnlockMethod, UnlockMethodStates};
pub use settings::UnlockSettings;
pub use waxseal_sources::{CommandLine, CommandLineError};
