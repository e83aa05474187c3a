//! Running totals of the data in secrets and configs, and the memory of the managers that hold it.
//! The rules are in `crate::data_limit`.

use std::{
    collections::BTreeMap,
    ops::{Deref, RangeBounds},
};

use crate::{
    objects::{
        Node,
        nodes::{PLUGIN_TYPE, is_manager, plugins},
    },
    state::{State, sources::Retained},
};

const MEMORY_PREFIX: &str = "memory-";

/// Returns the name of the [`PLUGIN_TYPE`] plugin entry that reports a daemon's memory limit.
pub fn memory_limit_plugin(bytes: u64) -> String {
    format!("{MEMORY_PREFIX}{bytes}")
}

/// Derived from the objects, and kept up to date by their setters.
#[derive(Clone, Default)]
pub(crate) struct Usage {
    /// Total size of the current versions.
    current_bytes: usize,
    /// The memory that each manager may use, by node ID, if the manager has reported it.
    pub(crate) manager_memory: BTreeMap<String, u64>,
}

impl Usage {
    pub(super) fn shift_data(&mut self, old_bytes: usize, new_bytes: usize) {
        self.current_bytes = self.current_bytes - old_bytes + new_bytes;
    }

    pub(super) fn set_node(&mut self, id: &str, node: Option<&Node>) {
        match node.filter(|node| is_manager(node)).and_then(usable_memory) {
            Some(bytes) => self.manager_memory.insert(id.to_owned(), bytes),
            None => self.manager_memory.remove(id),
        };
    }
}

fn usable_memory(node: &Node) -> Option<u64> {
    let own = plugins(node).filter(|(kind, _)| *kind == PLUGIN_TYPE);
    let limits = own.filter_map(|(_, name)| name.strip_prefix(MEMORY_PREFIX)?.parse().ok());
    let host = u64::try_from(node.description().resources().memory_bytes).ok();
    limits.chain(host).filter(|bytes| *bytes > 0).min()
}

type RetainedKey = (String, u64);

/// Retained values by [`Retained::key`], and their total size.
#[derive(Clone, Default)]
pub(crate) struct RetainedValues {
    values: BTreeMap<RetainedKey, Retained>,
    bytes: usize,
}

impl Deref for RetainedValues {
    type Target = BTreeMap<RetainedKey, Retained>;

    fn deref(&self) -> &Self::Target {
        &self.values
    }
}

impl RetainedValues {
    pub(crate) fn insert(&mut self, value: Retained) {
        self.remove(&value.key());
        self.bytes += bytes_of(&value);
        self.values.insert(value.key(), value);
    }

    pub(crate) fn remove(&mut self, key: &RetainedKey) -> Option<Retained> {
        let removed = self.values.remove(key)?;
        self.bytes -= bytes_of(&removed);
        Some(removed)
    }

    pub(crate) fn retain(&mut self, is_kept: impl Fn(&Retained) -> bool) {
        self.values.retain(|_, value| is_kept(value));
        self.bytes = self.values.values().map(bytes_of).sum();
    }

    /// The caller must not change the values' keys or data.
    pub(crate) fn edit(
        &mut self,
        keys: impl RangeBounds<RetainedKey>,
    ) -> impl DoubleEndedIterator<Item = &mut Retained> {
        self.values.range_mut(keys).map(|(_, value)| value)
    }
}

fn bytes_of(value: &Retained) -> usize {
    value.all_data().map(|data| data.bytes).sum()
}

impl State {
    /// Returns the total size of all versions of all secrets and configs, including retained
    /// values. This takes constant time.
    pub fn data_bytes(&self) -> u64 {
        let others = self.earlier_versions.bytes() + self.sources.retained.bytes;
        (self.usage.current_bytes + others) as u64
    }
}

#[cfg(test)]
impl State {
    /// Computes [`State::data_bytes`] from the data itself.
    pub(crate) fn counted_data_bytes(&self) -> u64 {
        let snapshot = self.snapshot();
        let secrets = snapshot.secrets.iter().map(|it| &it.spec().data);
        let configs = snapshot.configs.iter().map(|it| &it.spec().data);
        let earlier = snapshot.earlier_versions.iter().map(|it| &it.data);
        let retained = snapshot.retained_values.iter();
        let retained = retained.flat_map(|it| it.earlier.values().chain([&it.data]));
        let all = secrets.chain(configs).chain(earlier).chain(retained);
        all.map(|data| data.len() as u64).sum()
    }
}
