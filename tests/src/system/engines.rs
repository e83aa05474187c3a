//! Selects and locates the Docker Engines that `tests/install/engines` unpacks.

use std::{
    cell::Cell,
    env, fmt,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};

/// Selects the engine. The name `WAXSEAL_ENGINE` isn't available, because the daemon reads it.
const VARIABLE: &str = "WAXSEAL_TEST_ENGINE";

thread_local! {
    static PINNED: Cell<Option<EngineVersion>> = const { Cell::new(None) };
}

/// A Docker Engine release that the scenarios can run on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum EngineVersion {
    /// Docker Engine 20.10, the oldest supported release.
    V20_10,
    /// Docker Engine 26.
    V26,
    /// Docker Engine 28.
    #[default]
    V28,
}

impl EngineVersion {
    const ALL: [EngineVersion; 3] = [Self::V20_10, Self::V26, Self::V28];

    /// Runs a test whose scenarios use this version, regardless of `WAXSEAL_TEST_ENGINE`.
    pub fn pin<T>(self, test: impl FnOnce() -> T) -> T {
        struct Restore(Option<EngineVersion>);
        impl Drop for Restore {
            fn drop(&mut self) {
                PINNED.set(self.0);
            }
        }
        let _restore = Restore(PINNED.replace(Some(self)));
        test()
    }

    /// Returns the version for a scenario that starts on this thread.
    pub(crate) fn selected() -> Result<EngineVersion> {
        if let Some(version) = PINNED.get() {
            return Ok(version);
        }
        let Some(name) = env::var_os(VARIABLE).filter(|name| !name.is_empty()) else {
            return Ok(EngineVersion::default());
        };
        let found = Self::ALL.into_iter().find(|one| name == one.name());
        found.with_context(|| {
            let names = Self::ALL.map(Self::name).join(", ");
            format!("{VARIABLE} is {name:?}; set it to one of {names}")
        })
    }

    fn name(self) -> &'static str {
        match self {
            Self::V20_10 => "20.10",
            Self::V26 => "26",
            Self::V28 => "28",
        }
    }
}

impl fmt::Display for EngineVersion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

/// The programs of one Docker Engine release.
#[derive(Debug)]
pub struct Docker {
    /// The release.
    pub version: EngineVersion,
    /// A script that runs the engine with its own containerd and runc.
    pub dockerd: PathBuf,
    /// The Docker CLI of the same release.
    pub cli: PathBuf,
    /// The directory that contains the CLI, containerd, and runc.
    pub programs: PathBuf,
    target_dir: PathBuf,
}

impl Docker {
    pub(crate) fn find(target_dir: &Path, version: EngineVersion) -> Result<Docker> {
        let home = target_dir.join("engines").join(version.name());
        ensure!(
            home.join("installed").is_file(),
            "Docker Engine {version} is missing from {}; run `tests/install/engines {version}`",
            home.display()
        );
        Ok(Docker {
            version,
            dockerd: home.join("dockerd"),
            cli: home.join("bin/docker"),
            programs: home.join("bin"),
            target_dir: target_dir.to_owned(),
        })
    }

    /// Returns the oldest supported Docker CLI, which can also use BuildKit without a plugin.
    ///
    /// # Errors
    /// Fails if that release isn't installed.
    pub fn oldest_cli(&self) -> Result<PathBuf> {
        Ok(Docker::find(&self.target_dir, EngineVersion::V20_10)?.cli)
    }

    /// Returns the newest Docker CLI that the scenarios can use.
    ///
    /// # Errors
    /// Fails if that release isn't installed.
    pub fn newest_cli(&self) -> Result<PathBuf> {
        Ok(Docker::find(&self.target_dir, EngineVersion::V28)?.cli)
    }
}
