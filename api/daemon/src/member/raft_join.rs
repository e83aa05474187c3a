//! Tracks whether the cluster may depend on a manager whose join is unfinished.
//!
//! After a manager asks to become a voter, a lost response leaves it unable to tell whether it is
//! one. It must not discard its log until it finds out, so it records the request first.

use std::{fs::OpenOptions, io, os::unix::fs::OpenOptionsExt, sync::Arc, time::Duration};

use waxseal_agent::Withdrawal;
use waxseal_ca::LiveTls;
use waxseal_manager::JoinCluster;
use waxseal_raft_store::PRIVATE_FILE_MODE;

use crate::{
    context::DaemonContext, files::data_root::remove_durably, member::node_runtime::NodeRuntime,
};

/// An empty file in the state directory. It exists from just before the request to become a voter
/// until the running manager has had a response from the leader, or is demoted.
const VOTE_REQUESTED: &str = "vote-requested";
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

impl DaemonContext {
    pub(crate) fn has_vote_request(&self) -> bool {
        self.storage.root.swarm().join(VOTE_REQUESTED).exists()
    }

    pub(crate) fn forget_vote_request(&self) -> io::Result<()> {
        remove_durably(&self.storage.root.swarm(), VOTE_REQUESTED)
    }

    fn record_vote_request(&self) -> io::Result<()> {
        let leaving = self.raft_join.leaving.try_lock();
        if leaving.is_err() && !self.has_vote_request() {
            return Err(io::Error::other("the node is leaving the swarm"));
        }
        let swarm = self.storage.root.swarm();
        let mut options = OpenOptions::new();
        options
            .create(true)
            .truncate(true)
            .write(true)
            .mode(PRIVATE_FILE_MODE);
        options.open(swarm.join(VOTE_REQUESTED))?;
        self.config.disk.sync_dir(&swarm)
    }

    /// Asks the managers to undo this node's join. Returns true once they have removed the node.
    pub(crate) async fn withdraw_join(&self, tls: &LiveTls) -> bool {
        let Ok(file) = self.storage.node_file() else {
            return false;
        };
        Withdrawal::for_node(tls, file.other_managers(), &self.clock)
            .withdraw()
            .await
    }
}

impl NodeRuntime {
    pub(super) fn track_join(&self, join: &mut JoinCluster) {
        let context = Arc::clone(&self.context);
        *context.raft_join.tls.lock() = Arc::downgrade(&self.tls);
        join.record_vote_request = Arc::new(move || context.record_vote_request());
    }

    /// Removes the record of the request to become a voter once its outcome is certain.
    pub(super) async fn confirm_join(&self) {
        if !self.context.has_vote_request() {
            return;
        }
        let is_certain = match self.manager() {
            Some(manager) => {
                let read = tokio::time::timeout(CONFIRM_TIMEOUT, manager.linearize()).await;
                matches!(read, Ok(Ok(())))
            }
            None => !self.is_manager(),
        };
        if is_certain && let Err(error) = self.context.forget_vote_request() {
            tracing::debug!(%error, "failed to record that the join is complete; retrying");
        }
    }
}
