//! Lets a scenario inject faults into a daemon's disk.

use std::{
    io::{Read, Write},
    net::Shutdown,
    os::unix::net::UnixStream,
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context, Result, ensure};

use super::{Effect, Op, Rule};
use crate::Waxseal;

/// Controls the faults of one daemon. The faults are cleared when its process exits.
#[derive(Debug, Clone)]
pub struct Fault {
    socket: PathBuf,
}

impl Fault {
    /// Controls a daemon that was started with [`DaemonOptions::faults`](crate::DaemonOptions).
    #[must_use]
    pub fn on(daemon: &Waxseal) -> Fault {
        Fault {
            socket: daemon.fault_socket(),
        }
    }

    /// Delays `op` by `time` on paths that contain `part`. See [`Rule::new`].
    ///
    /// # Errors
    /// Fails if the daemon doesn't accept the rule.
    pub fn delay(&self, part: &str, op: Op, time: Duration) -> Result<()> {
        self.set(&Rule::new(Effect::Delay(time), op, part))
    }

    /// Makes `op` fail with EIO on paths that contain `part`.
    ///
    /// # Errors
    /// Fails if the daemon doesn't accept the rule.
    pub fn broken(&self, part: &str, op: Op) -> Result<()> {
        self.set(&Rule::new(Effect::Broken, op, part))
    }

    /// Makes `op` fail with ENOSPC on paths that contain `part`.
    ///
    /// # Errors
    /// Fails if the daemon doesn't accept the rule.
    pub fn full(&self, part: &str, op: Op) -> Result<()> {
        self.set(&Rule::new(Effect::Full, op, part))
    }

    /// Adds an arbitrary rule.
    ///
    /// # Errors
    /// Fails if the daemon doesn't accept the rule.
    pub fn set(&self, rule: &Rule) -> Result<()> {
        let said = self.say(&format!("set {rule}"))?;
        ensure!(said == "ok", "{rule}: {said}");
        Ok(())
    }

    /// Removes all faults. Delayed operations resume.
    ///
    /// # Errors
    /// Fails if the daemon doesn't accept the command.
    pub fn clear(&self) -> Result<()> {
        let said = self.say("clear")?;
        ensure!(said == "ok", "{said}");
        Ok(())
    }

    /// Returns how many times a rule has taken effect since the faults were last cleared.
    ///
    /// # Errors
    /// Fails if the daemon doesn't respond with a count.
    pub fn hits(&self) -> Result<u64> {
        let said = self.say("hits")?;
        said.parse().with_context(|| said.clone())
    }

    fn say(&self, line: &str) -> Result<String> {
        let mut stream = UnixStream::connect(&self.socket)
            .with_context(|| format!("connect to {}", self.socket.display()))?;
        writeln!(stream, "{line}")?;
        stream.shutdown(Shutdown::Write)?;
        let mut said = String::new();
        stream.read_to_string(&mut said)?;
        Ok(said.trim().to_owned())
    }
}
