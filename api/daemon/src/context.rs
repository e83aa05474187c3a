//! The configuration, files, and executors that all parts of the daemon use.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::time::Instant;
use waxseal_agent::{Executor, HostFacts, TaskIdentities};
use waxseal_api::DaemonInfo;
use waxseal_ca::{Clock, LiveTls};
use waxseal_engine::Gate;
use waxseal_manager::ChangeFeed;

use crate::{
    address::{AddressError, Addresses, Host, OlderEngine},
    config::DaemonConfig,
    files::{data_root::DataRoot, node_file::NodeFile},
    storage::NodeStorage,
    unlock_methods::{UnlockMethodStates, history::UnlockHistory},
};

/// Number of changes that a slow subscriber can fall behind before it gets a lag error.
const CHANGE_BACKLOG: usize = 4096;

pub(crate) struct DaemonContext {
    pub(crate) config: DaemonConfig,
    pub(crate) storage: NodeStorage,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) changes: ChangeFeed,
    pub(crate) executor: Arc<dyn Executor>,
    /// The local manager that this host's Docker Engine connects to, if an engine is configured.
    pub(crate) gate: Option<Arc<Gate>>,
    /// The certificates and tokens of this node's tasks, which are served even while it's locked.
    pub(crate) identities: Arc<TaskIdentities>,
    pub(crate) facts: HostFacts,
    pub(crate) info: DaemonInfo,
    /// Status of each automatic unlock method.
    pub(crate) unlock_methods: UnlockMethodStates,
    pub(crate) unlocks: UnlockHistory,
    pub(crate) raft_join: RaftJoin,
    /// The reason why the metrics address can't be bound.
    pub(crate) metrics_error: Mutex<Option<String>>,
    /// The reason why the user API's address can't be bound.
    pub(crate) user_api_error: Mutex<Option<String>>,
}

/// The state that a manager's join shares with `swarm leave`.
#[derive(Default)]
pub(crate) struct RaftJoin {
    /// Held while the node leaves, which blocks its first request to become a voter. Stores the
    /// time when leaving was last rejected to protect the quorum.
    pub(crate) leaving: tokio::sync::Mutex<Option<Instant>>,
    /// The identity of the joining manager.
    pub(crate) tls: Mutex<Weak<LiveTls>>,
}

impl DaemonContext {
    pub(crate) fn new(
        config: DaemonConfig,
        root: DataRoot,
        clock: Arc<dyn Clock>,
        (executor, gate): (Arc<dyn Executor>, Option<Arc<Gate>>),
        identities: Arc<TaskIdentities>,
        facts: HostFacts,
        info: DaemonInfo,
    ) -> Arc<DaemonContext> {
        let changes = ChangeFeed::new(CHANGE_BACKLOG);
        let unlocks = UnlockHistory::read(root.path());
        Arc::new(DaemonContext {
            storage: NodeStorage::new(root, Arc::clone(&config.disk)),
            config,
            clock,
            changes,
            executor,
            gate,
            identities,
            facts,
            info,
            unlock_methods: UnlockMethodStates::default(),
            unlocks,
            raft_join: RaftJoin::default(),
            metrics_error: Mutex::default(),
            user_api_error: Mutex::default(),
        })
    }

    /// Reads this host's addresses. `managers` has the addresses of the other managers.
    pub(crate) fn host(&self, managers: &[String]) -> Result<Host, AddressError> {
        let default_advertise = self.config.default_advertise_addr.as_deref();
        Host::read(default_advertise, self.gate.is_some(), managers)
    }

    /// Returns the addresses in `file`, as they apply to `host`.
    pub(crate) fn addresses(&self, file: &NodeFile, host: &Host) -> Addresses {
        let engine = self.gate.as_ref().map(|gate| OlderEngine {
            joined: gate.joined_addresses(),
            data_path: gate.stored_data_path(),
        });
        Addresses::load(file, &engine.unwrap_or_default(), host)
    }
}
