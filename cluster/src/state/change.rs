//! The result of applying a command: what changed.

use std::{fmt, sync::Arc};

use crate::{
    objects::{Cluster, Config, Network, Node, Secret, Service, Task},
    state::audit::Run,
    state::{certificates::Record, history::drops_versions},
    version_of,
};

/// An object before and after a command. `old` is `None` if the object was created, and `new` is
/// `None` if it was removed. Secrets don't include their payload.
///
/// `Debug` shows only the kind, ID, and versions.
#[derive(Clone)]
#[expect(missing_docs, reason = "`old` and `new` are documented on the enum")]
pub enum Change {
    /// The cluster object.
    Cluster {
        old: Option<Arc<Cluster>>,
        new: Option<Arc<Cluster>>,
    },
    /// A node.
    Node {
        old: Option<Arc<Node>>,
        new: Option<Arc<Node>>,
    },
    /// A secret, without its payload.
    Secret {
        old: Option<Arc<Secret>>,
        new: Option<Arc<Secret>>,
    },
    /// A config.
    Config {
        old: Option<Arc<Config>>,
        new: Option<Arc<Config>>,
    },
    /// A service.
    Service {
        old: Option<Arc<Service>>,
        new: Option<Arc<Service>>,
    },
    /// A task.
    Task {
        old: Option<Arc<Task>>,
        new: Option<Arc<Task>>,
    },
    /// A network.
    Network {
        old: Option<Arc<Network>>,
        new: Option<Arc<Network>>,
    },
    /// A certificate record, which has no version.
    Certificate {
        old: Option<Arc<Record>>,
        new: Option<Arc<Record>>,
    },
    /// A retained value, a source's credential, or a key for secrets was erased.
    Erasure,
}

impl Change {
    /// Merges successive changes to the same secret or config, so that clients see one event.
    pub(crate) fn merged(changes: Vec<Change>) -> Vec<Change> {
        match changes.as_slice() {
            [Change::Secret { old, .. }, .., Change::Secret { new, .. }] => {
                let (old, new) = (old.clone(), new.clone());
                vec![Change::Secret { old, new }]
            }
            [Change::Config { old, .. }, Change::Config { new, .. }] => {
                let (old, new) = (old.clone(), new.clone());
                vec![Change::Config { old, new }]
            }
            _ => changes,
        }
    }

    /// Returns true if the change erases versions of a secret or config, or other data that must
    /// not remain in the log.
    pub fn erases_versions(&self) -> bool {
        match self {
            Change::Secret { new: None, .. }
            | Change::Config { new: None, .. }
            | Change::Erasure => true,
            Change::Secret {
                old: Some(old),
                new: Some(new),
            } => drops_versions(old.history.as_deref(), new.history.as_deref()),
            Change::Config {
                old: Some(old),
                new: Some(new),
            } => drops_versions(old.history.as_deref(), new.history.as_deref()),
            _ => false,
        }
    }

    /// Returns the kind of object: `cluster`, `node`, `secret`, `config`, `service`, `task`,
    /// `network`, `certificate`, or `erasure`.
    pub fn kind(&self) -> &'static str {
        self.summary().0
    }

    /// Returns the object's ID. For a certificate, returns the ID of its node.
    pub fn id(&self) -> &str {
        self.summary().1
    }

    /// Returns the old and new versions. Each is `None` if the object didn't exist at that point.
    pub fn versions(&self) -> (Option<u64>, Option<u64>) {
        self.summary().2
    }

    fn summary(&self) -> (&'static str, &str, (Option<u64>, Option<u64>)) {
        macro_rules! summarize {
            ($kind:literal, $old:expr, $new:expr) => {{
                let id = $new.as_ref().or($old.as_ref()).map_or("", |it| &it.id);
                let old = $old.as_ref().map(|it| version_of(it.meta.as_ref()));
                let new = $new.as_ref().map(|it| version_of(it.meta.as_ref()));
                ($kind, id, (old, new))
            }};
        }
        match self {
            Change::Cluster { old, new } => summarize!("cluster", old, new),
            Change::Node { old, new } => summarize!("node", old, new),
            Change::Secret { old, new } => summarize!("secret", old, new),
            Change::Config { old, new } => summarize!("config", old, new),
            Change::Service { old, new } => summarize!("service", old, new),
            Change::Task { old, new } => summarize!("task", old, new),
            Change::Network { old, new } => summarize!("network", old, new),
            Change::Certificate { old, new } => {
                let record = new.as_ref().or(old.as_ref());
                let node_id = record.map_or("", |record| &record.node_id);
                ("certificate", node_id, (None, None))
            }
            Change::Erasure => ("erasure", "", (None, None)),
        }
    }
}

impl fmt::Debug for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (old, new) = self.versions();
        f.debug_struct("Change")
            .field("kind", &self.kind())
            .field("id", &self.id())
            .field("old", &old)
            .field("new", &new)
            .finish()
    }
}

/// The result of a command that took effect.
#[derive(Clone, Debug, Default)]
pub struct Applied {
    /// The state version after the command.
    pub version: u64,
    /// The changes, in order.
    pub changes: Vec<Change>,
    /// Number of items that were skipped in a multi-item command (task changes, task reports, or
    /// node observations) because they were stale, went backward, or referred to a removed object.
    pub skipped: usize,
    /// For `ChangeVersions`, each object's current version after the command, in command order.
    pub current_versions: Vec<u64>,
    /// The records that the command added to the audit log. A manager takes them for storage.
    pub audit: Vec<Run>,
}

/// The changes made by one applied command.
#[derive(Clone, Debug)]
pub struct ChangeRecord {
    /// The command's timestamp, from the leader's clock.
    pub time: time::OffsetDateTime,
    /// The changes, in order.
    pub changes: Vec<Change>,
}
