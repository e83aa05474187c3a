//! Skews the wall clock of individual processes. Their monotonic clocks aren't affected.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result};
use time::Duration;

use crate::{DaemonOptions, Scene, fault::CLOCK_VARIABLE, require};

/// Returns the environment that shifts a process's clock by `offset`, such as `-3h` or `+100d`.
///
/// # Errors
/// Fails if libfaketime is missing.
pub fn clock_environment(offset: &str) -> Result<Vec<(&'static str, String)>> {
    require("faketime", "faketime")?;
    let library = fs::read_dir("/usr/lib")?
        .filter_map(Result::ok)
        .map(|entry| entry.path().join("faketime/libfaketime.so.1"))
        .find(|path| path.is_file())
        .context("libfaketime.so.1 is not below /usr/lib")?;
    Ok(vec![
        ("LD_PRELOAD", library.display().to_string()),
        ("FAKETIME", offset.to_owned()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
    ])
}

/// A daemon's wall clock that can be set while the daemon runs. libfaketime can't do this reliably,
/// because multithreaded programs occasionally see the real time when its offset changes.
#[derive(Debug)]
pub struct DaemonClock {
    file: PathBuf,
}

impl DaemonClock {
    /// Creates a clock with this offset.
    ///
    /// # Errors
    /// Fails if the offset can't be set.
    pub fn new(scene: &Scene, name: &str, offset: Duration) -> Result<DaemonClock> {
        let file = scene.dir().join(format!("clock-{name}"));
        let clock = DaemonClock { file };
        clock.set(offset)?;
        Ok(clock)
    }

    /// Sets the clock's offset.
    ///
    /// # Errors
    /// Fails if the file can't be written.
    pub fn set(&self, offset: Duration) -> Result<()> {
        // Replace the file atomically, because the daemon may read it at any time.
        let new = self.file.with_extension("new");
        fs::write(&new, offset.whole_seconds().to_string())?;
        fs::rename(&new, &self.file).with_context(|| self.file.display().to_string())
    }

    /// Resets the clock to the real time.
    ///
    /// # Errors
    /// Fails if the file can't be written.
    pub fn set_right(&self) -> Result<()> {
        self.set(Duration::ZERO)
    }

    /// Returns the options for a daemon that uses this clock.
    #[must_use]
    pub fn options(&self) -> DaemonOptions {
        DaemonOptions {
            faults: true,
            quiet: true,
            environment: vec![(CLOCK_VARIABLE, self.file.display().to_string())],
            ..DaemonOptions::default()
        }
    }
}
