//! Limits a listener's connections without making a new client wait.
//!
//! At the limit, the connection that has been idle the longest is closed. If all connections are in
//! use, the new one is kept only long enough to respond with an error.

use std::{
    collections::BTreeMap,
    fmt, io,
    net::IpAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use http::Response;
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::{
    io::AsyncWrite,
    sync::Notify,
    time::{Instant, sleep},
};
use tracing::warn;

/// Maximum number of connections per user, so that one user can't occupy the user API.
const MAX_CONNECTIONS_PER_USER: usize = 128;
/// Time that a new client has to send its first request before its connection counts as idle.
const FIRST_REQUEST_TIME: Duration = Duration::from_millis(100);
/// The ratio of regular connections to the extra connections that stay open only to receive an
/// error.
const REJECTED_SHARE: usize = 16;
/// Time that a rejected client has to send its request and read the error.
const REJECTED_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between attempts while too many clients are receiving their errors.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// Minimum interval between two warnings of the same kind.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The client at the other end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A local process, by its ID.
    Process(i32),
    /// A remote host.
    Address(IpAddr),
    /// A user, by ID. Each user also has a limit.
    User(String),
    /// The kernel didn't identify the client.
    Unknown,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Process(id) => write!(f, "process {id}"),
            Origin::Address(address) => address.fmt(f),
            Origin::User(id) => write!(f, "user {id}"),
            Origin::Unknown => f.write_str("unknown"),
        }
    }
}

/// The open connections of one listener.
pub struct ConnectionLimit {
    served: Arc<Pool>,
    rejected: Arc<Pool>,
    warned_about_closing: Mutex<Option<Instant>>,
    warned_about_rejecting: Mutex<Option<Instant>>,
}

struct Pool {
    capacity: usize,
    open: Mutex<Open>,
}

#[derive(Default)]
struct Open {
    next: u64,
    connections: BTreeMap<u64, Arc<Connection>>,
}

struct Connection {
    origin: Origin,
    activity: Mutex<Activity>,
    /// Notified when the connection may have to close.
    changed: Notify,
}

struct Activity {
    /// The number of [`Busy`] guards.
    uses: usize,
    /// When the connection becomes idle, or became idle. Meaningful only while `uses` is 0.
    idle_from: Instant,
    is_evicted: bool,
}

/// The limit that a new connection has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reached {
    Listener(usize),
    User,
}

impl fmt::Display for Reached {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reached::Listener(count) => write!(f, "{count} connections"),
            Reached::User => write!(f, "{MAX_CONNECTIONS_PER_USER} connections per user"),
        }
    }
}

impl ConnectionLimit {
    /// Creates the limit for a listener that serves up to `capacity` connections.
    pub fn new(capacity: usize) -> ConnectionLimit {
        let pool = |capacity| {
            let open = Mutex::default();
            Arc::new(Pool { capacity, open })
        };
        ConnectionLimit {
            served: pool(capacity),
            rejected: pool(capacity.div_ceil(REJECTED_SHARE)),
            warned_about_closing: Mutex::default(),
            warned_about_rejecting: Mutex::default(),
        }
    }

    /// Returns the slot for a new connection, which may be a [rejection](Slot::rejection). This
    /// waits only while other rejected clients receive their errors, which is brief.
    pub async fn admit(&self, origin: Origin) -> Slot {
        loop {
            let limit = match self.served.enter(&origin) {
                Ok((slot, evicted)) => {
                    let evicted = evicted.filter(|_| is_due(&self.warned_about_closing));
                    if let Some((limit, client)) = evicted {
                        warn!(%client, "reached the limit of {limit}; closing the oldest idle ones");
                    }
                    return slot;
                }
                Err(limit) => limit,
            };
            if is_due(&self.warned_about_rejecting) {
                let client = &origin;
                warn!(%client, "reached the limit of {limit}, and all are in use; rejecting new ones");
            }
            if let Ok((mut slot, _)) = self.rejected.enter(&Origin::Unknown) {
                slot.rejected_by = Some(limit);
                return slot;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Closes the oldest idle connection, if there is one, to free its file descriptors.
    pub fn close_idle(&self) {
        self.served.open.lock().evict(|_| true);
    }
}

fn is_due(last_warning: &Mutex<Option<Instant>>) -> bool {
    let mut last = last_warning.lock();
    let is_due = last.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
    if is_due {
        *last = Some(Instant::now());
    }
    is_due
}

impl Pool {
    /// Adds a connection. If that evicts another one, also returns the reason and that client.
    fn enter(
        self: &Arc<Self>,
        origin: &Origin,
    ) -> Result<(Slot, Option<(Reached, Origin)>), Reached> {
        let mut open = self.open.lock();
        let is_own = |other: &Connection| other.origin == *origin;
        let own = open.connections.values().filter(|other| is_own(other));
        let reached = match origin {
            Origin::User(_) if own.count() >= MAX_CONNECTIONS_PER_USER => Some(Reached::User),
            _ if open.connections.len() >= self.capacity => Some(Reached::Listener(self.capacity)),
            _ => None,
        };
        let evicted = reached.map(|limit| {
            let client = open.evict(|other| limit != Reached::User || is_own(other));
            client.map(|client| (limit, client)).ok_or(limit)
        });
        let evicted = evicted.transpose()?;
        let connection = Arc::new(Connection {
            origin: origin.clone(),
            activity: Mutex::new(Activity {
                uses: 0,
                idle_from: Instant::now() + FIRST_REQUEST_TIME,
                is_evicted: false,
            }),
            changed: Notify::new(),
        });
        let number = open.next;
        open.next += 1;
        open.connections.insert(number, Arc::clone(&connection));
        let slot = Slot {
            pool: Arc::clone(self),
            number,
            connection,
            rejected_by: None,
        };
        Ok((slot, evicted))
    }
}

impl Open {
    /// Evicts the candidate that has been idle the longest, and returns its client.
    fn evict(&mut self, is_candidate: impl Fn(&Connection) -> bool) -> Option<Origin> {
        let now = Instant::now();
        let idle = self.connections.iter().filter_map(|(number, connection)| {
            let activity = connection.activity.lock();
            let is_idle = activity.uses == 0 && activity.idle_from <= now;
            (is_idle && is_candidate(connection)).then_some((activity.idle_from, *number))
        });
        let (_, number) = idle.min()?;
        let connection = self.connections.remove(&number)?;
        connection.activity.lock().is_evicted = true;
        connection.changed.notify_one();
        Some(connection.origin.clone())
    }
}

/// A connection's place in a [`ConnectionLimit`], which is released on drop.
pub struct Slot {
    pool: Arc<Pool>,
    number: u64,
    connection: Arc<Connection>,
    rejected_by: Option<Reached>,
}

impl Slot {
    /// Returns the error to respond with, if this connection must not be served.
    pub fn rejection(&self) -> Option<String> {
        let limit = self.rejected_by?;
        Some(format!(
            "the daemon has reached its limit of {limit}, and all of them are in use; close some \
             streams or sessions, and try again"
        ))
    }

    /// Completes when the connection must be closed. Poll it after the connection itself, so that a
    /// request that arrives during an eviction still gets its response.
    pub async fn closed(&self) {
        let must_close = || {
            let activity = self.connection.activity.lock();
            activity.is_evicted && activity.uses == 0
        };
        let evicted = async {
            while !must_close() {
                self.connection.changed.notified().await;
            }
        };
        match self.rejected_by {
            Some(_) => drop(tokio::time::timeout(REJECTED_TIMEOUT, evicted).await),
            None => evicted.await,
        }
    }

    /// Keeps the connection in use until the body of a request's response is dropped.
    pub fn track<B, F: Future<Output = Response<B>>>(
        &self,
        response: F,
    ) -> impl Future<Output = Response<TrackedBody<B>>> + use<B, F> {
        let busy = Busy::new(&self.connection);
        futures::FutureExt::map(response, |response| {
            response.map(|body| TrackedBody { body, _busy: busy })
        })
    }

    /// Keeps the connection in use while a write waits for the client. hyper drops a body as soon
    /// as it has buffered the last chunk.
    pub fn track_writes<W>(&self, writer: W) -> TrackedWriter<W> {
        TrackedWriter {
            writer,
            connection: Arc::clone(&self.connection),
            blocked: None,
        }
    }

    /// Keeps the connection in use until it ends, because it no longer carries requests.
    pub(super) fn hand_over(&self) {
        self.connection.activity.lock().uses += 1;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.pool.open.lock().connections.remove(&self.number);
    }
}

/// Keeps a connection from being idle.
struct Busy(Arc<Connection>);

impl Busy {
    fn new(connection: &Arc<Connection>) -> Busy {
        connection.activity.lock().uses += 1;
        Busy(Arc::clone(connection))
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        let mut activity = self.0.activity.lock();
        activity.uses -= 1;
        activity.idle_from = Instant::now();
        if activity.is_evicted {
            self.0.changed.notify_one();
        }
    }
}

/// See [`Slot::track`].
pub struct TrackedBody<B> {
    body: B,
    _busy: Busy,
}

impl<B: Body + Unpin> Body for TrackedBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// See [`Slot::track_writes`].
pub struct TrackedWriter<W> {
    writer: W,
    connection: Arc<Connection>,
    blocked: Option<Busy>,
}

impl<W: Unpin> TrackedWriter<W> {
    fn poll<T>(&mut self, write: impl FnOnce(Pin<&mut W>) -> Poll<T>) -> Poll<T> {
        let polled = write(Pin::new(&mut self.writer));
        self.blocked = polled.is_pending().then(|| Busy::new(&self.connection));
        polled
    }
}

impl<W: AsyncWrite + Unpin> AsyncWrite for TrackedWriter<W> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll(|writer| writer.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        (self.get_mut()).poll(|writer| writer.poll_write_vectored(cx, parts))
    }

    fn is_write_vectored(&self) -> bool {
        self.writer.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll(|writer| writer.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll(|writer| writer.poll_shutdown(cx))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::{advance, timeout};

    use super::*;

    fn is_closed(slot: &Slot) -> bool {
        slot.closed().now_or_never().is_some()
    }

    async fn fill(limit: &ConnectionLimit, origin: &Origin, count: usize) -> Vec<Slot> {
        let mut slots = Vec::new();
        for _ in 0..count {
            slots.push(limit.admit(origin.clone()).await);
        }
        slots
    }

    #[tokio::test(start_paused = true)]
    async fn a_user_at_the_limit_loses_only_their_own_idle_connections() {
        let limit = ConnectionLimit::new(1024);
        let (alice, bob) = (Origin::User("alice".into()), Origin::User("bob".into()));
        let other = limit.admit(bob.clone()).await;
        let slots = fill(&limit, &alice, MAX_CONNECTIONS_PER_USER).await;
        advance(FIRST_REQUEST_TIME).await;
        slots[1..].iter().for_each(Slot::hand_over);
        let new = limit.admit(alice.clone()).await;
        assert!(new.rejection().is_none() && is_closed(&slots[0]));
        let text = limit.admit(alice).await.rejection().unwrap();
        assert!(text.contains("128 connections per user"), "{text}");
        assert!(limit.admit(bob).await.rejection().is_none() && !is_closed(&other));
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_arrives_during_an_eviction_is_finished() {
        let limit = ConnectionLimit::new(1);
        let old = limit.admit(Origin::Unknown).await;
        advance(FIRST_REQUEST_TIME).await;
        let _new = limit.admit(Origin::Unknown).await;
        let response = old.track(async { Response::new(()) }).await;
        assert!(!is_closed(&old));
        drop(response);
        assert!(is_closed(&old));
    }

    #[tokio::test(start_paused = true)]
    async fn silent_clients_do_not_keep_others_from_getting_the_error() {
        let limit = ConnectionLimit::new(32);
        let served = fill(&limit, &Origin::Unknown, 32).await;
        served.iter().for_each(Slot::hand_over);
        let rejected = timeout(Duration::from_secs(1), fill(&limit, &Origin::Unknown, 10));
        let rejected = rejected.await.unwrap();
        assert!(rejected.iter().all(|slot| slot.rejection().is_some()));
        assert_eq!(rejected.iter().filter(|slot| !is_closed(slot)).count(), 2);
        let last = timeout(2 * REJECTED_TIMEOUT, rejected[9].closed());
        assert!(last.await.is_ok() && !served.iter().any(is_closed));
    }

    #[tokio::test(start_paused = true)]
    async fn a_warning_is_logged_once_a_minute() {
        let last = Mutex::default();
        for (seconds, expected) in [(0, true), (59, false), (1, true), (0, false)] {
            advance(Duration::from_secs(seconds)).await;
            assert_eq!(is_due(&last), expected);
        }
    }
}
