//! Builds the local node's status from the daemon's own state.

pub(super) mod disk_space;
pub(crate) mod expiry;
pub(crate) mod host;
mod log;
pub(super) mod missing_mount;
pub(crate) mod next_steps;
pub(crate) mod view;

use std::{collections::BTreeSet, sync::atomic::Ordering};

use waxseal_agent::{AgentStatus, SessionStatus};
use waxseal_api::{
    HostEngine, LocalNode, ManagerGroup, UnlockMethodInfo, Warning, WarningCode,
    authorization_warning,
    health::{Situation, is_about_reporter, manager_warning, retry_severity},
};
use waxseal_api_types::findings::Severity;
use waxseal_autolock::LocalNodeState;
use waxseal_cluster::{
    State, hostname,
    objects::{AdvertisedAddresses, Node, NodeProblem, NodeReport},
    plan::PLUGIN_ENGINE_OFFLINE,
    rounded_duration, timestamp,
    trust::{rejoin, unlock_key},
};
use waxseal_engine::Gate;
use waxseal_manager::{Leader, Manager};
use waxseal_wire::peer_text;

use self::{
    disk_space::{LOW_EXEC_SPACE_BYTES, LOW_SPACE_BYTES},
    next_steps::StateCopy,
    view::{LEFT_BEHIND, LEFT_IN_TAKEOVER, View},
};
use crate::{daemon::Daemon, unlock::UnlockMethod};

const SLOW_KEY_COMMAND: &str = "the unlock key file or command is slow, so its test hasn't \
    finished; run `waxseal status` in 30 seconds to see whether it failed";

const ENGINE_OFFLINE: &str = "this host's Docker Engine isn't connected to the daemon, but its \
    containers may still be running";

const IDENTITIES_DENIED: &str = "SELinux keeps this node's containers from reading their \
    identities, because the identities' mount isn't labeled for containers; drain this node and \
    make it active again to replace the mount";

const HUNG_DISK: &str = "this manager's disk isn't responding, so it can't store changes";

const SLOW_DISK: &str = "this manager's disk is so slow that it delays changes and elections";

/// Conditions that `waxseal status` reports with both a warning and a suggested fix.
struct Problems {
    owned_elsewhere: Option<String>,
    clock_trouble: Option<String>,
    refusal: Option<String>,
    /// True if a cluster's files appeared after the daemon had started.
    came_late: bool,
    /// True if the join is unfinished, but the quorum may already depend on this node.
    is_joining_voter: bool,
    /// True if the engine is in a swarm that Docker manages, such as before a takeover.
    is_in_docker_swarm: bool,
}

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
            warnings: raft_warnings(&manager),
        })
    }

    /// Returns the local node's status, as shown in `/info`.
    pub(crate) fn local_node(&self) -> LocalNode {
        let view = self.view();
        let agent = view.agent.as_ref().map(|agent| agent.borrow().clone());
        let manager = view.manager();
        let unlock_methods = self.unlock_methods(view.state);
        let engine = self.context.gate.as_deref().map(host_engine);
        let problems = Problems {
            owned_elsewhere: manager
                .as_ref()
                .and_then(|manager| manager.raft.owned_elsewhere()),
            clock_trouble: manager.as_ref().and_then(|manager| manager.clock_warning()),
            refusal: refusal(manager.as_deref(), agent.as_ref()),
            is_joining_voter: manager.is_none() && self.is_joining_voter(&view),
            is_in_docker_swarm: (self.context.gate.iter())
                .any(|gate| gate.status().borrow().is_in_docker_swarm),
            came_late: view.state == LocalNodeState::Inactive
                && self.is_settled()
                && self.context.storage.root.has_swarm().unwrap_or(false),
        };
        let mut warnings = self.host_warnings(&unlock_methods, engine.as_ref());
        warnings.extend(
            view.local_manager
                .iter()
                .flat_map(|it| it.address_warnings()),
        );
        warnings.extend(expiry::warnings(&view, self.now()));
        warnings.extend(self.manager_warnings(&view, manager.as_deref(), &problems));
        warnings.extend(agent.iter().flat_map(|agent| {
            agent_warnings(
                agent,
                &problems,
                expiry::renewal_severity(&view, self.now()),
            )
        }));
        if view.state == LocalNodeState::Inactive {
            warnings.extend(self.data_root_warnings(problems.came_late));
        }
        LocalNode {
            situation: self.situation(&view, &problems),
            state: view.state,
            node_id: view.node_id.clone(),
            node_addr: view.address(),
            control_available: manager.is_some(),
            entering: manager.is_none() && view.is_manager(),
            is_rejected: problems.refusal.is_some() && !view.is_left_behind(),
            error: view.error.clone(),
            engine,
            remote_managers: remote_managers(&view, manager.as_deref(), agent.as_ref()),
            unlock_methods,
            warnings,
        }
    }

    fn situation(&self, view: &View, problems: &Problems) -> Option<Situation> {
        let manager = view.manager();
        Some(match view.state {
            LocalNodeState::Error if view.clock_is_off => Situation::WrongClock,
            LocalNodeState::Error if view.state_copy != StateCopy::None => {
                view.state_copy.situation()?
            }
            _ if problems.clock_trouble.is_some() => Situation::WrongClock,
            _ if view.is_moving => Situation::Takeover,
            LocalNodeState::Locked => {
                let file = self.context.storage.node_file().ok()?;
                let others = file.managers.iter().filter(|it| it.node_id != file.node_id);
                let managers = others.count() + 1;
                (managers > 1).then_some(Situation::LockedManager { managers })?
            }
            // A joining node would have manager addresses.
            LocalNodeState::Pending if view.remotes.is_empty() => Situation::Loading,
            LocalNodeState::Inactive if problems.came_late => Situation::StateAppearedLate,
            LocalNodeState::Inactive
                if let Some(path) = missing_mount::find(&self.context.config.data_root) =>
            {
                Situation::DiskNotMounted(path.display().to_string())
            }
            LocalNodeState::Inactive if problems.is_in_docker_swarm => Situation::InDockerSwarm,
            _ if view
                .local_manager
                .iter()
                .any(|it| it.missing_addresses().is_some()) =>
            {
                Situation::AddressMissing
            }
            _ if problems.owned_elsewhere.is_some() => Situation::IdentityInUse,
            _ if view.is_left_in_takeover() => Situation::Takeover,
            _ if view.is_left_behind() => Situation::LeftBehind,
            _ if problems.refusal.is_some() => Situation::Rejected {
                is_worker: !view.is_manager(),
            },
            LocalNodeState::Active if view.is_blocked_worker() => Situation::BlockedWorker,
            _ if view.needs_rejoin() => Situation::NeedsRejoin,
            _ if manager.iter().any(|it| it.raft.missed_its_demotion()) => {
                Situation::MissedDemotion
            }
            LocalNodeState::Pending | LocalNodeState::Active if problems.is_joining_voter => {
                Situation::JoiningVoter
            }
            _ => {
                let overdue = Vec::from_iter(manager?.raft.overdue_managers());
                (!overdue.is_empty()).then_some(Situation::OverdueManagers(overdue))?
            }
        })
    }

    /// Returns what this node tells the leader about its health.
    pub(crate) fn health_report(&self, local: &LocalNode) -> NodeReport {
        let config = &self.context.config;
        let own = local.warnings.iter();
        let problems = own
            .filter(|warning| is_about_reporter(warning.code))
            .map(|warning| NodeProblem {
                code: warning.code.name(),
                message: warning.message.clone(),
                severity: warning.severity.map_or("", |it| it.name()).to_owned(),
            });
        let configured: Vec<_> = config.live.borrow().unlock.methods().collect();
        let has_metrics_address = config.live.borrow().metrics_addr.is_some();
        let expiration = config
            .tcp
            .as_ref()
            .and_then(|(_, it)| *it.expiration.lock());
        NodeReport {
            ahead_millis: (self.view().agent.as_ref())
                .map_or(0, |receiver| receiver.borrow().ahead_millis),
            problems: problems.collect(),
            has_unlock_method: !configured.is_empty(),
            unlock_method_works: configured
                .iter()
                .any(|method| self.unlock_problem(*method).is_none()),
            api_certificate_expiration: expiration.map(timestamp),
            containers: (self.context.gate.iter())
                .flat_map(|gate| gate.container_problems().borrow().clone())
                .collect(),
            serves_metrics: has_metrics_address && self.context.metrics_error.lock().is_none(),
            advertised: (self.view().local_manager.as_ref()).and_then(|it| it.advertised()),
            ..NodeReport::default()
        }
    }

    fn host_warnings(
        &self,
        methods: &[UnlockMethodInfo],
        engine: Option<&HostEngine>,
    ) -> Vec<Warning> {
        let mut warnings = Vec::new();
        if self.context.config.allow_tls12 {
            warnings.push(WarningCode::Tls12Allowed.warning("TLS 1.2 is accepted (--tls12)"));
        }
        let config = &self.context.config;
        let mut gates = self.context.gate.iter();
        let engine_root = gates.find_map(|it| it.status().borrow().data_root.clone());
        let hung = self.view().manager().filter(|it| it.raft.has_hung_disk());
        warnings.extend(disk_space::worst([
            hung.map(|_| WarningCode::LowDiskSpace.warning(HUNG_DISK)),
            disk_space::warning(&*config.disk, &config.data_root, LOW_SPACE_BYTES),
            disk_space::warning(&*config.disk, &config.exec_root, LOW_EXEC_SPACE_BYTES),
            (self.disk_checks).warning(&config.disk, &config.data_root, engine_root),
        ]));
        warnings.extend(self.context.storage.root.exposed_path().map(|path| {
            WarningCode::DataDirectoryOpen.warning(format!(
                "other users have access to {}, and the daemon can't change its permissions",
                path.display()
            ))
        }));
        let metrics_error = self.context.metrics_error.lock().clone();
        warnings.extend(coded(WarningCode::MetricsOff, metrics_error));
        let user_api_error = self.context.user_api_error.lock().clone();
        warnings.extend(coded(WarningCode::UserApiOff, user_api_error));
        let failing = methods.iter().flat_map(|method| &method.problem);
        warnings.extend(coded(WarningCode::UnlockMethodFailing, failing));
        warnings.extend(self.unlock_warnings());
        warnings.extend(waxseal_mount::watch_problem().map(|error| {
            WarningCode::ReadDetectionOff.warning(format!(
                "this node can't tell whether some tasks read their files, so a change may replace \
                 them needlessly: {error}"
            ))
        }));
        let identities = self.context.identities.summary();
        let overdue = identities.overdue.iter();
        let severity = overdue
            .map(|(end, lifetime)| retry_severity(*end - self.now(), *lifetime))
            .min();
        let overdue = coded(WarningCode::IdentityRenewalOverdue, identities.warning);
        warnings.extend(overdue.map(|warning| Warning {
            severity,
            ..warning
        }));
        if let Some((engine, gate)) = engine.zip(self.context.gate.as_ref()) {
            let status = gate.status().borrow().clone();
            let code = if status.is_blocked_by_live_restore {
                WarningCode::EngineLiveRestore
            } else {
                WarningCode::EngineUnavailable
            };
            warnings.extend(coded(code, &engine.problem));
            if status.uses_selinux && self.context.identities.is_denied_to_containers() {
                warnings.push(WarningCode::IdentityMountUnlabeled.warning(IDENTITIES_DENIED));
            }
            let bypassed = authorization_warning(&engine.authorization_plugins);
            warnings.extend(coded(WarningCode::EngineAuthorizationBypassed, bypassed));
            let unreachable = status.unreachable.into_iter();
            warnings.extend(unreachable.map(|other| unreachable_engine(&other)));
            if let Some(source) = status.other_source
                && let Some(local) = &self.view().local_manager
                && local.addresses.get().is_secondary_to(source)
            {
                warnings.push(WarningCode::OverlaySourceDiffers.warning(format!(
                    "this host sends container traffic from {source}, but other hosts accept it \
                     only from its advertised address; {}",
                    local.addresses.source_fix(source)
                )));
            }
        }
        warnings
    }

    fn manager_warnings(
        &self,
        view: &View,
        manager: Option<&Manager>,
        problems: &Problems,
    ) -> Vec<Warning> {
        let mut warnings = Vec::new();
        if let Some(trouble) = view.local_manager.as_ref().and_then(|it| it.start_error()) {
            let message = format!("this node's manager is not running: {trouble}");
            warnings.push(WarningCode::ManagerNotRunning.warning(message));
        }
        if view.is_left_in_takeover() {
            warnings.push(WarningCode::ManagerLeftBehind.warning(LEFT_IN_TAKEOVER));
        } else if view.is_left_behind() {
            warnings.push(WarningCode::ManagerLeftBehind.warning(LEFT_BEHIND));
        }
        if let Some(manager) = manager {
            warnings.extend(coded(
                WarningCode::ManagerIdentityInUse,
                &problems.owned_elsewhere,
            ));
            warnings.extend(coded(WarningCode::ClockSkew, &problems.clock_trouble));
            warnings.extend(clone_warnings(manager, &timestamp(self.now())));
            let weakness = manager.read(State::cipher_weakness);
            warnings.extend(coded(WarningCode::MemoryUnprotected, weakness));
            warnings.extend(raft_warnings(manager));
            let loops = manager.failing_loops().into_iter();
            let loops = loops.map(|it| {
                let (name, time) = (it.name, rounded_duration(it.failing_for));
                format!("this leader has not been {name} for {time}: {}", it.error)
            });
            warnings.extend(coded(WarningCode::LeaderLoopFailing, loops));
            let slow = manager.raft.has_slow_disk().then_some(SLOW_DISK);
            warnings.extend(coded(WarningCode::SlowDisk, slow));
        }
        warnings
    }

    fn data_root_warnings(&self, came_late: bool) -> Vec<Warning> {
        let mut warnings = Vec::new();
        let aside = self.context.storage.root.set_aside_dirs().into_iter();
        warnings.extend(aside.map(|path| {
            WarningCode::LeftoverState.warning(format!(
                "{} contains files and keys from a swarm that this node left after failing to \
                 start; remove them when you no longer need them",
                path.display()
            ))
        }));
        if came_late {
            warnings.push(WarningCode::StateAppearedLate.warning(format!(
                "{} contains swarm state that appeared after the daemon started",
                self.context.storage.root.swarm().display()
            )));
        }
        warnings
    }

    /// Returns warnings about invalid shares and managers that won't unlock as configured.
    pub(crate) fn unlock_warnings(&self) -> Vec<Warning> {
        let describe = |(kind, message, node): (_, String, Option<&Node>)| {
            let code = match kind {
                unlock_key::WarningKind::InvalidShares => WarningCode::UnlockSharesInvalid,
                unlock_key::WarningKind::PreviousKey => WarningCode::UnlockKeyOutdated,
                unlock_key::WarningKind::NotSaved => WarningCode::UnlockKeyNotSaved,
                unlock_key::WarningKind::NoPeerUnlock => WarningCode::PeerUnlockUnavailable,
                unlock_key::WarningKind::OldManagers => WarningCode::PeerUnlockNeedsUpgrade,
            };
            Warning {
                node_id: node.map(|node| node.id.clone()).unwrap_or_default(),
                ..code.warning(message)
            }
        };
        let read = |state: &State| {
            let warnings = unlock_key::warnings_with_kinds(state).into_iter();
            warnings.map(describe).collect()
        };
        (self.view().manager()).map_or_else(Vec::new, |manager| manager.read(read))
    }

    /// Returns the reason why an unlock method doesn't work, if there is one.
    fn unlock_problem(&self, method: UnlockMethod) -> Option<String> {
        let states = &self.context.unlock_methods;
        // While a test hangs, the earlier results prove nothing.
        let is_slow =
            method != UnlockMethod::Peers && states.is_test_overdue.load(Ordering::Relaxed);
        let slow = is_slow.then(|| SLOW_KEY_COMMAND.to_owned());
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

fn unreachable_engine(other: &AdvertisedAddresses) -> Warning {
    let (node, engine) = (peer_text(&other.node), peer_text(&other.engine));
    WarningCode::OverlayPortsClosed.warning(format!(
        "this node can't reach the Docker Engine of the node at {node}, because that engine \
         advertises {engine}; run `waxseal node address --advertise-addr {node}` on that node"
    ))
}

fn host_engine(gate: &Gate) -> HostEngine {
    let status = gate.status().borrow().clone();
    let dockerd = status.description.as_ref();
    let dockerd = dockerd.and_then(|description| description.engine.as_ref());
    // The managers learn of this before the gate has found the cause.
    let mut plugins = dockerd.iter().flat_map(|engine| &engine.plugins);
    let is_offline = status.is_lost || plugins.any(|plugin| plugin.name == PLUGIN_ENGINE_OFFLINE);
    HostEngine {
        socket: gate.socket().display().to_string(),
        version: dockerd.map(|dockerd| dockerd.engine_version.clone()),
        connected: status.connected,
        problem: status
            .problem
            .or_else(|| is_offline.then(|| ENGINE_OFFLINE.to_owned())),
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

/// Gives each message the same code.
fn coded(
    code: WarningCode,
    messages: impl IntoIterator<Item: Into<String>>,
) -> impl Iterator<Item = Warning> {
    messages.into_iter().map(move |text| code.warning(text))
}

fn raft_warnings(manager: &Manager) -> Vec<Warning> {
    manager.problems().iter().map(manager_warning).collect()
}

/// `severity` applies to a failed renewal.
fn agent_warnings(
    agent: &AgentStatus,
    problems: &Problems,
    severity: Option<Severity>,
) -> Vec<Warning> {
    let mut warnings = Vec::new();
    let session = problems
        .refusal
        .as_deref()
        .or_else(|| agent.session.error());
    let session = session.map(|error| format!("no session with a manager: {error}"));
    warnings.extend(coded(WarningCode::NoSession, session));
    let renewal = agent.renewal.error.as_ref();
    let failed = |error| match agent.renewal.rejoin_reason {
        None => Warning {
            severity,
            ..WarningCode::RenewalFailed
                .warning(format!("failed to renew the node certificate: {error}"))
        },
        Some(away) => WarningCode::RejoinPending.warning(format!(
            "this node is disconnected from its cluster ({away}) and is trying to rejoin with its \
             previous key: {error}"
        )),
    };
    warnings.extend(renewal.map(failed));
    if let Some(waxseal_agent::RejoinStatus::Waiting(text)) = &agent.rejoin {
        warnings.push(WarningCode::RejoinPending.warning(text.clone()));
    }
    warnings.extend(coded(
        WarningCode::InstructionIgnored,
        agent.ignored.iter().copied(),
    ));
    warnings
}

/// Returns the reason if the managers permanently reject this node's agent or manager.
fn refusal(manager: Option<&Manager>, agent: Option<&AgentStatus>) -> Option<String> {
    if manager.is_some_and(|manager| *manager.raft.leader().borrow() != Leader::None) {
        return None;
    }
    match agent {
        // A node whose certificate has merely expired can still rejoin.
        Some(agent) if agent.renewal.rejoin_reason.is_some() => {
            let error = agent.renewal.error.clone();
            // A worker whose issuer is rejected can still rejoin with a token.
            let is_cut_off = agent.renewal.is_issuer_rejected && manager.is_some();
            error.filter(|_| agent.renewal.is_unknown_node || is_cut_off)
        }
        Some(AgentStatus {
            session:
                SessionStatus::Refused {
                    error,
                    is_final: true,
                },
            ..
        }) => Some(error.clone()),
        _ => manager
            .filter(|manager| manager.raft.is_refused())
            .map(|_| {
                "the managers reject this node because its certificate was revoked or the node \
                 was removed"
                    .to_owned()
            }),
    }
}

/// Returns warnings for nodes whose identity is in use by a second host or an old disk copy.
fn clone_warnings(manager: &Manager, now: &prost_types::Timestamp) -> Vec<Warning> {
    let told = |node: &Node| {
        let clone = rejoin::possible_clone(node, now);
        let from = clone.map_or_else(String::new, |clone| {
            format!(" (a host at {} is using its identity)", clone.addr)
        });
        let warning = WarningCode::PossibleClone.warning(format!(
            "node {} ({}) may have been cloned or restored from a backup{from}; see `waxseal node \
             returns`",
            node.id,
            hostname(node)
        ));
        let node_id = node.id.clone();
        Warning { node_id, ..warning }
    };
    manager.read(|state| rejoin::active_clones(state, now).map(told).collect())
}
