//! Limits on clients that aren't administrators, so that one of them can't lock out the others or
//! push history out of the audit log.

use std::{cell::Cell, collections::HashMap, sync::Arc};

use axum::{body::Body, response::Response};
use http::StatusCode;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};
use waxseal_cluster::{
    counted,
    objects::{Actor, api_client::Credential, command::Op},
};

use super::permission::Permission;
use crate::{cluster::dry_run, http::error::ApiError};

/// Audit records that a client may add without waiting. Enough to deploy a large stack.
const WRITE_BURST: f64 = 2000.0;
/// Sustained rate of records per second. At this rate, one client needs several days to replace the
/// audit log's contents.
const WRITE_RATE: f64 = 5.0;
/// Maximum number of open streams of each kind per client.
const MAX_STREAMS_PER_CLIENT: usize = 64;
/// Maximum number of such streams for all clients together. It leaves a quarter of the API's
/// streams to administrators.
const MAX_STREAMS: usize = 192;
/// When there are more clients than this, idle clients are no longer tracked.
const MAX_IDLE_CLIENTS: usize = 1024;

/// What a stream carries. Each kind has its own limit, so that leaked streams of one kind don't
/// block the others.
#[derive(Clone, Copy)]
pub(crate) enum StreamKind {
    Events,
    Logs,
    AuditRecords,
}

impl StreamKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            StreamKind::Events => "events",
            StreamKind::Logs => "logs",
            StreamKind::AuditRecords => "audit records",
        }
    }
}

/// The same limit for each [`StreamKind`].
pub(crate) struct StreamLimit([Arc<Semaphore>; 3]);

impl StreamLimit {
    pub(crate) fn new(streams: usize) -> StreamLimit {
        StreamLimit(std::array::from_fn(|_| Arc::new(Semaphore::new(streams))))
    }

    pub(crate) fn try_acquire(&self, kind: StreamKind) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0[kind as usize]).try_acquire_owned().ok()
    }
}

/// A token bucket.
pub(super) struct Bucket {
    tokens: f64,
    filled_at: Instant,
    burst: f64,
    per_second: f64,
}

impl Bucket {
    pub(super) fn new(burst: f64, per_second: f64) -> Bucket {
        Bucket {
            tokens: burst,
            filled_at: Instant::now(),
            burst,
            per_second,
        }
    }

    /// Takes `count` tokens, or returns false if there are too few. A bucket that only lacks the
    /// request's own token allows any count, and then takes longer to fill again.
    pub(super) fn take(&mut self, count: f64) -> bool {
        self.refill();
        let has_tokens = self.tokens >= count.min(self.burst - 1.0).max(1.0);
        if has_tokens {
            self.tokens -= count;
        }
        has_tokens
    }

    pub(super) fn is_full(&mut self) -> bool {
        self.refill();
        self.tokens >= self.burst
    }

    fn refill(&mut self) {
        let now = Instant::now();
        let earned = (now - self.filled_at).as_secs_f64() * self.per_second;
        self.tokens = self.burst.min(self.tokens + earned);
        self.filled_at = now;
    }
}

/// Returns the key under which a client's usage is counted: a user's ID or a socket's path. It is
/// empty for administrators on the main socket or with `--tlscacert`.
pub(super) fn client_key(actor: &Actor) -> &str {
    match actor.client.as_ref().and_then(|it| it.credential.as_ref()) {
        Some(Credential::User(user)) => &user.user_id,
        Some(Credential::Socket(socket)) => &socket.path,
        Some(Credential::AdminCertificate(_)) | None => "",
    }
}

struct Usage {
    writes: Arc<Mutex<Bucket>>,
    streams: StreamLimit,
}

impl Usage {
    fn is_idle(&mut self) -> bool {
        self.writes.lock().is_full()
            && (self.streams.0.iter()).all(|it| it.available_permits() == MAX_STREAMS_PER_CLIENT)
    }
}

/// Each client's usage on this node.
pub(crate) struct Limits {
    clients: Mutex<HashMap<String, Usage>>,
    streams: StreamLimit,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            clients: Mutex::default(),
            streams: StreamLimit::new(MAX_STREAMS),
        }
    }
}

struct Meter {
    writes: Arc<Mutex<Bucket>>,
    /// Records that were counted when the request was admitted.
    paid: Cell<usize>,
}

tokio::task_local! {
    /// Set while a request from a limited client is being handled.
    static METER: Meter;
}

/// Counts the records of a command that the current request is about to propose. The cluster limits
/// the records of the deliveries that follow from it.
///
/// # Errors
/// Returns 429 if the client has reached its limit.
pub(crate) fn count_records(op: &Op) -> Result<(), ApiError> {
    reserve_records(match op {
        Op::ImportSecrets(op) => {
            op.created.len() + op.updated.as_ref().map_or(0, |op| op.changes.len())
        }
        Op::ChangeVersions(op) => op.changes.len(),
        _ => 1,
    })
}

/// Counts records that the current request is about to cause.
///
/// # Errors
/// Returns 429 if the client has reached its limit.
pub(crate) fn reserve_records(records: usize) -> Result<(), ApiError> {
    if dry_run::is_active() {
        return Ok(());
    }
    let taken = METER.try_with(|meter| match records.saturating_sub(meter.paid.take()) {
        0 => Ok(()),
        unpaid => take_records(&meter.writes, unpaid),
    });
    taken.unwrap_or(Ok(()))
}

/// Returns true if the current request is from a rate-limited client.
pub(crate) fn is_metered() -> bool {
    METER.try_with(|_| ()).is_ok()
}

/// Charges the client for records that were already added. This may delay its next request.
pub(crate) fn charge_records(records: usize) {
    let _ = METER.try_with(|meter| meter.writes.lock().tokens -= records as f64);
}

/// Gives back reserved records that the current request didn't cause.
pub(crate) fn refund_records(records: usize) {
    let _ = METER.try_with(|meter| meter.writes.lock().tokens += records as f64);
}

fn take_records(writes: &Mutex<Bucket>, count: usize) -> Result<(), ApiError> {
    let mut writes = writes.lock();
    if writes.take(count as f64) {
        return Ok(());
    }
    let seconds = (((count as f64).min(WRITE_BURST) + 1.0 - writes.tokens) / WRITE_RATE).ceil();
    Err(too_many(format!(
        "too many changes and log requests; the limit is {WRITE_RATE} per second after the first \
         {WRITE_BURST}, and each changed object counts, so try again in {}",
        counted(seconds, "second")
    )))
}

fn too_many(text: String) -> ApiError {
    ApiError::new(StatusCode::TOO_MANY_REQUESTS, text)
}

/// Permission to keep a stream open.
pub(super) struct StreamPermit([OwnedSemaphorePermit; 2]);

impl StreamPermit {
    /// Keeps the permit until the response's body is dropped.
    pub(super) fn hold_during(self, response: Response) -> Response {
        let permits = self.0;
        response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                let _held = &permits;
                frame
            }))
        })
    }
}

impl Limits {
    /// Counts a request. Returns a permit if the response may be a stream.
    ///
    /// # Errors
    /// Returns 429 if the client has reached a limit.
    pub(super) fn admit(
        &self,
        actor: &Actor,
        permission: Permission,
    ) -> Result<Option<StreamPermit>, ApiError> {
        use Permission::{Deploy, ReadAudit, ReadEvents, ReadLogs};
        // A dry run repeats all of its earlier requests, but counts only once.
        if matches!(permission, Deploy | ReadLogs) && !dry_run::has_changes() {
            self.with(actor, |usage| take_records(&usage.writes, 1))?;
        }
        let kind = match permission {
            ReadEvents => StreamKind::Events,
            ReadLogs => StreamKind::Logs,
            ReadAudit => StreamKind::AuditRecords,
            _ => return Ok(None),
        };
        let own = self.with(actor, |usage| usage.streams.try_acquire(kind));
        match (own, self.streams.try_acquire(kind)) {
            (Some(own), Some(shared)) => Ok(Some(StreamPermit([own, shared]))),
            _ => Err(too_many(format!(
                "too many streams of {} are open; the limit is {MAX_STREAMS_PER_CLIENT} per user \
                 or socket and {MAX_STREAMS} in total, so close one and try again",
                kind.name()
            ))),
        }
    }

    /// Runs an admitted request's handler. The records of its commands count toward the limit.
    pub(super) fn meter<F: Future>(
        &self,
        actor: &Actor,
        handler: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let writes = self.with(actor, |usage| Arc::clone(&usage.writes));
        let paid = Cell::new(1);
        METER.scope(Meter { writes, paid }, handler)
    }

    fn with<R>(&self, actor: &Actor, change: impl FnOnce(&mut Usage) -> R) -> R {
        let mut clients = self.clients.lock();
        let key = client_key(actor);
        if let Some(usage) = clients.get_mut(key) {
            return change(usage);
        }
        if clients.len() >= MAX_IDLE_CLIENTS {
            clients.retain(|_, usage| !usage.is_idle());
        }
        change(clients.entry(key.to_owned()).or_insert(Usage {
            writes: Arc::new(Mutex::new(Bucket::new(WRITE_BURST, WRITE_RATE))),
            streams: StreamLimit::new(MAX_STREAMS_PER_CLIENT),
        }))
    }
}
