//! Docker Engines on hosts with addresses of their own, so that they can have overlay networks between
//! them: as workers of our managers, or each behind the daemon of its host.

use std::{collections::BTreeSet, process::Command, thread, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};

use crate::{
    Cli, DaemonOptions, Dockerd, Managers, Scene, Switch, Waxseal, eventually, node_id, require,
    run,
};

/// Until tasks run: engines wait up to 30 s for each other when they join a network at once.
const START: Duration = Duration::from_secs(90);
/// One request.
const REQUEST: Duration = Duration::from_secs(10);

/// Managers of ours, on the first hosts, and engines on those after them or on the same.
#[derive(Debug)]
pub struct EngineSwarm {
    /// The managers; after them the workers of ours, if there are any.
    pub managers: Managers,
    /// The engines.
    pub engines: Vec<Dockerd>,
    /// Their hosts.
    pub switch: Switch,
    /// The host of the first engine.
    first_engine: u8,
}

/// A task's container.
#[derive(Debug, Clone)]
pub struct Container {
    /// The number of its engine.
    pub engine: usize,
    /// Its id.
    pub id: String,
    docker: Cli,
}

impl EngineSwarm {
    /// So many of both; the engines have joined, and `init` are more words for `docker swarm init`.
    ///
    /// # Errors
    /// When one does not start or join.
    pub fn start(scene: &Scene, managers: u8, engines: u8, init: &[&str]) -> Result<EngineSwarm> {
        let swarm = EngineSwarm::prepare(scene, managers, engines, init)?;
        swarm.join()?;
        Ok(swarm)
    }

    /// The same with engines that are in no swarm yet.
    ///
    /// # Errors
    /// When one does not start.
    pub fn prepare(scene: &Scene, managers: u8, engines: u8, init: &[&str]) -> Result<EngineSwarm> {
        let switch = Switch::new(scene, managers + engines)?;
        let options = (0..managers).map(|host| DaemonOptions {
            quiet: true,
            ..switch.options(host)
        });
        let managers = Managers::with(scene, options.collect(), init)?;
        let first = managers.nodes.len();
        let engine = |index: usize| {
            let host = u8::try_from(first + index)?;
            Dockerd::on_switch(scene, &format!("e{index}"), &switch, host, &[])
        };
        let engines = (0..usize::from(engines)).map(engine);
        Ok(EngineSwarm {
            engines: engines.collect::<Result<_>>()?,
            managers,
            switch,
            first_engine: u8::try_from(first)?,
        })
    }

    /// Hosts with a daemon of ours and an engine that runs its containers: so many managers, then so
    /// many workers. `daemon` and `engine` are more words for the command lines.
    ///
    /// # Errors
    /// When one does not start or join.
    pub fn gated(
        scene: &Scene,
        managers: u8,
        workers: u8,
        daemon: &[&str],
        engine: &[&str],
    ) -> Result<EngineSwarm> {
        let switch = Switch::new(scene, managers + workers)?;
        let name = |host: u8| format!("e{host}");
        let options = |host: u8| {
            let socket = Dockerd::socket_of(scene, &name(host));
            let flag = format!("--engine=unix://{}", socket.display());
            DaemonOptions {
                arguments: [&*flag]
                    .iter()
                    .chain(daemon)
                    .map(|word| (*word).to_owned())
                    .collect(),
                quiet: true,
                ..switch.options(host)
            }
        };
        let mut nodes = Managers::with(scene, (0..managers).map(options).collect(), &[])?;
        for host in managers..managers + workers {
            let node = Waxseal::start(scene, &format!("m{host}"), &options(host))?;
            let manager = &nodes.nodes[0];
            node.join(&manager.worker_token()?, &manager.remote())?;
            nodes.nodes.push(node);
        }
        let start = |host| Dockerd::on_switch(scene, &name(host), &switch, host, engine);
        let engines = (0..managers + workers).map(start);
        let swarm = EngineSwarm {
            engines: engines.collect::<Result<_>>()?,
            managers: nodes,
            switch,
            first_engine: 0,
        };
        for host in 0..swarm.engines.len() {
            swarm.runs_containers(host)?;
        }
        Ok(swarm)
    }

    /// Waits until a host's engine runs the containers of the node there.
    ///
    /// # Errors
    /// When it does not, with what the daemon says about it.
    pub fn runs_containers(&self, host: usize) -> Result<()> {
        let (daemon, engine) = (&self.managers.nodes[host], &self.engines[host]);
        eventually(format!("engine {host} runs containers"), START, || {
            let info = daemon.engine.get("/info")?;
            let (own, engines) = (node_id(&daemon.engine)?, engine.node_id()?);
            ensure!(own == engines, "{own}, not {engines}: {}", info["Warnings"]);
            let inspect = ["node", "inspect", "--format", "{{json .Description}}", &own];
            let description = self.docker().ok(&inspect)?;
            ensure!(description.contains("\"overlay\""), "{description}");
            Ok(())
        })
    }

    /// Lets the engines join, all at the same moment.
    ///
    /// # Errors
    /// When one is refused.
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

    /// The stock CLI at the first manager.
    #[must_use]
    pub fn docker(&self) -> &Cli {
        &self.managers.nodes[0].docker
    }

    /// Changes the keys of overlay networks, as soon as all engines have the present ones.
    ///
    /// # Errors
    /// When an engine does not confirm them.
    pub fn rotate_keys(&self) -> Result<()> {
        eventually("the keys change", START, || {
            let words = ["network", "rotate-keys", "--once"];
            self.managers.nodes[0].cli.ok(&words).map(drop)
        })
    }

    /// The host of an engine.
    #[must_use]
    pub fn host(&self, engine: usize) -> u8 {
        u8::try_from(engine).map_or(u8::MAX, |engine| self.first_engine + engine)
    }

    /// Waits until a service has all its tasks, and nothing else runs for it; their containers.
    ///
    /// # Errors
    /// When that does not happen, with what its tasks say.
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

    /// The containers that an engine runs for a service now.
    ///
    /// # Errors
    /// When the engine does not answer.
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
            docker: engine.docker.clone(),
        };
        Ok(own.map(container).collect())
    }

    fn tasks(&self, service: &str) -> Result<String> {
        let format = "{{.Name}} {{.Node}} {{.DesiredState}} {{.CurrentState}} {{.Error}}";
        self.docker()
            .ok(&["service", "ps", "--no-trunc", "--format", format, service])
    }

    /// What an HTTP server says to a host of the switch.
    ///
    /// # Errors
    /// When it does not answer.
    pub fn fetch_from(&self, host: u8, url: &str) -> Result<String> {
        let mut words = self.switch.space(host).enter();
        words.push(require("curl", "curl")?.display().to_string());
        words.extend(["-sS", "-f", "-m", "10", url].map(str::to_owned));
        let output = run(Command::new(&words[0]).args(&words[1..]), REQUEST)?;
        ensure!(output.code == 0, "{url}: {}", output.err());
        Ok(output.out())
    }
}

impl Container {
    /// The id of its first process.
    ///
    /// # Errors
    /// When its engine does not answer.
    pub fn pid(&self) -> Result<String> {
        let inspect = ["inspect", "--format", "{{.State.Pid}}", &self.id];
        self.docker.ok(&inspect)
    }

    /// What an HTTP server says to this container.
    ///
    /// # Errors
    /// When it does not answer.
    pub fn fetch(&self, url: &str) -> Result<String> {
        // A limit of wget's own crashes the static busybox.
        self.busybox(&["timeout", "10", "busybox", "wget", "-q", "-O", "-", url])
    }

    /// The IPv4 addresses of a name, as this container sees them.
    ///
    /// # Errors
    /// When the name has none.
    pub fn addresses(&self, name: &str) -> Result<BTreeSet<String>> {
        let said = self.busybox(&["nslookup", "-type=a", name])?;
        let (_, answer) = said.split_once("answer:").context("no answer")?;
        let addresses = answer
            .lines()
            .filter_map(|line| line.strip_prefix("Address: "));
        Ok(addresses.map(str::to_owned).collect())
    }

    fn busybox(&self, words: &[&str]) -> Result<String> {
        let exec = ["exec", &self.id, "busybox"];
        self.docker.ok(&[&exec, words].concat())
    }
}
