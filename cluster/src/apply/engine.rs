//! Merges a Docker Engine's node and its tasks into the Waxseal node on the same host.

use std::{mem::take, sync::Arc};

use super::effect::Effect;
use crate::{
    Refusal,
    objects::{
        Annotations, EngineDescription, EngineMove, MoveEngine, NetworkAddress, Node,
        NodeDescription, NodeRole, NodeSpec, NodeState, OfferGate, PluginDescription, Resources,
        TakeEngine, Task, generic_resources,
        names::{node_name, service_name, task_name},
        nodes::{PLUGIN_ENGINE, PLUGIN_TYPE},
        tasks::{is_attachment, is_wanted},
    },
    plan::parse_constraints,
    state::{
        State,
        feature_level::is_waxseal_node,
        meta::Stamp,
        replay_levels::{ENGINES_LEVEL, FULL_ADOPTION_LEVEL},
    },
};

impl State {
    /// Returns the Waxseal node that runs on the same host as this Docker Engine.
    ///
    /// # Errors
    /// Fails if there is no such node, or if `engine` isn't a Docker Engine.
    pub fn host_of_engine(&self, engine: &Node) -> Result<Arc<Node>, Refusal> {
        let name = node_name(engine);
        if engine.description.is_none() || is_waxseal_node(engine) {
            return Err(Refusal::precondition(format!(
                "{name} is not a Docker Engine that joined as a separate node"
            )));
        }
        let here = &engine.status().addr;
        let is_host = |node: &&Arc<Node>| is_waxseal_node(node) && node.status().addr == *here;
        // A host that left and joined again also has an old node at this address, which is down.
        let found = if here.is_empty() {
            None
        } else {
            self.nodes.values().filter(is_host).max_by_key(|node| {
                let created = node.meta().created_at;
                let created = created.map(|time| (time.seconds, time.nanos));
                (node.status().state() == NodeState::Ready, created)
            })
        };
        found.map(Arc::clone).ok_or_else(|| {
            Refusal::precondition(format!(
                "no Waxseal node in this cluster has the same address as {name}: start `waxseal \
                 daemon --engine auto` on that host and join it to the cluster first"
            ))
        })
    }

    /// Returns a warning for each constraint that names the engine's node ID, and for each other
    /// constraint that would stop the engine's tasks once `host` adopts it.
    pub fn adoption_warnings(&self, engine: &Node, host: &Node) -> Vec<String> {
        let merged = merge_engine(host, engine, self.feature_level() >= FULL_ADOPTION_LEVEL);
        let mut warnings = Vec::new();
        for service in self.services() {
            let texts = &service.spec().task().placement().constraints;
            let mut tasks = self.tasks_of_service(&service.id);
            let has_tasks = tasks.any(|task| task.node_id == engine.id && is_wanted(task));
            for (text, parsed) in texts
                .iter()
                .zip(parse_constraints(texts).unwrap_or_default())
            {
                let names_id = text.to_ascii_lowercase().contains(&engine.id);
                let effect = match (parsed.matches(engine), parsed.matches(&merged)) {
                    (true, false) if names_id || has_tasks => "can no longer run",
                    (false, true) if names_id => "can now run",
                    _ => continue,
                };
                warnings.push(format!(
                    "service {} {effect} on this host, which is now node {}; update its \
                     constraint {text}",
                    service_name(service),
                    host.id
                ));
            }
        }
        warnings
    }

    pub(super) fn move_engine(&mut self, op: MoveEngine) -> Result<Effect, Refusal> {
        self.require_level(
            ENGINES_LEVEL,
            "moving a Docker Engine behind its host's daemon",
        )?;
        let engine = self.existing_node(&op.node_id)?;
        let host = self.host_of_engine(&engine)?;
        if host.id != op.host_node_id || engine.role() != NodeRole::Worker {
            return Err(Refusal::Stale);
        }
        let before = engine.engine_move.as_ref();
        let before = before.and_then(|gate| self.node(&gate.host_node_id).cloned());
        let before = before.filter(|before| before.id != host.id);
        let engine = Node {
            engine_move: Some(EngineMove {
                host_node_id: host.id.clone(),
                ..EngineMove::default()
            }),
            ..Node::clone(&engine)
        };
        let host = Node {
            takes_engine: engine.id.clone(),
            ..Node::clone(&host)
        };
        let without = before.map(|before| Node {
            takes_engine: String::new(),
            ..Node::clone(&before)
        });
        let changed = [engine, host].into_iter().chain(without);
        let changes = changed.map(|node| self.set_node(&node.id.clone(), Some(node)));
        Ok(changes.collect::<Vec<_>>().into())
    }

    pub(super) fn offer_gate(&mut self, op: OfferGate) -> Result<Effect, Refusal> {
        let gate = op.gate.ok_or(Refusal::missing("gate"))?;
        let engine = self.moving_engine(&op.node_id, &gate.host_node_id)?;
        let engine = Node {
            engine_move: Some(gate),
            ..Node::clone(&engine)
        };
        Ok(self.set_node(&op.node_id, Some(engine)).into())
    }

    pub(super) fn take_engine(
        &mut self,
        op: &TakeEngine,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        let engine = self.moving_engine(&op.node_id, &op.host_node_id)?;
        if engine.id == op.host_node_id {
            // A stock manager that was taken over already has the engine's tasks and addresses.
            let node = Node {
                engine_move: None,
                takes_engine: String::new(),
                ..Node::clone(&engine)
            };
            return Ok(self.set_node(&engine.id, Some(node)).into());
        }
        let host = self.existing_node(&op.host_node_id)?;
        let tasks: Vec<_> = self.tasks_of_node(&engine.id).map(Arc::clone).collect();
        let mut changes = Vec::with_capacity(tasks.len() + 2);
        let is_full = self.feature_level() >= FULL_ADOPTION_LEVEL;
        for task in tasks {
            let mut moved = Task {
                node_id: host.id.clone(),
                meta: stamp.updated(task.meta.as_ref()),
                ..Task::clone(&task)
            };
            if is_full && task.slot == 0 && !is_attachment(&task) {
                // The engine finds the container by its name, which includes the previous node ID.
                moved.annotations.get_or_insert_default().name = task_name(&task);
            }
            changes.push(self.set_task(&task.id, Some(moved)));
        }
        changes.extend(self.delete_node(&engine, engine.certified_until));
        let mut merged = merge_engine(&host, &engine, is_full);
        if is_full {
            merged.meta = stamp.updated(host.meta.as_ref());
            merged.spec_changed = self.version_of_spec(stamp);
        }
        changes.push(self.set_node(&host.id, Some(merged)));
        Ok(changes.into())
    }

    /// Returns the engine's node if an operator has assigned it to `host`.
    fn moving_engine(&self, engine: &str, host: &str) -> Result<Arc<Node>, Refusal> {
        let engine = self.existing_node(engine)?;
        let planned = engine.engine_move.as_ref();
        if planned.is_some_and(|planned| planned.host_node_id == host) {
            Ok(engine)
        } else {
            Err(Refusal::precondition(format!(
                "node {} is not being moved to node {host}",
                engine.id
            )))
        }
    }
}

/// Returns the host's node merged with the engine's. Each field is named, so that adding one forces
/// a decision here. Below [`FULL_ADOPTION_LEVEL`], `is_full` is false and fewer fields are merged.
fn merge_engine(host: &Node, engine: &Node, is_full: bool) -> Node {
    let Node {
        spec,
        description,
        addresses,
        network_keys_seen,
        // The daemon's identity, certificates, and session replace the engine's.
        id: _,
        meta: _,
        spec_changed: _,
        status: _,
        state_since: _,
        first_session_at: _,
        clock: _,
        certificate: _,
        certified_until: _,
        in_use: _,
        renewal_asked_at: _,
        renewal_reason: _,
        quarantined_at: _,
        possible_clone: _,
        pending_return: _,
        return_approval: _,
        last_return: _,
        restored: _,
        unsaved_values: _,
        checked_position: _,
        released_at: _,
        advertised: _,
        routes: _,
        engine_offline_since: _,
        // The engine is a worker, so only the daemon can have these.
        role: _,
        ever_manager: _,
        manager_status: _,
        parted_at: _,
        machine: _,
        unlock_key_epoch: _,
        unlock_key_unsaved: _,
        // These are computed whenever the node is sent.
        attachments: _,
        vxlan_udp_port: _,
        // The move ends here.
        engine_move: _,
        takes_engine: _,
    } = engine;
    let mut new = host.clone();
    new.takes_engine.clear();
    new.network_keys_seen = *network_keys_seen;
    let is_new = |own: &&NetworkAddress| addresses.iter().all(|it| it.network_id != own.network_id);
    let own = host.addresses.iter().filter(is_new);
    new.addresses = addresses.iter().chain(own).cloned().collect();
    if let (Some(own), Some(spec)) = (&mut new.spec, spec) {
        merge_spec(own, spec, is_full);
    }
    if let (Some(own), Some(description)) = (&mut new.description, description) {
        merge_description(own, description, is_full);
    }
    new
}

/// The engine's settings take precedence, because its tasks were placed by them.
fn merge_spec(own: &mut NodeSpec, engine: &NodeSpec, is_full: bool) {
    let NodeSpec {
        annotations,
        availability,
        // These belong to the daemon's identity.
        desired_role: _,
        membership: _,
    } = engine;
    if is_full {
        own.availability = *availability;
    }
    let Some(Annotations { name, labels }) = annotations else {
        return;
    };
    let own = own.annotations.get_or_insert_default();
    if is_full && !name.is_empty() {
        own.name.clone_from(name);
    }
    for (key, value) in labels {
        if is_full || !own.labels.contains_key(key) {
            own.labels.insert(key.clone(), value.clone());
        }
    }
}

/// Anticipates the description that the daemon sends once it has the engine. Until then, tasks
/// would be stopped if the node lacked the engine's plugins, labels, or resources.
fn merge_description(own: &mut NodeDescription, engine: &NodeDescription, is_full: bool) {
    let NodeDescription {
        engine,
        resources,
        // The daemon reports these for the same host.
        hostname: _,
        platform: _,
        tls_info: _,
        fips: _,
    } = engine;
    let EngineDescription {
        engine_version,
        labels,
        plugins,
    } = engine.clone().unwrap_or_default();
    let Resources {
        generic,
        nano_cpus: _,
        memory_bytes: _,
    } = resources.clone().unwrap_or_default();
    let merged = own.engine.get_or_insert_default();
    merged.plugins.extend(plugins);
    merged.plugins.push(PluginDescription {
        r#type: PLUGIN_TYPE.to_owned(),
        name: PLUGIN_ENGINE.to_owned(),
    });
    if is_full {
        merged.engine_version = engine_version;
        merged.labels = labels.into_iter().chain(take(&mut merged.labels)).collect();
        let own = &mut own.resources.get_or_insert_default().generic;
        *own = generic_resources::merge(take(own), &generic);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        objects::{
            Availability, NodeObservation, NodeStatus, ObserveNodes, TaskState, command::Op,
            generic_resources::named, task_change::Change as TaskEdit,
        },
        runs_containers,
        testing::{
            bootstrapped, change_tasks, create_service, create_worker, describe, node, report, run,
            service_spec, task_of,
        },
    };

    fn observe(state: &mut State, id: &str, addr: &str, plugins: &[(&str, &str)]) {
        let mut described = node(id, NodeRole::Worker);
        describe(&mut described, plugins);
        let observed = NodeObservation {
            node_id: id.into(),
            description: described.description,
            status: Some(NodeStatus {
                state: NodeState::Ready.into(),
                addr: addr.into(),
                ..NodeStatus::default()
            }),
            ..NodeObservation::default()
        };
        let nodes = vec![observed];
        run(state, Op::ObserveNodes(ObserveNodes { nodes })).unwrap();
    }

    fn set_state(state: &mut State, id: &str, now: NodeState) {
        let mut status = state.node(id).unwrap().status.clone().unwrap();
        status.state = now.into();
        let observed = NodeObservation {
            node_id: id.into(),
            status: Some(status),
            ..NodeObservation::default()
        };
        let nodes = vec![observed];
        run(state, Op::ObserveNodes(ObserveNodes { nodes })).unwrap();
    }

    fn state() -> State {
        let mut state = bootstrapped();
        for id in ["host", "engine", "other"] {
            run(&mut state, create_worker(id)).unwrap();
        }
        observe(&mut state, "host", "10.0.0.1", &[("Waxseal", "host")]);
        observe(&mut state, "engine", "10.0.0.1", &[("Log", "json-file")]);
        observe(&mut state, "other", "10.0.0.2", &[("Log", "json-file")]);
        let service = create_service("svc", service_spec("web", &[], &[]));
        run(&mut state, service).unwrap();
        let task = task_of(&state, "svc", "t1", "engine");
        run(&mut state, change_tasks([TaskEdit::Create(task)])).unwrap();
        run(&mut state, report("engine", "t1", TaskState::Running)).unwrap();
        state
    }

    fn start_move(state: &mut State, engine: &str, host: &str) -> Result<u64, Refusal> {
        let op = Op::MoveEngine(MoveEngine {
            node_id: engine.into(),
            host_node_id: host.into(),
        });
        run(state, op).map(|applied| applied.version)
    }

    fn take(state: &mut State, engine: &str, host: &str) -> Result<u64, Refusal> {
        let op = Op::TakeEngine(TakeEngine {
            node_id: engine.into(),
            host_node_id: host.into(),
        });
        run(state, op).map(|applied| applied.version)
    }

    #[test]
    fn a_node_takes_only_an_engine_that_an_operator_gave_it() {
        let mut state = state();
        assert!(take(&mut state, "engine", "host").is_err(), "nobody asked");
        assert!(
            start_move(&mut state, "other", "host").is_err(),
            "elsewhere"
        );
        assert!(start_move(&mut state, "host", "host").is_err(), "no engine");
        start_move(&mut state, "engine", "host").unwrap();
        assert!(take(&mut state, "engine", "other").is_err());
        assert!(take(&mut state, "other", "host").is_err());
    }

    #[test]
    fn an_engine_moves_to_its_hosts_present_node_and_to_no_former_one() {
        for former in ["a-former", "z-former"] {
            let mut state = state();
            run(&mut state, create_worker(former)).unwrap();
            observe(&mut state, former, "10.0.0.1", &[("Waxseal", "host")]);
            set_state(&mut state, "host", NodeState::Down);
            start_move(&mut state, "engine", former).unwrap();
            // The previous node is gone, and the operator requests the move again.
            set_state(&mut state, former, NodeState::Down);
            set_state(&mut state, "host", NodeState::Ready);
            assert!(start_move(&mut state, "engine", former).is_err());
            start_move(&mut state, "engine", "host").unwrap();
            assert_eq!(state.node("host").unwrap().takes_engine, "engine");
            assert!(state.node(former).unwrap().takes_engine.is_empty());
        }
    }

    fn edit(state: &mut State, id: &str, change: impl FnOnce(&mut Node)) {
        let mut node = Node::clone(state.node(id).unwrap());
        change(&mut node);
        state.set_node(id, Some(node));
    }

    /// Returns the merged node of an engine that has every kind of setting.
    fn adopted_at(level: u32) -> (State, Arc<Node>) {
        let mut state = state();
        let mut cluster = crate::objects::Cluster::clone(state.cluster().unwrap());
        cluster.feature_level = level;
        state.set_cluster(cluster);
        for (id, zone) in [("host", "a"), ("engine", "b")] {
            edit(&mut state, id, |node| {
                let spec = node.spec.get_or_insert_default();
                let annotations = spec.annotations.get_or_insert_default();
                annotations.labels = [("zone".into(), zone.into()), (id.into(), "1".into())].into();
            });
        }
        edit(&mut state, "engine", |node| {
            let spec = node.spec.as_mut().unwrap();
            spec.set_availability(Availability::Pause);
            spec.annotations.as_mut().unwrap().name = "db".into();
            let description = node.description.as_mut().unwrap();
            description.engine.as_mut().unwrap().labels = [("disk".into(), "ssd".into())].into();
            description.resources.get_or_insert_default().generic = vec![named("gpu", "0")];
        });
        let mut global = task_of(&state, "svc", "t2", "engine");
        global.slot = 0;
        run(&mut state, change_tasks([TaskEdit::Create(global)])).unwrap();
        start_move(&mut state, "engine", "host").unwrap();
        take(&mut state, "engine", "host").unwrap();
        let host = Arc::clone(state.node("host").unwrap());
        (state, host)
    }

    fn satisfies(node: &Node, constraint: &str) -> bool {
        parse_constraints(&[constraint.to_owned()]).unwrap()[0].matches(node)
    }

    #[test]
    fn the_merged_node_keeps_the_settings_of_the_engine() {
        let (state, host) = adopted_at(FULL_ADOPTION_LEVEL);
        for constraint in [
            "node.labels.zone==b",
            "node.labels.host==1",
            "node.labels.engine==1",
            "engine.labels.disk==ssd",
        ] {
            assert!(satisfies(&host, constraint), "{constraint}");
        }
        let spec = host.spec.as_ref().unwrap();
        assert_eq!(spec.availability(), Availability::Pause);
        assert_eq!(spec.annotations.as_ref().unwrap().name, "db");
        let resources = host.description.as_ref().unwrap().resources.as_ref();
        assert_eq!(resources.unwrap().generic, [named("gpu", "0")]);
        assert!(task_name(state.task("t2").unwrap()).ends_with(".engine.t2"));
    }

    #[test]
    fn older_replicas_and_this_one_merge_alike() {
        let (state, host) = adopted_at(FULL_ADOPTION_LEVEL - 1);
        assert!(satisfies(&host, "node.labels.zone==a"));
        assert!(satisfies(&host, "node.labels.engine==1"));
        assert!(!satisfies(&host, "engine.labels.disk==ssd"));
        assert_eq!(
            host.spec.as_ref().unwrap().availability(),
            Availability::Active
        );
        assert!(task_name(state.task("t2").unwrap()).ends_with(".host.t2"));
    }

    #[test]
    fn constraints_that_name_the_previous_id_get_a_warning() {
        let mut state = state();
        for (name, constraint) in [
            ("a", "node.id == ENGINE"),
            ("b", "node.id!=engine"),
            ("c", "node.id==host"),
            ("d", "node.id!=other"),
        ] {
            let mut spec = service_spec(name, &[], &[]);
            let placement = spec
                .task
                .as_mut()
                .unwrap()
                .placement
                .get_or_insert_default();
            placement.constraints = vec![constraint.to_owned()];
            run(&mut state, create_service(name, spec)).unwrap();
        }
        let (engine, host) = (state.node("engine").unwrap(), state.node("host").unwrap());
        let [a, b] = state.adoption_warnings(engine, host).try_into().unwrap();
        assert!(a.starts_with("service a can no longer run"), "{a}");
        assert!(b.starts_with("service b can now run"), "{b}");
    }

    #[test]
    fn the_tasks_of_an_engine_run_on_as_its_hosts() {
        let mut state = state();
        start_move(&mut state, "engine", "host").unwrap();
        assert_eq!(state.node("host").unwrap().takes_engine, "engine");
        take(&mut state, "engine", "host").unwrap();
        assert!(state.node("engine").is_none() && state.is_banned("engine"));
        let task = state.task("t1").unwrap();
        assert_eq!(task.node_id, "host");
        assert_eq!(task.status.as_ref().unwrap().state(), TaskState::Running);
        let host = state.node("host").unwrap();
        assert!(runs_containers(host) && host.takes_engine.is_empty());
    }
}
