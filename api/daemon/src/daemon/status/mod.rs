//! Builds the local node's status from the daemon's own state.

pub(super) mod disk_space;
pub(crate) mod expiry;
pub(crate) mod host;
mod host_problems;
mod log;
mod member_problems;
pub(super) mod missing_mount;
pub(crate) mod state_copy;
pub(crate) mod view;

use std::{collections::BTreeSet, sync::atomic::Ordering};

use waxseal_agent::AgentStatus;
use waxseal_api::{
    HostEngine, LocalNode, ManagerGroup, UnlockMethodInfo,
    health::{encode_problem, reportable, with_fix},
};
use waxseal_autolock::LocalNodeState;
use waxseal_cluster::{
    objects::NodeReport,
    problem::{Cause, Problem, UnlockFailure},
    timestamp,
    trust::unlock_key,
};
use waxseal_engine::Gate;
use waxseal_manager::{Leader, Manager};

use self::view::View;
use crate::{daemon::Daemon, unlock_methods::UnlockMethod};

impl Daemon {
    /// Returns this manager's view of the Raft group.
    pub(crate) fn manager_group(&self) -> Option<ManagerGroup> {
        let view = self.view();
        let manager = view.manager()?;
        let leader = match &*manager.raft.leader().borrow() {
            Leader::Me { .. } => Some(view.node_id.clone()),
            Leader::Other { node_id, .. } => Some(node_id.clone()),
            Leader::None => None,
        };
        Some(ManagerGroup {
            members: manager.raft.members(),
            leader,
            lag: Some(manager.raft.lag()),
            slow_disks: manager.raft.slow_disks(),
            problems: manager.problems().into_iter().collect(),
        })
    }

    /// Returns the local node's status, as shown in `/info`.
    pub(crate) fn local_node(&self) -> LocalNode {
        let view = self.view();
        let agent = view.agent.as_ref().map(|agent| agent.borrow().clone());
        let manager = view.manager();
        let unlock_methods = self.unlock_methods(view.state);
        let mut problems = self.host_problems(&view);
        problems.extend(unlock_methods.iter().filter_map(|it| it.problem.clone()));
        problems.extend(self.member_problems(&view, agent.as_ref()));
        LocalNode {
            state: view.state,
            node_id: view.node_id.clone(),
            node_addr: view.address(),
            control_available: manager.is_some(),
            entering: manager.is_none() && view.is_manager(),
            error: view.error.clone(),
            engine: self.context.gate.as_deref().map(host_engine),
            remote_managers: remote_managers(&view, manager.as_deref(), agent.as_ref()),
            unlock_methods,
            problems,
        }
    }

    /// Returns what this node tells the leader about its health.
    pub(crate) fn health_report(&self, local: &LocalNode) -> NodeReport {
        let config = &self.context.config;
        let configured: Vec<_> = config.live.borrow().unlock.methods().collect();
        let has_metrics_address = config.live.borrow().metrics_addr.is_some();
        let expiration = config
            .tcp
            .as_ref()
            .and_then(|(_, it)| *it.expiration.lock());
        NodeReport {
            ahead_millis: (self.view().agent.as_ref())
                .map_or(0, |receiver| receiver.borrow().ahead_millis),
            problems: reportable(&local.problems),
            promotion_problem: self.promotion_problem().as_ref().and_then(encode_problem),
            has_unlock_method: !configured.is_empty(),
            unlock_method_works: configured
                .iter()
                .any(|method| self.unlock_problem(*method).is_none()),
            api_certificate_expiration: expiration.map(timestamp),
            containers: (self.context.gate.iter())
                .flat_map(|gate| gate.container_problems().borrow().clone())
                .collect(),
            serves_metrics: has_metrics_address && self.context.metrics_error.lock().is_none(),
            advertised: (self.view().node_runtime.as_ref()).and_then(|it| it.advertised()),
            ..NodeReport::default()
        }
    }

    /// Returns the reason that this worker couldn't become a manager, if it knows one.
    fn promotion_problem(&self) -> Option<Problem> {
        let (view, config) = (self.view(), &self.context.config);
        let local = view.node_runtime.as_ref().filter(|it| !it.is_manager())?;
        let disk = disk_space::problem(
            &*config.disk,
            &config.data_root,
            disk_space::LOW_SPACE_BYTES,
        );
        let disk = disk.filter(|problem| problem.cause == Cause::LowDiskSpace);
        disk.or_else(|| local.manager_address_problem())
    }

    /// Returns the reason why an unlock method doesn't work, if there is one.
    fn unlock_problem(&self, method: UnlockMethod) -> Option<Problem> {
        let states = &self.context.unlock_methods;
        // While a test hangs, the earlier results prove nothing.
        let is_slow =
            method != UnlockMethod::Peers && states.is_test_overdue.load(Ordering::Relaxed);
        let text = "the unlock key file or command is slow, so its test hasn't finished";
        let slow = is_slow.then(|| Cause::UnlockMethod(UnlockFailure::Slow).problem(text));
        states.problem(method).or(slow)
    }

    /// Returns the enabled unlock methods, or an empty list if there is nothing to unlock.
    fn unlock_methods(&self, state: LocalNodeState) -> Vec<UnlockMethodInfo> {
        let states = &self.context.unlock_methods;
        let is_sealed = match state {
            LocalNodeState::Locked => true,
            LocalNodeState::Active => states.is_sealed(),
            _ => false,
        };
        if !is_sealed {
            return Vec::new();
        }
        let settings = self.context.config.live.borrow().unlock.clone();
        let has_peers = self.context.has_machine_file() || states.has_peers();
        let peers = has_peers.then_some(UnlockMethod::Peers);
        let methods = settings.methods().chain(peers).filter_map(|method| {
            let (from, protection) = settings.describe(method)?;
            Some(UnlockMethodInfo {
                method: method.name(),
                from,
                protection,
                problem: self.unlock_problem(method),
            })
        });
        let shares = self.manager().ok().and_then(|manager| {
            manager.read(|state| {
                let shares = unlock_key::valid_shares(state.cluster()?)?;
                Some((shares.threshold, shares.shares))
            })
        });
        let shares = shares.map(|(threshold, shares)| UnlockMethodInfo {
            method: UnlockMethod::Shares.name(),
            from: format!("{threshold} of {shares} shares"),
            protection: "this protects the key unless that many share holders collude",
            problem: None,
        });
        methods.chain(shares).collect()
    }
}

fn host_engine(gate: &Gate) -> HostEngine {
    let status = gate.status().borrow().clone();
    let dockerd = status.description.as_ref();
    let dockerd = dockerd.and_then(|description| description.engine.as_ref());
    HostEngine {
        socket: gate.socket().display().to_string(),
        version: dockerd.map(|dockerd| dockerd.engine_version.clone()),
        connected: status.connected,
        catching_up: status.connected && gate.is_catching_up(),
        problem: host_problems::engine_failure(&status)
            .as_ref()
            .map(with_fix),
        authorization_plugins: status.authorization_plugins,
    }
}

/// The node ID and address of each known manager.
fn remote_managers(
    view: &View,
    manager: Option<&Manager>,
    agent: Option<&AgentStatus>,
) -> Vec<(String, String)> {
    match (manager, agent) {
        (Some(manager), _) => {
            let members = manager.raft.members().into_iter();
            members
                .map(|member| (member.node_id, member.addr))
                .collect()
        }
        (None, Some(agent)) => {
            // A manager's second entry is only a fallback.
            let mut seen = BTreeSet::new();
            let managers = agent.managers.iter();
            managers
                .filter(|it| it.node_id.is_empty() || seen.insert(&it.node_id) || it.weight > 0)
                .map(|manager| (manager.node_id.clone(), manager.address.clone()))
                .collect()
        }
        (None, None) => view.remotes.clone(),
    }
}
