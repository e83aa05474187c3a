//! Node sessions on this manager.

use std::{
    collections::{BTreeMap, VecDeque},
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use waxseal_cluster::{
    Record, SerialKey,
    objects::NodeReport,
    plan::{Contact, Fence, Heartbeat, MISSED_PERIODS},
};

use super::{
    AwakeClock,
    clock::SessionClock,
    networks::UnconfirmedKeys,
    registrations::{OrderedTrust, Registrations},
    reports::Reports,
    routes::WriteLimit,
    signed,
};
use crate::rate_limit::{RATE_LIMIT, RATE_WINDOW, try_record_call};

/// Number of nodes that may reconnect concurrently because of a new root. The server accepts this
/// many concurrent handshakes from members, even when file descriptors are scarce.
const ROOT_TURNS: usize = 256;
/// How long a node can be silent before its heartbeat is overdue, in tenths of the period.
const OVERDUE_TENTHS: u32 = 15;
/// Maximum time that a process with a new address waits for a heartbeat from the session owner.
/// This is two heartbeats at the usual period.
const MOVED_TIMEOUT: Duration = Duration::from_secs(10);
/// A process that wants a session retries much sooner than this, so a later request is unrelated.
const CONTEST_LIFETIME: Duration = Duration::from_secs(60);

/// Returns the error that makes a node register again. The message matches swarmkit's.
pub(crate) fn invalid_session() -> Status {
    Status::invalid_argument("session invalid")
}

/// Sends a stream's messages. They are boxed because a channel allocates 32 slots at a time.
pub(super) type ToNode<T> = mpsc::Sender<Result<Box<T>, Status>>;

#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) id: String,
    pub(crate) node_id: String,
    pub(crate) address: IpAddr,
    /// Remote address of the connection that opened the session.
    caller: SocketAddr,
    /// The certificate that opened the session.
    pub(crate) certificate: Option<SerialKey>,
    /// The node's newest certificate when the session opened, if no session had used it yet.
    pub(crate) expected_certificate: OnceLock<SerialKey>,
    /// Notified when the content of the session stream may have changed.
    pub(crate) node_changed: Notify,
    /// Signals that the node's tasks may have changed. Each stream has its own receiver, so no
    /// stream misses a change.
    tasks_changed: watch::Sender<()>,
    assignments: Mutex<RecentStreams>,
    /// Cancels all of the session's streams.
    pub(crate) ended: CancellationToken,
    /// The node's reports that haven't been written yet.
    pub(crate) reports: Reports,
    pub(crate) clock: SessionClock,
    /// What the node last reported about its health.
    pub(super) health: Mutex<Option<Box<NodeReport>>>,
    /// True if the node presented no earlier session ID, which means that its process is new.
    pub(super) is_new_process: bool,
    pub(super) keys: UnconfirmedKeys,
    pub(super) route_writes: WriteLimit,
    /// True once the session is in the node's record.
    recorded: AtomicBool,
    /// True once the node has closed the session stream.
    left: AtomicBool,
    /// The time of the registration, from [`AwakeClock::now`].
    opened_at: Duration,
    beat: Mutex<Beat>,
    awake_clock: Arc<AwakeClock>,
}

/// Keeps an awaited heartbeat from arriving too early, and its period from being zero.
const AWAITED_BEAT_MARGIN: Duration = Duration::from_millis(10);

/// A node's last heartbeat. Times come from [`AwakeClock::now`].
#[derive(Clone, Copy, Debug)]
struct Beat {
    last: Duration,
    period: Duration,
    /// Times of another process's first and latest requests for this node's session.
    contested: Option<(Duration, Duration)>,
    /// When a rollout needs to hear from the node.
    awaited: Option<Duration>,
}

/// State of the process that owns a node's session when another process requests it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    /// The owner closed the session or missed a heartbeat.
    Gone,
    /// The owner hasn't sent a heartbeat since the request.
    Unconfirmed,
    /// The owner has sent a heartbeat since the request, so there are two processes.
    Alive,
}

#[derive(Debug, Default)]
struct RecentStreams {
    /// Cancels the latest stream.
    latest: CancellationToken,
    /// Start times of the recent streams.
    recent: VecDeque<Instant>,
}

/// The session opened too many assignment streams. Each new stream resends all payloads.
#[derive(Debug, thiserror::Error)]
#[error("too many assignment streams; open at most {RATE_LIMIT} in {} s", RATE_WINDOW.as_secs())]
pub(crate) struct TooManyStreams;

#[derive(Debug)]
pub(crate) struct StreamSignals {
    /// Signals that the node's tasks may have changed since the stream started.
    pub(crate) tasks_changed: watch::Receiver<()>,
    /// Canceled when another stream takes over or the session ends.
    pub(crate) over: CancellationToken,
}

impl Session {
    /// Starts an assignment stream and cancels the previous one.
    pub(crate) fn begin_assignments(&self) -> Result<StreamSignals, TooManyStreams> {
        let mut turns = self.assignments.lock();
        if !try_record_call(&mut turns.recent, Instant::now(), RATE_LIMIT) {
            return Err(TooManyStreams);
        }
        let over = self.ended.child_token();
        std::mem::replace(&mut turns.latest, over.clone()).cancel();
        Ok(StreamSignals {
            tasks_changed: self.tasks_changed.subscribe(),
            over,
        })
    }

    pub(crate) fn wake_assignments(&self) {
        self.tasks_changed.send_replace(());
    }

    /// Records a heartbeat. The next one is due within `period`.
    ///
    /// Returns the time until the next heartbeat, which is shorter than `period` if one is awaited
    /// earlier. The node's timeout still follows from `period`.
    pub(crate) fn beat(&self, period: Duration) -> Duration {
        let mut beat = self.beat.lock();
        beat.last = self.awake_clock.now();
        beat.period = period;
        time_to_next_beat(beat.last, beat.awaited, period)
    }

    /// Requests a heartbeat just after the given delay.
    pub(crate) fn await_beat(&self, delay: Duration) {
        self.beat.lock().awaited = self.awake_clock.now().checked_add(delay);
    }

    /// Marks the session as stored in the node's record.
    pub(super) fn mark_recorded(&self) {
        self.recorded.store(true, Ordering::Release);
    }

    /// Marks the session as closed by the node.
    pub(super) fn leave(&self) {
        self.left.store(true, Ordering::Release);
    }

    fn is_open(&self) -> bool {
        !self.left.load(Ordering::Acquire) && !self.ended.is_cancelled()
    }

    /// Handles a session request from another process, or from the same process at a new address.
    pub(super) fn contest(&self, asker: &SessionRequester<'_>) -> Owner {
        let now = self.awake_clock.now();
        let mut beat = self.beat.lock();
        let contested = match beat.contested {
            Some((first, latest)) if now.saturating_sub(latest) < CONTEST_LIFETIME => first,
            _ => now,
        };
        beat.contested = Some((contested, now));
        let overdue = beat.period * OVERDUE_TENTHS / 10;
        // A caller that has the session ID is usually the same process after a lost connection.
        let has_moved = self.id == asker.shown_id && now.saturating_sub(contested) > MOVED_TIMEOUT;
        if !self.is_open() || now.saturating_sub(beat.last) > overdue {
            Owner::Gone
        } else if beat.last > contested {
            Owner::Alive
        } else if has_moved {
            Owner::Gone
        } else {
            Owner::Unconfirmed
        }
    }

    /// Returns true while the session owner is sending heartbeats.
    pub(crate) fn is_alive(&self) -> bool {
        let beat = *self.beat.lock();
        let age = self.awake_clock.now().saturating_sub(beat.last);
        self.is_open() && age <= beat.period * OVERDUE_TENTHS / 10
    }

    /// Returns the heartbeat status that the leader uses to decide whether the node is down.
    pub(crate) fn heartbeat(&self) -> Heartbeat {
        let beat = *self.beat.lock();
        let age = self.awake_clock.now().saturating_sub(beat.last);
        Heartbeat {
            age: signed(age),
            period: signed(beat.period),
            interrupted: self.awake_clock.was_interrupted_since(beat.last),
            // Until the session is recorded, the leader's node checks would overwrite the record.
            open: self.is_open() && self.recorded.load(Ordering::Acquire),
        }
    }

    /// Returns how recently the node was in contact, or `None` if that is uncertain.
    pub(crate) fn contact(&self) -> Option<Contact> {
        let heartbeat = self.heartbeat();
        (heartbeat.open && !heartbeat.interrupted).then(|| Contact {
            length: signed(self.beat.lock().last.saturating_sub(self.opened_at)),
            silence: heartbeat.age,
        })
    }

    fn is_silent(&self) -> bool {
        let beat = *self.beat.lock();
        let age = self.awake_clock.now().saturating_sub(beat.last);
        age >= beat.period * u32::from(MISSED_PERIODS)
    }
}

/// All sessions, by node.
#[derive(Debug)]
pub(crate) struct Sessions {
    table: Mutex<Table>,
    /// Limits how many nodes receive a new root at the same time.
    pub(super) root_turns: Arc<Semaphore>,
    /// The tasks that are running on nodes without a session.
    fence: Mutex<Fence>,
    /// Cancels all sessions, including any that are opened later.
    stopped: CancellationToken,
    awake_clock: Arc<AwakeClock>,
}

/// A caller that is requesting a session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SessionRequester<'a> {
    pub(crate) node_id: &'a str,
    /// ID of the caller's last session, which is known only to the process that owned it.
    pub(crate) shown_id: &'a str,
    pub(crate) address: IpAddr,
    /// Remote address of the caller's connection.
    pub(crate) caller: SocketAddr,
    pub(crate) certificate: Option<SerialKey>,
    pub(crate) trust: OrderedTrust,
}

#[derive(Debug, Default)]
struct Table {
    sessions: BTreeMap<String, Arc<Session>>,
    registrations: BTreeMap<String, Registrations>,
    /// When each node with unsaved values last asked for a session, on the awake clock.
    blocked: BTreeMap<String, Duration>,
}

#[derive(Debug, thiserror::Error)]
#[error("node {node_id} exceeded rate limit count of registrations")]
pub(crate) struct TooManyRegistrations {
    node_id: String,
}

impl Sessions {
    /// Creates an empty table. Canceling `stopped` ends every session.
    pub(crate) fn new(stopped: CancellationToken, awake_clock: Arc<AwakeClock>) -> Sessions {
        Sessions {
            awake_clock,
            table: Mutex::default(),
            fence: Mutex::default(),
            root_turns: Arc::new(Semaphore::new(ROOT_TURNS)),
            stopped,
        }
    }

    /// Opens a session and ends the node's previous one. If the node presents its current session
    /// ID, the new session reuses it.
    pub(crate) fn open(
        &self,
        asker: SessionRequester<'_>,
        new_id: String,
        period: Duration,
    ) -> Result<Arc<Session>, TooManyRegistrations> {
        let SessionRequester {
            node_id,
            shown_id,
            address,
            caller,
            certificate,
            trust,
        } = asker;
        let mut table = self.table.lock();
        table.blocked.remove(node_id);
        let now = Instant::now();
        let recent = table.registrations.entry(node_id.to_owned()).or_default();
        if !recent.try_record(trust, now) {
            return Err(TooManyRegistrations {
                node_id: node_id.to_owned(),
            });
        }
        let before = table.sessions.get(node_id);
        if let Some(before) = before {
            before.ended.cancel();
        }
        let id = match before {
            Some(before) if before.id == shown_id => shown_id.to_owned(),
            _ => new_id,
        };
        let session = Arc::new(Session {
            id,
            node_id: node_id.to_owned(),
            address,
            caller,
            certificate,
            expected_certificate: OnceLock::new(),
            node_changed: Notify::new(),
            tasks_changed: watch::channel(()).0,
            assignments: Mutex::default(),
            ended: self.stopped.child_token(),
            // Share the queue so that the previous session's reports can't overwrite newer ones.
            reports: before
                .map(|session| session.reports.clone())
                .unwrap_or_default(),
            clock: SessionClock::default(),
            health: Mutex::new(before.and_then(|session| session.health.lock().clone())),
            is_new_process: shown_id.is_empty(),
            keys: UnconfirmedKeys::default(),
            route_writes: WriteLimit::default(),
            recorded: AtomicBool::new(false),
            left: AtomicBool::new(false),
            opened_at: self.awake_clock.now(),
            beat: Mutex::new(Beat {
                last: self.awake_clock.now(),
                period,
                contested: None,
                awaited: None,
            }),
            awake_clock: Arc::clone(&self.awake_clock),
        });
        table
            .sessions
            .insert(node_id.to_owned(), Arc::clone(&session));
        Ok(session)
    }

    /// Returns the node's session if it hasn't ended and was opened on the caller's connection.
    ///
    /// When a partition heals, TCP still delivers the calls that a node made before it reconnected.
    /// They must not replace its newer reports, because a node sends each change only once. The
    /// session ID can't identify such calls, since a resumed session keeps its ID.
    pub(crate) fn current(&self, node_id: &str, caller: SocketAddr) -> Option<Arc<Session>> {
        let session = self.for_node(node_id)?;
        if session.caller != caller {
            tracing::debug!(node = node_id, %caller, "rejected a call from an earlier connection");
            return None;
        }
        (!session.ended.is_cancelled()).then_some(session)
    }

    /// Returns the node's session if it may belong to a process other than the caller. A copy of a
    /// running virtual machine also has the session ID, but its address is different.
    pub(super) fn owned_by_other(&self, asker: SessionRequester<'_>) -> Option<Arc<Session>> {
        let session = self.for_node(asker.node_id)?;
        let is_known = session.id == asker.shown_id && session.address == asker.address;
        let is_its = is_known || session.caller == asker.caller;
        (!is_its && session.is_open()).then_some(session)
    }

    pub(crate) fn for_node(&self, node_id: &str) -> Option<Arc<Session>> {
        self.table.lock().sessions.get(node_id).cloned()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Session>> {
        self.table.lock().sessions.values().cloned().collect()
    }

    /// Calls `change` with the fence and the current time on the fence's clock.
    pub(crate) fn with_fence<R>(&self, change: impl FnOnce(&mut Fence, Duration) -> R) -> R {
        change(&mut self.fence.lock(), self.awake_clock.now())
    }

    /// Records that a node's request for a session must wait for an operator.
    pub(super) fn record_blocked(&self, node_id: &str) {
        let now = self.awake_clock.now();
        self.table.lock().blocked.insert(node_id.to_owned(), now);
    }

    /// Returns a node's last heartbeat. A blocked node's session requests count as heartbeats.
    pub(crate) fn heartbeat(&self, node_id: &str) -> Option<Heartbeat> {
        /// A node waits up to 8 seconds between requests, and it also tries the lost managers.
        const HELD_PERIOD: Duration = Duration::from_secs(30);
        let asked_at = self.table.lock().blocked.get(node_id).copied();
        let blocked = asked_at.map(|at| Heartbeat {
            age: signed(self.awake_clock.now().saturating_sub(at)),
            period: signed(HELD_PERIOD),
            interrupted: false,
            open: false,
        });
        // A request with a forged certificate must not hide the real node's heartbeats.
        let session = self.for_node(node_id);
        let blocked = blocked.filter(|_| session.as_ref().is_none_or(|it| !it.is_alive()));
        let beats = session.map(|it| it.heartbeat()).into_iter().chain(blocked);
        beats.min_by_key(|it| it.age)
    }

    /// Returns the number of nodes that have a session.
    pub(crate) fn count(&self) -> usize {
        let table = self.table.lock();
        let sessions = table.sessions.values();
        sessions
            .filter(|session| !session.ended.is_cancelled())
            .count()
    }

    /// Ends a session and removes it if it is still the node's current session.
    fn end(&self, session: &Arc<Session>) {
        session.ended.cancel();
        let mut table = self.table.lock();
        let current = table.sessions.get(&session.node_id);
        if current.is_some_and(|current| Arc::ptr_eq(current, session)) {
            table.sessions.remove(&session.node_id);
        }
    }

    /// Ends the session of a node that was marked down, so that the node has to register again.
    /// Does nothing if the node has since sent a heartbeat or opened a new session.
    pub(crate) fn end_silent(&self, node_id: &str) {
        let Some(session) = self.for_node(node_id) else {
            return;
        };
        if session.is_silent() {
            self.end(&session);
        }
    }

    /// Ends the node's session if it was opened with this certificate, which is no longer accepted.
    pub(crate) fn refuse(&self, certificate: &Record) {
        let session = self.for_node(&certificate.node_id);
        let is_its = |session: &Arc<Session>| session.certificate == Some(certificate.serial);
        if let Some(session) = session.filter(is_its) {
            session.ended.cancel();
        }
    }

    /// Ends a node's session but keeps the time of its last heartbeat.
    pub(crate) fn interrupt(&self, node_id: &str) {
        if let Some(session) = self.for_node(node_id) {
            session.ended.cancel();
        }
    }

    /// Ends a node's session and removes it.
    pub(crate) fn close(&self, node_id: &str) {
        let mut table = self.table.lock();
        table.registrations.remove(node_id);
        if let Some(session) = table.sessions.remove(node_id) {
            session.ended.cancel();
        }
    }
}

fn time_to_next_beat(now: Duration, awaited: Option<Duration>, period: Duration) -> Duration {
    let left = awaited.and_then(|at| at.checked_sub(now));
    left.map_or(period, |left| period.min(left + AWAITED_BEAT_MARGIN))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use waxseal_cluster::serial_of;

    use super::*;
    use crate::dispatcher::registrations::REGISTRATIONS;

    const PERIOD: Duration = Duration::from_secs(5);
    const CALLER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 1);

    fn sessions(stopped: CancellationToken) -> Sessions {
        Sessions::new(stopped, Arc::new(AwakeClock::new(Instant::now())))
    }

    fn asker<'a>(node_id: &'a str, shown_id: &'a str) -> SessionRequester<'a> {
        SessionRequester {
            node_id,
            shown_id,
            address: IpAddr::from([192, 0, 2, 1]),
            caller: CALLER,
            certificate: serial_of(&[7]),
            trust: OrderedTrust::default(),
        }
    }

    #[test]
    fn an_awaited_heartbeat_comes_early_once_without_shortening_the_timeout() {
        let at = PERIOD / 2;
        let next = |now| time_to_next_beat(now, Some(at), PERIOD);
        assert_eq!(next(Duration::ZERO), at + AWAITED_BEAT_MARGIN);
        assert_eq!(next(at + AWAITED_BEAT_MARGIN), PERIOD);
        assert_eq!(time_to_next_beat(at, Some(3 * PERIOD), PERIOD), PERIOD);

        let sessions = sessions(CancellationToken::new());
        let session = sessions.open(asker("n1", ""), "s".into(), PERIOD).unwrap();
        let (delay, period) = (Duration::from_secs(60), Duration::from_hours(1));
        session.await_beat(delay);
        assert!(session.beat(period) <= delay + AWAITED_BEAT_MARGIN);
        assert_eq!(session.beat.lock().period, period);
    }

    #[test]
    fn one_registration_too_many_within_the_window_is_refused() {
        let sessions = sessions(CancellationToken::new());
        for _ in 0..REGISTRATIONS {
            sessions.open(asker("n1", ""), "s".into(), PERIOD).unwrap();
        }
        assert!(sessions.open(asker("n1", ""), "s".into(), PERIOD).is_err());
        assert!(sessions.open(asker("n2", ""), "s".into(), PERIOD).is_ok());
    }

    #[test]
    fn another_nodes_or_an_ended_session_is_not_current() {
        let sessions = sessions(CancellationToken::new());
        sessions
            .open(asker("n1", ""), "one".into(), PERIOD)
            .unwrap();
        let other_connection = SocketAddr::new(CALLER.ip(), 2);
        assert!(sessions.current("n1", other_connection).is_none());
        assert!(sessions.current("n2", CALLER).is_none());
        let session = sessions.current("n1", CALLER).unwrap();
        sessions.close("n1");
        assert!(session.ended.is_cancelled());
        assert!(sessions.current("n1", CALLER).is_none());
    }

    #[test]
    fn a_new_registration_ends_old_streams_and_keeps_the_session_id() {
        let sessions = sessions(CancellationToken::new());
        let old = sessions
            .open(asker("n1", ""), "one".into(), PERIOD)
            .unwrap();
        let new = sessions
            .open(asker("n1", "one"), "two".into(), PERIOD)
            .unwrap();
        assert!(old.ended.is_cancelled());
        assert_eq!(new.id, "one");
        assert_eq!(
            sessions
                .open(asker("n1", "other"), "three".into(), PERIOD)
                .unwrap()
                .id,
            "three"
        );
    }

    #[test]
    fn a_second_assignment_stream_replaces_the_first() {
        let sessions = sessions(CancellationToken::new());
        let session = sessions
            .open(asker("n1", ""), "one".into(), PERIOD)
            .unwrap();
        let first = session.begin_assignments().unwrap();
        let second = session.begin_assignments().unwrap();
        assert!(first.over.is_cancelled());
        assert!(!second.over.is_cancelled());
        session.wake_assignments();
        assert!(first.tasks_changed.has_changed().unwrap());
        assert!(second.tasks_changed.has_changed().unwrap());
        sessions.end(&session);
        assert!(second.over.is_cancelled());
        let late = session.begin_assignments().unwrap();
        assert!(late.over.is_cancelled());
        assert!(session.begin_assignments().is_err(), "too often");
    }

    #[test]
    fn a_stop_ends_current_and_later_sessions() {
        let stopped = CancellationToken::new();
        let sessions = sessions(stopped.clone());
        let before = sessions
            .open(asker("n1", ""), "one".into(), PERIOD)
            .unwrap();
        stopped.cancel();
        let after = sessions
            .open(asker("n2", ""), "two".into(), PERIOD)
            .unwrap();
        assert!(before.ended.is_cancelled() && after.ended.is_cancelled());
        assert!(sessions.current("n2", CALLER).is_none());
    }

    #[test]
    fn ending_an_old_session_keeps_the_new_one() {
        let sessions = sessions(CancellationToken::new());
        let old = sessions
            .open(asker("n1", ""), "one".into(), PERIOD)
            .unwrap();
        sessions
            .open(asker("n1", ""), "two".into(), PERIOD)
            .unwrap();
        sessions.end(&old);
        assert_eq!(sessions.current("n1", CALLER).unwrap().id, "two");
        sessions.end_silent("n1");
        assert!(
            sessions.current("n1", CALLER).is_some(),
            "it has just beaten"
        );
        sessions
            .open(asker("n2", ""), "x".into(), Duration::ZERO)
            .unwrap();
        sessions.end_silent("n2");
        assert!(sessions.for_node("n2").is_none());
    }

    #[test]
    fn a_process_owns_its_session_while_it_sends_heartbeats() {
        let sessions = sessions(CancellationToken::new());
        let owned = sessions.open(asker("n1", ""), "one".into(), PERIOD);
        let owned = owned.unwrap();
        assert!(
            sessions.owned_by_other(asker("n1", "one")).is_none(),
            "itself"
        );
        assert!(sessions.owned_by_other(asker("n1", "")).is_none(), "itself");
        let other = SessionRequester {
            caller: SocketAddr::from(([192, 0, 2, 1], 2)),
            ..asker("n1", "")
        };
        assert!(sessions.owned_by_other(other).is_some());
        let copied = SessionRequester {
            address: IpAddr::from([192, 0, 2, 2]),
            shown_id: "one",
            ..other
        };
        assert!(sessions.owned_by_other(copied).is_some());
        assert_eq!(owned.contest(&other), Owner::Unconfirmed);
        owned.beat(PERIOD);
        assert_eq!(owned.contest(&other), Owner::Alive);
        owned.beat(Duration::ZERO);
        assert_eq!(owned.contest(&other), Owner::Gone, "it missed a heartbeat");
        owned.beat(PERIOD);
        assert!(!owned.heartbeat().open);
        owned.mark_recorded();
        assert!(owned.heartbeat().open);
        owned.leave();
        assert_eq!(owned.contest(&other), Owner::Gone);
        assert!(sessions.owned_by_other(other).is_none());
        assert!(!owned.heartbeat().open);
        assert!(sessions.current("n1", CALLER).is_some());
    }
}
