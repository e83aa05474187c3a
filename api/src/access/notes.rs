//! Sends denials and sensitive requests to the audit log. Changes don't pass through here, because
//! their records are derived while they are applied.
//!
//! A note is sent right away, and repeats of it are counted and sent together later. Notes wait in
//! memory while the manager is locked or has no quorum. A node that has no audit log, such as a
//! worker, writes them to its own log.

use std::{collections::HashMap, mem::take, pin::pin, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, sleep_until, timeout},
};
use waxseal_cluster::objects::{AccessNote, Actor, NoteAccess, actor::Who, command::Op};

use super::limits::{Bucket, client_key};
use crate::{
    cluster::ClusterError,
    http::{error::ApiError, state::Api},
};

/// Longer request paths are truncated.
pub(super) const MAX_PATH_BYTES: usize = 256;
/// Longer reasons for a denial are truncated.
pub(super) const MAX_DENIAL_BYTES: usize = 512;
/// Repeats of a note are counted for this long before they are sent.
const REPEAT_WINDOW: Duration = Duration::from_secs(10);
/// Number of distinct denials that are recorded for one client before rate limiting starts.
const DENIAL_BURST: f64 = 200.0;
/// Sustained rate of distinct denials per second for each client. The rest are only counted.
const DENIAL_RATE: f64 = 1.0;
/// Maximum number of notes that wait to be sent, and of notes whose repeats are counted.
const MAX_NOTES: usize = 4096;
/// Maximum number of notes in one command, which keeps it far below the size limit.
const MAX_BATCH: usize = 128;
/// Minimum time between commands, so that a burst of notes shares one command.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a daemon that is stopping tries to send its last notes.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The notes that haven't been committed yet.
#[derive(Default)]
pub(crate) struct Notes {
    queue: Mutex<Queue>,
    added: Notify,
}

#[derive(Default)]
struct Queue {
    ready: Vec<AccessNote>,
    /// Recent notes, each with the number of times that it was repeated since.
    repeats: HashMap<String, AccessNote>,
    denials: HashMap<String, Bucket>,
    /// Number of requests that were logged locally because the queue was full.
    overflow: u32,
    /// Increases whenever the queue is emptied without sending it.
    generation: u64,
}

impl Queue {
    fn add(&mut self, mut note: AccessNote) {
        let mut key = repeat_key(&note);
        if !self.repeats.contains_key(&key) && !self.is_within_rate(&note) {
            "*".clone_into(&mut note.request);
            "too many requests were denied to list each one".clone_into(&mut note.denial);
            key = repeat_key(&note);
        }
        if let Some(repeated) = self.repeats.get_mut(&key) {
            repeated.count = repeated.count.saturating_add(1);
            repeated.time = note.time;
            return;
        }
        if self.repeats.len() < MAX_NOTES {
            let unrepeated = AccessNote {
                count: 0,
                ..note.clone()
            };
            self.repeats.insert(key, unrepeated);
        }
        self.push(note);
    }

    fn is_within_rate(&mut self, note: &AccessNote) -> bool {
        let Some(actor) = note.actor.as_ref().filter(|_| !note.denial.is_empty()) else {
            return true;
        };
        let bucket = self.denials.entry(client_key(actor).to_owned());
        let bucket = bucket.or_insert_with(|| Bucket::new(DENIAL_BURST, DENIAL_RATE));
        bucket.take(1.0)
    }

    fn push(&mut self, note: AccessNote) {
        if self.ready.len() < MAX_NOTES {
            self.ready.push(note);
        } else {
            self.overflow = self.overflow.saturating_add(note.count);
            log_locally(&note);
        }
    }

    fn end_window(&mut self) {
        for note in take(&mut self.repeats).into_values() {
            if note.count > 0 {
                self.push(note);
            }
        }
        self.denials.retain(|_, bucket| !bucket.is_full());
    }

    /// Returns the oldest notes. They stay in the queue until they are committed.
    fn next_batch(&mut self) -> Vec<AccessNote> {
        if self.overflow > 0 && self.ready.len() < MAX_NOTES {
            self.ready.push(AccessNote {
                actor: Some(api_actor()),
                action: "request.overflow".to_owned(),
                count: take(&mut self.overflow),
                ..AccessNote::default()
            });
        }
        self.ready.iter().take(MAX_BATCH).cloned().collect()
    }
}

fn repeat_key(note: &AccessNote) -> String {
    let AccessNote {
        actor,
        action,
        request,
        denial,
        ..
    } = note;
    format!("{actor:?} {action} {request} {denial}")
}

impl Notes {
    /// Queues a note without waiting for it to be committed.
    pub(super) fn add(&self, note: AccessNote) {
        self.queue.lock().add(note);
        self.added.notify_one();
    }

    pub(super) fn take_all(&self) -> Vec<AccessNote> {
        let mut queue = self.queue.lock();
        queue.end_window();
        queue.generation += 1;
        take(&mut queue.ready)
    }

    /// Sends queued notes until `stopped` completes.
    pub(crate) async fn run(&self, api: &Api, stopped: impl Future<Output = ()>) {
        let mut stopped = pin!(stopped);
        let mut window_end = Instant::now() + REPEAT_WINDOW;
        loop {
            let is_idle = self.queue.lock().repeats.is_empty();
            let step = async {
                tokio::select! {
                    () = self.added.notified() => {}
                    () = sleep_until(window_end), if !is_idle => {}
                }
                if is_idle || Instant::now() >= window_end {
                    if !is_idle {
                        self.queue.lock().end_window();
                    }
                    window_end = Instant::now() + REPEAT_WINDOW;
                }
                if self.send_ready(api).await {
                    sleep(BATCH_INTERVAL).await;
                } else {
                    sleep(RETRY_DELAY).await;
                    self.added.notify_one();
                }
            };
            tokio::select! {
                () = step => {}
                () = &mut stopped => break,
            }
        }
        self.queue.lock().end_window();
        let _ = timeout(SHUTDOWN_TIMEOUT, self.send_ready(api)).await;
        self.log_all_locally();
    }

    /// Writes the queued notes to the daemon's log instead of the audit log. After the node leaves
    /// its cluster, this keeps them out of the next cluster's log.
    pub(super) fn log_all_locally(&self) {
        self.take_all().iter().for_each(log_locally);
    }

    /// Sends the notes that are ready. Returns false if some must be sent again later.
    async fn send_ready(&self, api: &Api) -> bool {
        loop {
            let (batch, generation) = {
                let mut queue = self.queue.lock();
                (queue.next_batch(), queue.generation)
            };
            let count = batch.len();
            if count == 0 {
                return true;
            }
            if send(api, batch).await.is_err() {
                return false;
            }
            let mut queue = self.queue.lock();
            if queue.generation == generation {
                queue.ready.drain(..count);
            }
        }
    }
}

/// Commits a note, and returns once it is in the audit log.
///
/// # Errors
/// Fails if this manager can't commit now. The request must then be rejected.
pub(super) async fn commit(api: &Api, note: AccessNote) -> Result<(), ApiError> {
    send(api, vec![note]).await.map_err(|error| {
        let cause = ApiError::from(error).message;
        ApiError::unavailable(format!(
            "this request must be recorded in the audit log first, but that failed: {cause}"
        ))
    })
}

/// Commits notes, or logs them if this node has no audit log that accepts them.
async fn send(api: &Api, mut notes: Vec<AccessNote>) -> Result<(), ClusterError> {
    let now = waxseal_cluster::timestamp(api.node.now());
    for note in &mut notes {
        note.time.get_or_insert(now);
    }
    let op = Op::NoteAccess(NoteAccess {
        notes: notes.clone(),
    });
    match timeout(PROPOSAL_TIMEOUT, api.store.propose(api_actor(), op)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(ClusterError::NotInSwarm | ClusterError::NotManager | ClusterError::Refused(_))) => {
            notes.iter().for_each(log_locally);
            Ok(())
        }
        Ok(Err(error)) => Err(error),
        Err(_) => Err(ClusterError::NoLeader),
    }
}

fn api_actor() -> Actor {
    Actor {
        who: Some(Who::Component("api".to_owned())),
        client: None,
    }
}

fn log_locally(note: &AccessNote) {
    let actor = note.actor.as_ref();
    let client = match actor.and_then(|actor| actor.who.as_ref()) {
        Some(Who::SocketUid(uid)) => format!("uid {uid}"),
        Some(Who::Component(name) | Who::NodeId(name)) => name.clone(),
        None => String::new(),
    };
    let credential = actor.map(client_key).filter(|key| !key.is_empty());
    let denial = Some(note.denial.as_str()).filter(|denial| !denial.is_empty());
    let (action, request, count) = (note.action.as_str(), note.request.as_str(), note.count);
    tracing::info!(
        client,
        credential,
        action,
        request,
        denial,
        count,
        "audited request"
    );
}
