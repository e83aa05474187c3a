//! The nodes under test, and the faults that they suffer.

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use waxseal_tests::{
    DaemonOptions, Engine, Managers, Scene, Switch, Waxseal, eventually, node_id, standings,
};

use super::{SOON, changes::USER};

const NODES: u8 = 5;
/// The number of nodes that can be managers. Either all of them are, or all but one.
pub(super) const CANDIDATES: usize = 4;
/// The node that is always a worker.
const WORKER: usize = 4;
/// Raft entries between snapshots. A manager that was offline often needs a snapshot.
const SNAPSHOT_INTERVAL: u64 = 150;
const ENTRIES_FOR_SLOW_FOLLOWERS: u64 = 20;
/// Short enough that the longer faults get a node's tasks replaced.
const HEARTBEAT_NANOS: u64 = 2_000_000_000;
/// A manager that was offline during a rotation needs the previous unlock key.
const KEPT_UNLOCK_KEYS: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Victim {
    Leader,
    Follower,
    Worker,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Kill(Victim),
    KillAllManagers,
    Pause(Victim),
    Isolate(Victim),
    /// The leader can send, but can't receive.
    DeafLeader,
    /// One follower doesn't receive from the leader.
    DeafFollower,
    /// The leader and one follower can't reach each other, but both reach the other nodes.
    Bridge,
}

impl Fault {
    pub(super) const ALL: [Fault; 13] = [
        Fault::Kill(Victim::Leader),
        Fault::Kill(Victim::Follower),
        Fault::Kill(Victim::Worker),
        Fault::KillAllManagers,
        Fault::Pause(Victim::Leader),
        Fault::Pause(Victim::Follower),
        Fault::Pause(Victim::Worker),
        Fault::Isolate(Victim::Leader),
        Fault::Isolate(Victim::Follower),
        Fault::Isolate(Victim::Worker),
        Fault::DeafLeader,
        Fault::DeafFollower,
        Fault::Bridge,
    ];
}

/// The leader and one of its followers at the start of a round.
#[derive(Clone, Copy, Debug)]
pub(super) struct Roles {
    pub(super) leader: usize,
    pub(super) follower: usize,
}

impl Roles {
    fn node(self, victim: Victim) -> usize {
        match victim {
            Victim::Leader => self.leader,
            Victim::Follower => self.follower,
            Victim::Worker => WORKER,
        }
    }
}

/// Five nodes with autolock, each on its own host.
pub(super) struct Cluster {
    pub(super) nodes: Vec<Waxseal>,
    pub(super) ids: Vec<String>,
    /// The candidate that should currently be a worker, if any.
    pub(super) spare: Option<usize>,
    /// Newest first.
    unlock_keys: Vec<String>,
    switch: Switch,
}

impl Cluster {
    pub(super) fn start(scene: &Scene) -> Result<Cluster> {
        let switch = Switch::new(scene, NODES)?;
        let options = |host| DaemonOptions {
            quiet: true,
            ..switch.options(host)
        };
        let managers = (0..3).map(options).collect();
        let mut nodes = Managers::with(scene, managers, &["--autolock"])?.nodes;
        for host in 3..NODES {
            let worker = Waxseal::start(scene, &format!("m{host}"), &options(host))?;
            worker.join(&nodes[0].worker_token()?, &nodes[0].remote())?;
            nodes.push(worker);
        }
        let first = &nodes[0].engine;
        eventually("the settings change", SOON, || {
            let mut swarm = first.get("/swarm")?;
            let path = format!("/swarm/update?version={}", swarm["Version"]["Index"]);
            let spec = &mut swarm["Spec"];
            spec["Raft"]["SnapshotInterval"] = SNAPSHOT_INTERVAL.into();
            spec["Raft"]["LogEntriesForSlowFollowers"] = ENTRIES_FOR_SLOW_FOLLOWERS.into();
            spec["Dispatcher"]["HeartbeatPeriod"] = HEARTBEAT_NANOS.into();
            first.call("POST", &path, Some(spec))?.expect(200)
        })?;
        // Only a few previous token keys can be published, and each stays until its tokens expire.
        let lifetime = json!({"jwt_lifetime_secs": 60});
        first
            .call("POST", "/waxseal/v1/identity/update", Some(&lifetime))?
            .expect(204)?;
        let user = json!({"name": USER, "role": "admin"});
        first
            .call("POST", "/waxseal/v1/users", Some(&user))?
            .expect(201)?;
        let ids = nodes.iter().map(|node| node_id(&node.engine));
        Ok(Cluster {
            ids: ids.collect::<Result<_>>()?,
            unlock_keys: vec![nodes[0].unlock_key()?],
            spare: Some(3),
            nodes,
            switch,
        })
    }

    /// Returns clients for all nodes that can be managers.
    pub(super) fn candidates(&self) -> Vec<Engine> {
        let candidates = self.nodes[..CANDIDATES].iter();
        candidates.map(|node| node.engine.clone()).collect()
    }

    /// Returns the indices of the nodes that should be managers.
    pub(super) fn managers(&self) -> Vec<usize> {
        (0..CANDIDATES)
            .filter(|index| Some(*index) != self.spare)
            .collect()
    }

    /// Starts a fault.
    pub(super) fn inject(&mut self, fault: Fault, roles: Roles) -> Result<()> {
        let (leader, follower) = (host(roles.leader), host(roles.follower));
        match fault {
            Fault::Kill(victim) => self.nodes[roles.node(victim)].kill(),
            Fault::KillAllManagers => self.nodes[..CANDIDATES]
                .iter_mut()
                .try_for_each(Waxseal::kill),
            Fault::Pause(victim) => self.signal(roles.node(victim), Signal::STOP),
            Fault::Isolate(victim) => self.switch.isolate(host(roles.node(victim))),
            Fault::DeafLeader => {
                let mut others = (0..NODES).filter(|other| *other != leader);
                others.try_for_each(|other| self.switch.cut_one_way(other, leader))
            }
            Fault::DeafFollower => self.switch.cut_one_way(leader, follower),
            Fault::Bridge => self.switch.cut(leader, follower),
        }
    }

    /// Ends a fault.
    pub(super) fn repair(&mut self, fault: Fault, roles: Roles) -> Result<()> {
        match fault {
            Fault::Kill(victim) => self.restart(&[roles.node(victim)]),
            Fault::KillAllManagers => self.restart(&Vec::from_iter(0..CANDIDATES)),
            Fault::Pause(victim) => self.signal(roles.node(victim), Signal::CONT),
            _ => self.switch.heal(),
        }
    }

    fn signal(&self, index: usize, signal: Signal) -> Result<()> {
        let pid = Pid::from_raw(i32::try_from(self.nodes[index].pid()?)?);
        Ok(kill_process(pid.context("no PID")?, signal)?)
    }

    /// Starts nodes, and unlocks the managers among them.
    fn restart(&mut self, indices: &[usize]) -> Result<()> {
        indices
            .iter()
            .try_for_each(|index| self.nodes[*index].up())?;
        eventually("the restarted nodes are active", SOON, || {
            // A node may be pending until the others are unlocked, so look at all of them.
            let results: Vec<_> = indices.iter().map(|index| self.activate(*index)).collect();
            results.into_iter().collect()
        })
    }

    /// Unlocks a node if it is locked. Fails until the node is active.
    fn activate(&mut self, index: usize) -> Result<()> {
        let engine = self.nodes[index].engine.clone();
        let status = engine.get("/waxseal/v1/status")?;
        if status["state"] == "locked" {
            let unlock = |key: &String| {
                let body = json!({"UnlockKey": key});
                engine
                    .call("POST", "/swarm/unlock", Some(&body))?
                    .expect(200)
            };
            if !self.unlock_keys.iter().any(|key| unlock(key).is_ok()) {
                // The node may have stored a key from a rotation in this round.
                self.save_unlock_key()?;
                bail!("node {index} rejects the saved unlock keys");
            }
        }
        ensure!(status["state"] == "active", "node {index}: {status}");
        Ok(())
    }

    /// Saves the current unlock key, as an operator must after each rotation.
    pub(super) fn save_unlock_key(&mut self) -> Result<()> {
        let ask = |node: &Waxseal| node.engine.get("/swarm/unlockkey").ok();
        let response = self
            .nodes
            .iter()
            .find_map(ask)
            .context("no manager responds")?;
        let key = response["UnlockKey"].as_str().context("no unlock key")?;
        if self.unlock_keys[0] != key {
            self.unlock_keys.insert(0, key.to_owned());
            self.unlock_keys.truncate(KEPT_UNLOCK_KEYS);
        }
        Ok(())
    }

    /// Waits until every node is ready and has its role, and returns the leader.
    pub(super) fn settle(&mut self) -> Result<usize> {
        let managers = self.managers();
        eventually("every node is ready and has its role", SOON, || {
            let all = standings(&self.nodes[managers[0]].engine)?;
            for (index, node) in self.nodes.iter().enumerate() {
                let is_manager = managers.contains(&index);
                let reachability = if is_manager { "reachable" } else { "" };
                let standing = all.iter().find(|status| status.id == self.ids[index]);
                let is_listed = standing.is_some_and(|status| {
                    status.state == "ready" && status.reachability == reachability
                });
                ensure!(is_listed, "node {index} is {standing:?}");
                let status = node.engine.get("/waxseal/v1/status")?;
                let role = if is_manager { "manager" } else { "worker" };
                ensure!(
                    status["state"] == "active" && status["role"] == role,
                    "node {index}: {status}"
                );
            }
            self.save_unlock_key()?;
            let leader = all
                .iter()
                .find(|status| status.leader)
                .context("there is no leader")?;
            self.ids
                .iter()
                .position(|id| *id == leader.id)
                .context("the leader is unknown")
        })
    }
}

fn host(index: usize) -> u8 {
    u8::try_from(index).unwrap_or(u8::MAX)
}
