//! Builds the initial state of a cluster that is restored from a backup.
//!
//! Access that was revoked after the backup must not come back unnoticed, and the backup can't show
//! what was revoked. So at first, only the new manager has access. The previous managers are
//! removed, the tokens and the unlock key are replaced, users need new certificates, and each
//! worker waits for an operator's approval while its tasks keep running.

use std::{collections::BTreeSet, sync::Arc};

use prost_types::Timestamp;
use waxseal_ca::authority::rotation::NewRoot;

use super::effect::Effect;
use crate::{
    Refusal, SigningCa, is_waxseal_node,
    objects::{
        ApproveRestored, Availability, Cluster, JoinTokens, KeyRotation, Node, NodeRole, NodeState,
        NodeStatus, Restoration, RestoredNode, RootCa, SetUnsavedValues, StoredBackup,
        UnlockKeyRecord,
        names::hostname,
        nodes::{is_manager, is_uncertified},
    },
    reported_feature_level,
    state::{State, meta::Stamp, replay_levels::TRUST_LEVEL},
    trust::{
        ca_change::is_signer_leaked,
        change_policy::{RotationOptions, clear_deadline},
        history,
        root::{pin_join_tokens, replace_unusable_root, start_rotation},
        unlock_key,
    },
};

/// How far object versions skip ahead after a restore, so that no version is reused.
const VERSION_GAP: u64 = 1 << 32;
const AWAITING_APPROVAL: &str = "this node was restored from a backup and hasn't connected since: if it isn't approved yet, run \
     `waxseal node approve NODE`";

/// The root of a restored cluster.
pub enum RestoredRoot {
    /// The root from the backup is kept.
    Kept,
    /// A new root, to which nodes migrate through a root rotation.
    Rotated(Box<NewRoot>),
    /// A new root that the backup has no usable key to cross-sign. Nodes can follow only through
    /// the trust history.
    Replaced(Box<RootCa>),
}

/// The new manager, credentials, and settings for a restored cluster.
pub struct FirstManager {
    /// The cluster's only manager.
    pub node: Node,
    /// The time of the restore.
    pub now: Timestamp,
    /// When the backup was created.
    pub backup_at: Option<Timestamp>,
    /// True if the backup is known to open without the unlock key, which the restore replaces.
    pub has_recipients: bool,
    /// Join tokens for the currently trusted root.
    pub tokens: JoinTokens,
    /// The new unlock key. If autolock was turned off, the record has an epoch but no key.
    pub unlock_key: Option<UnlockKeyRecord>,
    /// The root to use.
    pub root: RestoredRoot,
    /// Whether to readmit all workers immediately.
    pub approves_nodes: bool,
}

impl State {
    /// Turns a backup's state into the state of a cluster with one new manager.
    ///
    /// [`restore_changes`](crate::backup::restore_changes) must report every setting that this
    /// changes.
    ///
    /// # Errors
    /// Returns [`Refusal`] if the state has no cluster or already contains the manager's ID.
    pub fn restart_with(&mut self, first: FirstManager) -> Result<(), Refusal> {
        let old = self.cluster.clone();
        let old = old.ok_or(Refusal::precondition(
            "the backup does not contain a cluster",
        ))?;
        self.version += VERSION_GAP;
        let stamp = Stamp {
            version: self.version,
            time: first.now,
        };
        let mut node = self.prepare_node(first.node, &stamp)?;
        self.inherit(&mut node);
        // 1. Keep only the workers, and only if they can trust the new root.
        let is_replaced = matches!(first.root, RestoredRoot::Replaced(_));
        for known in self.nodes.values().cloned().collect::<Vec<_>>() {
            let follows = !is_replaced
                || (has_safe_history(&old) && reported_feature_level(&known) >= Some(TRUST_LEVEL));
            if is_manager(&known) || !follows || is_uncertified(&known) {
                self.delete_node(&known, Some(stamp.time));
                self.orphan_tasks(&known.id, &stamp);
            } else {
                let waits = (!first.approves_nodes).then_some(RestoredNode {
                    at: Some(stamp.time),
                    approved_at: None,
                });
                let mut restored = restored_node(&known, waits, &stamp);
                if restored.spec != known.spec {
                    restored.spec_changed = self.version_of_spec(&stamp);
                }
                self.set_node(&known.id, Some(restored));
            }
        }
        // 2. Drop the limited tokens and user certificates, since anyone could be holding one by
        //    now. The access CA goes too, because it may have been replaced after a leak.
        self.discard_access_authority(&stamp);
        self.join_tokens.clear();
        self.reserving.clear();
        if let Some(log) = &mut self.audit {
            log.forget_records();
        }
        // 3. Update the cluster object.
        let mut cluster = Cluster::clone(&old);
        cluster.kept_values = self.unsaved().kept().to_vec();
        cluster.add_backup(StoredBackup {
            at: first.backup_at,
            // The backup has everything before the restore, which replaces the unlock key.
            state_version: stamp.version - 1,
            has_recipients: first.has_recipients || !unlock_key::is_on(&old),
            is_piped: false,
        });
        cluster.unlock_key_replaced_in = stamp.version;
        cluster.incarnation = next_incarnation(&old, &stamp.time);
        cluster.history_gap = Some(self.next_history_gap(stamp.time));
        cluster.restoration = Some(Restoration {
            at: Some(stamp.time),
            backup_at: first.backup_at,
        });
        cluster.last_backup_at = None;
        if self.supports_safe_rollouts() {
            cluster.backup_version = stamp.version;
        }
        if let Some(takeover) = &mut cluster.takeover {
            takeover.returning.clear();
            takeover.first_to_return.clear();
        }
        // The backup has the keys that an unfinished rotation had generated, so the next rotation
        // must replace those too.
        if let Some(ledger) = &mut cluster.key_ledger {
            ledger.set_rotation(KeyRotation::None);
        }
        cluster.unlock_key = first.unlock_key;
        cluster.key_change_unacknowledged = unlock_key::is_unacknowledged(Some(&old), &cluster);
        cluster.unlock_shares = None;
        restore_root(&mut cluster, first.root, stamp.time);
        if cluster.spec != old.spec {
            cluster.spec_changed = self.version_of_spec(&stamp);
        }
        let root = cluster.root_ca.get_or_insert_default();
        root.join_tokens = Some(first.tokens);
        if cluster.trusted_roots() != SigningCa::current(&cluster).root {
            pin_join_tokens(&mut cluster);
        }
        cluster.meta = stamp.updated(old.meta.as_ref());
        self.set_cluster(cluster);
        self.record_former_manager();
        // 4. Add the manager.
        let founding = node.clone();
        let id = node.id.clone();
        self.set_node(&id, Some(node));
        self.record_first_certificate(&founding, &stamp);
        self.connect_all_to_ingress();
        self.last_time = Some(stamp.time);
        Ok(())
    }

    /// Gives the new manager the labels and availability of the manager with the same hostname. If
    /// there is none, uses the values that all previous managers agree on.
    fn inherit(&self, node: &mut Node) {
        let managers = || self.nodes.values().filter(|node| is_manager(node));
        let name = hostname(node).to_owned();
        let namesake = managers().find(|former| !name.is_empty() && hostname(former) == name);
        let replaced = namesake.map_or_else(|| managers().collect(), |former| vec![former]);
        let mut specs = replaced.iter().filter_map(|former| former.spec.as_ref());
        let (Some(mut common), Some(own)) = (specs.next().cloned(), &mut node.spec) else {
            return;
        };
        let mut annotations = common.annotations.take().unwrap_or_default();
        for spec in specs {
            let other = spec.annotations();
            if annotations.name != other.name {
                annotations.name.clear();
            }
            let labels = &mut annotations.labels;
            labels.retain(|key, value| other.labels.get(key) == Some(&*value));
            if common.availability != spec.availability {
                common.set_availability(Availability::Active);
            }
        }
        own.annotations = Some(annotations);
        own.availability = common.availability;
    }

    pub(super) fn set_unsaved_values(&mut self, op: &SetUnsavedValues, stamp: &Stamp) -> Effect {
        let ids: BTreeSet<_> = op.node_ids.iter().collect();
        let mut changes = Vec::new();
        for &id in &ids {
            if let Some(node) = self.node(id).cloned() {
                changes.extend(self.keep_values(&node, &op.kept));
            }
            if op.discards_kept {
                changes.extend(self.release_values(|_, node_id, _| node_id == id));
            }
        }
        let mut effect = self.change_nodes(ids, stamp, |node| {
            let was_blocked = node.is_blocked();
            let held = node.unsaved_values.as_mut()?;
            held.values.clone_from(&op.values);
            held.is_partial = op.is_partial;
            held.is_approved = false;
            if node.unsaved_values.take_if(|it| it.is_clear()).is_some() && was_blocked {
                // The node's reconnection period starts now.
                node.restored.get_or_insert_default().approved_at = Some(stamp.time);
            }
            Some(())
        });
        effect.changes.extend(changes);
        effect
    }

    /// Readmits nodes whose records were restored from a backup, or whose values have been saved.
    pub(super) fn approve_restored(
        &mut self,
        op: &ApproveRestored,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        let ids: BTreeSet<_> = op.node_ids.iter().collect();
        let mut saved = ids.clone();
        saved.retain(|id| {
            self.node(id)
                .is_some_and(|node| self.unsaved().has_saved_all(node))
        });
        let released = self.release_values(|unsaved, node_id, value| {
            op.node_ids.iter().any(|id| id == node_id) && unsaved.has_saved(node_id, value)
        });
        let mut effect = self.change_nodes(ids, stamp, |node| {
            let is_saved = saved.contains(&node.id);
            if let Some(held) = node.unsaved_values.as_mut().filter(|_| is_saved) {
                held.is_approved = true;
            }
            match node.restored.as_mut().filter(|it| it.approved_at.is_none()) {
                Some(waits) => waits.approved_at = Some(stamp.time),
                None if is_saved => {}
                None => return None,
            }
            Some(())
        });
        effect.changes.extend(released);
        Ok(effect)
    }
}

fn restored_node(known: &Arc<Node>, waits: Option<RestoredNode>, stamp: &Stamp) -> Node {
    let mut node = Node::clone(known);
    let addr = node
        .status
        .take()
        .map_or_else(String::new, |status| status.addr);
    let message = match waits {
        Some(_) => AWAITING_APPROVAL,
        None => "no contact since the cluster was restored from a backup",
    };
    node.status = Some(NodeStatus {
        state: NodeState::Unknown.into(),
        message: message.to_owned(),
        addr,
    });
    node.restored = waits;
    if is_waxseal_node(known) {
        node.require_value_check(stamp.time);
    }
    node.state_since = Some(stamp.time);
    node.meta = stamp.updated(known.meta.as_ref());
    node.engine_move = None;
    node.takes_engine.clear();
    // A pending promotion would give the node every key before an operator has reviewed it.
    if let Some(spec) = &mut node.spec {
        spec.set_desired_role(NodeRole::Worker);
    }
    node
}

/// Returns an incarnation higher than any that another manager could have reached since the backup.
fn next_incarnation(old: &Cluster, now: &Timestamp) -> u64 {
    let seconds = u64::try_from(now.seconds).unwrap_or_default();
    seconds.max(old.incarnation + 1)
}

fn restore_root(cluster: &mut Cluster, root: RestoredRoot, now: Timestamp) {
    clear_deadline(cluster);
    let mut options = RotationOptions::default();
    if let Some(running) = cluster.rotation() {
        options.laggards = running.laggards();
        options.pace = running.pace;
    }
    options.compromised = is_signer_leaked(cluster);
    match root {
        RestoredRoot::Kept => {}
        RestoredRoot::Rotated(new) => start_rotation(cluster, &new, options, now),
        RestoredRoot::Replaced(root) => replace_root(cluster, *root, now),
    }
}

/// Returns true if the cluster has a trust history whose key isn't known to have leaked.
fn has_safe_history(cluster: &Cluster) -> bool {
    cluster
        .trust_history
        .as_ref()
        .is_some_and(|history| !history.key.is_empty())
        && !is_signer_leaked(cluster)
        && cluster
            .past_issuers
            .iter()
            .all(|issuer| issuer.closed || !issuer.compromised)
}

/// Installs a root that is unrelated to the previous one.
fn replace_root(cluster: &mut Cluster, root: RootCa, now: Timestamp) {
    let old = cluster.clone();
    replace_unusable_root(cluster, root, now);
    if has_safe_history(&old) {
        cluster.trust_history = history::after_change(&old, cluster);
    } else {
        cluster.trust_history = None;
        cluster.past_roots.clear();
        cluster.past_issuers.clear();
    }
    cluster.signer_trouble = None;
    let ca = cluster
        .spec
        .as_mut()
        .and_then(|spec| spec.ca_config.as_mut());
    if let Some(ca) = ca {
        ca.external_cas.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        objects::{TaskState, command::Op, nodes::awaits_approval},
        observed_state,
        testing::{at, bootstrapped, create_worker, node, run, with_running_service},
    };

    fn first(approves_nodes: bool) -> FirstManager {
        FirstManager {
            node: node("new", NodeRole::Manager),
            now: at(5_000),
            backup_at: Some(at(1_000)),
            has_recipients: true,
            tokens: JoinTokens {
                worker: "w".into(),
                manager: "m".into(),
            },
            unlock_key: None,
            root: RestoredRoot::Kept,
            approves_nodes,
        }
    }

    #[test]
    fn nobody_comes_back_unseen() {
        let mut state = bootstrapped();
        let old = state.cluster().unwrap().clone();
        let former: Vec<_> = state.nodes().map(|node| node.id.clone()).collect();
        run(&mut state, create_worker("w1")).unwrap();
        let mut worker = Node::clone(state.node("w1").unwrap());
        worker.certified_until = Some(at(9_000));
        state.set_node("w1", Some(worker));
        let version = state.snapshot().version;
        state.restart_with(first(false)).unwrap();
        // 1. The previous managers are banned, and the tokens and incarnation are new.
        assert!(former.iter().all(|id| state.is_banned(id)));
        let cluster = state.cluster().unwrap();
        assert!(cluster.incarnation > old.incarnation);
        let tokens = cluster.root_ca.as_ref().unwrap().join_tokens.as_ref();
        assert_eq!(tokens.unwrap().worker, "w");
        assert!(state.snapshot().version > version + VERSION_GAP - 1);
        // 2. The worker waits for approval.
        assert!(awaits_approval(state.node("w1").unwrap()));
        let approve = |id: &str| {
            Op::ApproveRestored(ApproveRestored {
                node_ids: vec![id.to_owned()],
            })
        };
        assert_eq!(run(&mut state, approve("new")).unwrap().skipped, 1);
        run(&mut state, approve("w1")).unwrap();
        assert!(!awaits_approval(state.node("w1").unwrap()));
        assert!(!awaits_approval(state.node("new").unwrap()));
    }

    #[test]
    fn tasks_of_workers_run_on() {
        let mut state = with_running_service();
        let running = |state: &State| {
            let tasks = state.tasks();
            tasks
                .filter(|task| observed_state(task) == TaskState::Running)
                .count()
        };
        let nodes: Vec<_> = state.nodes().cloned().collect();
        for node in nodes.iter().filter(|node| !node.ever_manager) {
            let mut worker = Node::clone(node);
            worker.certified_until = Some(at(9_000));
            state.set_node(&node.id, Some(worker));
        }
        let before = running(&state);
        state.restart_with(first(true)).unwrap();
        assert_eq!(running(&state), before);
        assert!(state.nodes().all(|node| !awaits_approval(node)));
    }
}
