//! Places this host's Docker Engine where its node is.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use tokio::net::UnixStream;
use waxseal_api::ClusterError;
use waxseal_cluster::{
    objects::Node,
    plan::{PLUGIN_ENGINE, PLUGIN_TYPE},
};
use waxseal_engine::Membership;

use crate::{
    address::{check_data_path, local_addresses, manager::is_local, source_address},
    daemon::{Daemon, Shared, host_of},
    files::node_file::NodeFile,
    member::{
        address_change::{POLL_INTERVAL, Stable},
        local_manager::LocalManager,
    },
};

/// Timeout for an engine that leaves: its service tasks have 10 s to end.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(13);
/// Timeout for an engine that joins, which takes a second if the host is not busy.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between checks whether the managers know of it.
const KNOWN_INTERVAL: Duration = Duration::from_millis(50);

impl Shared {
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

impl Daemon {
    /// Has the engine run the containers of this node.
    pub(crate) fn give_engine(&self, node: &NodeFile) {
        let Some(gate) = &self.shared.gate else {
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
        let Some(gate) = &self.shared.gate else {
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
        if let Some(gate) = &self.shared.gate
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
        if let Some(gate) = &self.shared.gate {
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

/// Tells the gate when the host has another address.
pub(crate) struct EngineAddressFollower {
    pub(crate) local_manager: Arc<LocalManager>,
}

impl EngineAddressFollower {
    pub(crate) async fn run(self) {
        let shared = &self.local_manager.shared;
        let Some(gate) = &shared.gate else {
            return;
        };
        let mut seen = Stable::default();
        loop {
            let pause = tokio::time::sleep(POLL_INTERVAL);
            let stopped = &self.local_manager.stopped;
            if stopped.run_until_cancelled(pause).await.is_none() {
                return;
            }
            let file = shared.node_file().ok();
            let now = file.as_ref().and_then(engine_address);
            if let Some(address) = seen.observe(now) {
                gate.change_address(address);
            }
        }
    }
}

/// The address that the engine listens on, which this host must have: the advertised one, else that from
/// which it reaches the managers. A worker's advertised address is that of its join, and may be gone.
fn engine_address(node: &NodeFile) -> Option<IpAddr> {
    let advertised = host_of(&node.advertise_addr).parse().ok();
    advertised
        .filter(|address| is_local(&SocketAddr::new(*address, 0)))
        .or_else(|| source_address(&node.remotes()))
        .or(advertised)
        .map(|address| address.to_canonical())
}
