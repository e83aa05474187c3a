//! Keeps this host's Docker Engine on an address that the host has.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use crate::{
    address::{host_of, manager::is_local, source_address},
    files::node_file::NodeFile,
    member::{
        address_change::{POLL_INTERVAL, Stable},
        local_manager::LocalManager,
    },
};

/// Tells the gate when the host has another address.
pub(super) async fn follow_engine_address(local_manager: Arc<LocalManager>) {
    let context = &local_manager.context;
    let Some(gate) = &context.gate else {
        return;
    };
    let mut seen = Stable::default();
    while local_manager.pause(POLL_INTERVAL).await {
        let file = context.node_file().ok();
        let now = file.as_ref().and_then(engine_address);
        if let Some(address) = seen.observe(now) {
            gate.change_address(address);
        }
    }
}

/// The address that the engine listens on, which this host must have: the advertised one, else that from
/// which it reaches the managers. A worker's advertised address is that of its join, and may be gone.
pub(crate) fn engine_address(node: &NodeFile) -> Option<IpAddr> {
    let advertised = host_of(&node.advertise_addr).parse().ok();
    advertised
        .filter(|address| is_local(&SocketAddr::new(*address, 0)))
        .or_else(|| source_address(&node.remotes()))
        .or(advertised)
        .map(|address| address.to_canonical())
}
