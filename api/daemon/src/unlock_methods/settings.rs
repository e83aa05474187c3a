//! The unlock methods that the operator configured.

use waxseal_autolock::{UnlockKey, unlock::saved_keys::SavedKeys};
use waxseal_cluster::{
    chain_text,
    problem::{Cause, KeyStore, Problem, UnlockFailure},
};

use super::{
    CommandLine, command,
    key_file::KeyLocation,
    methods::{UnlockMethod, failed},
};

const PEERS_PROTECTION: &str = "a stolen disk stays locked, unless the thief starts it at this \
    manager's address, with the same hardware ID, soon after this manager goes offline";

/// Settings for the unlock methods that are local to this host. All are disabled by default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnlockSettings {
    /// A file or systemd credential that contains the unlock key.
    pub key_file: Option<KeyLocation>,
    /// A command that prints the unlock key.
    pub command: Option<CommandLine>,
    /// A command that reads a new unlock key from standard input and stores it.
    pub save_command: Option<CommandLine>,
}

impl UnlockSettings {
    /// Returns the enabled methods.
    pub(crate) fn methods(&self) -> impl Iterator<Item = UnlockMethod> + use<> {
        let file = self.key_file.is_some().then_some(UnlockMethod::KeyFile);
        let command = self.command.is_some().then_some(UnlockMethod::Command);
        file.into_iter().chain(command)
    }

    /// Describes a method's key source and the protection that it offers.
    pub(crate) fn describe(&self, method: UnlockMethod) -> Option<(String, &'static str)> {
        match method {
            UnlockMethod::KeyFile => {
                let place = self.key_file.as_ref()?;
                Some((format!("the key in {place}"), place.protection()))
            }
            UnlockMethod::Command => {
                let command = self.command.as_ref()?;
                Some((format!("the key from {command}"), command::PROTECTION))
            }
            UnlockMethod::Peers => {
                Some(("help from the other managers".to_owned(), PEERS_PROTECTION))
            }
            UnlockMethod::Operator | UnlockMethod::Shares => None,
        }
    }

    /// Fetches the keys that an unlock method currently provides.
    pub(crate) async fn fetch(&self, method: UnlockMethod) -> Result<Vec<UnlockKey>, Problem> {
        match (method, &self.key_file, &self.command) {
            (UnlockMethod::KeyFile, Some(place), _) => {
                // The file may be on a network file system that hangs.
                let place = place.clone();
                let read = tokio::task::spawn_blocking(move || place.read()).await;
                let read = read.map_err(|error| failed(error.to_string()))?;
                Ok(read?.into_keys())
            }
            (UnlockMethod::Command, _, Some(command)) => {
                let fetched = command::fetch(command).await;
                fetched
                    .map(SavedKeys::into_keys)
                    .map_err(|error| failed(chain_text(&error)))
            }
            _ => Err(failed("this unlock method is disabled")),
        }
    }

    /// Returns the problem of a method that provides a wrong or outdated key.
    pub(crate) fn outdated(&self, method: UnlockMethod, is_locked: bool) -> Problem {
        let from = self
            .describe(method)
            .map_or_else(String::new, |(from, _)| from);
        let store = match (method, &self.key_file) {
            _ if self.save_command.is_some() && !self.is_file(method) => KeyStore::Saved,
            (UnlockMethod::KeyFile, Some(KeyLocation::File(path))) => KeyStore::File {
                path: path.display().to_string(),
            },
            (UnlockMethod::KeyFile, Some(KeyLocation::Credential { name, .. })) => {
                KeyStore::Credential { name: name.clone() }
            }
            _ => KeyStore::Other,
        };
        let effect = if is_locked {
            "does not unlock this manager, possibly because the unlock key was rotated"
        } else {
            "is not the current unlock key, so this manager will stay locked after a restart"
        };
        Cause::UnlockMethod(UnlockFailure::WrongKey { store, is_locked })
            .problem(format!("{from} {effect}"))
    }

    fn is_file(&self, method: UnlockMethod) -> bool {
        method == UnlockMethod::KeyFile && matches!(self.key_file, Some(KeyLocation::File(_)))
    }
}
