//! Docker Engines on hosts with their own addresses, so that overlay networks work between them.
//! The engines are either workers of Waxseal managers, or each sits behind its host's Waxseal
//! daemon.

use std::{collections::BTreeSet, process::Command, thread, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};

use crate::{
    Cli, DaemonOptions, Dockerd, Engine, Managers, Scene, Switch, Waxseal, eventually, node_id,
    require, run, system::shared_mount::SharedMount,
};

/// Timeout for tasks to start. Engines that join a network together wait up to 30 s for each other.
const START: Duration = Duration::from_secs(90);
/// Timeout for one request.
const REQUEST: Duration = Duration::from_secs(10);

/// Waxseal managers on the first hosts, and engines on either the following hosts or the same ones.
#[derive(Debug)]
pub struct EngineSwarm {
    /// The managers, followed by any Waxseal workers.
    pub managers: Managers,
    /// The engines.
    pub engines: Vec<Dockerd>,
    /// The switch that connects their hosts.
    pub switch: Switch,
    /// Index of the first engine's host.
    first_engine: u8,
    /// The daemons' exec roots, where the engines must find the tasks' identities.
    _exec_roots: Vec<SharedMount>,
}

/// The hosts for [`EngineSwarm::gated_with`]. Managers come first, then workers, then spare hosts.
#[derive(Debug, Clone, Copy, Default)]
pub struct GatedLayout<'a> {
    /// Number of managers.
    pub managers: u8,
    /// Number of workers.
    pub workers: u8,
    /// Number of additional hosts on the switch, with nothing running on them.
    pub spare_hosts: u8,
    /// Index of the first host that has an engine. Earlier hosts run only native tasks.
    pub first_engine: u8,
    /// Extra arguments for `docker swarm init`.
    pub init: &'a [&'a str],
    /// Extra arguments for the engines.
    pub engine: &'a [&'a str],
}

/// A task's container.
#[derive(Debug, Clone)]
pub struct Container {
    /// Index of the engine that runs the container.
    pub engine: usize,
    /// The container ID.
    pub id: String,
    api: Engine,
}

impl EngineSwarm {
    /// Starts this many managers and engines, and joins the engines. `init` holds extra arguments
    /// for `docker swarm init`.
    ///
    /// # Errors
    /// Fails if a manager or engine doesn't start or join.
    pub fn start(scene: &Scene, managers: u8, engines: u8, init: &[&str]) -> Result<EngineSwarm> {
        let swarm = EngineSwarm::prepare(scene, managers, engines, init)?;
        swarm.join()?;
        Ok(swarm)
    }

    /// Like `start`, but doesn't join the engines.
    ///
    /// # Errors
    /// Fails if a manager or engine doesn't start.
    pub fn prepare(scene: &Scene, managers: u8, engines: u8, init: &[&str]) -> Result<EngineSwarm> {
        let switch = Switch::new(scene, managers + engines)?;
        let options = (0..managers).map(|host| DaemonOptions {
            quiet: true,
            ..switch.options(host)
        });
        let managers = Managers::with(scene, options.collect(), init)?;
        let first = u8::try_from(managers.nodes.len())?;
        let name = |host| format!("e{}", host - first);
        Ok(EngineSwarm {
            engines: Dockerd::all_on_switch(scene, name, &switch, first..first + engines, &[])?,
            managers,
            switch,
            first_engine: first,
            _exec_roots: Vec::new(),
        })
    }

    /// Starts hosts that each have a Waxseal daemon and an engine that runs its containers.
    /// Managers come first, then workers. `daemon` and `engine` are extra command-line arguments.
    ///
    /// # Errors
    /// Fails if a daemon or engine doesn't start or join.
    pub fn gated(
        scene: &Scene,
        managers: u8,
        workers: u8,
        daemon: &[&str],
        engine: &[&str],
    ) -> Result<EngineSwarm> {
        let layout = GatedLayout {
            managers,
            workers,
            engine,
            ..GatedLayout::default()
        };
        EngineSwarm::gated_with(scene, layout, |_, options| {
            let flags = daemon.iter().map(|word| (*word).to_owned());
            options.arguments.extend(flags);
        })
    }

    /// Like `gated`, for any layout. `adjust` can change the options of each host's daemon.
    ///
    /// # Errors
    /// Fails if a daemon or engine doesn't start or join.
    pub fn gated_with(
        scene: &Scene,
        layout: GatedLayout<'_>,
        adjust: impl Fn(u8, &mut DaemonOptions),
    ) -> Result<EngineSwarm> {
        let (managers, hosts) = (layout.managers, layout.managers + layout.workers);
        let switch = Switch::new(scene, hosts + layout.spare_hosts)?;
        let options = |host: u8| {
            let mut options = gated_options(scene, &switch, host, layout);
            adjust(host, &mut options);
            options
        };
        let mut nodes = Managers::with(scene, (0..managers).map(options).collect(), layout.init)?;
        for host in managers..hosts {
            let node = Waxseal::start(scene, &format!("m{host}"), &options(host))?;
            let manager = &nodes.nodes[0];
            node.join(&manager.worker_token()?, &manager.remote())?;
            nodes.nodes.push(node);
        }
        let swarm = EngineSwarm::start_engines(scene, switch, nodes, layout)?;
        for host in layout.first_engine..hosts {
            swarm.runs_containers(usize::from(host))?;
        }
        Ok(swarm)
    }

    /// Like `gated_with`, on a switch that the scenario has set up. The daemons aren't in a cluster
    /// yet, so that the scenario can choose their addresses.
    ///
    /// # Errors
    /// Fails if a daemon or engine doesn't start.
    pub fn prepare_gated(
        scene: &Scene,
        switch: Switch,
        layout: GatedLayout<'_>,
        adjust: impl Fn(&mut DaemonOptions),
    ) -> Result<EngineSwarm> {
        let mut nodes = Vec::new();
        for host in 0..layout.managers + layout.workers {
            let mut options = gated_options(scene, &switch, host, layout);
            adjust(&mut options);
            nodes.push(Waxseal::start(scene, &format!("m{host}"), &options)?);
        }
        EngineSwarm::start_engines(scene, switch, Managers { nodes }, layout)
    }

    fn start_engines(
        scene: &Scene,
        switch: Switch,
        daemons: Managers,
        layout: GatedLayout<'_>,
    ) -> Result<EngineSwarm> {
        let exec_roots = daemons.nodes[usize::from(layout.first_engine)..]
            .iter()
            .map(|node| SharedMount::new(node.exec_root()));
        let exec_roots = exec_roots.collect::<Result<_>>()?;
        let hosts = layout.first_engine..layout.managers + layout.workers;
        Ok(EngineSwarm {
            engines: Dockerd::all_on_switch(scene, gated_name, &switch, hosts, layout.engine)?,
            managers: daemons,
            switch,
            first_engine: layout.first_engine,
            _exec_roots: exec_roots,
        })
    }

    /// Waits until a host's engine is ready to run its node's containers.
    ///
    /// # Errors
    /// Fails with the daemon's explanation if that doesn't happen.
    pub fn runs_containers(&self, host: usize) -> Result<()> {
        let daemon = &self.managers.nodes[host];
        let engine = &self.engines[host - usize::from(self.first_engine)];
        eventually(format!("engine {host} runs containers"), START, || {
            let info = daemon.engine.get("/info")?;
            let (own, engines) = (node_id(&daemon.engine)?, engine.node_id()?);
            ensure!(own == engines, "{own}, not {engines}: {}", info["Warnings"]);
            let node = self.managers.nodes[0]
                .engine
                .get(&format!("/nodes/{own}"))?;
            let description = node["Description"].to_string();
            ensure!(description.contains("\"overlay\""), "{description}");
            Ok(())
        })
    }

    /// Joins all engines concurrently.
    ///
    /// # Errors
    /// Fails if a join is rejected.
    pub fn join(&self) -> Result<()> {
        let manager = &self.managers.nodes[0];
        let (token, remote) = (&manager.worker_token()?, &manager.remote());
        thread::scope(|scope| {
            let engines = self.engines.iter();
            let joining = engines.map(|engine| scope.spawn(move || engine.join(token, remote)));
            let joining: Vec<_> = joining.collect();
            for joined in joining {
                joined.join().map_err(|_| anyhow!("a join panicked"))??;
            }
            Ok(())
        })
    }

    /// Returns the Docker CLI for the first manager.
    #[must_use]
    pub fn docker(&self) -> &Cli {
        &self.managers.nodes[0].docker
    }

    /// Rotates the overlay network keys as soon as all engines have the current ones.
    ///
    /// # Errors
    /// Fails if an engine doesn't confirm the keys.
    pub fn rotate_keys(&self) -> Result<()> {
        eventually("the keys change", START, || {
            let words = ["network", "rotate-keys", "--once"];
            self.managers.nodes[0].cli.ok(&words).map(drop)
        })
    }

    /// Returns the index of an engine's host.
    #[must_use]
    pub fn host(&self, engine: usize) -> u8 {
        u8::try_from(engine).map_or(u8::MAX, |engine| self.first_engine + engine)
    }

    /// Waits until a service has exactly `count` running containers, and returns them.
    ///
    /// # Errors
    /// Fails with the status of the service's tasks if that doesn't happen.
    pub fn containers(&self, service: &str, count: usize) -> Result<Vec<Container>> {
        eventually(format!("{service} has {count} containers"), START, || {
            let found = self.present(service)?;
            ensure!(found.len() == count, "{found:?}");
            Ok(found)
        })
        .with_context(|| self.tasks(service).unwrap_or_default())
    }

    fn present(&self, service: &str) -> Result<Vec<Container>> {
        let mut found = Vec::new();
        for engine in 0..self.engines.len() {
            found.extend(self.containers_of(engine, service)?);
        }
        Ok(found)
    }

    /// Returns the containers that an engine is currently running for a service.
    ///
    /// # Errors
    /// Fails if the engine doesn't respond.
    pub fn containers_of(&self, index: usize, service: &str) -> Result<Vec<Container>> {
        let engine = &self.engines[index];
        let all = engine.engine.get("/containers/json")?;
        let all = all.as_array().context("no list")?.iter();
        let own = all.filter(|one| one["Labels"]["com.docker.swarm.service.name"] == service);
        let container = |one: &serde_json::Value| Container {
            engine: index,
            id: one["Id"]
                .as_str()
                .unwrap_or_default()
                .chars()
                .take(12)
                .collect(),
            api: engine.engine.clone(),
        };
        Ok(own.map(container).collect())
    }

    fn tasks(&self, service: &str) -> Result<String> {
        let format = "{{.Name}} {{.Node}} {{.DesiredState}} {{.CurrentState}} {{.Error}}";
        self.docker()
            .ok(&["service", "ps", "--no-trunc", "--format", format, service])
    }

    /// Fetches a URL from one of the switch's hosts.
    ///
    /// # Errors
    /// Fails if the server doesn't respond.
    pub fn fetch_from(&self, host: u8, url: &str) -> Result<String> {
        let mut words = self.switch.space(host).enter();
        words.push(require("curl", "curl")?.display().to_string());
        words.extend(["-sS", "-f", "-m", "10", url].map(str::to_owned));
        let output = run(Command::new(&words[0]).args(&words[1..]), REQUEST)?;
        ensure!(output.code == 0, "{url}: {}", output.err());
        Ok(output.out())
    }
}

/// Returns the name of the engine behind a host's daemon.
fn gated_name(host: u8) -> String {
    format!("e{host}")
}

fn gated_options(
    scene: &Scene,
    switch: &Switch,
    host: u8,
    layout: GatedLayout<'_>,
) -> DaemonOptions {
    let mut options = DaemonOptions {
        quiet: true,
        ..switch.options(host)
    };
    if host >= layout.first_engine {
        let socket = Dockerd::socket_of(scene, &gated_name(host));
        let flag = format!("--engine=unix://{}", socket.display());
        options.arguments.push(flag);
    }
    options
}

impl Container {
    /// Returns the PID of the container's first process.
    ///
    /// # Errors
    /// Fails if the engine doesn't respond.
    pub fn pid(&self) -> Result<String> {
        let container = self.api.get(&format!("/containers/{}/json", self.id))?;
        Ok(container["State"]["Pid"].to_string())
    }

    /// Fetches a URL from inside this container.
    ///
    /// # Errors
    /// Fails if the server doesn't respond.
    pub fn fetch(&self, url: &str) -> Result<String> {
        // wget's own timeout option crashes the static busybox.
        self.busybox(&[
            "timeout",
            "10",
            "/bin/busybox",
            "wget",
            "-q",
            "-O",
            "-",
            url,
        ])
    }

    /// Resolves a name to IPv4 addresses from inside this container.
    ///
    /// # Errors
    /// Fails if the name doesn't resolve.
    pub fn addresses(&self, name: &str) -> Result<BTreeSet<String>> {
        let said = self.busybox(&["nslookup", "-type=a", name])?;
        let (_, response) = said.split_once("answer:").context("no answer")?;
        let addresses = response
            .lines()
            .filter_map(|line| line.strip_prefix("Address: "));
        Ok(addresses.map(str::to_owned).collect())
    }

    /// Runs an applet in the container's namespaces. `docker exec` would take far more CPU time.
    fn busybox(&self, words: &[&str]) -> Result<String> {
        let pid = self.pid()?;
        ensure!(pid != "0", "the container {} isn't running", self.id);
        let mut command = Command::new("nsenter");
        command.args([
            "--target",
            &pid,
            "--mount",
            "--net",
            "--pid",
            "--",
            "/bin/busybox",
        ]);
        let output = run(command.args(words), 3 * REQUEST)?;
        let (out, err) = (output.out(), output.err());
        ensure!(output.code == 0, "{words:?} in {}: {out} {err}", self.id);
        Ok(out)
    }
}
