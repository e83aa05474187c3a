//! Promotes or demotes the local node when it gets a certificate with another role.

use std::sync::Arc;

use waxseal_ca::{NodeCredentials, TrustBundle};
use waxseal_cluster::chain_text;

use crate::{
    error::MemberError,
    files::{keys::new_raft_keys, node_file::Phase},
    member::node_runtime::NodeRuntime,
    unlock_methods::cluster_key::fetch_unlock_key,
};

impl NodeRuntime {
    /// Promotes this worker. With autolock, the manager's files are never written unencrypted.
    pub(super) async fn promote(
        &self,
        credentials: &Arc<NodeCredentials>,
        trust: &Arc<TrustBundle>,
    ) -> Result<(), MemberError> {
        let file = self.context.storage.node_file()?;
        let remotes = file.remotes();
        // 1. Do everything that can fail before changing the node's role.
        self.promote_addresses().await?;
        let unlock = fetch_unlock_key(&remotes, &self.tls, trust, credentials).await?;
        let raft = new_raft_keys()?;
        // 2. Remove the files of an earlier membership.
        self.context.storage.clear_raft_dir()?;
        // 3. Record the pending Raft join. The node remains a worker until the key file has Raft
        //    keys.
        self.context.storage.change_node_file(|file| {
            file.phase = Phase::JoiningRaft.into();
            file.manager = true;
            file.renewal_due = false;
        })?;
        // 4. Write all keys atomically.
        let mut keys = self.keys.lock().await;
        keys.save_trust(trust.pem())?;
        keys.become_manager(credentials.chain_pem(), credentials.key(), raft, unlock)?;
        self.context.storage.record_role(true);
        Ok(())
    }

    /// Demotes this manager: stops it, removes the Raft keys from the key file, and then removes
    /// the log, which can no longer be decrypted.
    pub(super) async fn demote(
        &self,
        credentials: &NodeCredentials,
        trust: &TrustBundle,
    ) -> Result<(), MemberError> {
        // 1. Stop the manager so that nothing uses the Raft keys.
        let _turn = self.keep_stopped().await;
        {
            // 2. Rewrite the key file.
            let mut keys = self.keys.lock().await;
            keys.save_trust(trust.pem())?;
            keys.become_worker(credentials.chain_pem(), credentials.key())?;
        }
        // 3. Remove the log. The next start completes an interrupted removal.
        if let Err(error) = self.context.storage.clear_raft_dir() {
            let error = chain_text(&error);
            tracing::warn!(%error, "failed to remove the demoted manager's Raft log; it will be removed at the next \
                 start");
        }
        self.context.storage.change_node_file(|file| {
            file.phase = Phase::Member.into();
            file.manager = false;
            file.renewal_due = false;
        })?;
        self.context.storage.record_role(false);
        Ok(())
    }

    /// Removes the log of an earlier membership, whose keys no longer exist.
    pub(super) async fn clear_former_log(&self) -> Result<(), MemberError> {
        match self.keys.lock().await.file().raft {
            Some(_) => Ok(()),
            None => self.context.storage.clear_raft_dir(),
        }
    }
}
