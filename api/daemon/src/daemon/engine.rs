//! Keeps this host's Docker Engine in the same cluster as its node.

use std::time::Duration;

use tokio::net::UnixStream;
use waxseal_cluster::{
    objects::Node,
    plan::{PLUGIN_ENGINE, PLUGIN_TYPE},
};
use waxseal_engine::Membership;

use crate::{daemon::Daemon, member::Member};

/// Timeout for the engine to leave. Its service tasks get 10 s to stop.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(13);
/// Timeout for the engine to join, which takes about a second on an idle host.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Polling interval while waiting for the managers to learn about the engine.
const KNOWN_INTERVAL: Duration = Duration::from_millis(50);

impl Daemon {
    /// Assigns the engine to run this node's containers.
    pub(crate) fn assign_engine(&self, member: &Member) {
        if let Some(gate) = &self.context.gate {
            gate.set_membership(Some(Membership {
                node_id: member.node_file.node_id.clone(),
                addresses: member.node_runtime.addresses.get().engine(),
            }));
        }
    }

    /// Waits until the engine can run a new member's containers, so that services can be created
    /// right after `docker swarm init` or `join`. Doesn't wait for an engine that isn't running.
    pub(crate) async fn wait_for_engine_join(&self) {
        let Some(gate) = &self.context.gate else {
            return;
        };
        let node_id = self.view().node_id.clone();
        let joined = async {
            if UnixStream::connect(gate.socket()).await.is_err() || !gate.joined().await {
                return;
            }
            while let Ok(manager) = self.manager()
                && !manager.read(|state| state.node(&node_id).is_some_and(|node| has_engine(node)))
            {
                tokio::time::sleep(KNOWN_INTERVAL).await;
            }
        };
        if tokio::time::timeout(JOIN_TIMEOUT, joined).await.is_err() {
            tracing::warn!(
                "this host's Docker Engine hasn't joined yet; the join continues in the background"
            );
        }
    }

    /// Waits until the engine has also left, so that nothing from the cluster remains when `docker
    /// swarm leave` returns.
    pub(crate) async fn wait_for_engine_leave(&self) {
        if let Some(gate) = &self.context.gate
            && tokio::time::timeout(LEAVE_TIMEOUT, gate.left())
                .await
                .is_err()
        {
            tracing::warn!(
                "this host's Docker Engine hasn't finished leaving its swarm; it will finish in \
                 the background"
            );
        }
    }

    /// Makes the engine leave, because this host is not part of a cluster.
    pub(crate) fn release_engine(&self) {
        if let Some(gate) = &self.context.gate {
            gate.set_membership(None);
        }
    }
}

/// Returns true if the node's description reports an engine that runs containers.
fn has_engine(node: &Node) -> bool {
    let mut plugins = node.description().engine().plugins.iter();
    plugins.any(|plugin| plugin.r#type == PLUGIN_TYPE && plugin.name == PLUGIN_ENGINE)
}
