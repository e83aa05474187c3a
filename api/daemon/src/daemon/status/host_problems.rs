//! Checks this node's host: its disks, listeners, kernel, and Docker Engine.

use waxseal_api::authorization_problem;
use waxseal_autolock::LocalNodeState;
use waxseal_cluster::{
    objects::AdvertisedAddresses,
    plan::PLUGIN_ENGINE_OFFLINE,
    problem::{Cause, EngineFailure, Problem},
};
use waxseal_engine::EngineStatus;

use super::{
    disk_space::{self, LOW_EXEC_SPACE_BYTES, LOW_SPACE_BYTES},
    missing_mount,
    view::View,
};
use crate::{daemon::Daemon, files::node_file::Phase};

impl Daemon {
    pub(super) fn host_problems(&self, view: &View) -> Vec<Problem> {
        let context = &self.context;
        let engine = (context.gate.as_ref()).map(|gate| gate.status().borrow().clone());
        let mut problems = Vec::new();
        if context.config.allow_tls12 {
            problems.push(Cause::Tls12Allowed.problem("TLS 1.2 is accepted (--tls12)"));
        }
        problems.extend(self.disk_problem(view, engine.as_ref()));
        problems.extend(context.storage.root.exposed_path().map(|path| {
            Cause::DataDirectoryOpen.problem(format!(
                "other users have access to {}, and the daemon can't change its permissions",
                path.display()
            ))
        }));
        let metrics_error = context.metrics_error.lock().clone();
        problems.extend(metrics_error.map(|text| Cause::MetricsOff.problem(text)));
        let user_api_error = context.user_api_error.lock().clone();
        problems.extend(user_api_error.map(|text| Cause::UserApiOff.problem(text)));
        problems.extend(waxseal_mount::watch_problem().map(|error| {
            Cause::ReadDetectionOff.problem(format!(
                "this node can't tell whether some tasks read their files, so a change may replace \
                 them needlessly: {error}"
            ))
        }));
        problems.extend(context.identities.summary().problem);
        problems.extend(engine.iter().flat_map(|it| self.engine_problems(view, it)));
        if view.state == LocalNodeState::Inactive {
            problems.extend(self.inactive_problems(engine.as_ref()));
        }
        problems
    }

    fn disk_problem(&self, view: &View, engine: Option<&EngineStatus>) -> Option<Problem> {
        let config = &self.context.config;
        let engine_root = engine.and_then(|engine| engine.data_root.clone());
        let hung = view.manager().filter(|it| it.raft.has_hung_disk());
        let text = "this manager's disk isn't responding, so it can't store changes";
        disk_space::worst([
            hung.map(|_| Cause::LowDiskSpace.problem(text)),
            disk_space::problem(&*config.disk, &config.data_root, LOW_SPACE_BYTES),
            disk_space::problem(&*config.disk, &config.exec_root, LOW_EXEC_SPACE_BYTES),
            (self.disk_checks).problem(&config.disk, &config.data_root, engine_root),
        ])
    }

    fn engine_problems(&self, view: &View, engine: &EngineStatus) -> Vec<Problem> {
        let mut problems = Vec::from_iter(engine_failure(engine));
        if engine.uses_selinux && self.context.identities.is_denied_to_containers() {
            problems.push(Cause::IdentityMountUnlabeled.problem(
                "SELinux keeps this node's containers from reading their identities, because the \
                 identities' mount isn't labeled for containers",
            ));
        }
        problems.extend(authorization_problem(&engine.authorization_plugins));
        problems.extend(engine.unreachable.iter().filter_map(unreachable_engine));
        if let Some((source, local)) = engine.other_source.zip(view.node_runtime.as_ref()) {
            problems.extend(local.addresses.source_problem(source));
        }
        problems
    }

    /// Looks for signs that a node which isn't in a cluster shouldn't create or join one.
    fn inactive_problems(&self, engine: Option<&EngineStatus>) -> Vec<Problem> {
        let root = &self.context.storage.root;
        let mut problems = Vec::from_iter(root.set_aside_dirs().into_iter().map(|path| {
            Cause::LeftoverState.problem(format!(
                "{} contains files and keys from a swarm that this node left after failing to start",
                path.display()
            ))
        }));
        // A leaving node keeps its files until its tasks have stopped.
        let node_file = self.context.storage.node_file();
        let is_leaving = node_file.is_ok_and(|file| file.phase() == Phase::Incomplete);
        if self.is_settled() && !is_leaving && root.has_swarm().unwrap_or(false) {
            problems.push(Cause::StateAppearedLate.problem(format!(
                "{} contains swarm state that appeared after the daemon started",
                root.swarm().display()
            )));
        }
        if let Some(path) = missing_mount::find(&self.context.config.data_root) {
            let path = path.display().to_string();
            problems.push(Cause::DiskNotMounted { path }.into());
        }
        if engine.is_some_and(|engine| engine.is_in_docker_swarm) {
            problems.push(Cause::InDockerSwarm.into());
        }
        problems
    }
}

/// Returns the reason that the engine can't run some or all of this node's containers.
pub(super) fn engine_failure(status: &EngineStatus) -> Option<Problem> {
    // The managers learn of this before the gate has found the cause.
    let engines = status.description.iter().flat_map(|it| &it.engine);
    let mut plugins = engines.flat_map(|engine| &engine.plugins);
    let is_offline = status.is_lost || plugins.any(|plugin| plugin.name == PLUGIN_ENGINE_OFFLINE);
    status.problem.clone().or_else(|| {
        is_offline.then(|| {
            Cause::Engine(EngineFailure::Unavailable).problem(
                "this host's Docker Engine isn't connected to the daemon, but its containers may \
                 still be running",
            )
        })
    })
}

fn unreachable_engine(other: &AdvertisedAddresses) -> Option<Problem> {
    let (node, engine) = (
        other.node.parse().ok()?,
        waxseal_wire::peer_text(&other.engine),
    );
    Some(Cause::EngineUnreachable { node }.problem(format!(
        "this node can't reach the Docker Engine of the node at {node}, because that engine \
         advertises {engine}"
    )))
}
