//! A real Waxseal daemon on a simulated host.

mod cli;
mod data;
mod disk;
mod executor;
mod lure;
mod swarm;

use std::{
    fs::File,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::{Value, json};
use tokio::{
    runtime::Builder,
    sync::{Notify, watch},
};
use waxseal_agent::{Executor, HostFacts};
use waxseal_ca::SystemClock;
use waxseal_daemon::{DaemonConfig, HostOverride, LiveConfig};
use waxseal_tests::{Engine, fault::FaultyDisk};

pub use self::{
    cli::Cli,
    data::{Floor, copy_dir},
    executor::Tasks,
};
use crate::os::{Host, Process};

/// Timeout for a daemon to open its socket or to stop.
const TIMEOUT: Duration = Duration::from_mins(2);

/// A host with a daemon. Changes to the public fields take effect when the daemon starts.
#[derive(Debug)]
pub struct Node {
    /// The hostname.
    pub name: String,
    /// The machine, for injecting faults.
    pub host: Host,
    /// The `waxseal` command on this host.
    pub cli: Cli,
    /// A raw API client for the daemon.
    pub engine: Engine,
    /// The tasks on this host, which keep running while the daemon is down.
    pub tasks: Tasks,
    /// Injects faults into individual files. The rules are cleared when the daemon exits.
    pub faults: FaultyDisk,
    /// The content of `daemon.json`.
    pub settings: Value,
    /// Replaces the daemon's feature level.
    pub feature_level: Option<u32>,
    /// True to use two runtime threads, like a real daemon. One thread is faster to simulate.
    pub is_multithreaded: bool,
    daemon: Option<Daemon>,
}

#[derive(Debug)]
struct Daemon {
    process: Process,
    is_paused: AtomicBool,
    stop: Arc<Notify>,
    live: watch::Sender<LiveConfig>,
    /// Receives one result when the socket is open, and another when the daemon exits.
    progress: parking_lot::Mutex<mpsc::Receiver<Result<()>>>,
}

#[derive(Debug)]
struct SimulatedHost {
    name: String,
    tasks: Tasks,
}

impl Node {
    /// Creates a host without starting its daemon.
    #[must_use]
    pub fn prepare(name: &str) -> Node {
        let host = Host::new(name);
        let (dir, socket) = (host.dir(), host.dir().join("socket"));
        Node {
            name: name.to_owned(),
            host,
            cli: Cli::new(host, &socket),
            engine: Engine::new(&socket),
            tasks: Tasks::default(),
            faults: FaultyDisk::default(),
            settings: json!({
                "hosts": [format!("unix://{}", socket.display())],
                "data-root": dir.join("data"),
                "exec-root": dir.join("exec"),
                "engine": "none",
            }),
            feature_level: None,
            is_multithreaded: true,
            daemon: None,
        }
    }

    /// Creates a host and starts its daemon.
    ///
    /// # Errors
    /// Fails if the daemon doesn't start.
    pub fn start(name: &str) -> Result<Node> {
        let mut node = Node::prepare(name);
        node.up()?;
        Ok(node)
    }

    /// Boots the host if necessary, starts the daemon, and waits until it opens its socket.
    ///
    /// # Errors
    /// Returns the daemon's error if it exits instead.
    pub fn up(&mut self) -> Result<()> {
        ensure!(!self.is_running(), "{} is already running", self.name);
        self.host.power_on();
        let mut config = self.config()?;
        let live = watch::Sender::new(config.live.borrow().clone());
        config.live = live.subscribe();
        let (stop, (report, progress)) = (Arc::new(Notify::new()), mpsc::channel());
        let (stopped, is_multithreaded) = (Arc::clone(&stop), self.is_multithreaded);
        let log = File::options().create(true).append(true).open(self.log())?;
        let process = Process::spawn(self.host, &[], Some(log), move || {
            let ready = || drop(report.send(Ok(())));
            drop(report.send(serve(config, is_multithreaded, &ready, &stopped)));
        });
        let started = progress
            .recv_timeout(TIMEOUT)
            .context("the daemon didn't start");
        let progress = progress.into();
        self.daemon = Some(Daemon {
            process,
            is_paused: AtomicBool::new(false),
            stop,
            live,
            progress,
        });
        started.flatten().inspect_err(|_| self.kill())
    }

    /// Stops the daemon as SIGTERM would.
    ///
    /// # Errors
    /// Fails if the daemon isn't running, or doesn't exit cleanly.
    pub fn stop(&mut self) -> Result<()> {
        self.resume();
        let Some(daemon) = &mut self.daemon else {
            bail!("{} isn't running", self.name);
        };
        daemon.stop.notify_one();
        let result = daemon.progress.get_mut().recv_timeout(TIMEOUT);
        self.kill();
        result.context("the daemon didn't stop")?
    }

    /// Stops the daemon and starts it again.
    ///
    /// # Errors
    /// Fails if either step fails.
    pub fn restart(&mut self) -> Result<()> {
        self.stop()?;
        self.up()
    }

    /// Applies the reloadable settings, as SIGHUP would.
    ///
    /// # Errors
    /// Fails if the settings are invalid, or the daemon isn't running.
    pub fn reload(&self) -> Result<()> {
        let new = self.config()?.live.borrow().clone();
        let daemon = self.daemon.as_ref().context("the daemon isn't running")?;
        daemon.live.send_modify(|live| live.reload(new));
        Ok(())
    }

    /// Kills the daemon if it's running.
    pub fn kill(&mut self) {
        if let Some(daemon) = self.daemon.take() {
            daemon.process.kill();
            // A killed thread may be queued for the old disk's lock, and would never release it.
            self.faults = FaultyDisk::default();
        }
    }

    /// Cuts the host's power, which also ends its tasks.
    pub fn power_off(&mut self) {
        self.kill();
        self.tasks.clear();
        self.host.power_off();
    }

    /// Pauses the daemon as SIGSTOP would.
    pub fn pause(&self) {
        self.set_paused(true);
    }

    /// Lets a paused daemon continue.
    pub fn resume(&self) {
        self.set_paused(false);
    }

    /// Returns true if the daemon is paused.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        (self.daemon.iter()).any(|daemon| daemon.is_paused.load(Ordering::Relaxed))
    }

    /// Returns true if the daemon is running or paused.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.daemon.is_some()
    }

    /// Returns `ADDRESS:2377`.
    #[must_use]
    pub fn remote(&self) -> String {
        format!("{}:2377", self.host.address())
    }

    /// Returns the daemon's data directory.
    #[must_use]
    pub fn data_root(&self) -> PathBuf {
        self.settings["data-root"]
            .as_str()
            .unwrap_or_default()
            .into()
    }

    /// Returns the path of the daemon's log, which covers all of its runs.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.host.dir().join("log")
    }

    fn set_paused(&self, is_paused: bool) {
        if let Some(daemon) = &self.daemon {
            daemon.is_paused.store(is_paused, Ordering::Relaxed);
            daemon.process.set_paused(is_paused);
        }
    }

    fn config(&self) -> Result<DaemonConfig> {
        let parsed = waxseal::fuzz::daemon_config(self.settings.to_string().as_bytes());
        let (name, tasks) = (self.name.clone(), self.tasks.clone());
        Ok(DaemonConfig {
            disk: Arc::new(disk::HostDisk::new(self.host, self.faults.clone())),
            danger_feature_level: self.feature_level,
            danger_host: Some(Arc::new(SimulatedHost { name, tasks })),
            ..parsed.map_err(|error| anyhow!("{error}"))?
        })
    }
}

fn serve(
    config: DaemonConfig,
    is_multithreaded: bool,
    ready: &dyn Fn(),
    stop: &Notify,
) -> Result<()> {
    let mut builder = if is_multithreaded {
        Builder::new_multi_thread()
    } else {
        Builder::new_current_thread()
    };
    let runtime = builder.enable_all().build()?;
    let (ready, stop) = (Box::new(ready), Box::pin(stop.notified()));
    Ok(runtime.block_on(waxseal_daemon::run(
        config,
        Arc::new(SystemClock),
        ready,
        stop,
    ))?)
}

impl HostOverride for SimulatedHost {
    fn executor(&self) -> Arc<dyn Executor> {
        Arc::new(self.tasks.clone())
    }

    fn describe(&self, facts: &mut HostFacts) {
        facts.danger_hostname = Some(self.name.clone());
        "x86_64".clone_into(&mut facts.architecture);
        facts.is_root = true;
        facts.routes = || None;
        // Delivering identities requires a real mount.
        facts.identities = false;
    }
}
