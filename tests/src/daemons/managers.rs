//! Several managers of one cluster.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use crate::{DaemonOptions, Engine, Scene, Waxseal, eventually};

/// Timeout for a group to have a leader that can reach all managers.
const SETTLE: Duration = Duration::from_secs(30);
/// Timeout for each write attempt while measuring the time to the next acknowledged write.
const TRY: Duration = Duration::from_millis(1_500);

/// The managers of a cluster, in the order in which they joined.
#[derive(Debug)]
pub struct Managers {
    /// The daemons.
    pub nodes: Vec<Waxseal>,
}

/// A manager as `docker node ls` shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Standing {
    /// The node ID.
    pub id: String,
    /// The node state, such as `ready` or `down`.
    pub state: String,
    /// Either `reachable` or `unreachable`, or empty if the node isn't a manager.
    pub reachability: String,
    /// True if this manager is the leader.
    pub leader: bool,
}

impl Managers {
    /// Starts `count` managers with quiet logging, each on its own loopback address. The first
    /// creates the cluster with the extra arguments in `words`, and the others join with the
    /// manager token.
    ///
    /// # Errors
    /// Fails if a manager doesn't start or join.
    pub fn start(scene: &Scene, count: usize, words: &[&str]) -> Result<Managers> {
        let options = DaemonOptions {
            quiet: true,
            ..DaemonOptions::default()
        };
        Managers::with(scene, vec![options; count], words)
    }

    /// Starts one manager for each entry in `options`.
    ///
    /// # Errors
    /// Fails if a manager doesn't start or join.
    pub fn with(scene: &Scene, options: Vec<DaemonOptions>, words: &[&str]) -> Result<Managers> {
        let mut nodes: Vec<Waxseal> = Vec::new();
        for (index, options) in options.iter().enumerate() {
            let node = Waxseal::start(scene, &format!("m{index}"), options)?;
            match nodes.first() {
                None => drop(node.init(words)?),
                Some(first) => {
                    let said = node.join(&manager_token(first)?, &first.remote())?;
                    ensure!(said.contains("as a manager"), "{said}");
                }
            }
            nodes.push(node);
        }
        let managers = Managers { nodes };
        managers.settled()?;
        Ok(managers)
    }

    /// Waits until every daemon reports a leader and all managers as reachable.
    ///
    /// # Errors
    /// Fails if that doesn't happen in time.
    pub fn settled(&self) -> Result<()> {
        settled(&self.engines(0..self.nodes.len()))
    }

    /// Returns API clients for the managers with these indices.
    #[must_use]
    pub fn engines(&self, of: impl IntoIterator<Item = usize>) -> Vec<Engine> {
        of.into_iter()
            .map(|index| self.nodes[index].engine.clone())
            .collect()
    }

    /// Returns the index of the leader, according to the manager `asked`.
    ///
    /// # Errors
    /// Fails if no leader is reported in time, or the leader isn't one of these daemons.
    pub fn leader(&self, asked: usize) -> Result<usize> {
        leader(&self.engines(0..self.nodes.len()), asked)
    }

    /// Returns the indices of the followers.
    ///
    /// # Errors
    /// Same as [`Managers::leader`].
    pub fn followers(&self) -> Result<Vec<usize>> {
        let leader = self.leader(0)?;
        Ok((0..self.nodes.len())
            .filter(|index| *index != leader)
            .collect())
    }
}

/// Waits until each of these managers reports a leader and exactly these managers, all reachable.
///
/// # Errors
/// Fails if that doesn't happen in time.
pub fn settled(managers: &[Engine]) -> Result<()> {
    for engine in managers {
        eventually("one leads and all are reachable", SETTLE, || {
            let all = standings(engine)?;
            let known = || all.iter().filter(|one| !one.reachability.is_empty());
            ensure!(
                known().count() == managers.len()
                    && known().all(|one| one.reachability == "reachable")
                    && known().filter(|one| one.leader).count() == 1,
                "{all:?}"
            );
            Ok(())
        })?;
    }
    Ok(())
}

/// Returns the index of the leader among `managers`, according to the manager `asked`.
///
/// # Errors
/// Fails if no leader is reported in time, or the leader isn't one of these managers.
pub fn leader(managers: &[Engine], asked: usize) -> Result<usize> {
    eventually("one leads", SETTLE, || {
        let all = standings(&managers[asked])?;
        let leader = all.iter().find(|one| one.leader).context("none leads")?;
        for (index, engine) in managers.iter().enumerate() {
            if node_id(engine).is_ok_and(|id| id == leader.id) {
                return Ok(index);
            }
        }
        bail!("{leader:?} is none of the managers that answer")
    })
}

/// Returns how long it takes until a manager acknowledges a write.
///
/// # Errors
/// Fails if no write is acknowledged within `limit`.
pub fn next_write(engine: &Engine, name: &str, limit: Duration) -> Result<Duration> {
    let begin = Instant::now();
    let hasty = engine.clone().with_limit(TRY);
    let mut number = 0;
    eventually("a write is acknowledged", limit, || {
        number += 1;
        let body = json!({"Name": format!("{name}-{number}"), "Data": "eA=="});
        hasty
            .call("POST", "/secrets/create", Some(&body))?
            .expect(201)?;
        Ok(())
    })?;
    Ok(begin.elapsed())
}

/// Returns the manager join token.
///
/// # Errors
/// Fails if the daemon doesn't return the token.
pub fn manager_token(node: &Waxseal) -> Result<String> {
    node.manager_token()
}

/// Returns a daemon's own node ID.
///
/// # Errors
/// Fails if the daemon doesn't have one.
pub fn node_id(engine: &Engine) -> Result<String> {
    let info = engine.get("/info")?;
    let id = info["Swarm"]["NodeID"].as_str().unwrap_or_default();
    ensure!(!id.is_empty(), "the daemon is no node");
    Ok(id.to_owned())
}

/// Returns all nodes as a manager lists them.
///
/// # Errors
/// Fails if the manager doesn't return the list.
pub fn standings(engine: &Engine) -> Result<Vec<Standing>> {
    let nodes = engine.get("/nodes")?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let standing = |node: &Value| Standing {
        id: text(&node["ID"]),
        state: text(&node["Status"]["State"]),
        reachability: text(&node["ManagerStatus"]["Reachability"]),
        leader: node["ManagerStatus"]["Leader"].as_bool().unwrap_or(false),
    };
    Ok(nodes
        .as_array()
        .context("no list")?
        .iter()
        .map(standing)
        .collect())
}
