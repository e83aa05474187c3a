//! A Waxseal daemon under test.

use std::{
    fs,
    net::Ipv4Addr,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    process::ExitStatus,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Signal;

use crate::{
    Cli, Engine, Running, Scene, eventually, fault::SOCKET_VARIABLE, scene::LOG, system::leftovers,
};

/// Name of the socket for injecting faults.
const FAULT_SOCKET: &str = "fault";
/// The default log filter: all of Waxseal's messages, but only the libraries' warnings.
const LOG_FILTER: &str = "warn,openraft::replication=off,waxseal=trace";
/// Timeout for a daemon to start responding.
const START: Duration = Duration::from_secs(20);
/// Timeout for a daemon to stop.
const STOP: Duration = Duration::from_secs(30);

/// Options for starting a daemon.
#[derive(Debug, Clone, Default)]
pub struct DaemonOptions {
    /// Extra command-line arguments.
    pub arguments: Vec<String>,
    /// The data root to use instead of `<scratch>/<name>/data`.
    pub data_root: Option<PathBuf>,
    /// A command prefix, for example to enter a network namespace or to run as another user.
    pub wrapper: Vec<String>,
    /// Extra environment variables.
    pub environment: Vec<(&'static str, String)>,
    /// True if a [`Fault`](crate::fault::Fault) can inject faults into the daemon's disk.
    pub faults: bool,
    /// True to log only at info level. Use this for long runs whose logs aren't searched.
    pub quiet: bool,
    /// True to log the libraries' details too, which triples the daemon's CPU time. Use this if the
    /// log is searched for secrets. It overrides `quiet`.
    pub full_trace: bool,
    /// The address to use instead of a unique loopback address.
    pub address: Option<Ipv4Addr>,
    /// The binary to use for the daemon and its CLI, instead of the one that was just built.
    pub program: Option<PathBuf>,
}

impl DaemonOptions {
    /// Returns the default options with [`full_trace`](Self::full_trace) enabled.
    #[must_use]
    pub fn traced() -> DaemonOptions {
        DaemonOptions {
            full_trace: true,
            ..DaemonOptions::default()
        }
    }

    /// Runs the daemon with its own hostname.
    #[must_use]
    pub fn with_hostname(mut self, hostname: &str) -> DaemonOptions {
        let script = "hostname \"$0\" && exec \"$@\"";
        let named = ["unshare", "--uts", "sh", "-c", script, hostname];
        self.wrapper.extend(named.map(str::to_owned));
        self
    }
}

/// A Waxseal daemon with its own directories. It is killed when dropped.
#[derive(Debug)]
pub struct Waxseal {
    /// The address that the daemon can listen on.
    pub address: Ipv4Addr,
    /// The Docker CLI, connected to this daemon.
    pub docker: Cli,
    /// The Waxseal CLI, connected to this daemon.
    pub cli: Cli,
    /// A raw API client for this daemon.
    pub engine: Engine,
    has_docker: bool,
    words: Vec<String>,
    environment: Vec<(&'static str, String)>,
    dir: PathBuf,
    data_root: PathBuf,
    running: Option<Running>,
}

impl Waxseal {
    /// Starts a daemon and waits until it responds.
    ///
    /// # Errors
    /// Fails with the tail of the daemon's log if it doesn't respond.
    pub fn start(scene: &Scene, name: &str, options: &DaemonOptions) -> Result<Waxseal> {
        let mut daemon = Waxseal::prepare(scene, name, options)?;
        daemon.up()?;
        Ok(daemon)
    }

    /// Sets up a daemon without starting it.
    ///
    /// # Errors
    /// Fails if the daemon's directory can't be created.
    pub fn prepare(scene: &Scene, name: &str, options: &DaemonOptions) -> Result<Waxseal> {
        let dir = scene.dir().join(name);
        fs::DirBuilder::new().mode(0o755).create(&dir)?;
        let socket = dir.join("s");
        let data_root = options
            .data_root
            .clone()
            .unwrap_or_else(|| dir.join("data"));
        let path = |path: &Path| path.display().to_string();
        let program = match &options.program {
            Some(program) => program.clone(),
            None if options.faults => scene.machine().waxseal_fault()?,
            None => scene.machine().waxseal.clone(),
        };
        let mut environment = options.environment.clone();
        if options.faults {
            environment.push((SOCKET_VARIABLE, path(&dir.join(FAULT_SOCKET))));
        }
        let log_level = match (options.full_trace, options.quiet) {
            (true, _) => "trace",
            (false, true) => "info",
            (false, false) => {
                environment.insert(0, ("WAXSEAL_LOG", LOG_FILTER.to_owned()));
                "trace"
            }
        };
        let mut words = options.wrapper.clone();
        words.extend([
            path(&program),
            "daemon".to_owned(),
            "-H".to_owned(),
            format!("unix://{}", socket.display()),
            "--data-root".to_owned(),
            path(&data_root),
            "--exec-root".to_owned(),
            path(&dir.join("exec")),
            "--pidfile".to_owned(),
            path(&dir.join("pid")),
            "--log-level".to_owned(),
            log_level.to_owned(),
        ]);
        words.extend(options.arguments.iter().cloned());
        let docker = scene.machine().docker().ok().map(|docker| &*docker.cli);
        Ok(Waxseal {
            address: options.address.unwrap_or_else(|| scene.address()),
            docker: Cli::new(scene, docker, &socket),
            cli: Cli::new(scene, Some(&program), &socket),
            has_docker: docker.is_some(),
            engine: Engine::new(&socket),
            words,
            environment,
            dir,
            data_root,
            running: None,
        })
    }

    /// Starts the process and waits until it responds.
    ///
    /// # Errors
    /// Fails with the tail of the daemon's log if it doesn't respond.
    pub fn up(&mut self) -> Result<()> {
        self.launch()?;
        eventually("the daemon answers", START, || {
            if let Some(status) = self.running_mut()?.ended()? {
                bail!("the daemon ended with {status}");
            }
            self.engine.call("GET", "/_ping", None)?.expect(200)
        })
        .with_context(|| self.tail())?;
        Ok(())
    }

    /// Sets an environment variable for the next start, replacing any previous value.
    pub fn set_variable(&mut self, name: &'static str, value: String) {
        self.environment.retain(|(known, _)| *known != name);
        self.environment.push((name, value));
    }

    /// Starts the process without waiting for it to respond.
    ///
    /// # Errors
    /// Fails if the process can't be started.
    pub fn launch(&mut self) -> Result<()> {
        ensure!(self.running.is_none(), "the daemon runs already");
        let environment: Vec<(&str, &str)> = self
            .environment
            .iter()
            .map(|(name, value)| (*name, value.as_str()))
            .collect();
        self.running = Some(Running::start(&self.words, &environment, &self.log())?);
        Ok(())
    }

    /// Waits for the process to exit on its own, and returns its exit code.
    ///
    /// # Errors
    /// Fails if the process keeps running.
    pub fn ends(&mut self) -> Result<i32> {
        let status = self.running_mut()?.wait(START)?;
        self.running = None;
        status
            .code()
            .with_context(|| format!("the daemon ended with {status}"))
    }

    /// Stops the daemon with SIGTERM, and expects exit code 0.
    ///
    /// # Errors
    /// Fails if the daemon doesn't exit in time, or exits with another code.
    pub fn stop(&mut self) -> Result<()> {
        let running = self.running_mut()?;
        running.signal(Signal::TERM)?;
        let status = running.wait(STOP)?;
        self.running = None;
        ensure!(status.success(), "the daemon ended with {status}");
        Ok(())
    }

    /// Kills the daemon with SIGKILL.
    ///
    /// # Errors
    /// Fails if the daemon isn't running.
    pub fn kill(&mut self) -> Result<()> {
        self.running_mut()?.kill()?;
        self.running = None;
        Ok(())
    }

    /// Sends SIGABRT, and returns the exit status.
    ///
    /// # Errors
    /// Fails if the daemon doesn't exit.
    pub fn aborted(&mut self) -> Result<ExitStatus> {
        let running = self.running_mut()?;
        running.signal(Signal::ABORT)?;
        let status = running.wait(STOP)?;
        self.running = None;
        Ok(status)
    }

    /// Stops the daemon and starts it again.
    ///
    /// # Errors
    /// Fails if either step fails.
    pub fn restart(&mut self) -> Result<()> {
        self.stop()?;
        self.up()
    }

    /// Returns the daemon's PID.
    ///
    /// # Errors
    /// Fails if the daemon isn't running.
    pub fn pid(&self) -> Result<u32> {
        Ok(self
            .running
            .as_ref()
            .context("the daemon does not run")?
            .pid())
    }

    /// Returns the directory with the daemon's socket, PID file, log, and default data root.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the daemon's data root.
    #[must_use]
    pub fn data_root(&self) -> &Path {
        &self.data_root
    }

    /// Returns the daemon's exec root.
    #[must_use]
    pub fn exec_root(&self) -> PathBuf {
        self.dir.join("exec")
    }

    pub(crate) fn fault_socket(&self) -> PathBuf {
        self.dir.join(FAULT_SOCKET)
    }

    /// Returns the path of the daemon's log, which covers all of its runs.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.dir.join(LOG)
    }

    /// Returns the tail of the daemon's log.
    #[must_use]
    pub fn tail(&self) -> String {
        self.running.as_ref().map(Running::tail).unwrap_or_default()
    }

    /// Returns `ADDRESS:2377`.
    #[must_use]
    pub fn remote(&self) -> String {
        format!("{}:2377", self.address)
    }

    /// Runs `docker swarm init` with the daemon's address and the extra arguments in `words`.
    ///
    /// # Errors
    /// Fails if the command fails.
    pub fn init(&self, words: &[&str]) -> Result<String> {
        let remote = self.remote();
        let mut all = vec![
            "swarm",
            "init",
            "--listen-addr",
            &remote,
            "--advertise-addr",
            &remote,
        ];
        all.extend(words);
        self.operator().ok(&all)
    }

    /// Runs `docker swarm join` with a token and the daemon's address.
    ///
    /// # Errors
    /// Fails if the command fails.
    pub fn join(&self, token: &str, remote: &str) -> Result<String> {
        let own = self.remote();
        self.operator().ok(&[
            "swarm",
            "join",
            "--listen-addr",
            &own,
            "--advertise-addr",
            &own,
            "--token",
            token,
            remote,
        ])
    }

    /// Returns the worker join token.
    ///
    /// # Errors
    /// Fails if the daemon doesn't return the token.
    pub fn worker_token(&self) -> Result<String> {
        self.operator().ok(&["swarm", "join-token", "-q", "worker"])
    }

    /// Returns the join token for managers.
    pub(crate) fn manager_token(&self) -> Result<String> {
        self.operator()
            .ok(&["swarm", "join-token", "-q", "manager"])
    }

    /// Returns the names of all secrets in the cluster, sorted.
    ///
    /// # Errors
    /// When the daemon can't list them.
    pub fn secret_names(&self) -> Result<Vec<String>> {
        let secrets = self.engine.get("/secrets")?;
        let secrets = secrets.as_array().context("the response is not a list")?;
        let names = secrets
            .iter()
            .filter_map(|secret| secret["Spec"]["Name"].as_str());
        let mut names: Vec<String> = names.map(str::to_owned).collect();
        names.sort();
        Ok(names)
    }

    /// Returns the unlock key.
    ///
    /// # Errors
    /// Fails if the daemon doesn't return the key.
    pub fn unlock_key(&self) -> Result<String> {
        self.operator().ok(&["swarm", "unlock-key", "-q"])
    }

    /// Runs `docker swarm unlock`.
    ///
    /// # Errors
    /// Fails if the key doesn't unlock the daemon.
    pub fn unlock(&self, key: &str) -> Result<String> {
        self.operator()
            .ok_with_input(&["swarm", "unlock"], format!("{key}\n").as_bytes())
    }

    /// Waits for a local node state.
    ///
    /// # Errors
    /// Fails if the node doesn't reach that state in time.
    pub fn reaches(&self, state: &str) -> Result<()> {
        eventually(format!("state {state}"), START, || {
            let info = self.engine.get("/info")?;
            let now = info["Swarm"]["LocalNodeState"].as_str().unwrap_or_default();
            ensure!(
                now == state,
                "state is {now:?}, error {}",
                info["Swarm"]["Error"]
            );
            Ok(())
        })
    }

    /// Returns the CLI for `init`, `join`, and the like: `docker`, or `waxseal` in a local
    /// scenario.
    fn operator(&self) -> &Cli {
        if self.has_docker {
            &self.docker
        } else {
            &self.cli
        }
    }

    fn running_mut(&mut self) -> Result<&mut Running> {
        self.running.as_mut().context("the daemon does not run")
    }
}

impl Drop for Waxseal {
    /// Waits for the commands that the daemon was running, such as one that saves the unlock key.
    /// They are meant to finish even if the daemon is killed. This method doesn't wait for tasks,
    /// because each scenario must stop its own tasks.
    fn drop(&mut self) {
        let Some(running) = &mut self.running else {
            return;
        };
        let mut commands = running.kill_and_list_children().unwrap_or_default();
        commands.retain(|(_, words)| !words.starts_with("waxseal shim "));
        let waited = eventually("the daemon's commands finish", STOP, || {
            ensure!(!commands.iter().any(|(pid, _)| leftovers::is_alive(*pid)));
            Ok(())
        });
        assert!(
            waited.is_ok() || std::thread::panicking(),
            "commands were left behind: {commands:?}"
        );
    }
}
