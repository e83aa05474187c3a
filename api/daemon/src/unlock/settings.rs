//! The unlock methods that the operator configured.

use waxseal_autolock::{SavedKeys, UnlockKey};
use waxseal_cluster::chain_text;

use super::{
    command::{self, CommandLine},
    key_file::{KeyPlace, shell_word},
    ways::Way,
};

const PEERS_PROTECTION: &str = "this protects a disk that is started with another address or on \
                                other hardware, or while this manager runs, not one that takes its \
                                place soon after it is gone";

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
                PEERS_PROTECTION,
            )),
            Way::Operator | Way::Shares => None,
        }
    }

    /// The keys that a way has now, or the reason why it has none.
    pub(crate) async fn fetch(&self, way: Way) -> Result<Vec<UnlockKey>, String> {
        match (way, &self.key_file, &self.command) {
            (Way::KeyFile, Some(place), _) => {
                // It may be on a network disk that hangs.
                let place = place.clone();
                let read = tokio::task::spawn_blocking(move || place.read()).await;
                let read = read.map_err(|error| error.to_string())?;
                read.map(SavedKeys::into_keys)
                    .map_err(|error| chain_text(&error))
            }
            (Way::Command, _, Some(command)) => {
                let fetched = command.fetch().await;
                fetched
                    .map(SavedKeys::into_keys)
                    .map_err(|error| chain_text(&error))
            }
            _ => Err("this way to unlock the manager is off".to_owned()),
        }
    }

    /// The text for a way whose key is not, or no longer, that of this manager.
    pub(crate) fn outdated(&self, way: Way, is_locked: bool) -> String {
        let from = self
            .describe(way)
            .map_or_else(String::new, |(from, _)| from);
        let remedy = self.renewal_hint(way);
        match is_locked {
            true => format!(
                "{from} does not open this manager, as after a rotation of the unlock key: run \
                 `waxseal unlock` here with the right one; {remedy}"
            ),
            false => format!(
                "{from} is not the present unlock key, so this manager stays locked after a restart: \
                 {remedy}"
            ),
        }
    }

    /// What an operator does so that a way has the present key.
    fn renewal_hint(&self, way: Way) -> String {
        match (way, &self.key_file) {
            _ if self.save_command.is_some() && !self.is_file(way) => {
                "the daemon has its save command store the present one".to_owned()
            }
            (Way::KeyFile, Some(KeyPlace::File(path))) => format!(
                "the daemon writes the present one to a file that holds nothing else; otherwise \
                 run (umask 077; waxseal swarm unlock-key -q >{})",
                shell_word(path)
            ),
            (Way::KeyFile, Some(KeyPlace::Credential { name, .. })) => format!(
                "run waxseal swarm unlock-key -q | systemd-creds encrypt --name={name} - FILE, with \
                 the file that the daemon's unit names, and restart the daemon"
            ),
            _ => "store the one that waxseal swarm unlock-key -q prints where that program finds \
                  it, or have --unlock-key-save-command do that"
                .to_owned(),
        }
    }

    fn is_file(&self, way: Way) -> bool {
        way == Way::KeyFile && matches!(self.key_file, Some(KeyPlace::File(_)))
    }
}
