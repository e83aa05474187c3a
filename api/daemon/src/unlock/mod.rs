//! Unlocks this manager automatically, using the methods that the operator enabled.
//!
//! While the manager is locked, `daemon::unlock` tries each method in turn to get the key. Once it
//! is running, [`keeper`] checks that each method has the current key, [`stores`] saves the key
//! where possible, and [`enrollment`] lets the other managers unlock this one.

pub(crate) mod cluster_key;
mod command;
pub(crate) mod enrollment;
pub(crate) mod history;
pub(crate) mod keeper;
mod key_file;
mod methods;
mod peers;
mod running_save;
mod settings;
pub(crate) mod state;
pub(crate) mod stores;

pub use key_file::KeyLocation;
pub(crate) use methods::{UnlockMethod, UnlockMethodStates};
pub use settings::UnlockSettings;
pub use waxseal_sources::{CommandLine, CommandLineError};
