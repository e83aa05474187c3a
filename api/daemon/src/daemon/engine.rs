//! Places this host's Docker Engine where its node is.

use std::time::Duration;

use tokio::net::UnixStream;
use waxseal_cluster::{
    objects::Node,
    plan::{PLUGIN_ENGINE, PLUGIN_TYPE},
};
use waxseal_engine::Membership;

use crate::{daemon::Daemon, files::node_file::NodeFile, member::engine::engine_address};

/// Timeout for an engine that leaves: its service tasks have 10 s to end.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(13);
/// Timeout for an engine that joins, which takes a second if the host is not busy.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between checks whether the managers know of it.
const KNOWN_INTERVAL: Duration = Duration::from_millis(50);

impl Daemon {
    /// Has the engine run the containers of this node.
    pub(crate) fn give_engine(&self, node: &NodeFile) {
        let Some(gate) = &self.context.gate else {
            return;
        };
        match engine_address(node) {
            Some(address) => gate.set_membership(Some(Membership {
                node_id: node.node_id.clone(),
                address,
            })),
            None => tracing::warn!(
                address = %node.advertise_addr,
                "the Docker Engine of this host joins no cluster, as this node's address is no IP address"
            ),
        }
    }

    /// Waits until the engine runs the containers of a new member, so that services can follow at once
    /// on `docker swarm init` and `join`. An engine that is off is not waited for.
    pub(crate) async fn engine_joined(&self) {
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
            tracing::warn!("the Docker Engine of this host has not joined yet; it still does");
        }
    }

    /// Waits until the engine has left with its node, so that nothing of the cluster is left when
    /// `docker swarm leave` ends.
    pub(crate) async fn engine_left(&self) {
        if let Some(gate) = &self.context.gate
            && tokio::time::timeout(LEAVE_TIMEOUT, gate.left())
                .await
                .is_err()
        {
            tracing::warn!(
                "the Docker Engine of this host has not left its swarm yet; it still does"
            );
        }
    }

    /// Has the engine leave, as this host is in no cluster.
    pub(crate) fn release_engine(&self) {
        if let Some(gate) = &self.context.gate {
            gate.set_membership(None);
        }
    }
}

/// Returns true if the managers know that an engine runs containers there.
fn has_engine(node: &Node) -> bool {
    let description = node.description.as_ref();
    let engine = description.and_then(|description| description.engine.as_ref());
    let mut plugins = engine.into_iter().flat_map(|engine| &engine.plugins);
    plugins.any(|plugin| plugin.r#type == PLUGIN_TYPE && plugin.name == PLUGIN_ENGINE)
}
