//! Tests unlocking managers from a file, from a command, with shares, and through other managers.

mod command;
mod interrupted;
mod key_file;
mod peers;
mod shares;

use std::{fs, os::unix::fs::PermissionsExt, path::Path, time::Duration};

use anyhow::Result;
use waxseal_tests::DaemonOptions;

/// Timeout for a daemon to recheck its saved keys.
const SOON: Duration = Duration::from_secs(60);

/// Returns daemon options with these command-line arguments.
fn options(words: &[&str]) -> DaemonOptions {
    DaemonOptions {
        arguments: words.iter().map(|word| (*word).to_owned()).collect(),
        quiet: true,
        ..DaemonOptions::default()
    }
}

/// Returns the same options for a daemon whose log the scenario searches for keys.
fn traced(words: &[&str]) -> DaemonOptions {
    DaemonOptions {
        full_trace: true,
        ..options(words)
    }
}

/// Replaces a file atomically, because a running daemon may read or run it at any time.
fn write(path: &Path, text: &str, mode: u32) -> Result<()> {
    let staged = path.with_extension("staged");
    fs::write(&staged, text)?;
    fs::set_permissions(&staged, fs::Permissions::from_mode(mode))?;
    fs::rename(&staged, path)?;
    Ok(())
}
