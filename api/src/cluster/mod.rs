//! The interface between the API and the cluster.

pub(crate) mod dry_run;
mod error;
mod node;
mod registry;
mod store;
mod takeover;

use std::sync::Arc;

pub use self::{error::ClusterError, node::*, registry::*, store::*, takeover::*};

/// The cluster as the API sees it. The parts are trait objects, so that the routes are compiled
/// once, in this crate.
pub struct Cluster {
    /// The replicated state.
    pub store: Arc<dyn Store>,
    /// The node that serves the API.
    pub node: Arc<dyn NodeControl>,
    /// The client for image registries.
    pub registry: Arc<dyn Registry>,
    /// Moves a swarm from Docker's managers to Waxseal, and back.
    pub takeover: Arc<dyn Takeover>,
}

impl<C: Store + NodeControl + Registry + Takeover + 'static> From<Arc<C>> for Cluster {
    fn from(cluster: Arc<C>) -> Cluster {
        Cluster {
            store: cluster.clone(),
            node: cluster.clone(),
            registry: cluster.clone(),
            takeover: cluster,
        }
    }
}
