//! A single atomic change to the host.

use std::{
    fmt,
    fs::{self, Permissions},
    io::{self, Write},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

/// systemd warns about unit files that aren't world-readable.
const UNIT_MODE: u32 = 0o644;

/// One step of `attach` or `detach`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Write a unit file or drop-in.
    Write {
        path: PathBuf,
        content: String,
    },
    /// Remove a file or a link to a socket.
    Remove {
        path: PathBuf,
    },
    /// Hard-link a listening socket to a second path, replacing whatever is there.
    Link {
        from: PathBuf,
        to: PathBuf,
    },
    Chmod {
        path: PathBuf,
        mode: u32,
    },
    Systemctl(&'static [&'static str]),
}

impl Step {
    pub(super) fn take(&self) -> io::Result<()> {
        match self {
            Step::Write { path, content } => write(path, content),
            Step::Remove { path } => remove(path),
            Step::Link { from, to } => link(from, to),
            Step::Chmod { path, mode } => fs::set_permissions(path, Permissions::from_mode(*mode)),
            Step::Systemctl(words) => systemctl(words).map(drop),
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Write { path, .. } => write!(f, "write {}", path.display()),
            Step::Remove { path } => write!(f, "remove {}", path.display()),
            Step::Link { from, to } => write!(f, "link {} as {}", from.display(), to.display()),
            Step::Chmod { path, mode } => write!(f, "chmod {mode:o} {}", path.display()),
            Step::Systemctl(words) => write!(f, "systemctl {}", words.join(" ")),
        }
    }
}

/// Runs systemctl and returns its output.
pub(super) fn systemctl(words: &[&str]) -> io::Result<String> {
    let output = Command::new("systemctl").args(words).output()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().replace('\n', " ");
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(io::Error::other(text(&output.stderr)))
    }
}

fn write(path: &Path, content: &str) -> io::Result<()> {
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    fs::create_dir_all(dir)?;
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    file.write_all(content.as_bytes())?;
    file.as_file()
        .set_permissions(Permissions::from_mode(UNIT_MODE))?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    // Sync now, so that the files are persisted in order even if the power fails.
    fs::File::open(dir)?.sync_all()
}

fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path)?;
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    fs::File::open(dir)?.sync_all()?;
    if dir.extension().is_some_and(|extension| extension == "d") {
        // This fails harmlessly if the directory contains other drop-ins.
        let _ = fs::remove_dir(dir);
    }
    Ok(())
}

fn link(from: &Path, to: &Path) -> io::Result<()> {
    let temporary = to.with_extension("waxseal");
    // An interrupted run may have left this file behind.
    let _ = fs::remove_file(&temporary);
    fs::hard_link(from, &temporary)?;
    fs::rename(&temporary, to)
}
