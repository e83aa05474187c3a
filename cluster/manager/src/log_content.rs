//! Reads a manager's log while the manager isn't running. Used to restore a node's lost files.

use std::{path::PathBuf, sync::Arc};

use futures::future::BoxFuture;
use parking_lot::RwLock;
use waxseal_autolock::{Owner, keys::DekRing};
use waxseal_ca::LiveTls;
use waxseal_cluster::{PayloadCipher, State};
use waxseal_raft::{StateMachine, offline};
use waxseal_raft_store::{Disk, Member, StoreError, StoreOptions};

use crate::{
    ca::{OwnCertificate, OwnNode, certify_temporarily},
    change_feed::ChangeFeed,
    error::StartError,
    page_cipher::PageCipher,
    replica::state_machine::ClusterMachine,
};

/// The state and Raft membership that result from replaying a log.
pub struct LogContent {
    owner: Owner,
    state: Arc<RwLock<State>>,
    /// Node ID and address of each voter.
    voters: Vec<(String, String)>,
    is_voter: bool,
}

impl LogContent {
    /// Replays the committed entries in `dir`, or all entries if this manager is the only voter.
    /// All files are closed before this returns.
    ///
    /// # Errors
    /// Returns [`StartError`] in the same cases as starting a manager.
    pub fn read(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        owner: Owner,
        deks: DekRing,
        feature_level: u32,
    ) -> BoxFuture<'static, Result<LogContent, StartError>> {
        Box::pin(async move {
            let cipher: Arc<dyn PayloadCipher> = Arc::new(PageCipher::new()?);
            let options = StoreOptions {
                disk,
                ..StoreOptions::new(&dir, owner.clone(), deks)
            };
            // Replayed changes are not published.
            let changes = ChangeFeed::new(1);
            let opening = move || {
                let opened = waxseal_raft_store::open(options)?;
                let cluster =
                    ClusterMachine::open(&opened.snapshots, cipher, changes, feature_level)?;
                Ok::<_, StartError>((opened, cluster))
            };
            let (opened, cluster) = tokio::task::spawn_blocking(opening)
                .await
                .map_err(|_| StoreError::Stopped)??;
            let (state, monitor) = (Arc::clone(&cluster.state), cluster.monitor.clone());
            let machine = StateMachine::new(
                Box::new(cluster),
                opened.log.clone(),
                opened.snapshots,
                monitor,
            );
            let replayed = offline::replay(owner.raft_id, machine).await;
            let closed = opened.log.close().await;
            let voters = replayed?;
            closed?;
            let is_voter = voters.iter().any(|(raft_id, _)| *raft_id == owner.raft_id);
            let voters = voters
                .into_iter()
                .map(|(_, Member { node_id, addr })| (node_id, addr));
            Ok(LogContent {
                state,
                voters: voters.collect(),
                is_voter,
                owner,
            })
        })
    }

    fn state<R>(&self, read: impl FnOnce(&State) -> R) -> R {
        read(&self.state.read())
    }

    /// Returns true if this manager is a voter in its own log.
    pub fn is_voter(&self) -> bool {
        self.is_voter
    }

    /// Returns the node ID and address of each voter.
    pub fn voters(&self) -> &[(String, String)] {
        &self.voters
    }

    /// Returns the cluster's incarnation, or `None` if there is no cluster.
    pub fn incarnation(&self) -> Option<u64> {
        self.state(|state| Some(state.cluster()?.incarnation))
    }

    /// Returns the cluster's root certificates in PEM.
    pub fn root_pem(&self) -> Option<Vec<u8>> {
        self.state(|state| Some(state.cluster()?.trusted_roots()))
    }

    /// Returns this node's latest recorded certificate and its intermediates in PEM.
    pub fn chain_pem(&self) -> Option<Vec<u8>> {
        self.state(|state| {
            let node = state.node(&self.owner.node_id)?;
            Some(node.certificate.as_ref()?.certificate.clone())
        })
    }

    /// See [`crate::Manager::certify_temporarily`].
    ///
    /// # Errors
    /// Fails in the same cases as that method.
    pub fn certify_temporarily(
        &self,
        tls: &Arc<LiveTls>,
        csr_pem: &[u8],
    ) -> Option<Result<OwnCertificate, tonic::Status>> {
        let own = OwnNode {
            cluster_id: &self.owner.cluster_id,
            node_id: &self.owner.node_id,
        };
        self.state(|state| certify_temporarily(state, own, tls, csr_pem))
    }
}
