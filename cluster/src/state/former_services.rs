//! Remembers where removed services left their local volumes.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use prost::Message;

use crate::objects::{FormerService, Home};

/// Maximum total size of the records. This is enough for about 10,000 single-replica services.
const MAX_BYTES: usize = 1024 * 1024;

/// The most recently removed services that had local volumes.
#[derive(Clone, Default)]
pub(crate) struct FormerServices {
    by_age: BTreeMap<u64, Arc<FormerService>>,
    /// Maps each service name to its key in `by_age`.
    by_name: HashMap<String, u64>,
    bytes: usize,
}

impl FormerServices {
    /// Returns the homes of the last service with this name, by slot.
    pub(crate) fn homes(&self, name: &str) -> Option<&BTreeMap<u64, Home>> {
        Some(&self.by_age.get(self.by_name.get(name)?)?.homes)
    }

    /// Returns the records, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<FormerService>> {
        self.by_age.values()
    }

    /// Adds a record, replacing any record with the same name. Drops the oldest records if the
    /// total size exceeds the limit.
    pub(crate) fn insert(&mut self, service: FormerService) {
        self.remove(&service.name);
        if service.homes.is_empty() {
            return;
        }
        let key = self.by_age.last_key_value().map_or(0, |(key, _)| key + 1);
        self.bytes += service.encoded_len();
        self.by_name.insert(service.name.clone(), key);
        self.by_age.insert(key, Arc::new(service));
        while self.bytes > MAX_BYTES
            && let Some(oldest) = self.by_age.values().next().cloned()
        {
            self.remove(&oldest.name);
        }
    }

    fn remove(&mut self, name: &str) {
        let removed = self
            .by_name
            .remove(name)
            .and_then(|key| self.by_age.remove(&key));
        self.bytes -= removed.map_or(0, |service| service.encoded_len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::Site;

    #[test]
    fn the_oldest_records_are_forgotten_first() {
        let mut services = FormerServices::default();
        for name in ["a", "b", "a", "c"] {
            let site = Some(Site {
                node_id: "n".repeat(MAX_BYTES / 3),
                ..Site::default()
            });
            let homes = BTreeMap::from([(
                1,
                Home {
                    site,
                    ..Home::default()
                },
            )]);
            services.insert(FormerService {
                name: name.to_owned(),
                homes,
            });
        }
        assert!(services.iter().map(|it| &it.name).eq(["a", "c"]));
        assert!(services.homes("a").is_some() && services.homes("b").is_none());
    }
}
