//! Waxseal and Docker Engine servers, each with its own directory and address.

use std::{
    fmt, fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};
use waxseal_tests::{DaemonOptions, Engine, Running, Scene, eventually};

use super::installed;

/// Timeout for a server to respond or stop.
const PATIENCE: Duration = Duration::from_secs(60);
/// Interval for polling a starting server.
const PAUSE: Duration = Duration::from_millis(1);

/// One of the two sides in a pair of runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    /// `waxseal daemon`.
    Ours,
    /// The `dockerd` that `WAXSEAL_TEST_ENGINE` selects.
    Stock,
}

/// A program that can run a manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Program {
    /// Waxseal, built from this checkout.
    Current,
    /// Waxseal, built from this earlier commit.
    Release(&'static str),
    /// The `dockerd` that `WAXSEAL_TEST_ENGINE` selects.
    Stock,
}

impl Program {
    /// Returns the path of the executable, which must exist.
    pub(crate) fn path(self, scene: &Scene) -> Result<PathBuf> {
        match self {
            Program::Current => Ok(scene.machine().waxseal.clone()),
            Program::Release(commit) => installed(
                &format!("releases/{commit}/waxseal"),
                "tests/install/releases",
            ),
            Program::Stock => Ok(scene.machine().docker()?.dockerd.clone()),
        }
    }
}

impl From<Side> for Program {
    fn from(side: Side) -> Program {
        match side {
            Side::Ours => Program::Current,
            Side::Stock => Program::Stock,
        }
    }
}

impl fmt::Display for Program {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Program::Current => "waxseal",
            Program::Release(commit) => commit,
            Program::Stock => "stock",
        })
    }
}

/// A running server. It is stopped when dropped.
pub(crate) struct Server {
    pub(crate) program: Program,
    pub(crate) engine: Engine,
    address: Ipv4Addr,
    words: Vec<String>,
    dir: PathBuf,
    running: Option<Running>,
}

impl Server {
    /// Starts a server in a directory named after `name`, and makes it the manager of a new
    /// cluster.
    pub(crate) fn start(
        scene: &Scene,
        program: impl Into<Program>,
        name: &str,
        is_autolocked: bool,
    ) -> Result<Server> {
        let server = Server::boot(scene, program, name, &DaemonOptions::default())?;
        server.found(is_autolocked)?;
        if server.program == Program::Current {
            server.audit_records()?;
        }
        Ok(server)
    }

    /// Runs `work` on the manager of a new cluster. Afterward, the server is stopped and its data
    /// is deleted, so that neither affects the next run.
    pub(crate) fn with_fresh<T>(
        scene: &Scene,
        program: Program,
        work: impl FnOnce(&mut Server) -> Result<T>,
    ) -> Result<T> {
        let mut server = Server::start(scene, program, "fresh", false)?;
        let result = work(&mut server).with_context(|| format!("measure {program}"))?;
        server.stop()?;
        fs::remove_dir_all(&server.dir)?;
        Ok(result)
    }

    /// Starts a server in a directory named after `name`, without a cluster. Only the address, the
    /// wrapper command, and `faults` in `options` are used.
    pub(crate) fn boot(
        scene: &Scene,
        program: impl Into<Program>,
        name: &str,
        options: &DaemonOptions,
    ) -> Result<Server> {
        let program = program.into();
        let dir = scene.dir().join(format!("{name}-{program}"));
        fs::create_dir(&dir)?;
        let socket = dir.join("s");
        let mut server = Server {
            program,
            engine: Engine::new(&socket),
            address: options.address.unwrap_or_else(|| scene.address()),
            words: words(scene, program, &dir, options)?,
            dir,
            running: None,
        };
        server.launch()?;
        server.state(PATIENCE, "inactive")?;
        Ok(server)
    }

    /// Makes this server the manager of a new cluster.
    pub(crate) fn found(&self, is_autolocked: bool) -> Result<()> {
        let remote = self.remote();
        let body = json!({
            "ListenAddr": remote,
            "AdvertiseAddr": remote,
            "Spec": {"EncryptionConfig": {"AutoLockManagers": is_autolocked}},
        });
        self.post("/swarm/init", &body)
    }

    /// Joins an existing cluster as a manager.
    pub(crate) fn join(&self, first: &Server) -> Result<()> {
        self.join_as("Manager", first)
    }

    /// Joins an existing cluster as a `Manager` or a `Worker`.
    pub(crate) fn join_as(&self, role: &str, first: &Server) -> Result<()> {
        let remote = self.remote();
        let body = json!({
            "ListenAddr": remote,
            "AdvertiseAddr": remote,
            "RemoteAddrs": [first.remote()],
            "JoinToken": first.token(role)?,
        });
        self.post("/swarm/join", &body)
    }

    /// Starts the server and waits until it reports that it is locked.
    pub(crate) fn lock_up(&mut self) -> Result<()> {
        self.launch()?;
        self.state(PATIENCE, "locked").map(drop)
    }

    /// Unlocks the server.
    pub(crate) fn unlock(&self, key: &str) -> Result<()> {
        self.post("/swarm/unlock", &json!({ "UnlockKey": key }))
    }

    fn post(&self, path: &str, body: &Value) -> Result<()> {
        let response = self.engine.call("POST", path, Some(body))?;
        response.expect(200).map(drop)
    }

    /// Starts the process without waiting for it to be ready.
    pub(crate) fn launch(&mut self) -> Result<()> {
        ensure!(self.running.is_none(), "the server runs already");
        self.running = Some(Running::start(&self.words, &[], &self.dir.join("log"))?);
        Ok(())
    }

    /// Waits for a local node state, and returns how long that took.
    pub(crate) fn state(&self, patience: Duration, state: &str) -> Result<Duration> {
        let begin = Instant::now();
        loop {
            let now = self.engine.get("/info");
            match &now {
                Ok(info) if info["Swarm"]["LocalNodeState"] == state => return Ok(begin.elapsed()),
                _ if begin.elapsed() > patience => {
                    let running = self.running.as_ref().map(Running::tail).unwrap_or_default();
                    return now
                        .and_then(|info| anyhow::bail!("the state is {}", info["Swarm"]))
                        .with_context(|| running);
                }
                _ => std::thread::sleep(PAUSE),
            }
        }
    }

    /// Stops the server gracefully.
    pub(crate) fn stop(&mut self) -> Result<()> {
        let Some(mut running) = self.running.take() else {
            return Ok(());
        };
        running.signal(Signal::TERM)?;
        running.wait(PATIENCE)?;
        self.clear()
    }

    /// Kills the server if it is running, and cleans up after it.
    pub(crate) fn end(&mut self) -> Result<()> {
        if let Some(mut running) = self.running.take() {
            running.kill()?;
        }
        self.clear()
    }

    fn clear(&self) -> Result<()> {
        // The engine's containerd exits on its own after the engine does.
        eventually("nothing is left", PATIENCE, || {
            let left = waxseal_tests::processes_below(&self.dir)?;
            ensure!(left.is_empty(), "still there: {left:?}");
            Ok(())
        })?;
        // A killed server may have left mounts behind, which its successor inherited.
        waxseal_tests::clear(&self.dir);
        Ok(())
    }

    /// Kills the server with SIGKILL.
    pub(crate) fn kill(&mut self) -> Result<()> {
        let mut running = self.running.take().context("the server does not run")?;
        running.kill()
    }

    /// Returns the server's PID.
    pub(crate) fn pid(&self) -> Result<u32> {
        Ok(self
            .running
            .as_ref()
            .context("the server does not run")?
            .pid())
    }

    /// Returns the directory for the server's runtime files.
    pub(crate) fn exec_root(&self) -> PathBuf {
        self.dir.join("exec")
    }

    /// Returns the address at which managers and joining nodes reach this server.
    pub(crate) fn remote(&self) -> String {
        format!("{}:2377", self.address)
    }

    /// Returns the worker join token.
    pub(crate) fn worker_token(&self) -> Result<String> {
        self.token("Worker")
    }

    fn token(&self, role: &str) -> Result<String> {
        text(&self.engine.get("/swarm")?["JoinTokens"][role])
    }

    /// Returns the number of records in the audit log. Fails if the cluster doesn't have one.
    pub(crate) fn audit_records(&self) -> Result<u64> {
        let log = self.engine.get("/waxseal/v1/audit");
        let size = log.context("the audit log is off")?["size"].as_u64();
        size.context("the audit log has no size")
    }

    /// Returns the unlock key.
    pub(crate) fn unlock_key(&self) -> Result<String> {
        text(&self.engine.get("/swarm/unlockkey")?["UnlockKey"])
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Err(error) = self.stop() {
            eprintln!("a server did not stop: {error:#}");
        }
    }
}

fn text(value: &Value) -> Result<String> {
    Ok(value.as_str().context("not a text")?.to_owned())
}

fn words(
    scene: &Scene,
    program: Program,
    dir: &Path,
    options: &DaemonOptions,
) -> Result<Vec<String>> {
    let path = |name: &str| dir.join(name).display().to_string();
    let mut words = options.wrapper.clone();
    let executable = match program {
        Program::Current if options.faults => scene.machine().waxseal_fault()?,
        _ => program.path(scene)?,
    };
    words.push(executable.display().to_string());
    words.extend(match program {
        Program::Current | Program::Release(_) => vec!["daemon".to_owned()],
        Program::Stock => [
            "--iptables=false",
            "--ip6tables=false",
            "--ip-masq=false",
            "--ip-forward=false",
            "--bridge=none",
            "--userland-proxy=false",
        ]
        .map(str::to_owned)
        .to_vec(),
    });
    words.extend([
        format!("--data-root={}", path("data")),
        format!("--exec-root={}", path("exec")),
        format!("--pidfile={}", path("pid")),
        format!("--host=unix://{}", path("s")),
    ]);
    words.extend_from_slice(&options.arguments);
    Ok(words)
}

/// Returns both sides in the order to run them, which alternates each round.
pub(crate) fn order(round: usize) -> [Side; 2] {
    match round % 2 {
        0 => [Side::Ours, Side::Stock],
        _ => [Side::Stock, Side::Ours],
    }
}
