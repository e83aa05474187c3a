//! Keeps the values that the managers have lost in a recovery, so that they outlive their tasks.
//!
//! Without a session, the last assignments stay in memory. A new session replaces them, so its
//! first message lists the values to keep. A value is dropped once a message stops listing it.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use waxseal_cluster::objects::HeldValue;
use waxseal_mount::MemoryFile;
use waxseal_wire::assignments::Payload;

/// The kept values, by [`HeldValue::key`].
#[derive(Default)]
pub(crate) struct KeptValues(BTreeMap<(String, u64), KeptValue>);

struct KeptValue {
    value: HeldValue,
    payload: Arc<Payload>,
    /// The copy that `waxseal node export-values` reads. It is created by the first export.
    file: Option<MemoryFile>,
}

impl KeptValues {
    /// Keeps a value, unless it is already kept.
    pub(super) fn insert(&mut self, mut value: HeldValue, payload: &Arc<Payload>) {
        (value.is_detached, value.pid) = (true, 0);
        value.digest = HeldValue::digest_of(&payload.data);
        self.0.entry(value.key()).or_insert_with(|| KeptValue {
            value,
            payload: Arc::clone(payload),
            file: None,
        });
    }

    /// Drops every value that the managers don't list.
    pub(super) fn retain(&mut self, listed: &[HeldValue]) {
        let listed: BTreeSet<_> = listed.iter().map(HeldValue::key).collect();
        self.0.retain(|key, _| listed.contains(key));
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &HeldValue> {
        self.0.values().map(|kept| &kept.value)
    }

    /// Returns each value with the [location](MemoryFile::location) of a file that has its data.
    pub(super) fn files(&mut self) -> impl Iterator<Item = io::Result<(HeldValue, (u32, u64))>> {
        self.0.values_mut().map(|kept| {
            let file = match &mut kept.file {
                Some(file) => file,
                none => none.insert(MemoryFile::new(&kept.payload.data)?),
            };
            Ok((kept.value.clone(), file.location()))
        })
    }
}
