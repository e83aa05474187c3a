//! Managers that are unlocked without a human: from a file, from a command, by shares, by others.

mod command;
mod interrupted;
mod key_file;
mod peers;
mod shares;

use std::{fs, os::unix::fs::PermissionsExt, path::Path, time::Duration};

use anyhow::{Result, ensure};
use serde_json::Value;
use waxseal_tests::{DaemonOptions, Waxseal, eventually};

/// Until a daemon has looked at its saved keys again.
const SOON: Duration = Duration::from_secs(60);

/// Options with these words for the command line.
fn options(words: &[&str]) -> DaemonOptions {
    DaemonOptions {
        arguments: words.iter().map(|word| (*word).to_owned()).collect(),
        quiet: true,
        ..DaemonOptions::default()
    }
}

fn write(path: &Path, text: &str, mode: u32) -> Result<()> {
    fs::write(path, text)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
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

/// Waits until each way works.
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
