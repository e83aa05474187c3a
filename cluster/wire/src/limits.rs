//! Bounds of connections and messages.

use std::time::Duration;

/// Largest message accepted from a manager: an assignment set may contain many secrets.
pub const CLIENT_MESSAGE_LIMIT: usize = 64 * 1024 * 1024;

/// Largest message of an assignment stream: Docker Engines up to 19.03 refuse messages over 4 MiB.
pub const ASSIGNMENTS_LIMIT: usize = 3 * 1024 * 1024;

/// Largest message accepted from a node; a full batch of task statuses or log lines is far smaller.
pub const SERVER_MESSAGE_LIMIT: usize = 4 * 1024 * 1024;

/// Largest message of a call that needs no certificate: a certificate request has about 500 bytes,
/// the rest leaves room for other clients' keys and encodings.
pub const JOIN_MESSAGE_LIMIT: usize = 32 * 1024;

/// Time limit for TLS handshake and HTTP/2 preface together.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time limit for a connection's first byte, which clients send as soon as they are connected.
pub(crate) const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(1);

/// Connections that the kernel queues until they are accepted, as many as Linux allows by default
/// (`net.core.somaxconn`). Beyond that it drops packets and the caller retries after a second,
/// which must not happen to many nodes that join or reconnect at once.
pub(crate) const LISTEN_BACKLOG: u32 = 4096;

/// Concurrent handshakes. One more evicts the oldest handshake of the address that holds most. Many
/// nodes may join or reconnect at once, and a handshake costs about 20 KiB. A process with a low
/// descriptor limit uses a quarter of that limit.
pub(crate) const HANDSHAKES: usize = 2048;

/// Minimum of [`HANDSHAKES`], however low the descriptor limit of this process is.
pub(crate) const LEAST_HANDSHAKES: usize = 256;

/// Concurrent connections without a certificate, or with that of a removed node. The address that
/// holds most of them loses connections to others; if no address holds more than others, a new
/// connection waits.
pub const ANONYMOUS_CONNECTIONS: usize = 256;

/// Idle connections without a certificate from one address. Those within [`ANONYMOUS_IDLE_AFTER`] of
/// their last call do not count: many nodes may join from behind one address, but they do not
/// pause.
pub(crate) const ANONYMOUS_IDLE_PER_ADDRESS: usize = 16;

/// Time after handshake or call in which a connection without a certificate does not count as idle.
pub(crate) const ANONYMOUS_IDLE_AFTER: Duration = Duration::from_secs(1);

/// Time after which a connection without a certificate and without a call is closed.
pub(crate) const ANONYMOUS_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Longest life of a connection without a certificate: the time for which a caller may ask for the
/// certificate that it requested.
pub(crate) const ANONYMOUS_CONNECTION_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// Concurrent connections of one node; a new one closes the oldest.
pub(crate) const CONNECTIONS_PER_NODE: usize = 16;

/// Total size of a request's headers, in bytes.
pub(crate) const HEADER_LIST_LIMIT: u32 = 16 * 1024;

/// The same on managers' connections, whose relayed calls also carry an envelope.
pub(crate) const MANAGER_HEADER_LIST_LIMIT: u32 = 2 * HEADER_LIST_LIMIT;

/// Largest envelope of a relayed call, in bytes: a chain of four certificates of 2 KiB. Encoded as
/// base64 it leaves room for the call's own headers.
pub(crate) const ENVELOPE_LIMIT: usize = 10 * 1024;

/// Concurrent streams of a node, over all its connections and relayed calls.
pub const STREAMS_PER_NODE: u32 = 128;

/// Concurrent streams of a manager itself, which include the calls of all clients of its API.
pub(crate) const STREAMS_PER_MANAGER: u32 = 4096;

/// Concurrent streams on a manager's connection, relayed ones included: a node needs four, and each
/// also counts against the node's own budget.
pub(crate) const RELAYED_STREAMS: u32 = 64 * 1024;

/// Concurrent relayed calls of callers without a certificate, over all managers.
pub(crate) const RELAYED_ANONYMOUS_CALLS: usize = ANONYMOUS_CONNECTIONS;

/// Time that a call waits for a known leader before it is refused; an election takes about as long.
pub const LEADER_TIMEOUT: Duration = Duration::from_millis(1500);

/// Concurrent streams on a connection without a certificate: a joining node makes one call at a
/// time, so this is more than it needs.
pub(crate) const ANONYMOUS_STREAMS: u32 = 8;

/// Time limit from the headers of a call without a certificate to the end of its body, which is a
/// few packets at most: the same as for a handshake.
pub(crate) const ANONYMOUS_BODY_TIMEOUT: Duration = HANDSHAKE_TIMEOUT;

/// Receive window of a connection without a certificate, in bytes.
pub(crate) const ANONYMOUS_WINDOW: u32 = 64 * 1024;

/// Bytes of one node's unanswered calls, streams excluded: four of the largest messages.
pub(crate) const REQUEST_BYTES_PER_NODE: usize = 4 * SERVER_MESSAGE_LIMIT;

/// The same for a manager, which sends what its API clients create, and log entries.
pub const REQUEST_BYTES_PER_MANAGER: usize = 4 * REQUEST_BYTES_PER_NODE;

/// Receive window of a stream of a manager, in bytes. Less than [`MANAGER_WINDOW`], so that a
/// stream that is not read leaves room for others.
pub(crate) const MANAGER_STREAM_WINDOW: u32 = 256 * 1024;

/// Receive window of a manager's connection, in bytes. A slow log reader stalls one relayed stream
/// per node, and thousands of those must not block heartbeats. Only the streams' windows are ever
/// buffered.
pub(crate) const MANAGER_WINDOW: u32 = 1024 * 1024 * 1024;

/// Receive window of a node's stream, in bytes. It limits the log lines buffered for a slow reader.
pub(crate) const NODE_STREAM_WINDOW: u32 = 128 * 1024;

/// Receive window of a node's connection, in bytes: twice as much as all its streams can hold.
///
/// Stalled log streams must not block heartbeats. In addition, h2 charges each buffered DATA frame
/// for the bytes it lacks to reach 256, and closes the connection when the total exceeds half of
/// this window. Docker Engine sends one frame of at least 130 bytes per log line, so the charge
/// never exceeds the buffered bytes.
pub(crate) const NODE_WINDOW: u32 = 2 * STREAMS_PER_NODE * NODE_STREAM_WINDOW;

/// Concurrent log subscriptions per node. Each uses one of the node's [`STREAMS_PER_NODE`], and the
/// session needs the rest.
pub const LOG_SUBSCRIPTIONS_PER_NODE: usize = 96;

/// Largest message in a stream from a manager, which sends snapshots in chunks.
pub(crate) const MANAGER_STREAM_MESSAGE_LIMIT: usize = SERVER_MESSAGE_LIMIT;

/// Largest message in a stream from a node, which sends log lines: engines split them at 16 KiB.
pub(crate) const STREAM_MESSAGE_LIMIT: usize = 256 * 1024;

/// Task statuses in one call, more than a node has tasks. Our agent sends 256 at once.
pub const STATUS_UPDATES: usize = 4096;

/// Ports in all statuses of one call, four for each status; a port takes about 50 bytes of memory.
pub const STATUS_PORTS: usize = 4 * STATUS_UPDATES;

/// Streams that a peer may reset within [`RESET_WINDOW`] before its connection ends.
pub(crate) const RESETS_PER_WINDOW: u32 = 100;

/// Period over which [`RESETS_PER_WINDOW`] counts.
pub(crate) const RESET_WINDOW: Duration = Duration::from_secs(10);

/// Interval of pings on a quiet connection.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// Time limit for the answer to a ping.
pub(crate) const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(15);

/// Time limit for name lookup, TCP, TLS and the manager's first bytes of a new connection.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
