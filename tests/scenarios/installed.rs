//! Locates third-party programs, each installed in its own environment under the target directory.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

/// Returns a program's path under the target directory. `tests/run` installs it by running
/// `script`.
pub(crate) fn installed(program: &str, script: &str) -> Result<PathBuf> {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent();
    let path = target.context("a target directory")?.join(program);
    ensure!(
        path.exists(),
        "{} is missing; install it with {script}",
        path.display()
    );
    Ok(path)
}
