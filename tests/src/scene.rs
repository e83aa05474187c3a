//! The environment in which one scenario runs.

use std::{
    env, fs,
    net::Ipv4Addr,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
};

use anyhow::{Result, anyhow, ensure};
use parking_lot::{Mutex, RwLock};

use crate::{
    DaemonOptions, Dockerd, Machine, Waxseal, mounts_below, processes_below,
    system::{leftovers, loopback::LoopbackAddress},
};

/// Name of the log file in a daemon's directory.
pub(crate) const LOG: &str = "log";
/// Number of lines of each log to print when a scenario fails.
const SHOWN_LINES: usize = 40;
/// Maximum number of characters to print per line.
const SHOWN_CHARS: usize = 300;

/// Shared by ordinary scenarios, and held exclusively by a scenario that must run alone.
static PROCESSORS: RwLock<()> = RwLock::new(());

/// One scenario's scratch directory and addresses.
#[derive(Debug)]
pub struct Scene {
    dir: PathBuf,
    machine: Machine,
    /// The loopback addresses that this scene has reserved.
    addresses: Mutex<Vec<LoopbackAddress>>,
}

/// Runs a scenario that needs neither root nor Docker, and cleans up after it. Its daemons run on
/// loopback addresses and are controlled with the `waxseal` CLI. They can't run tasks.
///
/// # Errors
/// The same as for [`scenario`].
pub fn local_scenario(name: &str, play: impl FnOnce(&Scene) -> Result<()>) -> Result<()> {
    let _shared = PROCESSORS.read();
    play_on(Machine::local()?, name, play)
}

/// Runs a scenario that needs root and Docker, and cleans up after it. Mark the test with
/// `#[ignore = "needs root and Docker Engine; run tests/run"]`.
///
/// # Errors
/// Returns the error from `play`, or an error if processes or mounts were left behind. In both
/// cases, the scratch directory is kept and its path is reported.
pub fn scenario(name: &str, play: impl FnOnce(&Scene) -> Result<()>) -> Result<()> {
    let _shared = PROCESSORS.read();
    play_on(Machine::privileged()?, name, play)
}

/// Like [`scenario`], but runs while no other scenario does. Use it if a slow response counts as an
/// outage: while another scenario starts dozens of containers, a container can wait many seconds
/// for a processor. Also list the test as `exclusive` in `tests/runner/groups`.
///
/// # Errors
/// The same as for [`scenario`].
pub fn exclusive_scenario(name: &str, play: impl FnOnce(&Scene) -> Result<()>) -> Result<()> {
    // The lock doesn't help in `tests/run`, where each test has its own process.
    if let Ok(group) = env::var("WAXSEAL_TEST_GROUP") {
        ensure!(
            group == "exclusive",
            "this scenario must run alone; list it as exclusive in tests/runner/groups"
        );
    }
    let _exclusive = PROCESSORS.write();
    play_on(Machine::privileged()?, name, play)
}

fn play_on(machine: Machine, name: &str, play: impl FnOnce(&Scene) -> Result<()>) -> Result<()> {
    let dir = tempfile::Builder::new()
        .prefix(&format!("wx-{name}."))
        .tempdir()?
        .keep();
    let scene = Scene {
        dir,
        machine,
        addresses: Mutex::default(),
    };
    let played = catch_unwind(AssertUnwindSafe(|| play(&scene)));
    let outcome = match played {
        Ok(Ok(())) => scene.nothing_left(),
        Ok(Err(error)) => Err(error),
        Err(panic) => Err(anyhow!("panicked: {}", panic_text(&*panic))),
    };
    leftovers::clear(&scene.dir);
    match outcome {
        Ok(()) => {
            fs::remove_dir_all(&scene.dir)?;
            Ok(())
        }
        Err(error) => {
            // Print the cause first, because CI shows only the start of a failed test's output.
            println!("{error:#}");
            scene.show_logs();
            let kept = scene.dir.display();
            Err(error.context(format!(
                "scenario {name} failed; state and logs are kept in {kept}"
            )))
        }
    }
}

/// Returns true if a log line is above the debug level, which means that operators would see it.
fn told(line: &&str) -> bool {
    !line.contains("TRACE") && !line.contains("DEBUG") && !line.contains("level=debug")
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
        .unwrap_or_else(|| "no text".to_owned())
}

impl Scene {
    /// Returns the scratch directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the paths of the programs in use.
    #[must_use]
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Returns a loopback address that nothing else on this machine uses.
    #[must_use]
    pub fn address(&self) -> Ipv4Addr {
        let reserved = LoopbackAddress::reserve();
        let address = reserved.address;
        self.addresses.lock().push(reserved);
        address
    }

    /// Starts a Waxseal daemon with the default options.
    ///
    /// # Errors
    /// Fails if the daemon doesn't respond in time.
    pub fn waxseal(&self, name: &str) -> Result<Waxseal> {
        Waxseal::start(self, name, &DaemonOptions::default())
    }

    /// Starts a Waxseal daemon whose log the scenario searches for secrets.
    ///
    /// # Errors
    /// Fails if the daemon doesn't respond in time.
    pub fn traced_waxseal(&self, name: &str) -> Result<Waxseal> {
        Waxseal::start(self, name, &DaemonOptions::traced())
    }

    /// Starts a stock Docker Engine with the image `bb:1`.
    ///
    /// # Errors
    /// Fails if the engine doesn't respond in time.
    pub fn dockerd(&self, name: &str) -> Result<Dockerd> {
        Dockerd::start(self, name, None)
    }

    /// Prints the tail of each daemon's log, for readers who have only the test output.
    fn show_logs(&self) {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        for log in entries.map(|entry| entry.path().join(LOG)) {
            let Ok(text) = fs::read(&log) else {
                continue;
            };
            let text = String::from_utf8_lossy(&text);
            let lines: Vec<_> = text.lines().rev().filter(told).take(SHOWN_LINES).collect();
            println!("--- the end of {}, without its details:", log.display());
            for line in lines.iter().rev() {
                println!("{}", line.chars().take(SHOWN_CHARS).collect::<String>());
            }
        }
    }

    fn nothing_left(&self) -> Result<()> {
        let left = processes_below(&self.dir)?;
        ensure!(left.is_empty(), "processes were left behind: {left:?}");
        let mounts = mounts_below(&self.dir)?;
        ensure!(mounts.is_empty(), "mounts were left behind: {mounts:?}");
        Ok(())
    }
}
