//! The node's data directory, and the files in it that record its membership.

use std::{path::PathBuf, sync::Arc};

use parking_lot::Mutex;
use waxseal_raft_store::Disk;

use crate::{
    error::MemberError,
    files::{
        data_root::{DataRoot, NODE_FILE},
        node_file::{NodeFile, NodeFileError, Phase},
    },
};

pub(crate) struct NodeStorage {
    pub(crate) root: DataRoot,
    pub(crate) disk: Arc<dyn Disk>,
    /// Locked while updating `node.pb`, because both the agent and state transitions write it.
    /// Stores the last known contents, so that the file can be restored if it is deleted.
    node_file: Mutex<Option<NodeFile>>,
}

impl NodeStorage {
    pub(crate) fn new(root: DataRoot, disk: Arc<dyn Disk>) -> NodeStorage {
        NodeStorage {
            root,
            disk,
            node_file: Mutex::default(),
        }
    }

    pub(crate) fn node_file_path(&self) -> PathBuf {
        self.root.swarm().join(NODE_FILE)
    }

    /// Replaces `node.pb`.
    pub(crate) fn write_node_file(&self, file: &NodeFile) -> Result<(), NodeFileError> {
        let mut known = self.node_file.lock();
        file.write(&*self.disk, &self.node_file_path())?;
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
                file.write(&*self.disk, &path).map(|()| true)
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
        file.write(&*self.disk, &path)?;
        *known = Some(file);
        Ok(())
    }
}

fn is_complete(file: &NodeFile) -> bool {
    file.phase() != Phase::Incomplete
}
