//! Socket code that the server and the Docker Engine client share: Unix streams, upgrades, and
//! tunnels.

pub(crate) mod raw_response;
pub(crate) mod splice;
pub(crate) mod tunnel;
pub(crate) mod unix;
pub(crate) mod upgrade;

/// Maximum amount of unread data per stream. This bounds the memory in use.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// HTTP/2 connection window. `h2` closes a connection if its unread DATA frames, counted as 256
/// bytes each, exceed half of this window. One stream's tiny frames can't reach that limit.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 512 * STREAM_WINDOW_BYTES;
