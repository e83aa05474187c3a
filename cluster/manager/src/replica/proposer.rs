//! The single write path, which batches queued commands into log entries.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use futures::FutureExt;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time,
};
use tokio_util::task::TaskTracker;
use waxseal_cluster::{Applied, CodecError, Refusal, Wiped, encode_batch, fits_in_batch};
use waxseal_raft::{Leader, Outcomes, Payload, RaftNode, WriteError};
use waxseal_raft_store::LogFull;

use crate::{error::ProposeError, replica::Timings};

const MAX_BATCH_COMMANDS: usize = 256;
/// Maximum number of queued commands. Additional callers wait for space in the queue.
const MAX_WAITING_COMMANDS: usize = 4 * MAX_BATCH_COMMANDS;

/// How long to wait for a command's outcome after losing leadership. The next leader may commit it.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a quorum to store an entry. Shorter than the timeout for forwarded commands.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Error for commands queued behind an entry that exceeded the commit timeout.
const QUORUM_CANNOT_STORE: &str = "a majority of managers cannot store changes, possibly because their disks are full or their \
     network links are too slow";

struct Proposal {
    command: Wiped,
    reply: Reply,
}

/// The reason why a command has no outcome. Variants that allow a retry return the command.
#[derive(Debug)]
pub(crate) enum Rejected {
    /// The command definitely had no effect, because this manager isn't the leader.
    NotProposed(Wiped),
    /// The command has had no effect so far. This manager's disk is full, and another manager is
    /// being asked to take over as leader.
    NoRoom {
        command: Wiped,
        /// A message that describes what is full and how to fix it.
        reason: String,
    },
    /// The command may have taken effect, or may do so later.
    Unknown(Wiped),
    /// The command had no effect and would fail on any other manager too.
    Failed(ProposeError),
}

impl From<Rejected> for ProposeError {
    fn from(rejected: Rejected) -> ProposeError {
        match rejected {
            Rejected::NotProposed(_) => ProposeError::NoLeader,
            Rejected::NoRoom { reason, .. } => ProposeError::NoSpace { reason },
            Rejected::Unknown(_) => ProposeError::Unknown,
            Rejected::Failed(error) => error,
        }
    }
}

#[derive(Clone)]
pub(crate) struct Proposer {
    queue: mpsc::Sender<Proposal>,
}

impl Proposer {
    /// Creates a proposer and its batching loop, which exits when all proposers are dropped.
    pub(crate) fn new(
        raft: RaftNode,
        tasks: TaskTracker,
        timings: Arc<Timings>,
    ) -> (Proposer, impl Future<Output = ()>) {
        let (queue, waiting) = mpsc::channel(MAX_WAITING_COMMANDS);
        let writer = Writer {
            leader: raft.leader(),
            raft,
            tasks,
            timings,
            is_stalled: Arc::default(),
        };
        (Proposer { queue }, writer.run(waiting))
    }

    /// Creates a proposer that rejects every command.
    #[cfg(test)]
    pub(crate) fn ended() -> Proposer {
        let (queue, _) = mpsc::channel(1);
        Proposer { queue }
    }

    /// Makes an encoded command durable and applies it.
    pub(crate) async fn propose(&self, command: Wiped) -> Result<Applied, Rejected> {
        let (reply, outcome) = oneshot::channel();
        let stopped = || Rejected::Failed(ProposeError::Stopped);
        self.queue
            .send(Proposal { command, reply })
            .await
            .map_err(|_| stopped())?;
        outcome.await.map_err(|_| stopped())?
    }
}

/// Turns batches into log entries while this manager is the leader.
struct Writer {
    raft: RaftNode,
    leader: watch::Receiver<Leader>,
    tasks: TaskTracker,
    timings: Arc<Timings>,
    /// True while an entry is waiting for a quorum that can't store it, blocking later entries.
    is_stalled: Arc<AtomicBool>,
}

impl Writer {
    async fn run(mut self, mut waiting: mpsc::Receiver<Proposal>) {
        let mut queue = VecDeque::with_capacity(MAX_BATCH_COMMANDS);
        let mut arrived = Vec::with_capacity(MAX_BATCH_COMMANDS);
        loop {
            if queue.is_empty() {
                if waiting.recv_many(&mut arrived, MAX_BATCH_COMMANDS).await == 0 {
                    return;
                }
                queue.extend(arrived.drain(..));
            }
            while queue.len() < MAX_BATCH_COMMANDS {
                match waiting.try_recv() {
                    Ok(proposal) => queue.push_back(proposal),
                    Err(_) => break,
                }
            }
            let leadership = self.leader.borrow_and_update().clone();
            if !matches!(leadership, Leader::Me { .. }) {
                for Proposal { command, reply } in queue.drain(..) {
                    let _ = reply.send(Err(Rejected::NotProposed(command)));
                }
                continue;
            }
            let batch = take_batch(&mut queue);
            let had_company = batch.replies.len() > 1;
            self.write(batch, &leadership).await;
            // Clients that just got a response may have more commands. Yield so that the next batch
            // includes the commands that are ready now, but don't wait for others.
            if had_company {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Writes a batch and responds to its callers. If leadership is lost first, a separate task
    /// waits for the outcome while later batches proceed.
    async fn write(&mut self, batch: Batch, leadership: &Leader) {
        if self.is_stalled.load(Ordering::Relaxed) {
            let reason = QUORUM_CANNOT_STORE.to_owned();
            let error = ProposeError::NoSpace { reason };
            return batch.respond_to_all(|_| Rejected::Failed(error.clone()));
        }
        let payload = match self.payload(&batch.commands) {
            Ok(payload) => payload,
            Err(ProposeError::NoSpace { reason }) if self.raft.disk_space.report_full() => {
                return batch.respond_to_all(|command| Rejected::NoRoom {
                    command,
                    reason: reason.clone(),
                });
            }
            Err(error) => return batch.respond_to_all(|_| Rejected::Failed(error.clone())),
        };
        let (begun, timings) = (Instant::now(), Arc::clone(&self.timings));
        let mut writing =
            (self.raft.write(payload)).inspect(move |_| timings.entries.record(begun.elapsed()));
        let mut leader = self.leader.clone();
        tokio::select! {
            biased;
            written = &mut writing => {
                // Lets callers detect that the entry was written to a deleted file.
                let _ = self.raft.log.check_place();
                batch.respond(written);
            }
            _ = self.leader.wait_for(|leader| leader != leadership) => {
                self.tasks.spawn(async move {
                    match time::timeout(OUTCOME_TIMEOUT, writing).await {
                        Ok(written) => batch.respond(written),
                        Err(_) => batch.respond_to_all(Rejected::Unknown),
                    }
                });
            }
            () = time::sleep(COMMIT_TIMEOUT) => {
                tracing::warn!("{QUORUM_CANNOT_STORE}");
                batch.respond_to_all(Rejected::Unknown);
                self.is_stalled.store(true, Ordering::Relaxed);
                let (is_stalled, leadership) = (Arc::clone(&self.is_stalled), leadership.clone());
                self.tasks.spawn(async move {
                    tokio::select! {
                        _ = writing => {}
                        _ = leader.wait_for(|leader| *leader != leadership) => {}
                    }
                    is_stalled.store(false, Ordering::Relaxed);
                });
            }
        }
    }

    fn payload(&self, commands: &[Wiped]) -> Result<Payload, ProposeError> {
        let batch = encode_batch(commands).map_err(ProposeError::Malformed)?;
        self.raft
            .log
            .can_accept(batch.len())
            .map_err(|full| match full {
                LogFull::Stopped => ProposeError::Stopped,
                LogFull::TooLarge { bytes, limit } => {
                    ProposeError::Malformed(CodecError::TooLarge { bytes, limit })
                }
                full => ProposeError::NoSpace {
                    reason: full.to_string(),
                },
            })?;
        Ok(Payload::from(batch))
    }
}

type Reply = oneshot::Sender<Result<Applied, Rejected>>;

/// The commands of one entry, with the channels for their outcomes.
struct Batch {
    commands: Vec<Wiped>,
    replies: Vec<Reply>,
}

impl Batch {
    fn respond(self, written: Result<Outcomes, WriteError>) {
        match written {
            Ok(outcomes) => {
                for (reply, outcome) in self.replies.into_iter().zip(outcomes) {
                    let failed = |refusal: Refusal| Rejected::Failed(refusal.into());
                    // The command took effect even if the caller is gone.
                    let _ = reply.send(outcome.map_err(failed));
                }
            }
            Err(WriteError::Stopped) => {
                self.respond_to_all(|_| Rejected::Failed(ProposeError::Stopped))
            }
            Err(WriteError::NotLeader) => self.respond_to_all(Rejected::NotProposed),
            Err(WriteError::Unknown) => self.respond_to_all(Rejected::Unknown),
        }
    }

    fn respond_to_all(self, rejected: impl Fn(Wiped) -> Rejected) {
        for (reply, command) in self.replies.into_iter().zip(self.commands) {
            let _ = reply.send(Err(rejected(command)));
        }
    }
}

/// Takes commands from the head of the queue for one entry.
fn take_batch(queue: &mut VecDeque<Proposal>) -> Batch {
    let mut bytes = 0;
    let mut count = 0;
    for proposal in queue.iter().take(MAX_BATCH_COMMANDS) {
        if !fits_in_batch(bytes, proposal.command.len()) {
            break;
        }
        bytes += proposal.command.len();
        count += 1;
    }
    let (commands, replies) = queue
        .drain(..count)
        .map(|proposal| (proposal.command, proposal.reply))
        .unzip();
    Batch { commands, replies }
}
