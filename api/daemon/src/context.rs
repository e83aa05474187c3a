//! The configuration, files, and executors that all parts of the daemon use.

use std::{path::PathBuf, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::broadcast;
use waxseal_agent::{Executor, HostFacts};
use waxseal_api::{ClusterError, DaemonInfo};
use waxseal_ca::Clock;
use waxseal_cluster::ChangeRecord;
use waxseal_engine::Gate;

use crate::{
    address::{check_data_path, local_addresses},
    config::DaemonConfig,
    error::MemberError,
    files::{
        data_root::{DataRoot, NODE_FILE},
        node_file::{NodeFile, NodeFileError},
    },
    unlock::{WayStates, history::UnlockHistory},
};

/// Changes that a slow subscriber may be behind before it gets an error for those that it missed.
const CHANGE_BACKLOG: usize = 4096;

/// State that the daemon's parts share.
pub(crate) struct DaemonContext {
    pub(crate) config: DaemonConfig,
    pub(crate) root: DataRoot,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) changes: broadcast::Sender<ChangeRecord>,
    pub(crate) executor: Arc<dyn Executor>,
    /// The gate to this host's Docker Engine, if the daemon has one.
    pub(crate) gate: Option<Arc<Gate>>,
    pub(crate) facts: HostFacts,
    pub(crate) info: DaemonInfo,
    /// The state of the ways to unlock this node's manager without a human.
    pub(crate) unlock_ways: WayStates,
    pub(crate) unlocks: UnlockHistory,
    /// Held while `node.pb` is read and replaced, as both the agent and the transitions write it.
    node_file: Mutex<()>,
}

impl DaemonContext {
    pub(crate) fn new(
        config: DaemonConfig,
        root: DataRoot,
        clock: Arc<dyn Clock>,
        executor: Arc<dyn Executor>,
        gate: Option<Arc<Gate>>,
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
            facts,
            info,
            unlock_ways: WayStates::default(),
            unlocks,
            node_file: Mutex::default(),
        })
    }

    pub(crate) fn node_file_path(&self) -> PathBuf {
        self.root.swarm().join(NODE_FILE)
    }

    /// Replaces `node.pb`.
    pub(crate) fn write_node_file(&self, file: &NodeFile) -> Result<(), NodeFileError> {
        let _held = self.node_file.lock();
        file.write(&*self.config.disk, &self.node_file_path())
    }

    /// Reads `node.pb` of a member.
    pub(crate) fn node_file(&self) -> Result<NodeFile, NodeFileError> {
        let path = self.node_file_path();
        let gone = |path| NodeFileError::Io {
            path,
            source: std::io::ErrorKind::NotFound.into(),
        };
        NodeFile::read(&path)?.ok_or_else(|| gone(path))
    }

    /// Records that this node is a member, so that a later start notices if its files are missing.
    pub(crate) fn note_member(&self, is_manager: bool) {
        if let Err(error) = self.root.note_member(Some(is_manager)) {
            tracing::warn!(%error, "this node's membership is not on record, so a later start cannot notice that its files are missing");
        }
    }

    /// Directory of a manager's log.
    pub(crate) fn raft_dir(&self) -> PathBuf {
        self.root.swarm().join("raft")
    }

    /// Removes a manager's log.
    pub(crate) fn clear_raft_dir(&self) -> Result<(), MemberError> {
        let path = self.raft_dir();
        match std::fs::remove_dir_all(&path) {
            Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
                Err(MemberError::FormerLog { path, source })
            }
            _ => Ok(()),
        }
    }

    /// Changes `node.pb`, if there is one.
    pub(crate) fn change_node_file(
        &self,
        change: impl FnOnce(&mut NodeFile),
    ) -> Result<(), NodeFileError> {
        let _held = self.node_file.lock();
        let path = self.node_file_path();
        let Some(mut file) = NodeFile::read(&path)? else {
            return Ok(());
        };
        change(&mut file);
        file.write(&*self.config.disk, &path)
    }

    /// Takes the address of the data path that an init or join asks for; an empty one is the
    /// advertised one. The engine gets it when it joins.
    ///
    /// # Errors
    /// [`ClusterError::NotImplemented`] without an engine, and if it is no address or interface.
    pub(crate) fn take_data_path(&self, asked: &str) -> Result<(), ClusterError> {
        if !asked.is_empty() {
            if self.gate.is_none() {
                return Err(ClusterError::NotImplemented(
                    "--data-path-addr (DataPathAddr) is for the traffic of containers, and this node has no \
                     Docker Engine to run them: run `waxseal engine attach`, or leave the address out"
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
