//! Tests the audit log on real managers.

mod commands;
mod recovery;
mod replicas;

use std::{fs, path::Path, time::Duration};

use anyhow::Result;
use serde_json::Value;
use waxseal_tests::Waxseal;

const SOON: Duration = Duration::from_secs(30);

/// Runs `waxseal audit ls` with these flags.
fn list(node: &Waxseal, flags: &[&str]) -> Result<Vec<Value>> {
    let words = [&["audit", "ls", "--format", "json"], flags].concat();
    let text = node.cli.ok(&words)?;
    let records = text.lines().map(serde_json::from_str);
    Ok(records.collect::<Result<_, _>>()?)
}

/// Saves the output of a `waxseal audit` command in `dir`, and returns the file's path.
fn save(node: &Waxseal, command: &str, dir: &Path) -> Result<String> {
    let path = dir.join(command);
    fs::write(&path, node.cli.ok(&["audit", command])? + "\n")?;
    Ok(path.display().to_string())
}
