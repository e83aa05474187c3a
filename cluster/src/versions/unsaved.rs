//! Finds the secret and config values that a recovery has lost, but that running tasks still have.
//!
//! A node lists its tasks' values whenever it asks for a session. Its first session after a
//! recovery would stop every task that the managers don't know, so that session has to wait until
//! an operator has saved or discarded the lost values.

use std::collections::BTreeMap;

use prost::Message;
use prost_types::Timestamp;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;
use waxseal_secrets::Kind;

use super::{Supplied, wanted_version};
use crate::{
    State, VARIABLES_LEVEL, is_final,
    objects::{HeldValue, Node, Secret, TaskState, VersionRecord, timestamps::micros},
    reported_feature_level,
};

/// Maximum number of distinct digests that a manager compares per node and name. An honest node
/// sends one for each version that its tasks use.
const MAX_DIGESTS: usize = 32;
/// Maximum size of the list in a node's record, which is enough for about 1,000 values.
const MAX_RECORDED_BYTES: usize = 256 * 1024;
/// Maximum length of each string that a node supplies.
const MAX_TEXT_BYTES: usize = 512;

/// The digests that this manager has compared, keyed by node ID and lowercase name.
///
/// A node learns whether a digest matches. Without a limit, it could therefore guess a weak value
/// that an operator has supplied.
#[derive(Default)]
pub struct ComparedDigests(BTreeMap<(String, String), Vec<[u8; 32]>>);

impl ComparedDigests {
    /// Returns the values that keep a node from rejoining, in the form in which they're recorded.
    pub fn unsaved_values(
        &mut self,
        state: &State,
        node: &Node,
        mut values: Vec<HeldValue>,
    ) -> Vec<HeldValue> {
        values.retain_mut(|it| self.lacks_value(state, &node.id, it));
        // A task that keeps running isn't a reason to hold the node. If the node is held anyway,
        // the operator gets one complete list.
        if node.values_at_risk().is_empty() && state.keeps_tasks_running(&node.id, &values) {
            return Vec::new();
        }
        for it in &mut values {
            it.is_verifiable = !std::mem::take(&mut it.digest).is_empty();
            for text in [
                &mut it.object_id,
                &mut it.name,
                &mut it.task_id,
                &mut it.task_name,
                &mut it.stack,
                &mut it.path,
            ] {
                text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
            }
        }
        HeldValue::truncate(&mut values, MAX_RECORDED_BYTES);
        values.sort_by(|a, b| (&a.name, a.version).cmp(&(&b.name, b.version)));
        values
    }

    /// Returns true if the managers lack a value that a node's task has. Once the node reaches its
    /// limit, any new digest is cleared instead of compared.
    pub(crate) fn lacks_value(
        &mut self,
        state: &State,
        node_id: &str,
        held: &mut HeldValue,
    ) -> bool {
        // A manager that starts from a copy can reuse a lost version's number.
        let history = state.full_history(held.kind(), &held.object_id);
        let record = history.as_ref().and_then(|it| it.version(held.version));
        if record.is_some_and(|it| !state.is_after_recovery(node_id, it.created_at)) {
            return false;
        }
        let id = state.payload_id(held.kind(), &held.name);
        // The source has its own copy. The node waits only so that its tasks don't go back to an
        // outdated value while the source is unavailable.
        if held.is_from_source && id.is_none_or(|id| state.is_refreshed(node_id, id)) {
            return false;
        }
        if id.is_none() && state.retained(&held.name).is_none() {
            return true;
        }
        let key = (node_id.to_owned(), held.name.to_ascii_lowercase());
        let compared = self.0.entry(key).or_default();
        match <[u8; 32]>::try_from(held.digest.as_slice()) {
            Ok(digest) if compared.contains(&digest) => {}
            Ok(digest) if compared.len() < MAX_DIGESTS => compared.push(digest),
            _ => {
                held.digest.clear();
                return true;
            }
        }
        !id.is_some_and(|id| state.has_saved(node_id, id, held)) && !state.has_retained(held)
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

    /// Returns the values that would be lost if this node rejoined after a recovery.
    pub fn values_at_risk(&self) -> &[HeldValue] {
        self.unsaved_values.as_ref().map_or(&[], |it| &it.values)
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

    /// Removes the values that don't fit in a message of this size, from the end of the list.
    pub fn truncate(values: &mut Vec<HeldValue>, max_bytes: usize) {
        /// The field's tag and length.
        const PREFIX_BYTES: usize = 4;
        let mut bytes = 0;
        values.retain(|it| {
            bytes += PREFIX_BYTES + it.encoded_len();
            bytes <= max_bytes
        });
    }

    fn matches(&self, data: &[u8]) -> bool {
        HeldValue::digest_of(data).ct_eq(&self.digest).into()
    }
}

impl State {
    /// Returns true if a session wouldn't stop any of the node's tasks that have these values.
    pub fn keeps_tasks_running(&self, node_id: &str, values: &[HeldValue]) -> bool {
        values.iter().all(|held| {
            self.task(&held.task_id).is_some_and(|it| {
                it.node_id == node_id && it.desired_state() < TaskState::Shutdown && !is_final(it)
            })
        })
    }

    /// Returns true if this data is the last value that a secret's source supplied.
    pub fn is_from_source(&self, secret: &Secret, data: &[u8]) -> bool {
        secret.origin.iter().any(|it| it.sourced().is_some())
            && self.compare_supplied(Kind::Secret, &secret.id, data) == Supplied::Unchanged
    }

    /// Returns the unsaved values of this secret or config that prevent nodes from rejoining.
    pub(crate) fn values_to_save(&self, kind: Kind, id: &str) -> impl Iterator<Item = &HeldValue> {
        let held = self.nodes().flat_map(|it| it.values_at_risk());
        held.filter(move |it| it.kind() == kind && self.payload_id(kind, &it.name) == Some(id))
    }

    fn is_after_recovery(&self, node_id: &str, time: Option<Timestamp>) -> bool {
        let since = self
            .node(node_id)
            .and_then(|it| it.unsaved_values.as_ref()?.since);
        let times = time.zip(since.or_else(|| self.recovered_at()));
        times.is_some_and(|(time, recovered_at)| micros(&time) >= micros(&recovered_at))
    }

    /// Returns true if a secret's source has supplied its current version since the recovery.
    fn is_refreshed(&self, node_id: &str, id: &str) -> bool {
        let history = self.full_history(Kind::Secret, id).unwrap_or_default();
        let created_at = history
            .version(history.present)
            .and_then(|it| it.created_at);
        self.is_after_recovery(node_id, created_at)
            && (self.secret(id).zip(self.secret_payload(id)))
                .is_some_and(|(secret, data)| self.is_from_source(secret, &data))
    }

    /// Returns true if a task's value matches a version of the secret or config with this ID.
    ///
    /// A node must not be able to test guesses against every secret. A version is therefore
    /// compared only if it was generated, if the node receives it anyway, or if someone has
    /// supplied it since the recovery.
    fn has_saved(&self, node_id: &str, id: &str, held: &HeldValue) -> bool {
        let kind = held.kind();
        let history = self.full_history(kind, id).unwrap_or_default();
        let secret = self.secret(id).filter(|_| kind == Kind::Secret);
        let is_compared = |record: &&VersionRecord| {
            let mut tasks = self.tasks_with(kind, id).filter(|it| !is_final(it));
            self.is_after_recovery(node_id, record.created_at)
                || record.number == history.present
                    && self.is_after_recovery(node_id, history.decided_at)
                || secret.is_some_and(|it| it.is_generated_version(record.number))
                || tasks.any(|it| it.node_id == node_id && wanted_version(it, id) == record.number)
        };
        let records = history.versions.iter().filter(is_compared);
        records
            .filter_map(|it| self.version_data(kind, id, it.number))
            .any(|data| held.matches(&data))
    }

    fn has_retained(&self, held: &HeldValue) -> bool {
        let retained = self.retained(&held.name).filter(|_| !held.is_config);
        retained.is_some_and(|retained| {
            let mut all = retained.all_data();
            all.any(|it| held.matches(&self.cipher.open(&it.sealed)))
        })
    }
}
