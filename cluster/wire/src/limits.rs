//! Limits on connections and messages.

use std::time::Duration;

/// Maximum size of a message from a manager. An assignment set can contain many secrets.
pub const CLIENT_MESSAGE_LIMIT: usize = 64 * 1024 * 1024;

/// Maximum size of an assignment message. Docker Engine up to 19.03 rejects messages over 4 MiB.
pub const ASSIGNMENTS_LIMIT: usize = 3 * 1024 * 1024;

/// Maximum size of a message from a node. A full batch of statuses or log lines is far smaller.
pub const SERVER_MESSAGE_LIMIT: usize = 4 * 1024 * 1024;

/// Maximum message size for calls that don't need a certificate. A certificate request is about 500
/// bytes, but other clients may use larger keys or encodings.
pub const JOIN_MESSAGE_LIMIT: usize = 32 * 1024;

/// Timeout for the TLS handshake and HTTP/2 preface combined.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a connection's first byte, which clients send as soon as they connect.
pub(crate) const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of connections that the kernel queues for `accept`, set to the default Linux maximum
/// (`net.core.somaxconn`). Beyond that, the kernel drops packets and callers retry after a second,
/// which must not happen when many nodes join or reconnect at the same time.
pub(crate) const LISTEN_BACKLOG: u32 = 4096;

/// Maximum concurrent handshakes. At the limit, the oldest handshake from the busiest address is
/// closed. Many nodes may connect at the same time, and a handshake costs about 20 KiB. A process
/// with a low file descriptor limit allows only a quarter of its descriptors instead.
pub(crate) const HANDSHAKES: usize = 2048;

/// Lower bound for [`HANDSHAKES`], regardless of the process's file descriptor limit.
pub(crate) const MIN_HANDSHAKES: usize = 256;

/// Maximum concurrent connections with no certificate or a removed node's certificate. At the
/// limit, a connection from the busiest address is closed. If no address has more connections than
/// the others, a new connection waits.
pub const ANONYMOUS_CONNECTIONS: usize = 256;

/// Maximum idle connections without a certificate per address. Connections that made a call within
/// [`ANONYMOUS_IDLE_AFTER`] aren't counted. Many nodes may join from behind one address, but they
/// don't sit idle.
pub(crate) const ANONYMOUS_IDLE_PER_ADDRESS: usize = 16;

/// Time after a handshake or call before a connection without a certificate is considered idle.
pub(crate) const ANONYMOUS_IDLE_AFTER: Duration = Duration::from_secs(1);

/// Time after which an idle connection without a certificate is closed.
pub(crate) const ANONYMOUS_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum lifetime of a connection without a certificate. This is how long a caller can poll for
/// the certificate that it requested.
pub(crate) const ANONYMOUS_CONNECTION_TIMEOUT: Duration = Duration::from_mins(10);

/// Maximum concurrent connections per node. Beyond this, a new connection closes the oldest.
pub(crate) const CONNECTIONS_PER_NODE: usize = 16;

/// Maximum total size of a request's headers in bytes.
pub(crate) const HEADER_LIST_LIMIT: u32 = 16 * 1024;

/// Maximum header size on connections from managers, whose relayed calls also carry an envelope.
pub(crate) const MANAGER_HEADER_LIST_LIMIT: u32 = 2 * HEADER_LIST_LIMIT;

/// Maximum envelope size in bytes, enough for a chain of four 2 KiB certificates. After base64
/// encoding, it still leaves space for the call's own headers.
pub(crate) const ENVELOPE_LIMIT: usize = 10 * 1024;

/// Maximum concurrent streams per node, across all of its connections and relayed calls.
pub const STREAMS_PER_NODE: u32 = 128;

/// Maximum concurrent streams for a manager's own calls, including those for its API clients.
pub(crate) const STREAMS_PER_MANAGER: u32 = 4096;

/// Maximum concurrent streams on a manager's connection, including relayed streams. Each relayed
/// node needs four streams, which are also charged to that node's budget.
pub(crate) const RELAYED_STREAMS: u32 = 64 * 1024;

/// Maximum concurrent relayed calls from callers without a certificate, across all managers.
pub(crate) const RELAYED_ANONYMOUS_CALLS: usize = ANONYMOUS_CONNECTIONS;

/// How long a call waits for a leader before it is rejected. An election takes about this long.
pub const LEADER_TIMEOUT: Duration = Duration::from_millis(1500);

/// Maximum concurrent streams on a connection without a certificate. A joining node makes only one
/// call at a time.
pub(crate) const ANONYMOUS_STREAMS: u32 = 8;

/// Timeout for receiving the body of a call without a certificate, measured from its headers. The
/// body is at most a few packets, so this matches the handshake timeout.
pub(crate) const ANONYMOUS_BODY_TIMEOUT: Duration = HANDSHAKE_TIMEOUT;

/// Receive window in bytes for a connection without a certificate.
pub(crate) const ANONYMOUS_WINDOW: u32 = 64 * 1024;

/// Maximum bytes in one node's pending unary calls, enough for four of the largest messages.
pub(crate) const REQUEST_BYTES_PER_NODE: usize = 4 * SERVER_MESSAGE_LIMIT;

/// Maximum total bytes of one manager's pending calls (log entries and forwarded requests).
pub const REQUEST_BYTES_PER_MANAGER: usize = 4 * REQUEST_BYTES_PER_NODE;

/// Per-stream receive window in bytes for a manager. It is smaller than [`MANAGER_WINDOW`], so that
/// an unread stream doesn't block the others.
pub(crate) const MANAGER_STREAM_WINDOW: u32 = 256 * 1024;

/// Per-connection receive window in bytes for a manager. A slow log reader stalls one relayed
/// stream per node, and thousands of stalled streams must not block heartbeats. The per-stream
/// windows limit how much is actually buffered.
pub(crate) const MANAGER_WINDOW: u32 = 1024 * 1024 * 1024;

/// Per-stream receive window in bytes for a node. It limits the logs buffered for a slow reader.
pub(crate) const NODE_STREAM_WINDOW: u32 = 128 * 1024;

/// Per-connection receive window in bytes for a node. It is twice what all of its streams can hold.
///
/// Stalled log streams must not block heartbeats. In addition, h2 charges each buffered DATA frame
/// for the amount by which it falls short of 256 bytes, and closes the connection when the total
/// exceeds half of this window. Docker Engine sends one frame of at least 130 bytes per log line,
/// so the charge never exceeds the buffered bytes.
pub(crate) const NODE_WINDOW: u32 = 2 * STREAMS_PER_NODE * NODE_STREAM_WINDOW;

/// Maximum concurrent log subscriptions per node. Each uses one of the node's [`STREAMS_PER_NODE`],
/// and the session needs the rest.
pub const LOG_SUBSCRIPTIONS_PER_NODE: usize = 96;

/// Maximum message size in a stream from a manager, which sends snapshots in chunks.
pub(crate) const MANAGER_STREAM_MESSAGE_LIMIT: usize = SERVER_MESSAGE_LIMIT;

/// Maximum message size in a node's log stream. Engines split log lines at 16 KiB.
pub(crate) const STREAM_MESSAGE_LIMIT: usize = 256 * 1024;

/// Maximum task statuses per call, more than a node has tasks. Waxseal's agent sends 256 at a time.
pub const STATUS_UPDATES: usize = 4096;

/// Maximum total ports per status call, or four per status. A port uses about 50 bytes of memory.
pub const STATUS_PORTS: usize = 4 * STATUS_UPDATES;

/// Number of streams that a peer may reset within [`RESET_WINDOW`] before it is disconnected.
pub(crate) const RESETS_PER_WINDOW: u32 = 100;

/// The period over which [`RESETS_PER_WINDOW`] is measured.
pub(crate) const RESET_WINDOW: Duration = Duration::from_secs(10);

/// Interval between pings on an idle connection.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// Timeout for a ping response.
pub(crate) const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(15);

/// Timeout for a new connection, covering DNS, TCP, TLS, and the manager's first bytes.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
