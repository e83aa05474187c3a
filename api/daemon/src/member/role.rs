//! Handles role changes. The agent saves each new certificate through this module, and the
//! certificate's role becomes the node's role.

use std::{io, net::IpAddr, sync::Arc};

use futures::future::BoxFuture;
use waxseal_agent::{IdentityStore, ManagerAddress};
use waxseal_ca::{Checkpoint, IssuerRules, NodeCredentials, Role, TrustBundle, TrustFloor};
use waxseal_cluster::chain_text;

use crate::{
    error::MemberError,
    files::{keys::new_raft_keys, node_file::Phase},
    member::local_manager::LocalManager,
    unlock::cluster_key::fetch_unlock_key,
};

impl LocalManager {
    /// Promotes this worker. With autolock, the manager's files are never written unencrypted.
    async fn promote(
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
    async fn demote(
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

    /// Saves a renewed certificate for the current role.
    async fn renew(
        &self,
        credentials: &NodeCredentials,
        trust: &TrustBundle,
    ) -> Result<(), MemberError> {
        let mut keys = self.keys.lock().await;
        keys.save_trust(trust.pem())?;
        keys.save_identity(credentials.chain_pem(), credentials.key())?;
        let storage = &self.context.storage;
        storage.change_node_file(|file| file.renewal_due = false)?;
        Ok(())
    }
}

impl IdentityStore for LocalManager {
    fn save_identity<'a>(
        &'a self,
        credentials: &'a Arc<NodeCredentials>,
        trust: &'a Arc<TrustBundle>,
    ) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let has_log_keys = self.keys.lock().await.file().raft.is_some();
            let saved = match (credentials.identity().role, has_log_keys) {
                (Role::Manager, false) => self.promote(credentials, trust).await,
                (Role::Worker, true) => self.demote(credentials, trust).await,
                (Role::Manager, true) | (Role::Worker, false) => {
                    self.renew(credentials, trust).await
                }
            };
            saved.map_err(|error| io::Error::other(chain_text(&error)))
        })
    }

    fn save_trust<'a>(&'a self, trust: &'a TrustBundle) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let keys = self.keys.lock().await;
            keys.save_trust(trust.pem()).map_err(io::Error::other)
        })
    }

    fn save_issuers<'a>(
        &'a self,
        rules: &'a IssuerRules,
        trust: &'a TrustBundle,
    ) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let keys = self.keys.lock().await;
            keys.save_issuers(rules, trust).map_err(io::Error::other)
        })
    }

    fn save_checkpoint<'a>(&'a self, checkpoint: &'a Checkpoint) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let keys = self.keys.lock().await;
            keys.save_checkpoint(checkpoint).map_err(io::Error::other)
        })
    }

    fn save_floor<'a>(&'a self, floor: &'a TrustFloor) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let keys = self.keys.lock().await;
            keys.save_floor(floor).map_err(io::Error::other)
        })
    }

    fn save_engine_addresses(
        &self,
        advertise: IpAddr,
        data_path: Option<IpAddr>,
    ) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let adopted = self.adopt_addresses(advertise, data_path).await;
            adopted.map_err(|error| io::Error::other(chain_text(&error)))
        })
    }

    fn save_managers<'a>(
        &'a self,
        managers: &'a [ManagerAddress],
    ) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let managers = managers.iter().map(Into::into).collect();
            let storage = &self.context.storage;
            storage
                .change_node_file(|file| file.managers = managers)
                .map_err(io::Error::other)
        })
    }
}
