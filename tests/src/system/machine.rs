//! Locates the programs that scenarios require.

use std::{
    env,
    path::{Path, PathBuf},
    sync::OnceLock,
};

use anyhow::{Context, Result, anyhow, bail, ensure};

/// The error for a local scenario that tries to use Docker.
pub(crate) const NO_DOCKER: &str =
    "a local scenario can't use Docker; use the waxseal CLI, or call `scenario` instead";

/// Returns true if long runs are enabled with `WAXSEAL_LONG=1`, which `tests/run --long` sets.
#[must_use]
pub fn long_run() -> bool {
    env::var("WAXSEAL_LONG").is_ok_and(|value| value == "1")
}

/// Paths of the programs that scenarios use.
#[derive(Debug)]
pub struct Machine {
    /// The `waxseal` binary from the same build as the test.
    pub waxseal: PathBuf,
    docker: Option<&'static Docker>,
}

/// Paths of the installed Docker programs.
#[derive(Debug)]
pub struct Docker {
    /// The stock Docker Engine.
    pub dockerd: PathBuf,
    /// The stock Docker CLI.
    pub cli: PathBuf,
    /// The last Docker CLI on the PATH. This is the distribution's CLI, which may be years older
    /// than the first.
    pub last_cli: PathBuf,
}

impl Machine {
    /// Finds the programs for a scenario that runs without root and Docker.
    pub(crate) fn local() -> Result<Machine> {
        Ok(Machine {
            waxseal: built("waxseal")?,
            docker: None,
        })
    }

    /// Finds the programs for a scenario that needs root and Docker.
    pub(crate) fn privileged() -> Result<Machine> {
        static DOCKER: OnceLock<Result<Docker, String>> = OnceLock::new();
        ensure!(
            rustix::process::geteuid().is_root(),
            "this scenario needs root and Docker Engine; run tests/run as root"
        );
        require("setpriv", "util-linux")?;
        let docker = DOCKER.get_or_init(|| Docker::find().map_err(|error| format!("{error:#}")));
        Ok(Machine {
            docker: Some(docker.as_ref().map_err(|text| anyhow!("{text}"))?),
            ..Machine::local()?
        })
    }

    /// Returns the Docker programs.
    ///
    /// # Errors
    /// In a local scenario, even if Docker is installed.
    pub fn docker(&self) -> Result<&'static Docker> {
        self.docker.context(NO_DOCKER)
    }

    /// Returns the path of the binary with fault injection. It is built as an example, so that
    /// `cargo install` finds only one package with binaries in this repository.
    ///
    /// # Errors
    /// Fails if the binary hasn't been built.
    pub fn waxseal_fault(&self) -> Result<PathBuf> {
        built("examples/waxseal-fault")
    }

    /// Returns the path of an earlier release's binary.
    ///
    /// # Errors
    /// Fails if `tests/releases/install` hasn't built it.
    pub fn release(&self, commit: &str) -> Result<PathBuf> {
        let target = self.waxseal.ancestors().nth(2);
        let target = target.context("the binary is not in a target directory")?;
        let binary = target.join("releases").join(commit).join("waxseal");
        ensure!(
            binary.is_file(),
            "{} is missing; run `tests/releases/install {commit}`",
            binary.display()
        );
        Ok(binary)
    }
}

impl Docker {
    /// Finds the programs and prints the version of each CLI.
    fn find() -> Result<Docker> {
        let found = Docker {
            dockerd: require("dockerd", "docker.io")?,
            cli: require("docker", "docker.io")?,
            last_cli: candidates("docker").last().context("no docker")?,
        };
        for docker in [&found.cli, &found.last_cli] {
            let version = std::process::Command::new(docker)
                .arg("--version")
                .output()?;
            println!(
                "docker CLI: {}",
                String::from_utf8_lossy(&version.stdout).trim()
            );
        }
        Ok(found)
    }
}

/// Returns the path of a workspace binary, located relative to the test executable.
fn built(name: &str) -> Result<PathBuf> {
    let test = env::current_exe()?;
    let profile = test
        .parent()
        .and_then(Path::parent)
        .context("the test has no directory")?;
    let binary = profile.join(name);
    ensure!(
        binary.is_file(),
        "{} is not built; run `cargo test -- NAME` from the repository root, which builds it",
        binary.display()
    );
    Ok(binary)
}

/// Returns every location of a program, in PATH order.
fn candidates(program: &str) -> impl Iterator<Item = PathBuf> + '_ {
    let path = env::var_os("PATH").unwrap_or_default();
    let system = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    let dirs: Vec<PathBuf> = env::split_paths(&path).chain(system).collect();
    let found = dirs.into_iter().map(move |dir| dir.join(program));
    found.filter(|path| path.is_file())
}

/// Returns the path of a required program.
///
/// # Errors
/// Fails with the name of the Debian package to install.
pub fn require(program: &str, package: &str) -> Result<PathBuf> {
    match candidates(program).next() {
        Some(path) => Ok(path),
        None => bail!(
            "{program} is missing; install it with `apt-get install --no-install-recommends {package}`"
        ),
    }
}
