//! Tests unlocking managers from a file, from a command, with shares, and through other managers.

mod command;
mod interrupted;
mod key_file;
mod peers;
mod shares;

use std::{fs, os::unix::fs::PermissionsExt, path::Path, time::Duration};

use anyhow::{Result, ensure};
use serde_json::Value;
use waxseal_tests::{DaemonOptions, Waxseal, eventually};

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

/// Waits for a warning in `docker info`, which `waxseal status` shows too.
fn warns(node: &Waxseal, part: &str) -> Result<()> {
    eventually(format!("a warning about {part}"), SOON, || {
        let info = node.engine.get("/info")?;
        ensure!(has(&info["Warnings"], part), "{}", info["Warnings"]);
        Ok(())
    })?;
    let status = node.engine.get("/waxseal/v1/status")?;
    ensure!(has(&status["warnings"], part), "{status}");
    Ok(())
}

/// Waits until every unlock method is reported as working.
fn works(node: &Waxseal) -> Result<()> {
    eventually("each way works", SOON, || {
        let status = node.engine.get("/waxseal/v1/status")?;
        let ways = status["unlock_ways"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        ensure!(
            !ways.is_empty() && ways.iter().all(|way| way["works"] == true),
            "{status}"
        );
        Ok(())
    })
}

fn has(texts: &Value, part: &str) -> bool {
    let texts = texts.as_array().into_iter().flatten();
    texts
        .filter_map(Value::as_str)
        .any(|text| text.contains(part))
}
