//! Binds a rejoining node's proof of identity to its TLS connection.

use rustls::{ConnectionCommon, ProtocolVersion};
use waxseal_ca::node::reclaim::{ChannelBinding, RECLAIM_EXPORTER_LABEL};

/// Returns the exporter value (RFC 8446 §7.5), which is the same at both ends and unique to the
/// connection. Returns `None` before TLS 1.3, where two connections can share a value (RFC 7627).
pub(crate) fn channel_binding<Data>(connection: &ConnectionCommon<Data>) -> Option<ChannelBinding> {
    if connection.protocol_version() != Some(ProtocolVersion::TLSv1_3) {
        return None;
    }
    let exported =
        connection.export_keying_material([0u8; 32], RECLAIM_EXPORTER_LABEL, None::<&[u8]>);
    exported.ok().map(ChannelBinding::from_bytes)
}
