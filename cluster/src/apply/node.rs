//! Creates, updates, and removes node records, and applies observations about nodes.

use std::sync::Arc;

use super::effect::Effect;
use crate::{
    RELEASE_0_5_LEVEL, RELEASE_0_6_LEVEL, Refusal,
    objects::{
        Ban, CertificateInUse, CreateNode, Node, NodeObservation, NodeRole, NodeState, NodeStatus,
        ObserveNodes, RemoveNode, Task, TaskState, TaskStatus, UpdateNode,
        nodes::{
            PLUGIN_ENGINE_OFFLINE, desired_role, has_limitation, has_quorum, is_manager,
            is_reachable, node_state,
        },
        references,
        timestamps::later,
    },
    state::{
        State,
        change::Change,
        feature_level::{is_waxseal_node, reported_feature_level, runs_containers},
        meta::{Stamp, check_version_if_given},
        replay_levels::{RELEASE_0_4_LEVEL, ROTATION_LEVEL},
    },
};

/// Status message for tasks whose node was removed.
const ORPHANED_MESSAGE: &str = "the task's node was removed from the cluster";

impl State {
    pub(super) fn create_node(&mut self, op: CreateNode, stamp: &Stamp) -> Result<Effect, Refusal> {
        let node = op.node.ok_or(Refusal::missing("node"))?;
        let asked = node.certificate.clone().unwrap_or_default();
        let mut node = self.prepare_node(node, stamp)?;
        let id = node.id.clone();
        self.check_serial(&id, &asked)?;
        let mut changes = self.reserve_use(&node, stamp)?;
        if let Some(certificate) = &mut node.certificate {
            certificate.source = None;
        }
        self.record_join(&node, &asked, stamp);
        changes.push(self.set_node(&id, Some(node)));
        changes.extend(self.connect_to_ingress(&id));
        Ok(changes.into())
    }

    /// Validates and stamps a new node's record.
    pub(super) fn prepare_node(&self, mut node: Node, stamp: &Stamp) -> Result<Node, Refusal> {
        if node.id.is_empty() {
            return Err(Refusal::missing("node ID"));
        }
        if node.spec.is_none() {
            return Err(Refusal::missing("node spec"));
        }
        if self.nodes.contains_key(&node.id) {
            return Err(Refusal::NameTaken {
                kind: "node",
                name: node.id,
            });
        }
        if self.bans.holds(&node.id, &stamp.time) {
            return Err(Refusal::precondition(format!(
                "node {} was removed from the cluster and cannot rejoin with this ID; it must \
                 leave and join again",
                node.id
            )));
        }
        let (id, role) = (node.id.clone(), node.role);
        if let Some(certificate) = &mut node.certificate {
            certificate.cn = id;
            certificate.role = role;
            node.certified_until = certificate.not_after;
        }
        node.status.get_or_insert_default();
        node.ever_manager = node.role() == NodeRole::Manager;
        node.meta = stamp.created();
        node.spec_changed = self.version_of_spec(stamp);
        Ok(node)
    }

    pub(super) fn update_node(&mut self, op: UpdateNode, stamp: &Stamp) -> Result<Effect, Refusal> {
        let old = self.existing_node(&op.node_id)?;
        let mut new = Node::clone(&old);
        if let Some(spec) = op.spec {
            new.spec = Some(spec);
        }
        match (wants_manager(&old), wants_manager(&new)) {
            (false, true) => self.check_promotion(&old)?,
            (true, false) => self.check_demotion(&old)?,
            _ => {}
        }
        check_version_if_given(op.expected_version, old.meta.as_ref())?;
        if let Some(role) = op.role {
            let role = NodeRole::try_from(role)
                .map_err(|_| Refusal::invalid("the node's role is unknown"))?;
            set_role(&mut new, role)?;
        }
        new.meta = stamp.updated(old.meta.as_ref());
        if new.spec != old.spec {
            new.spec_changed = self.version_of_spec(stamp);
        }
        Ok(self.set_node(&op.node_id, Some(new)).into())
    }

    /// Checks that a worker may become a manager.
    fn check_promotion(&self, node: &Node) -> Result<(), Refusal> {
        let id = &node.id;
        if node.description.is_none() {
            return Err(Refusal::precondition(format!(
                "node {id} has not reported its capabilities yet; promote it once `docker node \
                 ls` shows it as Ready"
            )));
        }
        if !is_waxseal_node(node) {
            return Err(Refusal::precondition(format!(
                "node {id} is a stock Docker Engine, which can only be a worker in this cluster; \
                 it will remain a worker"
            )));
        }
        let level = reported_feature_level(node).unwrap_or_default();
        let needed = self.feature_level();
        if level < needed {
            return Err(Refusal::precondition(format!(
                "node {id} supports feature level {level}, but this cluster's managers require \
                 {needed}; upgrade Waxseal on that node, then promote it"
            )));
        }
        Ok(())
    }

    /// Checks that the other managers keep a quorum without this one, based on their recorded
    /// reachability. The role loop checks again before it removes the node from the Raft group.
    fn check_demotion(&self, node: &Node) -> Result<(), Refusal> {
        let others = || {
            let nodes = self.nodes.values();
            nodes.filter(|other| other.id != node.id && wants_manager(other))
        };
        if !others().any(|other| other.manager_status.is_some()) {
            return Err(Refusal::precondition(
                "attempting to demote the last manager of the swarm",
            ));
        }
        if node.manager_status.is_none() {
            return Ok(());
        }
        let members = others().filter(|other| other.manager_status.is_some());
        let reachable = others().filter(|other| is_reachable(other));
        if !has_quorum(reachable.count(), members.count()) {
            return Err(Refusal::precondition(
                "can't remove member from the raft: this would result in a loss of quorum",
            ));
        }
        Ok(())
    }

    /// Removes a node, bans its ID, and marks its tasks as orphaned.
    pub(super) fn remove_node(&mut self, op: RemoveNode, stamp: &Stamp) -> Result<Effect, Refusal> {
        let node = self.existing_node(&op.node_id)?;
        let id = op.node_id;
        if is_manager(&node) && !wants_manager(&node) {
            return Err(Refusal::precondition(format!(
                "node {id} is being demoted and is still a manager; check `waxseal status` for \
                 unreachable managers or full disks, and try again in a moment"
            )));
        }
        if wants_manager(&node) {
            return Err(Refusal::precondition(format!(
                "node {id} is a cluster manager and is a member of the raft cluster. It must be \
                 demoted to worker before removal"
            )));
        }
        if node_state(&node) == NodeState::Ready && !op.force {
            return Err(Refusal::precondition(format!(
                "node {id} is not down and can't be removed"
            )));
        }
        let mut changes = self.delete_node(&node, op.ban_expires_at);
        changes.extend(self.orphan_tasks(&id, stamp));
        // Another node may have been waiting for an address in the ingress network.
        changes.extend(self.connect_all_to_ingress());
        Ok(changes.into())
    }

    /// Deletes a node's record and bans its certificates. Without `ban_end`, the ban is permanent.
    pub(super) fn delete_node(
        &mut self,
        node: &Node,
        ban_end: Option<prost_types::Timestamp>,
    ) -> Vec<Change> {
        self.forget_requests(&node.id);
        self.free_use(&node.id);
        let lost = self.lose_values_of(node);
        let removed = self.set_node(&node.id, None);
        self.bans.insert(Ban {
            node_id: node.id.clone(),
            expires_at: ban_end
                .map(|end| node.certified_until.map_or(end, |until| later(end, until))),
        });
        [removed].into_iter().chain(lost).collect()
    }

    /// Marks a node's tasks as orphaned, since no node will report on them again.
    pub(super) fn orphan_tasks(&mut self, node_id: &str, stamp: &Stamp) -> Vec<Change> {
        let orphans: Vec<_> = self
            .tasks_of_node(node_id)
            .filter(|task| !references::is_final(task))
            .map(Arc::clone)
            .collect();
        let orphan = |old: Arc<Task>| {
            let mut task = Task::clone(&old);
            task.status = Some(TaskStatus {
                timestamp: Some(stamp.time),
                applied_at: Some(stamp.time),
                state: TaskState::Orphaned.into(),
                message: ORPHANED_MESSAGE.into(),
                ..task.status.take().unwrap_or_default()
            });
            task.meta = stamp.updated(old.meta.as_ref());
            self.set_task(&old.id, Some(task))
        };
        orphans.into_iter().map(orphan).collect()
    }

    /// Skips observations of removed nodes and observations that change nothing.
    pub(super) fn observe_nodes(&mut self, op: ObserveNodes, stamp: &Stamp) -> Effect {
        let mut effect = Effect::default();
        let level = self.feature_level();
        for observation in op.nodes {
            if self.nodes.contains_key(&observation.node_id) {
                effect
                    .changes
                    .extend(self.record_node_arrival(&observation, stamp));
            }
            let seen = self
                .nodes
                .get(&observation.node_id)
                .and_then(|node| observe(node, observation, stamp, level));
            match seen {
                Some(node) => {
                    let id = node.id.clone();
                    effect.changes.push(self.set_node(&id, Some(node)));
                    // If the ingress network was full when the node joined, it may have space now.
                    effect.changes.extend(self.connect_to_ingress(&id));
                }
                None => effect.skipped += 1,
            }
        }
        effect
    }

    pub(super) fn existing_node(&self, id: &str) -> Result<Arc<Node>, Refusal> {
        self.nodes
            .get(id)
            .map(Arc::clone)
            .ok_or_else(|| Refusal::not_found("node", id))
    }
}

fn wants_manager(node: &Node) -> bool {
    desired_role(node) == NodeRole::Manager
}

/// Fails if the desired role has changed since this change was planned.
fn set_role(node: &mut Node, role: NodeRole) -> Result<(), Refusal> {
    if desired_role(node) != role {
        return Err(Refusal::Stale);
    }
    match role {
        NodeRole::Manager => node.ever_manager = true,
        // The role loop has already checked that the node isn't in the Raft group.
        NodeRole::Worker => {
            node.manager_status = None;
            node.parted_at = None;
            node.machine = None;
            node.unlock_key_epoch = 0;
            node.unlock_key_unsaved = false;
        }
    }
    node.role = role.into();
    Ok(())
}

/// Returns the node with the observation applied, or `None` if nothing changes.
fn observe(node: &Node, observation: NodeObservation, stamp: &Stamp, level: u32) -> Option<Node> {
    let mut new = node.clone();
    let state = |node: &Node| node.status.as_ref().map(NodeStatus::state);
    if let Some(mut description) = observation.description {
        // A decoded list may have spare capacity.
        if let Some(engine) = &mut description.engine {
            engine.plugins.shrink_to_fit();
        }
        new.description = Some(description);
        // The first description shows whether the node runs containers and so needs addresses.
        // Later ones never release them, because the node's engine may only be temporarily offline.
        if node.description.is_none() && !runs_containers(&new) {
            new.addresses.clear();
        }
        if level >= RELEASE_0_6_LEVEL {
            let since = node.engine_offline_since.unwrap_or(stamp.time);
            new.engine_offline_since = has_limitation(&new, PLUGIN_ENGINE_OFFLINE).then_some(since);
        }
    }
    if observation.status.is_some() {
        new.status = observation.status;
    }
    // Managers below `ROTATION_LEVEL` don't support `state_since`.
    if level >= ROTATION_LEVEL && state(&new) != state(node) {
        new.state_since = Some(stamp.time);
    }
    if observation.manager_status.is_some() || observation.not_a_member {
        new.manager_status = observation.manager_status;
    }
    if observation.clock.is_some() {
        new.clock = observation.clock;
    }
    if observation.session_started {
        new.first_session_at.get_or_insert(stamp.time);
        let serial = &observation.session_serial;
        new.pending_return
            .take_if(|pending| level >= RELEASE_0_4_LEVEL && pending.serial == *serial);
    }
    mark_certificate_in_use(&mut new, &observation.session_serial, stamp);
    let is_same = new == *node;
    if !is_same {
        new.meta = stamp.updated(node.meta.as_ref());
    }
    // Older managers ignore `parted`, so it must not change the object's version.
    let parts = observation.parted && node.parted_at.is_none();
    if parts {
        new.parted_at = Some(stamp.time);
    }
    // Operators don't see `network_keys_seen`, so it doesn't change the object's version.
    let has_keys = observation
        .network_keys_seen
        .is_some_and(|seen| seen != node.network_keys_seen);
    if has_keys {
        new.network_keys_seen = observation.network_keys_seen.unwrap_or_default();
    }
    new.released_at = node.released_at.max(observation.released_at);
    // The report follows a join closely. A new version would fail a `node update` at that moment.
    if let Some(advertised) = observation.advertised
        && level >= RELEASE_0_5_LEVEL
    {
        new.advertised = Some(advertised).filter(|it| !it.node.is_empty());
    }
    if let Some(reported) = observation.routes
        && level >= RELEASE_0_6_LEVEL
    {
        new.routes = reported.routes;
    }
    let is_noted = new.released_at != node.released_at
        || new.advertised != node.advertised
        || new.routes != node.routes;
    (parts || has_keys || !is_same || is_noted).then_some(new)
}

/// Records that a session uses the newest certificate, so the previous one is no longer accepted.
fn mark_certificate_in_use(node: &mut Node, serial: &[u8], stamp: &Stamp) {
    let Some(newest) = &node.certificate else {
        return;
    };
    let known = node.in_use.as_ref().map(|in_use| in_use.serial.as_slice());
    if serial.is_empty() || newest.serial != serial || known == Some(serial) {
        return;
    }
    node.in_use = Some(CertificateInUse {
        serial: serial.to_vec(),
        public_key_digest: newest.public_key_digest.clone(),
        since: Some(stamp.time),
    });
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::{
        objects::{
            Certificate, ManagerStatus, NodeDescription, NodeSpec, RequestCertificate,
            StoreCertificate, command::Op,
        },
        state::meta::version_of,
        testing::{
            MANAGER, at, bootstrapped, command, create_worker, node, run, with_running_service,
        },
    };

    fn remove(id: &str, force: bool, ban_end: Option<i64>) -> Op {
        Op::RemoveNode(RemoveNode {
            node_id: id.into(),
            force,
            ban_expires_at: ban_end.map(at),
            is_failed_join: false,
        })
    }

    fn observe_state(id: &str, state: NodeState) -> Op {
        Op::ObserveNodes(ObserveNodes {
            nodes: vec![NodeObservation {
                node_id: id.into(),
                status: Some(NodeStatus {
                    state: state.into(),
                    ..NodeStatus::default()
                }),
                session_started: true,
                ..NodeObservation::default()
            }],
        })
    }

    #[test]
    fn a_state_has_the_time_of_its_change() {
        let mut state = bootstrapped();
        run(&mut state, create_worker("w1")).unwrap();
        let since = |state: &State| state.node("w1").unwrap().state_since;
        assert_eq!(since(&state), None);
        for (second, seen, dated) in [
            (5, NodeState::Ready, 5),
            (6, NodeState::Ready, 5),
            (7, NodeState::Down, 7),
        ] {
            let op = observe_state("w1", seen);
            state.apply(command(second, op)).unwrap();
            assert_eq!(since(&state), Some(at(dated)));
        }
        // The field isn't written while any manager might not support it.
        let mut older = bootstrapped();
        let mut cluster = crate::objects::Cluster::clone(older.cluster().unwrap());
        cluster.feature_level = ROTATION_LEVEL - 1;
        older.set_cluster(cluster);
        run(&mut older, create_worker("w1")).unwrap();
        run(&mut older, observe_state("w1", NodeState::Ready)).unwrap();
        assert_eq!(since(&older), None);
    }

    #[test]
    fn a_manager_is_not_removed() {
        let mut state = bootstrapped();
        for force in [false, true] {
            let refusal = run(&mut state, remove(MANAGER, force, None)).unwrap_err();
            assert_eq!(
                refusal.to_string(),
                "node manager1 is a cluster manager and is a member of the raft cluster. \
                 It must be demoted to worker before removal"
            );
        }
    }

    #[test]
    fn removal_during_a_demotion_asks_to_retry() {
        let mut state = bootstrapped();
        run(&mut state, create_worker("w1")).unwrap();
        let status = ManagerStatus::default();
        let observe = |not_a_member, manager_status| {
            Op::ObserveNodes(ObserveNodes {
                nodes: vec![NodeObservation {
                    node_id: "w1".into(),
                    not_a_member,
                    manager_status,
                    ..NodeObservation::default()
                }],
            })
        };
        run(&mut state, observe(false, Some(status))).unwrap();
        let refusal = run(&mut state, remove("w1", true, None)).unwrap_err();
        assert!(refusal.to_string().ends_with("try again in a moment"));
        run(&mut state, observe(true, None)).unwrap();
        run(&mut state, remove("w1", true, None)).unwrap();
    }

    #[test]
    fn a_manager_of_another_swarm_is_marked_and_its_version_stays() {
        let mut state = bootstrapped();
        run(&mut state, create_worker("m2")).unwrap();
        let parts = || {
            Op::ObserveNodes(ObserveNodes {
                nodes: vec![NodeObservation {
                    node_id: "m2".into(),
                    parted: true,
                    ..NodeObservation::default()
                }],
            })
        };
        let version = |state: &State| version_of(state.node("m2").unwrap().meta.as_ref());
        let before = version(&state);
        state.apply(command(2000, parts())).unwrap();
        // The version must match the one on managers that don't support the field.
        assert_eq!(version(&state), before);
        state.apply(command(3000, parts())).unwrap();
        assert_eq!(state.node("m2").unwrap().parted_at, Some(at(2000)));
    }

    #[test]
    fn a_ready_node_is_removed_by_force_only() {
        let mut state = bootstrapped();
        run(&mut state, create_worker("w1")).unwrap();
        run(&mut state, observe_state("w1", NodeState::Ready)).unwrap();
        let refusal = run(&mut state, remove("w1", false, None)).unwrap_err();
        assert_eq!(
            refusal.to_string(),
            "node w1 is not down and can't be removed"
        );
        run(&mut state, remove("w1", true, None)).unwrap();
        assert!(state.node("w1").is_none());
        let refusal = run(&mut state, remove("w1", true, None)).unwrap_err();
        assert_eq!(refusal.to_string(), "node w1 not found");
    }

    #[test]
    fn a_ban_survives_a_new_node() {
        let mut state = bootstrapped();
        run(&mut state, create_worker("w1")).unwrap();
        run(&mut state, remove("w1", false, Some(5000))).unwrap();
        assert!(state.is_banned("w1"));
        assert_eq!(state.banned_until("w1"), Some(&at(5000)));
        let refusal = run(&mut state, create_worker("w1")).unwrap_err();
        assert_matches!(refusal, Refusal::Precondition { .. });
        assert!(state.is_banned("w1"));
    }

    #[test]
    fn a_ban_ends_by_the_time_of_commands() {
        let mut state = bootstrapped();
        run(&mut state, create_worker("w1")).unwrap();
        run(&mut state, create_worker("w2")).unwrap();
        run(&mut state, remove("w1", false, Some(5000))).unwrap();
        run(&mut state, remove("w2", false, None)).unwrap();
        state.apply(command(4999, create_worker("w3"))).unwrap();
        assert_eq!(state.bans().count(), 2);
        state.apply(command(5000, create_worker("w1"))).unwrap();
        assert!(!state.is_banned("w1"));
        // A ban without an expiration never expires.
        state.apply(command(i64::MAX, create_worker("w4"))).unwrap();
        assert!(state.is_banned("w2") && state.banned_until("w2").is_none());
    }

    #[test]
    fn a_ban_lasts_as_long_as_any_certificate_of_the_node() {
        let mut state = bootstrapped();
        run(&mut state, create_worker("w1")).unwrap();
        for (serial, not_after) in [(1u8, 9000), (2, 6000)] {
            let certificate = |status: crate::objects::IssuanceState| Certificate {
                csr: vec![serial],
                serial: vec![serial],
                certificate: b"pem".to_vec(),
                not_after: Some(at(not_after)),
                status: Some(crate::objects::IssuanceStatus {
                    state: status.into(),
                    err: String::new(),
                }),
                ..Certificate::default()
            };
            let request = Op::RequestCertificate(RequestCertificate {
                node_id: "w1".into(),
                certificate: Some(certificate(crate::objects::IssuanceState::Renew)),
            });
            // Respect the minimum interval between renewals.
            let now = 1000 + 10 * i64::from(serial);
            state.apply(command(now, request)).unwrap();
            let store = Op::StoreCertificate(StoreCertificate {
                node_id: "w1".into(),
                certificate: Some(certificate(crate::objects::IssuanceState::Issued)),
            });
            state.apply(command(now, store)).unwrap();
        }
        run(&mut state, remove("w1", false, Some(6000))).unwrap();
        assert_eq!(state.banned_until("w1"), Some(&at(9000)));
    }

    #[test]
    fn tasks_of_a_removed_node_are_orphaned() {
        let mut state = with_running_service();
        let applied = run(&mut state, remove("w1", false, None)).unwrap();
        assert_eq!(applied.changes.len(), 2);
        let task = state.task("t1").unwrap();
        assert_eq!(references::observed_state(task), TaskState::Orphaned);
        assert_eq!(version_of(task.meta.as_ref()), applied.version);
        assert!(state.versions().assignment_set("w1").is_empty());
    }

    #[test]
    fn incomplete_nodes_are_refused() {
        let mut state = bootstrapped();
        let bad = [
            Node::default(),
            node("", NodeRole::Worker),
            Node {
                spec: None,
                ..node("w1", NodeRole::Worker)
            },
        ];
        for node in bad {
            let op = Op::CreateNode(Box::new(CreateNode { node: Some(node) }));
            assert_matches!(run(&mut state, op), Err(Refusal::Invalid { .. }));
        }
        let again = run(&mut state, create_worker(MANAGER)).unwrap_err();
        assert_matches!(again, Refusal::NameTaken { kind: "node", .. });
    }

    #[test]
    fn the_last_manager_is_not_demoted() {
        let mut state = bootstrapped();
        let demote = |version| {
            Op::UpdateNode(UpdateNode {
                node_id: MANAGER.into(),
                expected_version: version,
                spec: Some(NodeSpec::default()),
                role: None,
            })
        };
        assert_eq!(
            run(&mut state, demote(1)).unwrap_err().to_string(),
            "attempting to demote the last manager of the swarm"
        );
        let second = Op::CreateNode(Box::new(CreateNode {
            node: Some(node("manager2", NodeRole::Manager)),
        }));
        run(&mut state, second).unwrap();
        let joined = Op::ObserveNodes(ObserveNodes {
            nodes: vec![NodeObservation {
                node_id: "manager2".into(),
                manager_status: Some(ManagerStatus::default()),
                ..NodeObservation::default()
            }],
        });
        // A manager that hasn't joined the Raft group yet doesn't count toward the quorum.
        assert!(run(&mut state, demote(1)).is_err());
        run(&mut state, joined).unwrap();
        assert_eq!(run(&mut state, demote(7)).unwrap_err(), Refusal::Stale);
        run(&mut state, demote(1)).unwrap();
        let manager = state.node(MANAGER).unwrap();
        // A separate command changes the role itself.
        assert_eq!(manager.role(), NodeRole::Manager);
        assert!(!wants_manager(manager));
    }

    #[test]
    fn an_observation_without_news_changes_nothing() {
        let mut state = bootstrapped();
        run(&mut state, create_worker("w1")).unwrap();
        run(&mut state, observe_state("w1", NodeState::Ready)).unwrap();
        let node = Arc::clone(state.node("w1").unwrap());
        assert_eq!(node.first_session_at, Some(at(1000)));
        let same = state
            .apply(command(2000, observe_state("w1", NodeState::Ready)))
            .unwrap();
        assert_eq!((same.changes.len(), same.skipped), (0, 1));
        assert_eq!(state.node("w1").unwrap(), &node);
        let gone = run(&mut state, observe_state("nobody", NodeState::Down)).unwrap();
        assert_eq!((gone.changes.len(), gone.skipped), (0, 1));
    }

    #[test]
    fn unset_parts_of_an_observation_stay() {
        let mut state = bootstrapped();
        let described = Op::ObserveNodes(ObserveNodes {
            nodes: vec![NodeObservation {
                node_id: MANAGER.into(),
                description: Some(
                    NodeDescription {
                        hostname: "host-a".into(),
                        ..NodeDescription::default()
                    }
                    .into(),
                ),
                ..NodeObservation::default()
            }],
        });
        run(&mut state, described).unwrap();
        run(&mut state, observe_state(MANAGER, NodeState::Ready)).unwrap();
        let node = state.node(MANAGER).unwrap();
        assert_eq!(crate::hostname(node), "host-a");
        assert_eq!(node.status.as_ref().unwrap().state(), NodeState::Ready);
    }
}
