//! Finds the secret and config values that a recovery has lost, but that running tasks still have.
//!
//! A node lists its tasks' values whenever it asks for a session. Its first session after a
//! recovery would stop every task that the managers don't know, so that session has to wait until
//! an operator has saved or discarded the lost values. If the session wouldn't stop a task with
//! such a value, the node rejoins and [keeps](super::kept) the values instead.
//!
//! A node must not be able to test guesses at a value. The leader's response therefore doesn't
//! reveal whether a digest matches, unless the node would receive that value anyway. Only operators
//! can see a match. They release the node by approving it.

use std::collections::BTreeMap;

use prost::Message;
use prost_types::Timestamp;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;
use waxseal_secrets::Kind;

use super::{Supplied, wanted_version};
use crate::{
    PayloadId, State, is_final,
    objects::{
        HeldValue, HeldValues, Node, Secret, SetUnsavedValues, TaskState, timestamps::micros,
    },
    observed_state, reported_feature_level,
    state::replay_levels::VARIABLES_LEVEL,
};

/// Maximum size of the list in a node's record, which is enough for about 1,000 values.
pub(super) const MAX_RECORDED_BYTES: usize = 256 * 1024;
/// Maximum length of each string that a node supplies. This is the kernel's limit for a path.
const MAX_TEXT_BYTES: usize = 4096;

impl HeldValues {
    /// Returns true if the list is complete and has no values.
    pub fn is_clear(&self) -> bool {
        self.values.is_empty() && !self.is_partial
    }

    /// Removes values from the end until the list fits. If it removes any, the list becomes
    /// partial.
    pub fn truncate(&mut self, max_bytes: usize) {
        /// The field's tag and length.
        const PREFIX_BYTES: usize = 4;
        let mut bytes = 0;
        self.values.retain(|value| {
            bytes += PREFIX_BYTES + value.encoded_len();
            bytes <= max_bytes
        });
        self.is_partial |= bytes > max_bytes;
    }
}

impl Node {
    /// Makes the leader check this node's values before its next session.
    pub(crate) fn require_value_check(&mut self, now: Timestamp) {
        self.unsaved_values
            .get_or_insert_default()
            .since
            .get_or_insert(now);
    }

    /// Returns true if this node lists its tasks' values when it connects.
    pub fn reports_values(&self) -> bool {
        reported_feature_level(self) >= Some(VARIABLES_LEVEL)
    }

    /// Returns true if this node's values prevented its last attempt to rejoin after a recovery.
    pub fn is_blocked(&self) -> bool {
        self.unsaved_values.iter().any(|held| !held.is_clear())
    }

    /// Returns the values that would be lost if this node rejoined after a recovery.
    pub fn values_at_risk(&self) -> &[HeldValue] {
        self.unsaved_values
            .as_ref()
            .map_or(&[], |held| &held.values)
    }
}

impl HeldValue {
    /// Returns the digest by which the managers recognize a value that an operator has saved.
    pub fn digest_of(data: &[u8]) -> Vec<u8> {
        Sha256::digest(data).to_vec()
    }

    /// Returns whether the value belongs to a secret or a config.
    pub fn kind(&self) -> Kind {
        if self.is_config {
            Kind::Config
        } else {
            Kind::Secret
        }
    }

    fn shorten(&mut self) {
        for text in [
            &mut self.object_id,
            &mut self.name,
            &mut self.task_id,
            &mut self.task_name,
            &mut self.stack,
            &mut self.path,
        ] {
            text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
        }
        self.digest.truncate(Sha256::output_size());
    }

    fn matches(&self, data: &[u8]) -> bool {
        HeldValue::digest_of(data).ct_eq(&self.digest).into()
    }
}

/// The rules for values that a recovery has lost, applied to one state.
#[derive(Clone, Copy)]
pub struct UnsavedValues<'a> {
    pub(super) state: &'a State,
}

impl State {
    /// Returns the rules for values that a recovery has lost.
    pub fn unsaved(&self) -> UnsavedValues<'_> {
        UnsavedValues { state: self }
    }
}

impl<'a> UnsavedValues<'a> {
    /// Decides what the leader records about a node's report. The node may rejoin if the result has
    /// no `values` and isn't partial.
    pub fn unsaved_values(self, node: &Node, mut report: HeldValues) -> SetUnsavedValues {
        let mut op = SetUnsavedValues {
            node_ids: vec![node.id.clone()],
            ..SetUnsavedValues::default()
        };
        let recorded = node.values_at_risk().iter();
        let mut recorded: BTreeMap<_, _> = recorded
            .map(|value| ((value.object_id.clone(), value.version), value))
            .collect();
        let mut has_new_value = false;
        report.values.retain_mut(|held| {
            held.shorten();
            // The node doesn't have the value, but it reports that one of its tasks did.
            held.is_gone = held.is_detached && held.digest.is_empty();
            if held.is_detached && !self.state.enforces_versions() {
                return false;
            }
            let known = recorded.remove(&(held.object_id.clone(), held.version));
            if !self.is_lost(&node.id, held)
                || self.knows_name(&node.id, held) && self.is_covered_by_source(&node.id, held)
                || known.is_none() && self.is_sent_to(&node.id, held)
            {
                return false;
            }
            if let Some(known) = known.filter(|value| value.task_id == held.task_id)
                && held.digest.is_empty()
            {
                held.digest.clone_from(&known.digest);
            }
            has_new_value |= known.is_none_or(|value| value.digest != held.digest);
            true
        });
        // Keep the missing values in the list, so that they don't appear to have been saved.
        let gone = recorded.into_values().map(|value| HeldValue {
            is_gone: value.is_gone || !report.is_partial,
            ..value.clone()
        });
        let gone: Vec<_> = gone.collect();
        if !has_new_value && !report.is_partial && self.is_released(node) {
            return op;
        }
        // A task that keeps running isn't a reason to block the node. If it is blocked anyway,
        // the operator gets one complete list.
        let may_rejoin = if node.is_blocked() {
            report.values.iter().all(|value| value.is_detached)
        } else {
            self.keeps_tasks_running(&node.id, &report.values)
        };
        report.values.extend(gone);
        if may_rejoin
            && !report.is_partial
            && let Some(kept) = self.to_keep(node, report.values.iter().cloned())
        {
            return SetUnsavedValues { kept, ..op };
        }
        report.truncate(MAX_RECORDED_BYTES);
        (report.values).sort_by_cached_key(|value| {
            (value.name.clone(), value.version, value.object_id.clone())
        });
        (op.values, op.is_partial) = (report.values, report.is_partial);
        op
    }

    /// Returns true if a node is blocked, but the managers now have all of its values.
    pub fn has_saved_all(self, node: &Node) -> bool {
        node.is_blocked()
            && node.unsaved_values.iter().all(|held| !held.is_partial)
            && (node.values_at_risk().iter()).all(|value| self.has_saved(&node.id, value))
    }

    /// Returns true if a blocked node may rejoin, as long as it doesn't report any other values.
    pub fn is_released(self, node: &Node) -> bool {
        node.unsaved_values.iter().any(|held| held.is_approved) && self.has_saved_all(node)
    }

    /// Returns true if the managers have a value that a node reported. Don't tell the node.
    pub fn has_saved(self, node_id: &str, held: &HeldValue) -> bool {
        // A later version can reuse the number of a value that is known to be lost.
        let is_kept = || {
            let mut kept = self.kept_by(node_id).iter();
            kept.any(|it| (&it.object_id, it.version) == (&held.object_id, held.version))
        };
        !self.is_lost(node_id, held) && !is_kept()
            || self.is_covered_by_source(node_id, held)
            || self.saved_version(held).is_some()
            || self.has_retained(held)
    }

    /// Returns the number of the version that contains a reported value. Returns `None` if the
    /// current version contains it, or if no version does.
    pub fn earlier_version_with(self, held: &HeldValue) -> Option<u64> {
        let id = self.state.payload_id(held.kind(), &held.name)?;
        let current = self
            .state
            .full_history(PayloadId::new(held.kind(), id))?
            .current;
        self.saved_version(held)
            .filter(|&version| version != current)
    }

    /// Returns the number of a version that has a reported value, preferring the current one.
    pub(crate) fn saved_version(self, held: &HeldValue) -> Option<u64> {
        let id = self.state.payload_id(held.kind(), &held.name)?;
        let history = self.state.full_history(PayloadId::new(held.kind(), id))?;
        let numbers = history.versions.iter().rev().map(|version| version.number);
        std::iter::once(history.current)
            .chain(numbers)
            .find(|&number| self.version_matches(id, number, held))
    }

    /// Returns true if a session wouldn't stop any of the node's tasks that have these values.
    pub fn keeps_tasks_running(self, node_id: &str, values: &[HeldValue]) -> bool {
        values.iter().filter(|held| !held.is_detached).all(|held| {
            self.state.task(&held.task_id).is_some_and(|task| {
                task.node_id == node_id
                    && task.desired_state() < TaskState::Shutdown
                    && !is_final(task)
            })
        })
    }

    /// Returns true if this data is the last value that a secret's source supplied.
    pub fn is_from_source(self, secret: &Secret, data: &[u8]) -> bool {
        secret.origin.iter().any(|it| it.sourced().is_some())
            && self
                .state
                .compare_supplied(PayloadId::secret(&secret.id), data)
                == Supplied::Unchanged
    }

    /// Returns the unsaved values of this secret or config that nodes have reported.
    pub(crate) fn values_to_save(
        self,
        object: PayloadId<'_>,
    ) -> impl Iterator<Item = &'a HeldValue> {
        (self.reported()).filter(move |value| self.is_named_like(value, object))
    }

    /// Returns true if a node has reported a value with this name, whether or not the object exists.
    pub(crate) fn has_reported(self, kind: Kind, name: &str) -> bool {
        (self.reported()).any(|value| value.kind() == kind && value.name.eq_ignore_ascii_case(name))
    }

    fn reported(self) -> impl Iterator<Item = &'a HeldValue> {
        let held = self.state.nodes().flat_map(|node| node.values_at_risk());
        held.chain(self.kept().iter().flat_map(|it| &it.values))
    }

    fn is_after_recovery(self, node_id: &str, time: Option<Timestamp>) -> bool {
        let since = self
            .state
            .node(node_id)
            .and_then(|node| node.unsaved_values.as_ref()?.since);
        let times = time.zip(since.or_else(|| self.state.recovered_at()));
        times.is_some_and(|(time, recovered_at)| micros(&time) >= micros(&recovered_at))
    }

    /// Returns true if a secret's source has supplied its current version since the recovery.
    fn is_refreshed(self, node_id: &str, id: &str) -> bool {
        let history = self
            .state
            .full_history(PayloadId::secret(id))
            .unwrap_or_default();
        let created_at = history
            .version(history.current)
            .and_then(|version| version.created_at);
        self.is_after_recovery(node_id, created_at)
            && (self.state.secret(id).zip(self.state.secret_payload(id)))
                .is_some_and(|(secret, data)| self.is_from_source(secret, &data))
    }

    /// Returns true if the recovery may have lost a version. This doesn't look at its digest.
    pub fn is_lost(self, node_id: &str, held: &HeldValue) -> bool {
        // A manager that starts from a copy can reuse a lost version's number.
        let history = self
            .state
            .full_history(PayloadId::new(held.kind(), &held.object_id));
        let record = history
            .as_ref()
            .and_then(|history| history.version(held.version));
        record.is_none_or(|version| self.is_after_recovery(node_id, version.created_at))
    }

    /// Returns true if a value's source makes saving it unnecessary. The source has its own copy,
    /// but tasks must not go back to an outdated value while the source is unavailable.
    fn is_covered_by_source(self, node_id: &str, held: &HeldValue) -> bool {
        let id = self.state.payload_id(held.kind(), &held.name);
        held.is_from_source && id.is_none_or(|id| self.is_refreshed(node_id, id))
    }

    /// Returns true if one of the node's recorded tasks uses the object with this value's name.
    /// The node must not learn whether any other name exists.
    pub(super) fn knows_name(self, node_id: &str, held: &HeldValue) -> bool {
        self.state
            .payload_id(held.kind(), &held.name)
            .is_some_and(|id| {
                let mut tasks = self.state.tasks_with(PayloadId::new(held.kind(), id));
                tasks.any(|task| {
                    task.node_id == node_id && observed_state(task) >= TaskState::Assigned
                })
            })
    }

    /// Returns true if the node's next session would give it this value for one of its tasks.
    fn is_sent_to(self, node_id: &str, held: &HeldValue) -> bool {
        self.state
            .payload_id(held.kind(), &held.name)
            .is_some_and(|id| {
                self.state
                    .tasks_with(PayloadId::new(held.kind(), id))
                    .any(|task| {
                        task.node_id == node_id
                            && (TaskState::Assigned..=TaskState::Running)
                                .contains(&observed_state(task))
                            && self.version_matches(id, wanted_version(task, id), held)
                    })
            })
    }

    fn version_matches(self, id: &str, number: u64, held: &HeldValue) -> bool {
        let data = self
            .state
            .version_data(PayloadId::new(held.kind(), id), number);
        data.is_some_and(|data| held.matches(&data))
    }

    fn has_retained(self, held: &HeldValue) -> bool {
        let mut retained = self.state.retained_under(held.kind(), &held.name);
        retained.any(|retained| {
            let mut all = retained.all_data();
            all.any(|data| held.matches(&self.state.cipher.open(&data.sealed)))
        })
    }
}
