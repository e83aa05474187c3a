//! The operator's unlock keys, and the methods for unlocking managers.

use std::{
    fs::File,
    os::unix::fs::OpenOptionsExt,
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use serde_json::json;

use super::{
    cluster::Member,
    say,
    step::{Role, Unlock},
};
use crate::{Cli, Node};

/// How long the operator waits for the other managers to unlock a manager. Their policy may
/// forbid that.
const PEER_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Keyring {
    method: Unlock,
    /// Every key so far, newest last. A manager that missed a rotation needs an earlier key.
    keys: Vec<String>,
    /// Enough shares of each key.
    shares: Vec<Vec<String>>,
}

impl Keyring {
    pub(super) fn new(method: Unlock) -> Keyring {
        Keyring {
            method,
            keys: Vec::new(),
            shares: Vec::new(),
        }
    }

    pub(super) fn is_used(&self) -> bool {
        self.method != Unlock::NoAutolock
    }

    pub(super) fn uses_peers(&self) -> bool {
        self.method == Unlock::Peers
    }

    pub(super) fn init_flag(&self) -> &'static str {
        if self.is_used() { "--autolock" } else { "" }
    }

    pub(super) fn configure(&self, node: &mut Node) -> Result<()> {
        if self.method == Unlock::KeyFile {
            let path = node.host.dir().join("unlock-key");
            File::options()
                .create_new(true)
                .write(true)
                .mode(0o600)
                .open(&path)?;
            node.settings["unlock-key-file"] = json!(path);
        }
        Ok(())
    }

    pub(super) fn enable(&mut self, cli: &Cli) -> Result<()> {
        if self.method == Unlock::Peers {
            cli.ok_line("unlock-key peers --enable --per-day 50")?;
        }
        self.save(cli)
    }

    /// Saves the cluster's current key.
    pub(super) fn save(&mut self, cli: &Cli) -> Result<()> {
        if self.is_used() {
            self.keys.push(cli.ok_line("unlock-key -q")?);
        }
        if self.method == Unlock::Shares {
            let shares = cli.ok_line("unlock-key split -q --shares 3 --threshold 2")?;
            self.shares
                .push(shares.lines().skip(1).map(str::to_owned).collect());
        }
        Ok(())
    }

    /// Unlocks a daemon that was started from an old copy of a manager's data.
    pub(super) fn unlock_copy(&self, node: &Node) -> Result<()> {
        let is_unlocked = self.keys.iter().rev().any(|key| node.unlock(key).is_ok());
        ensure!(is_unlocked, "no key unlocks the copy");
        Ok(())
    }

    /// Unlocks a locked manager, unless it should unlock automatically.
    pub(super) fn unlock(&self, member: &mut Member, has_leader: bool) -> Result<()> {
        let waited = member
            .locked_since
            .get_or_insert_with(Instant::now)
            .elapsed();
        let attempts = match self.method {
            Unlock::Peers if has_leader && waited < PEER_TIMEOUT => return Ok(()),
            // A new manager may have been killed before it first saved the key.
            Unlock::KeyFile if member.role == Some(Role::Manager) => return Ok(()),
            Unlock::Shares => self.shares.clone(),
            _ => self.keys.iter().map(|key| vec![key.clone()]).collect(),
        };
        let words = &["unlock", "--share"][..1 + usize::from(self.method == Unlock::Shares)];
        let enter = |text: &String| {
            member
                .node
                .cli
                .ok_with_input(words, text.as_bytes())
                .map(drop)
        };
        let mut errors = Vec::new();
        for inputs in attempts.iter().rev() {
            let Err(error) = inputs.iter().try_for_each(enter) else {
                say(format_args!("  unlocked {}", member.node.name));
                return Ok(());
            };
            errors.push(error.to_string());
        }
        bail!("unlock: no key unlocks {}: {errors:?}", member.node.name)
    }
}
