//! The configuration, files, and executors that all parts of the daemon use.

use std::{
    path::PathBuf,
    sync::{Arc, Weak},
};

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
    error::MemberError,
    files::{
        data_root::{DataRoot, NODE_FILE},
        node_file::{NodeFile, NodeFileError, Phase},
    },
    unlock::{UnlockMethodStates, history::UnlockHistory},
};

/// Number of changes that a slow subscriber can fall behind before it gets a lag error.
const CHANGE_BACKLOG: usize = 4096;

pub(crate) struct DaemonContext {
    pub(crate) config: DaemonConfig,
    pub(crate) root: DataRoot,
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
    /// Held while updating `node.pb`, because both the agent and state transitions write it.
    /// Stores the last known contents, so that the file can be restored if it is deleted.
    node_file: Mutex<Option<NodeFile>>,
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
            config,
            root,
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
            node_file: Mutex::default(),
        })
    }

    pub(crate) fn node_file_path(&self) -> PathBuf {
        self.root.swarm().join(NODE_FILE)
    }

    /// Replaces `node.pb`.
    pub(crate) fn write_node_file(&self, file: &NodeFile) -> Result<(), NodeFileError> {
        let mut known = self.node_file.lock();
        file.write(&*self.config.disk, &self.node_file_path())?;
        *known = Some(file.clone());
        Ok(())
    }

    /// Reads `node.pb`, which must exist, and keeps a copy for [`Self::restore_node_file`].
    pub(crate) fn remember_node_file(&self) -> Result<NodeFile, NodeFileError> {
        let mut known = self.node_file.lock();
        Ok(known.insert(self.node_file()?).clone())
    }

    /// Returns true if an init or join has written all of its files and the node hasn't left.
    pub(crate) fn has_complete_files(&self) -> bool {
        self.node_file.lock().as_ref().is_some_and(is_complete)
    }

    /// Restores `node.pb` if it was deleted. Returns true if the file was restored.
    pub(crate) fn restore_node_file(&self) -> Result<bool, NodeFileError> {
        let mut known = self.node_file.lock();
        let path = self.node_file_path();
        match (NodeFile::read(&path)?, &*known) {
            // Restoring `Phase::Incomplete` would make the next start remove all files.
            (None, Some(file)) if is_complete(file) => {
                file.write(&*self.config.disk, &path).map(|()| true)
            }
            (None, _) => Ok(false),
            (found, _) => {
                *known = found;
                Ok(false)
            }
        }
    }

    /// Reads `node.pb`, which must exist.
    pub(crate) fn node_file(&self) -> Result<NodeFile, NodeFileError> {
        let path = self.node_file_path();
        let gone = |path| NodeFileError::Io {
            path,
            source: std::io::ErrorKind::NotFound.into(),
        };
        NodeFile::read(&path)?.ok_or_else(|| gone(path))
    }

    /// Records that this node is a member, so that a later start can detect missing files.
    pub(crate) fn record_role(&self, is_manager: bool) {
        if let Err(error) = self.root.record_role(Some(is_manager)) {
            tracing::warn!(%error, "failed to record this node's membership, so a later start can't detect missing \
                 files");
        }
    }

    pub(crate) fn raft_dir(&self) -> PathBuf {
        self.root.swarm().join("raft")
    }

    pub(crate) fn clear_raft_dir(&self) -> Result<(), MemberError> {
        let path = self.raft_dir();
        match std::fs::remove_dir_all(&path) {
            Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
                Err(MemberError::FormerLog { path, source })
            }
            _ => Ok(()),
        }
    }

    /// Updates `node.pb`. If the file is missing, updates only the copy that it is restored from.
    pub(crate) fn change_node_file(
        &self,
        change: impl FnOnce(&mut NodeFile),
    ) -> Result<(), NodeFileError> {
        let mut known = self.node_file.lock();
        let path = self.node_file_path();
        let Some(mut file) = NodeFile::read(&path)? else {
            if let Some(file) = &mut *known {
                change(file);
            }
            return Ok(());
        };
        change(&mut file);
        file.write(&*self.config.disk, &path)?;
        *known = Some(file);
        Ok(())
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

fn is_complete(file: &NodeFile) -> bool {
    file.phase() != Phase::Incomplete
}
