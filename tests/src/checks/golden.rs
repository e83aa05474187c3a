//! Golden files, which are samples of each format version that are checked into the repository.

use std::{env, fs, path::PathBuf};

use anyhow::{Context, Result, ensure};

/// Returns the contents of a golden file. With `WAXSEAL_WRITE_GOLDEN=1`, a missing file is created
/// from `make`. An existing file is never changed.
///
/// # Errors
/// Fails if the file is missing.
pub fn golden(name: &str, make: impl FnOnce() -> Vec<u8>) -> Result<Vec<u8>> {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("golden")
        .join(name);
    if !path.exists() && env::var("WAXSEAL_WRITE_GOLDEN").is_ok_and(|value| value == "1") {
        fs::create_dir_all(path.parent().context("no parent")?)?;
        fs::write(&path, make())?;
    }
    fs::read(&path).with_context(|| path.display().to_string())
}

/// Returns a copy of `bytes` with the format version byte at `place` incremented.
///
/// # Errors
/// Fails if that byte isn't `version`.
pub fn golden_with_version(bytes: &[u8], place: usize, version: u8) -> Result<Vec<u8>> {
    let mut newer = bytes.to_vec();
    let byte = newer.get_mut(place).context("shorter than its header")?;
    ensure!(
        *byte == version,
        "byte {place} is {byte}, not the version {version}"
    );
    *byte = version + 1;
    Ok(newer)
}
