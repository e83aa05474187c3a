//! Unlocking this manager without a human, in the ways that its operator allowed.
//!
//! While the manager is locked, [`attempts`] fetches the key from each way in turn. While it runs,
//! [`keeper`] checks that each method has the current key, [`stores`] saves the key where it can, and
//! [`enrollment`] lets the other managers unlock this one.

pub(crate) mod attempts;
mod command;
pub(crate) mod enrollment;
pub(crate) mod history;
pub(crate) mod keeper;
mod key_file;
mod peers;
mod readiness;
mod shares;
pub(crate) mod stores;
mod ways;

use std::path::PathBuf;

pub use command::{CommandLine, NotACommandLine};
pub use key_file::KeyPlace;
pub(crate) use ways::{Way, WayStates};

/// The ways that need nothing but this host. All are off by default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnlockSettings {
    /// A file or systemd credential with the unlock key.
    pub key_file: Option<KeyPlace>,
    /// A program whose output is the unlock key.
    pub command: Option<CommandLine>,
    /// A program that stores a new unlock key, which it gets on standard input.
    pub save_command: Option<CommandLine>,
}

impl UnlockSettings {
    /// The ways that are on.
    pub(crate) fn ways(&self) -> impl Iterator<Item = Way> + use<> {
        let file = self.key_file.is_some().then_some(Way::KeyFile);
        let command = self.command.is_some().then_some(Way::Command);
        file.into_iter().chain(command)
    }

    /// What a way unlocks the manager with, and what that protects from.
    pub(crate) fn describe(&self, way: Way) -> Option<(String, &'static str)> {
        match way {
            Way::KeyFile => {
                let place = self.key_file.as_ref()?;
                Some((format!("the key in {place}"), place.protection()))
            }
            Way::Command => {
                let command = self.command.as_ref()?;
                Some((format!("the key from {command}"), command::PROTECTION))
            }
            Way::Peers => Some((
                "the help of the other managers".to_owned(),
                peers::PROTECTION,
            )),
            Way::Operator | Way::Shares => None,
        }
    }
}

/// A path as a word for a shell.
fn shell_word(path: &std::path::Path) -> String {
    let text = path.display().to_string();
    let is_plain = |character: char| {
        character.is_ascii_alphanumeric() || matches!(character, '/' | '.' | '-' | '_' | '+' | ',')
    };
    match text.chars().all(is_plain) {
        true => text,
        false => format!("'{}'", text.replace('\'', "'\\''")),
    }
}

/// The path of a credential that systemd passed to this process.
fn credential_path(directory: Option<&PathBuf>, name: &str) -> Option<PathBuf> {
    directory.map(|directory| directory.join(name))
}
