//! Entry points for the fuzz targets in `tests/fuzz`. They are not part of this crate's API.

use std::net::SocketAddrV4;

use crate::{record::GateRecord, services::local_peer::find_uid};

/// Reads the gate's record, and encodes it again.
pub fn record(bytes: &[u8]) -> Option<Vec<u8>> {
    Some(GateRecord::decode_checked(bytes).ok()?.encode_checked())
}

/// Returns the user of a connection in the kernel's socket table.
pub fn socket_uid(table: &[u8], client: SocketAddrV4, server: SocketAddrV4) -> Option<u32> {
    find_uid(table, client, server)
}
