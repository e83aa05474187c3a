//! A stock Docker Engine.

use std::{
    fs,
    net::Ipv4Addr,
    ops::Range,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::{
    Cli, Engine, NetworkNamespace, Running, Scene, Switch,
    checks::wait::is_emulated,
    eventually, require, run,
    scene::LOG,
    system::{gateway_bridge::GatewayBridge, leftovers},
};

/// Timeout for an engine to start responding.
const START: Duration = Duration::from_secs(40);
/// Timeout for an engine and its containers to stop.
const STOP: Duration = Duration::from_secs(40);

/// Skips registry lookups, because the image isn't in any registry and none is reachable.
const OFFLINE: &[(&str, &str)] = &[("DOCKER_SERVICE_PREFER_OFFLINE_IMAGE", "1")];
/// A script that takes a hostname and a command. It runs the command with that hostname, an empty
/// `/run`, and user namespace IDs, all visible only to the command and its children.
const OWN_HOST: &str = "mount -t tmpfs run /run && printf '%s:500000:65536\\n' nobody nogroup >/run/ids && \
    mount --bind /run/ids /etc/subuid && mount --bind /run/ids /etc/subgid && \
    hostname \"$0\" && exec \"$@\"";
/// Flags that keep an engine from changing the network when it shares this machine's network.
const NO_NETWORK: &[&str] = &[
    "--iptables=false",
    "--ip6tables=false",
    "--ip-masq=false",
    "--ip-forward=false",
    "--bridge=none",
    "--userland-proxy=false",
];

/// A stock Docker Engine with its own directories, its own containerd, and the image `bb:1`
/// (busybox). It is killed when dropped.
#[derive(Debug)]
pub struct Dockerd {
    /// The address for the engine to advertise.
    pub address: Ipv4Addr,
    /// The Docker CLI, connected to this engine.
    pub docker: Cli,
    /// A raw API client for this engine.
    pub engine: Engine,
    program: Vec<String>,
    runc: PathBuf,
    is_on_switch: bool,
    environment: &'static [(&'static str, &'static str)],
    network: &'static [&'static str],
    /// Extra command-line arguments.
    arguments: Vec<String>,
    dir: PathBuf,
    running: Option<Running>,
    _bridge: Option<GatewayBridge>,
}

impl Dockerd {
    /// Starts an engine, in `namespace` if one is given. Waits until it responds, and imports the
    /// image.
    ///
    /// # Errors
    /// Fails with the tail of the engine's log if it doesn't respond.
    pub fn start(
        scene: &Scene,
        name: &str,
        namespace: Option<&NetworkNamespace>,
    ) -> Result<Dockerd> {
        Dockerd::start_with(scene, name, namespace, OFFLINE)
    }

    /// Like `start`, for an engine that pulls service images from registries.
    ///
    /// # Errors
    /// Fails with the tail of the engine's log if it doesn't respond.
    pub fn start_pulling(scene: &Scene, name: &str) -> Result<Dockerd> {
        Dockerd::start_with(scene, name, None, &[])
    }

    /// Like `start`, for an engine that offers generic resources, each given as `KIND=VALUE`.
    ///
    /// # Errors
    /// Fails with the tail of the engine's log if it doesn't respond.
    pub fn start_offering(scene: &Scene, name: &str, resources: &[&str]) -> Result<Dockerd> {
        let mut engine = Dockerd::prepare(scene, name, None, OFFLINE)?;
        let flags = resources
            .iter()
            .map(|one| format!("--node-generic-resource={one}"));
        engine.arguments = flags.collect();
        engine.up()?;
        engine.import_image()?;
        Ok(engine)
    }

    fn start_with(
        scene: &Scene,
        name: &str,
        namespace: Option<&NetworkNamespace>,
        environment: &'static [(&'static str, &'static str)],
    ) -> Result<Dockerd> {
        let mut engine = Dockerd::prepare(scene, name, namespace, environment)?;
        engine.up()?;
        engine.import_image()?;
        Ok(engine)
    }

    fn prepare(
        scene: &Scene,
        name: &str,
        namespace: Option<&NetworkNamespace>,
        environment: &'static [(&'static str, &'static str)],
    ) -> Result<Dockerd> {
        let docker = scene.machine().docker()?;
        let dir = scene.dir().join(name);
        fs::create_dir(&dir)?;
        let socket = Dockerd::socket_of(scene, name);
        let mut program = namespace.map(NetworkNamespace::enter).unwrap_or_default();
        // The engine looks for containerd and runc on its PATH.
        let path = std::env::var("PATH").unwrap_or_default();
        let own = docker.dockerd.with_file_name("");
        program.extend(["env".to_owned(), format!("PATH={}:{path}", own.display())]);
        program.push(docker.dockerd.display().to_string());
        Ok(Dockerd {
            address: scene.address(),
            docker: Cli::new(scene, Some(&docker.cli), &socket),
            engine: Engine::new(&socket),
            program,
            runc: docker.runc.clone(),
            is_on_switch: false,
            environment,
            network: NO_NETWORK,
            arguments: Vec::new(),
            dir,
            running: None,
            _bridge: namespace.is_none().then(GatewayBridge::share).transpose()?,
        })
    }

    /// Starts an engine on one of a switch's hosts, with its own bridge for publishing ports, and
    /// imports the image. `arguments` are added to its command line.
    ///
    /// The host is named `name` and has its own `/run`, because engines store overlay network
    /// namespaces there under names that are the same on every host. The engine's socket is also at
    /// the usual path in that `/run`, for containers that mount it.
    ///
    /// # Errors
    /// Fails with the tail of the engine's log if it doesn't respond.
    pub fn on_switch(
        scene: &Scene,
        name: &str,
        switch: &Switch,
        host: u8,
        arguments: &[&str],
    ) -> Result<Dockerd> {
        let mut engine = Dockerd::prepare_on_switch(scene, name, switch, host, arguments)?;
        engine.up()?;
        engine.import_image()?;
        Ok(engine)
    }

    /// Like `on_switch`, for several hosts concurrently. `name` returns each host's name.
    pub(crate) fn all_on_switch(
        scene: &Scene,
        name: impl Fn(u8) -> String,
        switch: &Switch,
        hosts: Range<u8>,
        arguments: &[&str],
    ) -> Result<Vec<Dockerd>> {
        let mut engines = Vec::new();
        for host in hosts {
            let mut engine =
                Dockerd::prepare_on_switch(scene, &name(host), switch, host, arguments)?;
            engine.launch()?;
            engines.push(engine);
        }
        for engine in &mut engines {
            engine.wait_for_api()?;
            engine.import_image()?;
        }
        Ok(engines)
    }

    fn prepare_on_switch(
        scene: &Scene,
        name: &str,
        switch: &Switch,
        host: u8,
        arguments: &[&str],
    ) -> Result<Dockerd> {
        let mut engine = Dockerd::prepare(scene, name, Some(switch.space(host)), OFFLINE)?;
        let dockerd = engine.program.split_off(engine.program.len() - 1);
        let own_host = [
            "unshare",
            "--mount",
            "--propagation=slave",
            "--uts",
            "sh",
            "-c",
            OWN_HOST,
            name,
        ];
        engine.program.extend(own_host.map(str::to_owned));
        engine.program.extend(dockerd);
        engine.address = switch.address(host);
        engine.is_on_switch = true;
        engine.arguments = arguments.iter().map(|word| (*word).to_owned()).collect();
        engine.network = &[
            "--bip=172.31.7.1/24",
            "--ip6tables=false",
            "--host=unix:///run/docker.sock",
        ];
        Ok(engine)
    }

    /// Returns the socket path for an engine with this name, even before it is started.
    #[must_use]
    pub fn socket_of(scene: &Scene, name: &str) -> PathBuf {
        scene.dir().join(name).join("s")
    }

    /// Sends a signal to the engine process only.
    ///
    /// # Errors
    /// Fails if the engine isn't running.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let running = self.running.as_ref().context("the engine does not run")?;
        running.signal(signal)
    }

    /// Starts the process and waits until it responds.
    ///
    /// # Errors
    /// Fails with the tail of the engine's log if it doesn't respond.
    pub fn up(&mut self) -> Result<()> {
        ensure!(self.running.is_none(), "the engine runs already");
        self.launch()?;
        self.wait_for_api()
    }

    /// Like `up`, for several engines concurrently.
    ///
    /// # Errors
    /// Fails with the tail of an engine's log if it doesn't respond.
    pub fn all_up(engines: &mut [Dockerd]) -> Result<()> {
        for engine in &mut *engines {
            ensure!(engine.running.is_none(), "the engine runs already");
            engine.launch()?;
        }
        engines.iter_mut().try_for_each(Dockerd::wait_for_api)
    }

    fn launch(&mut self) -> Result<()> {
        let path = |name: &str| self.dir.join(name).display().to_string();
        let mut words = self.program.clone();
        words.extend(
            ["--debug"]
                .iter()
                .chain(self.network)
                .map(|word| (*word).to_owned()),
        );
        words.extend_from_slice(&self.arguments);
        words.extend([
            format!("--data-root={}", path("data")),
            format!("--exec-root={}", path("exec")),
            format!("--pidfile={}", path("pid")),
            format!("--host=unix://{}", path("s")),
        ]);
        let log = self.dir.join(LOG);
        self.running = Some(Running::start(&words, self.environment, &log)?);
        Ok(())
    }

    fn wait_for_api(&mut self) -> Result<()> {
        eventually("the engine answers", START, || {
            // dockerd gives its containerd 15 s to start, which may not be enough on a slow
            // machine.
            let running = self.running.as_mut().context("the engine does not run")?;
            if running.ended()?.is_some() {
                self.launch()?;
            }
            self.engine.call("GET", "/_ping", None)?.expect(200)
        })
        .with_context(|| self.running.as_ref().map(Running::tail).unwrap_or_default())?;
        Ok(())
    }

    /// Stops the engine with SIGTERM, which also stops its containers and its containerd.
    ///
    /// # Errors
    /// Fails if the engine doesn't exit in time.
    pub fn stop(&mut self) -> Result<()> {
        let running = self.running.as_mut().context("the engine does not run")?;
        running.signal(Signal::TERM)?;
        let ended = running.wait(STOP);
        self.running = None;
        ended.map(drop)
    }

    fn clear_leftovers(&self) {
        // dockerd leaves behind network namespace mounts and anything it couldn't stop. Clean only
        // these directories, to spare the host's daemon, whose command line contains the socket
        // path.
        for part in ["data", "exec"] {
            leftovers::clear(&self.dir.join(part));
        }
    }

    /// Ends the engine and its containers without waiting for their grace periods.
    fn discard(&mut self) {
        if !self.is_on_switch {
            // This engine must stop cleanly, because it shares this machine's network and `/run`.
            self.runc_on_all(&["kill"], &["KILL"]);
            let _ = self.stop();
            self.clear_leftovers();
            return;
        }
        let _ = self.kill_with_containerd();
        // The second pass finds containers that were still being created during the first.
        for _ in 0..2 {
            self.runc_on_all(&["delete", "--force"], &[]);
            self.clear_leftovers();
        }
    }

    /// Runs `runc COMMAND ID ARGUMENTS` for all containers concurrently. Ignores failures, because a
    /// container can exit at any time.
    fn runc_on_all(&self, command: &[&str], arguments: &[&str]) {
        let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
        let mut children = Vec::new();
        for namespace in entries(&self.dir.join("exec/runtime-runc")) {
            for container in entries(&namespace.path()) {
                let mut runc = Command::new(&self.runc);
                runc.arg("--root").arg(namespace.path());
                runc.args(command)
                    .arg(container.file_name())
                    .args(arguments);
                children.extend(runc.stderr(Stdio::null()).spawn());
            }
        }
        for mut child in children {
            let _ = child.wait();
        }
    }

    /// Kills only the engine with SIGKILL. Its containers and their shims keep running.
    ///
    /// # Errors
    /// Fails if the engine isn't running.
    pub fn kill(&mut self) -> Result<()> {
        let running = self.running.as_mut().context("the engine does not run")?;
        running.signal(Signal::KILL)?;
        running.wait(STOP)?;
        self.running = None;
        Ok(())
    }

    /// Kills the engine and its containerd. After `kill` alone, the next engine would wait 15 s for
    /// that containerd.
    ///
    /// # Errors
    /// Fails if the engine isn't running.
    pub fn kill_with_containerd(&mut self) -> Result<()> {
        self.kill()?;
        let file = self.dir.join("exec/containerd/containerd.pid");
        let containerd = Pid::from_raw(fs::read_to_string(&file)?.trim().parse()?);
        match kill_process(containerd.context("no process")?, Signal::KILL) {
            // containerd also gets a signal when its parent dies, so it may be gone already.
            Ok(()) | Err(rustix::io::Errno::SRCH) => {}
            Err(error) => return Err(error.into()),
        }
        // Remove the PID file, because the PID looks alive until the process is reaped.
        Ok(fs::remove_file(file)?)
    }

    /// Returns false after `stop` or `kill`, until the engine is started again.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Returns the engine's process ID.
    ///
    /// # Errors
    /// Fails if the engine isn't running.
    pub fn pid(&self) -> Result<u32> {
        Ok(self
            .running
            .as_ref()
            .context("the engine does not run")?
            .pid())
    }

    /// Returns the engine's directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Runs `docker swarm join` as a worker.
    ///
    /// # Errors
    /// Fails if the join is rejected.
    pub fn join(&self, token: &str, remote: &str) -> Result<String> {
        let words = self.join_words(token, remote);
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        match self.docker.ok(&words) {
            // The command gives up after 20 s, but the engine keeps joining in the background.
            Err(error) if is_emulated() && format!("{error:#}").contains("Timeout was reached") => {
                eventually("the engine joins", START, || {
                    let swarm = &self.engine.get("/info")?["Swarm"];
                    ensure!(swarm["LocalNodeState"] == "active", "{swarm}");
                    Ok(String::new())
                })
            }
            joined => joined,
        }
    }

    /// Returns the arguments for `docker swarm join` with this engine's address.
    #[must_use]
    pub fn join_words(&self, token: &str, remote: &str) -> Vec<String> {
        let own = self.address.to_string();
        let listen = format!("{own}:2377");
        [
            "swarm",
            "join",
            "--listen-addr",
            &listen,
            "--advertise-addr",
            &own,
            "--token",
            token,
            remote,
        ]
        .map(str::to_owned)
        .to_vec()
    }

    /// Returns the engine's node ID.
    ///
    /// # Errors
    /// Fails if the engine isn't in a swarm.
    pub fn node_id(&self) -> Result<String> {
        let info = self.engine.get("/info")?;
        let id = info["Swarm"]["NodeID"].as_str().unwrap_or_default();
        ensure!(
            !id.is_empty(),
            "the engine is in no swarm: {}",
            info["Swarm"]
        );
        Ok(id.to_owned())
    }

    /// Returns the IDs of the running containers.
    ///
    /// # Errors
    /// Fails if the engine doesn't respond.
    pub fn containers(&self) -> Result<Vec<String>> {
        let list = self.engine.get("/containers/json")?;
        let list = list.as_array().context("the response is not a list")?;
        let ids = list.iter().filter_map(|one| one["Id"].as_str());
        Ok(ids.map(str::to_owned).collect())
    }

    /// Builds and imports `bb:1`, which contains busybox and its applets.
    fn import_image(&self) -> Result<()> {
        let limit = Duration::from_secs(60);
        let busybox = require("busybox", "busybox-static")?;
        let root = self.dir.join("rootfs");
        let bin = root.join("bin");
        fs::create_dir_all(&bin)?;
        fs::copy(busybox, bin.join("busybox"))?;
        for applet in [
            "sh", "cat", "echo", "ls", "sleep", "stat", "true", "id", "mount", "grep",
        ] {
            std::os::unix::fs::symlink("busybox", bin.join(applet))?;
        }
        let tar = run(
            Command::new("tar").arg("-C").arg(&root).args(["-c", "."]),
            limit,
        )?;
        ensure!(tar.code == 0, "tar: {}", tar.err());
        self.docker
            .ok_with_input(&["import", "-", "bb:1"], &tar.stdout)?;
        fs::remove_dir_all(root)?;
        Ok(())
    }
}

impl Drop for Dockerd {
    fn drop(&mut self) {
        // The scene kills anything left.
        if self.running.is_some() {
            self.discard();
        } else {
            self.clear_leftovers();
        }
    }
}
