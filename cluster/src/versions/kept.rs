//! Tracks the values that a recovery has lost, once their node has rejoined or was removed.
//!
//! A task's file is erased when the task ends, so the node's daemon keeps a copy in memory. The
//! record in [`Cluster::kept_values`] tells the daemon to do so. Only saving or discarding a value
//! removes it from the record, even if the daemon has lost its copy.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;

use super::{
    OverwriteBlocker, UnsavedValues, objects_of, unsaved::MAX_RECORDED_BYTES, wanted_version,
};
use crate::{
    Change, PayloadId, State, is_final,
    objects::{
        Cluster, HeldValue, HeldValues, KeptValues, Node, names::hostname, tasks::is_wanted,
    },
};

impl HeldValue {
    /// Returns what identifies a value among one node's values.
    pub fn key(&self) -> (String, u64) {
        (self.object_id.clone(), self.version)
    }
}

impl<'a> UnsavedValues<'a> {
    /// Returns the records of all nodes, including removed ones.
    pub fn kept(self) -> &'a [KeptValues] {
        self.state.cluster().map_or(&[], |it| &it.kept_values)
    }

    /// Returns the recorded values of one node.
    pub fn kept_by(self, node_id: &str) -> &'a [HeldValue] {
        let found = self.kept().iter().find(|it| it.node_id == node_id);
        found.map_or(&[], |it| &it.values)
    }

    /// Returns a node's recorded values, except those that are reported as a running task's
    /// [newer data](super::Versions::overwrite_blockers).
    pub fn detached(self, node_id: &str) -> impl Iterator<Item = &'a HeldValue> {
        self.kept_by(node_id).iter().filter(move |value| {
            let task = self.state.task(&value.task_id).filter(|it| !is_final(it));
            !task.is_some_and(|task| {
                let blockers = self.state.versions().overwrite_blockers(task);
                let awaits_check = is_wanted(task) && !value.is_detached;
                blockers.iter().any(|(object, blocker)| {
                    object.id == value.object_id
                        && (*blocker == OverwriteBlocker::Newer || awaits_check)
                })
            })
        })
    }

    /// Returns the node ID and version of each of an object's recorded values that is reported as a
    /// running task's newer data. `secret ps` shows those values, and offers to roll them back.
    pub(crate) fn in_running_tasks(self, object: PayloadId<'_>) -> BTreeSet<(String, u64)> {
        let mut found = BTreeSet::new();
        for KeptValues {
            node_id, values, ..
        } in self.kept()
        {
            let detached = BTreeSet::from_iter(self.detached(node_id).map(HeldValue::key));
            let running = (values.iter())
                .filter(|it| it.object_id == object.id && !detached.contains(&it.key()));
            found.extend(running.map(|it| (node_id.clone(), it.version)));
        }
        found
    }

    /// Returns the recorded values whose copy a node has lost, according to its report.
    pub fn newly_gone(self, node_id: &str, report: &HeldValues) -> Vec<HeldValue> {
        let mut gone: BTreeMap<_, _> = (self.kept_by(node_id).iter())
            .filter(|value| !value.is_gone && !report.is_partial)
            .map(|value| (value.key(), value))
            .collect();
        for value in report
            .values
            .iter()
            .filter(|value| !value.digest.is_empty())
        {
            gone.remove(&value.key());
        }
        let gone = gone.into_values().map(|value| HeldValue {
            is_gone: true,
            ..value.clone()
        });
        gone.collect()
    }

    /// Selects the lost values to record if a node rejoins. Returns `None` if there are too many.
    pub(super) fn to_keep(
        self,
        node: &Node,
        lost: impl Iterator<Item = HeldValue>,
    ) -> Option<Vec<HeldValue>> {
        if !self.state.enforces_versions() {
            return Some(Vec::new());
        }
        let recorded = self.kept_by(&node.id);
        let lost = lost.map(|value| HeldValue {
            is_gone: value.is_gone || value.digest.is_empty(),
            ..value
        });
        let new: Vec<_> = lost
            .filter(|value| !recorded.iter().any(|it| it.key() == value.key()))
            .filter(|value| !self.needs_no_record(&node.id, value))
            .collect();
        let bytes = recorded.iter().chain(&new).map(Message::encoded_len);
        (new.is_empty() || bytes.sum::<usize>() <= MAX_RECORDED_BYTES).then_some(new)
    }

    fn needs_no_record(self, node_id: &str, value: &HeldValue) -> bool {
        let object = PayloadId::new(value.kind(), &value.object_id);
        let task = self.state.task(&value.task_id);
        let task = task.filter(|task| objects_of(task).any(|it| it == object));
        // Without a digest, the number shows that the managers assigned this version themselves.
        let is_assigned = value.digest.is_empty()
            && task.is_some_and(|task| wanted_version(task, object.id) == value.version);
        // The node isn't told about values that are gone, so this doesn't reveal a match.
        is_assigned || value.is_gone && self.has_saved(node_id, value)
    }

    /// Returns true if a recorded value belongs to this secret or config, or to an earlier one with
    /// the same name.
    pub(crate) fn is_named_like(self, value: &HeldValue, object: PayloadId<'_>) -> bool {
        value.kind() == object.kind
            && self.state.payload_id(object.kind, &value.name) == Some(object.id)
    }
}

impl State {
    /// Adds values to a node's record, or replaces their entries.
    pub(crate) fn keep_values(&mut self, node: &Node, values: &[HeldValue]) -> Option<Change> {
        if values.is_empty() || !self.enforces_versions() {
            return None;
        }
        let recorded = self.unsaved().kept_by(&node.id).iter().chain(values);
        let merged: BTreeMap<_, _> = recorded.map(|it| (it.key(), it.clone())).collect();
        let mut cluster = Cluster::clone(self.cluster()?);
        cluster.kept_values.retain(|it| it.node_id != node.id);
        cluster.kept_values.push(KeptValues {
            node_id: node.id.clone(),
            hostname: hostname(node).to_owned(),
            values: merged.into_values().collect(),
        });
        Some(self.set_cluster(cluster))
    }

    /// Records that the unsaved values of a node are lost, because the node is being removed.
    pub(crate) fn lose_values_of(&mut self, node: &Node) -> Option<Change> {
        let unsaved = self.unsaved();
        let is_unsaved = |value: &&HeldValue| !unsaved.has_saved(&node.id, value);
        let values = (node.values_at_risk().iter().filter(is_unsaved))
            .chain(unsaved.kept_by(&node.id))
            .map(|value| HeldValue {
                is_gone: true,
                ..value.clone()
            });
        self.keep_values(node, &values.collect::<Vec<_>>())
    }

    /// Removes the recorded values for which `is_settled` returns true, given the node's ID. The
    /// nodes then drop their copies.
    pub(crate) fn release_values(
        &mut self,
        is_settled: impl Fn(UnsavedValues<'_>, &str, &HeldValue) -> bool,
    ) -> Option<Change> {
        let unsaved = self.unsaved();
        let mut kept = unsaved.kept().to_vec();
        for KeptValues {
            node_id, values, ..
        } in &mut kept
        {
            values.retain(|value| !is_settled(unsaved, node_id, value));
        }
        kept.retain(|it| !it.values.is_empty());
        if kept == unsaved.kept() {
            return None;
        }
        let cluster = Cluster {
            kept_values: kept,
            ..Cluster::clone(self.cluster()?)
        };
        Some(self.set_cluster(cluster))
    }

    /// Releases the values that a change to a secret or config has saved, and the `discarded` ones,
    /// by node ID and version. An update never discards a value, because a script may have sent it.
    pub(crate) fn release_values_of(
        &mut self,
        object: PayloadId<'_>,
        discarded: &BTreeSet<(String, u64)>,
    ) -> Option<Change> {
        self.release_values(|unsaved, node_id, value| {
            // A node may learn that its digest matches only if it would receive the value anyway.
            let is_saved = || {
                unsaved.has_saved(node_id, value)
                    && (value.is_gone
                        || unsaved.knows_name(node_id, value)
                            && unsaved.earlier_version_with(value).is_none())
            };
            let is_discarded = || {
                value.object_id == object.id
                    && discarded.contains(&(node_id.to_owned(), value.version))
            };
            unsaved.is_named_like(value, object) && (is_discarded() || is_saved())
        })
    }
}
