//! Selects and locates the Docker Engine for a scenario.

use std::{
    cell::Cell,
    env, fmt,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};

use crate::{require, run};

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
    /// The engine's version prefix, such as `28` or `20.10`.
    pub version: String,
    /// The engine, or a script that runs it with its own containerd and runc.
    pub dockerd: PathBuf,
    /// The Docker CLI of the same release.
    pub cli: PathBuf,
    /// The directory that contains the CLI.
    pub programs: PathBuf,
    /// The runc that the engine uses.
    pub runc: PathBuf,
    target_dir: PathBuf,
}

impl Docker {
    /// Returns the engine for a scenario that starts on this thread.
    pub(crate) fn selected(target_dir: &Path) -> Result<Docker> {
        let name = env::var_os(VARIABLE).filter(|name| !name.is_empty());
        let (None, Some(name)) = (PINNED.get(), name) else {
            return Docker::find(target_dir, PINNED.get().unwrap_or_default());
        };
        if let Some(version) = EngineVersion::ALL.iter().find(|one| name == one.name()) {
            return Docker::find(target_dir, *version);
        }
        let names = EngineVersion::ALL.map(EngineVersion::name).join(", ");
        ensure!(
            Path::new(&name).is_absolute(),
            "{VARIABLE} is {name:?}; set it to one of {names}, or to the absolute path of a dockerd"
        );
        Docker::at(target_dir, name.into())
    }

    /// Describes the engine at `dockerd`. Its CLI and runc are in the same directory, or on the
    /// `PATH`.
    fn at(target_dir: &Path, dockerd: PathBuf) -> Result<Docker> {
        let output = run(
            Command::new(&dockerd).arg("--version"),
            Duration::from_secs(60),
        )?;
        let said = String::from_utf8_lossy(&output.stdout);
        let version = (said.strip_prefix("Docker version ")).and_then(|it| it.split_once('.'));
        let (major, _) = version.with_context(|| format!("{dockerd:?} is not a dockerd"))?;
        let find = |name, package| match dockerd.with_file_name(name) {
            path if path.is_file() => Ok(path),
            _ => require(name, package),
        };
        let cli = find("docker", "docker-cli")?;
        Ok(Docker {
            version: if major == "20" { "20.10" } else { major }.to_owned(),
            runc: find("runc", "runc")?,
            programs: cli.with_file_name(""),
            cli,
            dockerd,
            target_dir: target_dir.to_owned(),
        })
    }

    fn find(target_dir: &Path, version: EngineVersion) -> Result<Docker> {
        let home = target_dir.join("engines").join(version.name());
        ensure!(
            home.join("installed").is_file(),
            "Docker Engine {version} is missing from {}; run `tests/install/engines {version}`",
            home.display()
        );
        Ok(Docker {
            version: version.to_string(),
            runc: home.join("bin/runc"),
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
