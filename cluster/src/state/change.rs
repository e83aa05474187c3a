//! The result of applying a command: what changed, or why it was refused.

use std::{fmt, sync::Arc};

use crate::{
    objects::{Cluster, Config, Network, Node, Secret, Service, Task},
    state::certificates::Record,
    trust::join_tokens::TokenRefusal,
    versions::drops_versions,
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
    pub fn erases_content(&self) -> bool {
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
        match self {
            Change::Cluster { .. } => "cluster",
            Change::Node { .. } => "node",
            Change::Secret { .. } => "secret",
            Change::Config { .. } => "config",
            Change::Service { .. } => "service",
            Change::Task { .. } => "task",
            Change::Network { .. } => "network",
            Change::Certificate { .. } => "certificate",
        }
    }

    /// The object's id; of a certificate, its node's.
    pub fn id(&self) -> &str {
        macro_rules! id_of {
            ($old:expr, $new:expr) => {
                $new.as_ref()
                    .or($old.as_ref())
                    .map_or("", |object| object.id.as_str())
            };
        }
        match self {
            Change::Cluster { old, new } => id_of!(old, new),
            Change::Node { old, new } => id_of!(old, new),
            Change::Secret { old, new } => id_of!(old, new),
            Change::Config { old, new } => id_of!(old, new),
            Change::Service { old, new } => id_of!(old, new),
            Change::Task { old, new } => id_of!(old, new),
            Change::Network { old, new } => id_of!(old, new),
            Change::Certificate { old, new } => new
                .as_ref()
                .or(old.as_ref())
                .map_or("", |record| &record.node_id),
        }
    }

    /// Versions before and after; absent where the object was not there.
    pub fn versions(&self) -> (Option<u64>, Option<u64>) {
        macro_rules! version_of {
            ($object:expr) => {
                $object
                    .as_ref()
                    .map(|object| crate::state::meta::version_of(object.meta.as_ref()))
            };
        }
        match self {
            Change::Cluster { old, new } => (version_of!(old), version_of!(new)),
            Change::Node { old, new } => (version_of!(old), version_of!(new)),
            Change::Secret { old, new } => (version_of!(old), version_of!(new)),
            Change::Config { old, new } => (version_of!(old), version_of!(new)),
            Change::Service { old, new } => (version_of!(old), version_of!(new)),
            Change::Task { old, new } => (version_of!(old), version_of!(new)),
            Change::Network { old, new } => (version_of!(old), version_of!(new)),
            Change::Certificate { .. } => (None, None),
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
    /// For `ChangeContents`: the current version of each object after the command, in its order.
    pub content_versions: Vec<u64>,
}

/// Why a command was refused; the state is as it was.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// No object of that kind has this id.
    #[error("{kind} {id} not found")]
    NotFound {
        /// `node`, `secret`, …
        kind: &'static str,
        /// The id that was looked for.
        id: String,
    },
    /// The name is taken (names are compared without regard to case).
    #[error("{}{name} already exists", name_taken_prefix(kind))]
    NameTaken {
        /// `secret`, `config`, `service`; also `node` and `task` for an id that is taken.
        kind: &'static str,
        /// The name asked for.
        name: String,
    },
    /// The object changed since it was read.
    #[error("update out of sequence")]
    Stale,
    /// A secret or config that services use.
    #[error("{kind} '{name}' is in use by the following {}: {}", if services.len() == 1 { "service" } else { "services" }, services.join(", "))]
    InUse {
        /// `secret`, `config`.
        kind: &'static str,
        /// Its name.
        name: String,
        /// Names of the services, sorted.
        services: Vec<String>,
    },
    /// Only labels of a secret or config may change.
    #[error(
        "only updates to Labels are allowed; for new data there are `waxseal secret update` and `waxseal \
         config update`"
    )]
    OnlyLabels,
    /// The object breaks a rule of its kind.
    #[error("{reason}")]
    Invalid {
        /// The rule, in the words that a client sees.
        reason: String,
    },
    /// The current state does not allow the command.
    #[error("{reason}")]
    Precondition {
        /// The reason, in the words that a client sees.
        reason: String,
    },
    /// A limit is reached; a later attempt may succeed.
    #[error("{reason}")]
    Exhausted {
        /// The limit and how long to wait, in the words that a client sees.
        reason: String,
    },
    /// The feature is not supported, nor does the Docker Engine support it.
    #[error("{reason}")]
    Unimplemented {
        /// The missing feature, in the words that a client sees.
        reason: String,
    },
    /// The command's format is newer than this binary.
    #[error("command format {found} is newer than this binary, which reads up to {supported}")]
    TooNew {
        /// The format found.
        found: u32,
        /// The newest format that this binary reads.
        supported: u32,
    },
}

impl Refusal {
    /// An object breaks a rule of its kind.
    pub fn invalid(reason: impl Into<String>) -> Refusal {
        Refusal::Invalid {
            reason: reason.into(),
        }
    }

    /// The current state does not allow the command.
    pub fn precondition(reason: impl Into<String>) -> Refusal {
        Refusal::Precondition {
            reason: reason.into(),
        }
    }

    pub(crate) fn not_found(kind: &'static str, id: &str) -> Refusal {
        Refusal::NotFound {
            kind,
            id: id.to_owned(),
        }
    }

    /// A command without a part that its kind must have.
    pub(crate) fn missing(part: &'static str) -> Refusal {
        Refusal::Invalid {
            reason: format!("malformed command: {part} is missing"),
        }
    }
}

/// The Docker Engine has different texts for services and networks.
fn name_taken_prefix(kind: &str) -> String {
    match kind {
        "service" => "name conflicts with an existing object: service ".to_owned(),
        "network" => "network with name ".to_owned(),
        _ => format!("{kind} "),
    }
}

impl From<TokenRefusal> for Refusal {
    fn from(refusal: TokenRefusal) -> Refusal {
        let reason = refusal.to_string();
        match refusal {
            TokenRefusal::Reserved { .. } => Refusal::Exhausted { reason },
            _ => Refusal::Precondition { reason },
        }
    }
}

impl From<waxseal_secrets::ObjectError> for Refusal {
    fn from(error: waxseal_secrets::ObjectError) -> Refusal {
        match error {
            waxseal_secrets::ObjectError::OnlyLabels => Refusal::OnlyLabels,
            other => Refusal::invalid(other.to_string()),
        }
    }
}

impl From<waxseal_secrets::ReferenceError> for Refusal {
    fn from(error: waxseal_secrets::ReferenceError) -> Refusal {
        Refusal::invalid(error.to_string())
    }
}
