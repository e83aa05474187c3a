//! Checks that workers reject a former manager.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    thread::sleep,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_api_types::status::NodeStatus;
use waxseal_tests::eventually;

use super::{Floor, Node, executor::Files};

/// Long enough for a worker to ask for the trust history, which it does five seconds after it loses
/// its session.
const EXPOSURE: Duration = Duration::from_secs(6);
/// The time that a worker gets to act on what it has already received.
const QUIET_TIME: Duration = Duration::from_millis(500);
/// Timeout for a worker to reconnect. It covers the longest retry interval.
const RETURN_TIMEOUT: Duration = Duration::from_secs(90);

/// What a former manager must not be able to change on a worker.
#[derive(Debug, PartialEq)]
struct Protected {
    sessions: usize,
    tasks: BTreeMap<String, Files>,
    managers: BTreeSet<String>,
    floor: Option<Floor>,
    checkpoint: Option<String>,
    root: Option<String>,
    certificate: Option<String>,
}

impl Node {
    /// Makes this former manager the only host that the workers can reach, at every address. It
    /// offers them a task if it has a leader. Requires that they reject it, both before and after
    /// they restart. The workers are then reconnected, and this host stays isolated.
    ///
    /// # Errors
    /// Fails if a worker trusts this host in any way, or never connects to it.
    pub fn fails_to_lure(&self, workers: &mut [&mut Node]) -> Result<()> {
        self.host.isolate();
        let has_leader = self
            .status()?
            .group
            .is_some_and(|status| status.leader.is_some());
        // A worker that a manager holds has no session, but it has named its secrets.
        let waiting = || -> Result<Option<Value>> {
            let returns = has_leader.then(|| self.engine.get("/waxseal/v1/returns"));
            Ok(returns.transpose()?.map(|node| node["nodes"].clone()))
        };
        if has_leader {
            let bait = "service create -d --name bait --mode global -- sleep infinity";
            self.cli.ok_line(bait)?;
        }
        for worker in workers.iter() {
            worker.host.divert_to(self.host);
            worker.host.reset_connections();
        }
        sleep(QUIET_TIME);
        let before = workers.iter().map(|node| node.protected());
        let (before, waited) = (before.collect::<Result<Vec<_>>>()?, waiting()?);
        for restarts in [false, true] {
            drop(self.host.take_callers());
            for worker in workers.iter_mut() {
                worker.host.mend_to(self.host);
                self.host.mend_to(worker.host);
                if restarts {
                    worker.kill();
                    worker.up()?;
                }
            }
            sleep(EXPOSURE);
            let callers = self.host.take_callers();
            for (worker, before) in workers.iter().zip(&before) {
                let name = &worker.name;
                let named = worker.cli.ok(&["manager", "peer", &self.remote()]);
                let after = worker.protected()?;
                ensure!(
                    after == *before,
                    "{name} trusted {}: it went from {before:?} to {after:?}",
                    self.name
                );
                ensure!(named.is_err(), "`manager peer` succeeded on {name}");
                ensure!(callers.contains(&worker.host), "{name} never connected");
            }
        }
        let waiting = waiting()?;
        ensure!(waiting == waited, "a worker asked to return: {waiting:?}");
        workers.iter().for_each(|node| node.host.reconnect());
        self.host.isolate();
        self.host.reset_connections();
        Ok(())
    }

    /// Returns the number of sessions that this host's daemons have opened.
    ///
    /// # Errors
    /// Fails if the log doesn't show any session.
    pub fn sessions(&self) -> Result<usize> {
        let log = fs::read_to_string(self.log())?;
        let count = log.matches("session registered").count();
        ensure!(count > 0, "the log of {} shows no session", self.name);
        Ok(count)
    }

    /// Waits until the node has opened more than `earlier` sessions.
    ///
    /// # Errors
    /// Fails if that takes longer than the longest retry interval.
    pub fn reconnects(&self, earlier: usize) -> Result<()> {
        eventually("the node reconnects", RETURN_TIMEOUT, || {
            ensure!(self.sessions()? > earlier, "{:?}", self.status()?.warnings);
            Ok(())
        })
    }

    fn protected(&self) -> Result<Protected> {
        let managers = self.status()?.managers.into_iter();
        Ok(Protected {
            sessions: self.sessions()?,
            tasks: self.tasks.running(),
            managers: managers.map(|manager| manager.addr).collect(),
            floor: self.floor(),
            checkpoint: self.trust_file("swarm-trust"),
            root: self.trust_file("swarm-root-ca.crt"),
            certificate: self.trust_file("swarm-node.crt"),
        })
    }

    /// Returns the daemon's status.
    ///
    /// # Errors
    /// Fails if the daemon doesn't respond.
    pub fn status(&self) -> Result<NodeStatus> {
        let status = self.engine.get("/waxseal/v1/status")?;
        serde_json::from_value(status).context("the status is malformed")
    }
}
