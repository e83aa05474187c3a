//! Starts and stops the servers under test.

pub(crate) mod group;
pub(crate) mod server;
pub(crate) mod vault;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

/// Returns the path of a program that `script` installs below Cargo's target directory.
fn installed(path: &str, script: &str) -> Result<PathBuf> {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent();
    let program = target.context("no target directory")?.join(path);
    ensure!(
        program.exists(),
        "{} is missing; install it with {script}",
        program.display()
    );
    Ok(program)
}
