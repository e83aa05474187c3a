//! Publishes the changes to the cluster state.

use tokio::sync::broadcast;
use waxseal_cluster::{Change, ChangeRecord};

/// Publishes the changes of each applied command. Clones share the subscribers.
#[derive(Clone, Debug)]
pub struct ChangeFeed {
    all: broadcast::Sender<ChangeRecord>,
    actionable: broadcast::Sender<ChangeRecord>,
}

impl ChangeFeed {
    /// Creates a feed whose subscribers can fall behind by `backlog` commands before they get a lag
    /// error.
    pub fn new(backlog: usize) -> ChangeFeed {
        ChangeFeed {
            all: broadcast::Sender::new(backlog),
            actionable: broadcast::Sender::new(backlog),
        }
    }

    /// Subscribes to every command that changes the state.
    pub fn subscribe_to_all(&self) -> broadcast::Receiver<ChangeRecord> {
        self.all.subscribe()
    }

    /// Subscribes to the commands that a manager may have to act on. This omits commands that only
    /// create secrets or configs, because no task uses those yet. Each subscriber that a command
    /// wakes can also wake another thread, which delays the response.
    pub fn subscribe(&self) -> broadcast::Receiver<ChangeRecord> {
        self.actionable.subscribe()
    }

    pub(crate) fn publish(&self, record: ChangeRecord) {
        let is_new_payload = |change: &Change| {
            matches!(
                change,
                Change::Secret { old: None, .. } | Change::Config { old: None, .. }
            )
        };
        // There may be no subscribers.
        if !record.changes.iter().all(is_new_payload) {
            let _ = self.actionable.send(record.clone());
        }
        let _ = self.all.send(record);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use time::OffsetDateTime;

    use super::*;

    #[test]
    fn only_commands_that_just_create_payloads_are_omitted() {
        let secret = |exists: bool| Change::Secret {
            old: exists.then(Arc::default),
            new: Some(Arc::default()),
        };
        let config = |exists: bool| Change::Config {
            old: exists.then(Arc::default),
            new: Some(Arc::default()),
        };
        let service = Change::Service {
            old: None,
            new: Some(Arc::default()),
        };
        let feed = ChangeFeed::new(1);
        let (mut all, mut actionable) = (feed.subscribe_to_all(), feed.subscribe());
        for (changes, is_actionable) in [
            (vec![secret(false), config(false)], false),
            (vec![secret(true)], true),
            (vec![config(true)], true),
            (vec![secret(false), service], true),
        ] {
            let (time, count) = (OffsetDateTime::UNIX_EPOCH, changes.len());
            feed.publish(ChangeRecord { time, changes });
            let received = [&mut all, &mut actionable]
                .map(|receiver| receiver.try_recv().ok().map(|record| record.changes.len()));
            assert_eq!(received, [Some(count), is_actionable.then_some(count)]);
        }
    }
}
