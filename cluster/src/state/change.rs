//! The result of applying a command: what changed.

use std::{fmt, sync::Arc};

use crate::{
    objects::{Cluster, Config, Network, Node, Secret, Service, Task},
    state::{certificates::Record, history::drops_versions},
    version_of,
};

/// An object as it was before and is after a command; a missing side means it
/// was created or removed. Secrets come without their payload.
///
/// `Debug` shows kind, id and versions only.
#[derive(Clone)]
#[expect(missing_docs, reason = "`old` and `new` are said above")]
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
    /// A certificate's record. It has no version.
    Certificate {
        old: Option<Arc<Record>>,
        new: Option<Arc<Record>>,
    },
}

impl Change {
    /// Combines two successive changes of one secret or config, so that clients see one event.
    pub(crate) fn merged(changes: Vec<Change>) -> Vec<Change> {
        match changes.as_slice() {
            [Change::Secret { old, .. }, Change::Secret { new, .. }] => {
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

    /// Returns true if the change erases data of a secret or config: all of it, or some versions.
    pub fn erases_versions(&self) -> bool {
        match self {
            Change::Secret { new: None, .. } | Change::Config { new: None, .. } => true,
            Change::Secret {
                old: Some(old),
                new: Some(new),
            } => drops_versions(old.history.as_ref(), new.history.as_ref()),
            Change::Config {
                old: Some(old),
                new: Some(new),
            } => drops_versions(old.history.as_ref(), new.history.as_ref()),
            _ => false,
        }
    }

    /// The kind of object: `cluster`, `node`, `secret`, `config`, `service`, `task`,
    /// `network`, `certificate`.
    pub fn kind(&self) -> &'static str {
        self.summary().0
    }

    /// The object's id; of a certificate, its node's.
    pub fn id(&self) -> &str {
        self.summary().1
    }

    /// Versions before and after; absent where the object was not there.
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

/// A command took effect.
#[derive(Clone, Debug, Default)]
pub struct Applied {
    /// The state's version after it.
    pub version: u64,
    /// The changes, in order.
    pub changes: Vec<Change>,
    /// Number of parts without effect, in commands that have many (task changes, task reports, node
    /// observations): the part was outdated, a step backwards, or about an object that is gone.
    pub skipped: usize,
    /// For `ChangeVersions`: the current version of each object after the command, in its order.
    pub current_versions: Vec<u64>,
}

/// The changes of one applied command.
#[derive(Clone, Debug)]
pub struct ChangeRecord {
    /// The time in the command, by the leader's clock.
    pub time: time::OffsetDateTime,
    /// The changes, in order.
    pub changes: Vec<Change>,
}
