//! A swarm of stock Docker Engines that Waxseal can take over and give back.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};

use crate::{
    Cli, DaemonOptions, Dockerd, Engine, Running, Scene, Switch, Waxseal, Writer, eventually,
};

/// Timeout for `waxseal takeover run` and `waxseal takeover back`.
const MOVE: Duration = Duration::from_mins(3);
/// Timeout for all managers to be reachable.
const SETTLE: Duration = Duration::from_secs(60);

/// A change of control.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Move {
    /// From Docker to Waxseal.
    Run,
    /// From Waxseal to Docker.
    Back,
}

/// Stock engines on their own hosts, which are named `e0`, `e1`, and so on. Managers come first.
/// The switch has one more host, without an engine, for clients outside the swarm.
#[derive(Debug)]
pub struct StockSwarm {
    /// The Waxseal daemon on each manager's host. It starts outside any cluster.
    pub daemons: Vec<Waxseal>,
    /// The engines.
    pub engines: Vec<Dockerd>,
    /// The switch that connects the hosts.
    pub switch: Switch,
    /// The unlock key, if the swarm uses autolock.
    pub unlock_key: Option<String>,
    /// True while Waxseal controls the swarm.
    pub is_taken: bool,
}

impl StockSwarm {
    /// Starts the engines and daemons, and forms a stock swarm.
    ///
    /// # Errors
    /// Fails if an engine or a daemon doesn't start, or an engine doesn't join.
    pub fn start(scene: &Scene, managers: u8, workers: u8, autolock: bool) -> Result<StockSwarm> {
        let switch = Switch::new(scene, managers + workers + 1)?;
        let name = |host| format!("e{host}");
        let mut swarm = StockSwarm {
            daemons: Vec::new(),
            engines: Dockerd::all_on_switch(scene, name, &switch, 0..managers + workers, &[])?,
            switch,
            unlock_key: None,
            is_taken: false,
        };
        let first = swarm.engines[0].docker.clone();
        let address = swarm.engines[0].address.to_string();
        let flag = format!("--autolock={autolock}");
        first.ok(&["swarm", "init", "--advertise-addr", &address, &flag])?;
        if autolock {
            swarm.unlock_key = Some(first.ok(&["swarm", "unlock-key", "-q"])?);
        }
        for host in 1..managers + workers {
            let role = if host < managers { "manager" } else { "worker" };
            let token = first.ok(&["swarm", "join-token", "-q", role])?;
            swarm.engines[usize::from(host)].join(&token, &swarm.remote())?;
        }
        for host in 0..managers {
            let daemon = swarm.start_daemon(scene, &format!("m{host}"), host)?;
            swarm.daemons.push(daemon);
        }
        swarm.has_all_managers()?;
        Ok(swarm)
    }

    /// Starts a Waxseal daemon on a host, with that host's name and engine.
    ///
    /// # Errors
    /// Fails if the daemon doesn't start.
    pub fn start_daemon(&self, scene: &Scene, name: &str, host: u8) -> Result<Waxseal> {
        let socket = self.engines[usize::from(host)].engine.socket();
        let options = DaemonOptions {
            arguments: vec![format!("--engine=unix://{}", socket.display())],
            quiet: true,
            ..self.switch.options(host)
        };
        Waxseal::start(scene, name, &options.with_hostname(&format!("e{host}")))
    }

    /// Returns the first manager's address, as `ADDRESS:2377`.
    #[must_use]
    pub fn remote(&self) -> String {
        format!("{}:2377", self.engines[0].address)
    }

    /// Returns the index of the host that has no engine.
    #[must_use]
    pub fn outside(&self) -> u8 {
        u8::try_from(self.engines.len()).unwrap_or(u8::MAX)
    }

    /// Returns the path of an engine's `swarm` directory.
    #[must_use]
    pub fn state_dir(&self, host: usize) -> PathBuf {
        self.engines[host].dir().join("data/swarm")
    }

    /// Returns the Docker CLI for the first host's manager, whether that is Docker or Waxseal.
    #[must_use]
    pub fn docker(&self) -> &Cli {
        if self.is_taken {
            &self.daemons[0].docker
        } else {
            &self.engines[0].docker
        }
    }

    /// Returns an API client for a host's manager, whether that is Docker or Waxseal.
    #[must_use]
    pub fn api(&self, host: usize) -> &Engine {
        if self.is_taken {
            &self.daemons[host].engine
        } else {
            &self.engines[host].engine
        }
    }

    /// Starts writing to the engine and the daemon on every manager's host.
    ///
    /// # Errors
    /// Fails if none of them accepts a write.
    pub fn writer(&self, name: &str) -> Result<Writer> {
        let hosts = self.daemons.iter().zip(&self.engines);
        let sockets = hosts.flat_map(|(daemon, engine)| [&daemon.engine, &engine.engine]);
        Writer::start(sockets.cloned().collect(), name)
    }

    /// Returns the phase of the takeover on a manager's host.
    ///
    /// # Errors
    /// Fails if the daemon doesn't respond.
    pub fn phase(&self, host: usize) -> Result<String> {
        let status = self.daemons[host].engine.get("/waxseal/v1/takeover")?;
        Ok(status["phase"].as_str().context("no phase")?.to_owned())
    }

    /// Runs the command for a move on every manager's host, and waits until the move is complete.
    ///
    /// # Errors
    /// Fails with the output of a command that fails.
    pub fn perform(&mut self, direction: Move) -> Result<()> {
        for (host, mut command) in self.begin(direction)?.into_iter().enumerate() {
            let status = command.wait(MOVE)?;
            let output = command.tail();
            ensure!(status.success(), "{direction:?} on e{host}: {output}");
        }
        self.completed(direction)
    }

    /// Starts the command for a move on every manager's host.
    ///
    /// # Errors
    /// Fails if a command can't be started.
    pub fn begin(&self, direction: Move) -> Result<Vec<Running>> {
        let hosts = 0..self.daemons.len();
        hosts.map(|host| self.begin_on(host, direction)).collect()
    }

    /// Starts the command for a move on one host. The unlock key is on its standard input.
    ///
    /// # Errors
    /// Fails if the command can't be started.
    pub fn begin_on(&self, host: usize, direction: Move) -> Result<Running> {
        let command = match direction {
            Move::Run => "run",
            Move::Back => "back",
        };
        let daemon = &self.daemons[host];
        let input = self.unlock_key.as_ref().map(|key| format!("{key}\n"));
        daemon.cli.start(
            &["takeover", command, "--yes"],
            input.unwrap_or_default().as_bytes(),
            &daemon.dir().join("takeover.log"),
        )
    }

    /// Records that the commands for a move have succeeded, and checks that every host agrees.
    ///
    /// # Errors
    /// Fails if a host is in another phase, or its manager doesn't work.
    pub fn completed(&mut self, direction: Move) -> Result<()> {
        self.is_taken = direction == Move::Run;
        let expected = if self.is_taken { "taken" } else { "returned" };
        for host in 0..self.daemons.len() {
            let phase = self.phase(host)?;
            ensure!(phase == expected, "e{host} is {phase}, not {expected}");
            let engine = &self.engines[host].engine.get("/info")?["Swarm"];
            let is_manager = engine["ControlAvailable"] == true;
            ensure!(is_manager != self.is_taken, "engine e{host}: {engine}");
        }
        self.has_all_managers()
    }

    /// Waits until every manager reports one leader and can reach all managers.
    fn has_all_managers(&self) -> Result<()> {
        eventually("all managers are reachable", SETTLE, || {
            for host in 0..self.daemons.len() {
                let nodes = self.api(host).get("/nodes")?;
                let list = nodes.as_array().context("no list")?;
                let statuses = || list.iter().map(|node| &node["ManagerStatus"]);
                let reachable = statuses().filter(|one| one["Reachability"] == "reachable");
                let leaders = statuses().filter(|one| one["Leader"] == true);
                ensure!(
                    (reachable.count(), leaders.count()) == (self.daemons.len(), 1),
                    "e{host} reports {:?}",
                    statuses().map(ToString::to_string).collect::<Vec<_>>()
                );
            }
            Ok(())
        })
    }
}
