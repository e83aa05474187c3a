//! Updates the address of this host's Docker Engine when the host's address changes.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use crate::{
    address::{host_of, manager::is_local, source_address},
    files::node_file::NodeFile,
    member::{
        address_change::{AddressDebouncer, POLL_INTERVAL},
        local_manager::LocalManager,
    },
};

/// Notifies the gate when the host's address changes.
pub(super) async fn follow_engine_address(local_manager: Arc<LocalManager>) {
    let context = &local_manager.context;
    let Some(gate) = &context.gate else {
        return;
    };
    let mut seen = AddressDebouncer::default();
    while local_manager.pause(POLL_INTERVAL).await {
        let file = context.storage.node_file().ok();
        let now = file.as_ref().and_then(engine_address);
        if let Some(address) = seen.observe(now) {
            gate.change_address(address);
        }
    }
}

/// Returns the local address for the engine to listen on: the advertised address, or else the
/// source address for reaching the managers. A worker records its advertised address only when it
/// joins, so the host may no longer have that address.
pub(crate) fn engine_address(node: &NodeFile) -> Option<IpAddr> {
    let advertised = host_of(&node.advertise_addr).parse().ok();
    advertised
        .filter(|address| is_local(&SocketAddr::new(*address, 0)))
        .or_else(|| source_address(&node.remotes()))
        .or_else(|| source_address(std::slice::from_ref(&node.advertise_addr)))
        .or(advertised)
        .map(|address| address.to_canonical())
}
