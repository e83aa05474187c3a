//! A cluster with three managers.

use std::{path::Path, time::Duration};

use anyhow::Result;
use waxseal_tests::{DaemonOptions, Engine, Scene, leader, settled};

use crate::servers::server::{Server, Side};

/// Number of managers in a cluster.
pub(crate) const MANAGERS: usize = 3;
/// Timeout for a starting server to become a member.
const PATIENCE: Duration = Duration::from_secs(60);

/// The managers of one cluster, either all Waxseal or all stock.
pub(crate) struct Group {
    pub(crate) servers: Vec<Server>,
}

impl Group {
    /// Starts the managers, each on its own loopback address.
    pub(crate) fn start(
        scene: &Scene,
        side: Side,
        name: &str,
        is_autolocked: bool,
    ) -> Result<Group> {
        let places = vec![DaemonOptions::default(); MANAGERS];
        Group::at(scene, side, name, is_autolocked, &places)
    }

    /// Starts one manager for each entry in `places`.
    pub(crate) fn at(
        scene: &Scene,
        side: Side,
        name: &str,
        is_autolocked: bool,
        places: &[DaemonOptions],
    ) -> Result<Group> {
        let mut servers: Vec<Server> = Vec::new();
        for (index, place) in places.iter().enumerate() {
            let server = Server::boot(scene, side, &format!("{name}{index}"), place)?;
            match servers.first() {
                None => server.found(is_autolocked)?,
                Some(first) => server.join(first)?,
            }
            servers.push(server);
        }
        let group = Group { servers };
        group.settled()?;
        Ok(group)
    }

    /// Returns all servers, for measuring them together.
    pub(crate) fn all(&self) -> Vec<&Server> {
        self.servers.iter().collect()
    }

    /// Waits until there is a leader and all managers are reachable.
    pub(crate) fn settled(&self) -> Result<()> {
        settled(&self.engines())
    }

    /// Returns the index of the leader, according to the manager `asked`.
    pub(crate) fn leader(&self, asked: usize) -> Result<usize> {
        leader(&self.engines(), asked)
    }

    /// Returns the sockets of the leader and of one follower.
    pub(crate) fn sockets(&self) -> Result<[&Path; 2]> {
        let leader = self.leader(0)?;
        let socket = |index: usize| self.servers[index % MANAGERS].engine.socket();
        Ok([socket(leader), socket(leader + 1)])
    }

    /// Restarts a manager that was killed.
    pub(crate) fn revive(&mut self, index: usize) -> Result<()> {
        let server = &mut self.servers[index];
        server.launch()?;
        server.state(PATIENCE, "active").map(drop)
    }

    fn engines(&self) -> Vec<Engine> {
        let engine = |server: &Server| server.engine.clone();
        self.servers.iter().map(engine).collect()
    }
}

impl Drop for Group {
    /// Kills the servers, because a stock manager without a quorum takes minutes to shut down
    /// cleanly.
    fn drop(&mut self) {
        for server in &mut self.servers {
            if let Err(error) = server.end() {
                eprintln!("a server did not end: {error:#}");
            }
        }
    }
}
