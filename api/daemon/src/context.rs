//! The configuration, files, and executors that all parts of the daemon use.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::{sync::broadcast, time::Instant};
use waxseal_agent::{Executor, HostFacts, TaskIdentities};
use waxseal_api::{ClusterError, DaemonInfo};
use waxseal_ca::{Clock, LiveTls};
use waxseal_cluster::ChangeRecord;
use waxseal_engine::Gate;

use crate::{
    address::{check_data_path, local_addresses},
    config::DaemonConfig,
    files::data_root::DataRoot,
    storage::NodeStorage,
    unlock::{UnlockMethodStates, history::UnlockHistory},
};

/// Number of changes that a slow subscriber can fall behind before it gets a lag error.
const CHANGE_BACKLOG: usize = 4096;

pub(crate) struct DaemonContext {
    pub(crate) config: DaemonConfig,
    pub(crate) storage: NodeStorage,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) changes: broadcast::Sender<ChangeRecord>,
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
        let (changes, _) = broadcast::channel(CHANGE_BACKLOG);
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
        })
    }

    /// Stores the data path address from an init or join request, which the engine receives when it
    /// joins. An empty address means the advertised address.
    ///
    /// # Errors
    /// Returns [`ClusterError::NotImplemented`] if there is no engine. Also fails if the value is
    /// not an address or interface.
    pub(crate) fn take_data_path(&self, asked: &str) -> Result<(), ClusterError> {
        if !asked.is_empty() {
            if self.gate.is_none() {
                return Err(ClusterError::NotImplemented(
                    "--data-path-addr (DataPathAddr) applies to container traffic, but this node \
                     has no Docker Engine: run `waxseal engine attach`, or omit the address"
                        .to_owned(),
                ));
            }
            check_data_path(asked, &local_addresses()?)?;
        }
        if let Some(gate) = &self.gate {
            gate.set_data_path(asked);
        }
        Ok(())
    }
}
