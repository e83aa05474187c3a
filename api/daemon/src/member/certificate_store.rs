//! Saves what the agent learns: its certificates, whom it trusts, and where the managers are.

use std::{io, net::IpAddr, sync::Arc};

use futures::future::BoxFuture;
use waxseal_agent::{IdentityError, IdentityStore, ManagerAddress};
use waxseal_ca::{Checkpoint, IssuerRules, NodeCredentials, Role, TrustBundle, TrustFloor};
use waxseal_cluster::chain_text;

use crate::{error::MemberError, member::node_runtime::NodeRuntime};

impl NodeRuntime {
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

impl IdentityStore for NodeRuntime {
    fn save_identity<'a>(
        &'a self,
        credentials: &'a Arc<NodeCredentials>,
        trust: &'a Arc<TrustBundle>,
    ) -> BoxFuture<'a, Result<(), IdentityError>> {
        Box::pin(async move {
            let has_log_keys = self.keys.lock().await.file().raft.is_some();
            let (action, saved) = match (credentials.identity().role, has_log_keys) {
                (Role::Manager, false) => {
                    ("become a manager", self.promote(credentials, trust).await)
                }
                (Role::Worker, true) => ("become a worker", self.demote(credentials, trust).await),
                (Role::Manager, true) | (Role::Worker, false) => (
                    "save the new certificate",
                    self.renew(credentials, trust).await,
                ),
            };
            saved.map_err(|error| error.for_agent(action))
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
