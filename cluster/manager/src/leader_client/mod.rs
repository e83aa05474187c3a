//! Client for reads and writes that works regardless of which manager is the leader.

mod logs;
mod read_index;
pub(crate) mod wire_result;

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use parking_lot::RwLock;
use tokio::{
    sync::{Semaphore, watch},
    time::{self, Instant},
};
use tokio_util::task::TaskTracker;
use tonic::Code;
#[cfg(test)]
use waxseal_ca::Clock;
use waxseal_cluster::{
    Applied, CodecError, MAX_COMMAND_BYTES, State, Wiped, decode_command, encode_command,
    objects::{Command, NodeReport, RefreshReport},
    timestamp,
};
use waxseal_raft::Leader;
use waxseal_raft_store::{LogFull, Member};
use waxseal_wire::{
    LeaderRoute, RemoteLeader,
    swarmkit::{LogSelector, LogSubscriptionOptions},
    waxseal::{
        HeldIdentitiesRequest, HeldIdentity, NodeReportsRequest, ProposeRequest, ReadIndexRequest,
        RefreshSecretsRequest,
    },
};

pub(crate) use self::logs::across_leaders;
use self::read_index::SharedRequests;
pub use self::{logs::LogsError, read_index::ReadError};
use crate::{
    clock::LeaderClock,
    error::ProposeError,
    log_lines::LogLines,
    replica::{
        Replica,
        proposer::{Proposer, Rejected},
        write_outcome::{RecentRemovals, WriteOutcome, repeats_create, resolve},
    },
};
#[cfg(test)]
use waxseal_raft::Clocks;

/// How long to wait for a leader before the API reports that there is none.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a response with reports, which is enough for several hundred thousand of them.
const REPORTS_LIMIT: usize = 64 * 1024 * 1024;
/// Delay before retrying a command that wasn't proposed.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for this manager to apply the leader's entries.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the leader to execute a command. Longer than the leader's own timeouts.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the leader may take to refresh secrets. Each read can take 30 seconds.
pub(crate) const REFRESH_TIMEOUT: Duration = Duration::from_secs(55);
/// Maximum total size of the commands in flight to the leader. It is below the per-manager limit of
/// the leader's server ([`waxseal_wire::limits::REQUEST_BYTES_PER_MANAGER`]).
const MAX_IN_FLIGHT_BYTES: usize = 32 * 1024 * 1024;
const _: () = assert!(
    MAX_IN_FLIGHT_BYTES < waxseal_wire::limits::REQUEST_BYTES_PER_MANAGER
        && MAX_COMMAND_BYTES < MAX_IN_FLIGHT_BYTES
);

/// Sends writes and reads to the leader, which may be this manager.
pub(crate) struct LeaderClient {
    proposer: Proposer,
    state: Arc<RwLock<State>>,
    leader: watch::Receiver<Leader>,
    route: watch::Receiver<LeaderRoute>,
    /// `None` in unit tests.
    replica: Option<Replica>,
    removals: Arc<RecentRemovals>,
    read_index: SharedRequests,
    in_flight: Semaphore,
    time: Arc<LeaderClock>,
}

type Attempt = Result<Applied, Rejected>;

impl LeaderClient {
    pub(crate) fn new(
        proposer: Proposer,
        state: Arc<RwLock<State>>,
        route: watch::Receiver<LeaderRoute>,
        replica: &Replica,
        time: Arc<LeaderClock>,
    ) -> LeaderClient {
        LeaderClient {
            proposer,
            state,
            leader: replica.leader(),
            route,
            replica: Some(replica.clone()),
            removals: Arc::clone(&replica.status.removals),
            read_index: SharedRequests::default(),
            in_flight: Semaphore::new(MAX_IN_FLIGHT_BYTES),
            time,
        }
    }

    /// Creates a client whose manager is the leader but can't write.
    #[cfg(test)]
    pub(crate) fn ended(state: Arc<RwLock<State>>, clock: Arc<dyn Clock>) -> LeaderClient {
        let time = LeaderClock::new(clock, Clocks::default(), Arc::clone(&state));
        LeaderClient {
            proposer: Proposer::ended(),
            state,
            leader: watch::channel(Leader::Me { term: 1 }).1,
            route: watch::channel(LeaderRoute::Local).1,
            replica: None,
            removals: Arc::default(),
            read_index: SharedRequests::default(),
            in_flight: Semaphore::new(MAX_IN_FLIGHT_BYTES),
            time: Arc::new(time),
        }
    }

    /// Returns true if this manager is the leader, has applied every acknowledged command, and
    /// hasn't seen its clock jump.
    pub(crate) fn leads(&self) -> bool {
        matches!(*self.leader.borrow(), Leader::Me { .. }) && self.time.is_steady()
    }

    /// Returns the timestamp for a command that is about to be proposed.
    pub(crate) fn stamp(&self) -> ::time::OffsetDateTime {
        if self.leads() {
            self.time.stamp()
        } else {
            // The leader will replace this with its own timestamp.
            self.time.now()
        }
    }

    pub(crate) fn time(&self) -> &LeaderClock {
        &self.time
    }

    /// Returns true if this manager is the leader and its state includes every command that any
    /// manager acknowledged or showed before the call.
    pub(crate) async fn is_current_leader(&self) -> bool {
        match &self.replica {
            Some(replica) => self.leads() && replica.is_current().await,
            None => self.leads(),
        }
    }

    /// Returns the managers in the latest membership, sorted by node ID.
    pub(crate) fn managers(&self) -> Vec<Member> {
        let membership = self.replica.as_ref().map(|replica| replica.membership());
        let nodes = membership.iter().flat_map(|membership| membership.nodes());
        let mut members: Vec<_> = nodes.map(|(_, member)| member.clone()).collect();
        members.sort_by(|a, b| a.node_id.cmp(&b.node_id));
        members
    }

    /// Waits until the managers differ from `known`.
    pub(crate) async fn managers_changed(&self, known: &[Member]) {
        match &self.replica {
            Some(replica) => {
                replica
                    .wait_for_membership(|| self.managers() != known)
                    .await
            }
            None => std::future::pending().await,
        }
    }

    /// Makes an encoded command durable and waits for this manager to apply it too.
    pub(crate) async fn propose(&self, command: Wiped) -> Result<Applied, ProposeError> {
        let begun = Instant::now();
        let attempt = if self.leads() {
            self.propose_locally(command).await
        } else {
            Err(Rejected::NotProposed(command))
        };
        match attempt {
            Ok(applied) => Ok(applied),
            Err(Rejected::Failed(error)) => Err(error),
            // Boxed, because this future is large and rarely needed.
            other => self.propose_until_done(other, begun).await,
        }
    }

    /// Like [`LeaderClient::propose`], but never forwards the command to another manager.
    pub(crate) async fn propose_as_leader(&self, command: Wiped) -> Result<Applied, Rejected> {
        if !self.leads() {
            return Err(Rejected::NotProposed(command));
        }
        self.proposer.propose(command).await
    }

    /// Re-encodes a command with the current time as its timestamp.
    pub(crate) fn stamped(&self, command: &[u8]) -> Result<Wiped, CodecError> {
        self.encode_stamped(decode_command(command)?)
    }

    /// Like [`Self::stamped`], for another manager's command. Returns `None` if the command is a
    /// create that has already taken effect.
    pub(crate) fn stamped_unless_repeated(
        &self,
        command: &[u8],
    ) -> Result<Option<Wiped>, CodecError> {
        let command = decode_command(command)?;
        let repeats = |op| repeats_create(&self.state.read(), &self.removals, op);
        if command.op.as_ref().is_some_and(repeats) {
            return Ok(None);
        }
        self.encode_stamped(command).map(Some)
    }

    fn encode_stamped(&self, mut command: Command) -> Result<Wiped, CodecError> {
        command.time = Some(timestamp(self.stamp()));
        encode_command(&command)
    }

    /// Proposes a command if this manager is the leader. Success means that the entry is durable.
    pub(crate) async fn propose_locally(&self, command: Wiped) -> Attempt {
        // The other managers may not have noticed yet that the clock is wrong.
        if !self.time.is_steady() {
            return Err(Rejected::NotProposed(command));
        }
        let proposed = match self.check_log() {
            Err(ProposeError::NoSpace { reason }) => Err(Rejected::NoRoom { command, reason }),
            _ => self.proposer.propose(command).await,
        };
        match proposed {
            // Don't acknowledge an entry written to a deleted file, even though it was applied.
            Ok(applied) => self.check_log().map(|()| applied).map_err(|error| {
                let reason = format!("this change took effect but may not be durable: {error}");
                Rejected::Failed(ProposeError::NoSpace { reason })
            }),
            Err(Rejected::NoRoom { reason, .. }) if self.managers().len() < 2 => {
                Err(Rejected::Failed(ProposeError::NoSpace { reason }))
            }
            rejected => rejected,
        }
    }

    /// Checks that this manager's writes will survive a restart.
    ///
    /// # Errors
    /// Returns [`ProposeError::NoSpace`] with the cause. Another manager may still be able to
    /// write.
    fn check_log(&self) -> Result<(), ProposeError> {
        let replica = self.replica.as_ref();
        match replica.and_then(|replica| replica.log.lost_file()) {
            None => Ok(()),
            Some(file) => Err(ProposeError::NoSpace {
                reason: LogFull::Removed { file }.to_string(),
            }),
        }
    }

    /// Retries until the command takes effect, is rejected, or has an undeterminable outcome. The
    /// command is only proposed again if the previous attempt definitely had no effect.
    fn propose_until_done(
        &self,
        first: Attempt,
        begun: Instant,
    ) -> BoxFuture<'_, Result<Applied, ProposeError>> {
        Box::pin(async move {
            let mut attempt = first;
            let mut until = Instant::now() + LEADER_TIMEOUT;
            // True if an earlier attempt may have taken effect.
            let mut repeated = false;
            // The leader's out-of-space error, which is returned unless another manager takes over.
            let mut no_room = None;
            loop {
                let command = match attempt {
                    Ok(applied) => return Ok(applied),
                    Err(Rejected::Failed(ProposeError::Refused(_))) if repeated => {
                        return Err(ProposeError::Unknown);
                    }
                    Err(Rejected::Failed(ProposeError::NoSpace { reason })) if repeated => {
                        return Err(ProposeError::Undecided { reason });
                    }
                    Err(Rejected::Failed(error)) => return Err(error),
                    Err(Rejected::NotProposed(command)) => command,
                    Err(Rejected::NoRoom { command, reason }) => {
                        no_room = Some(reason);
                        command
                    }
                    Err(Rejected::Unknown(command)) => {
                        self.linearize().await.map_err(|_| ProposeError::Unknown)?;
                        let outcome = resolve(&self.state.read(), &self.removals, &command, begun);
                        match outcome {
                            WriteOutcome::Done { version } => {
                                return Ok(Applied {
                                    version,
                                    ..Applied::default()
                                });
                            }
                            WriteOutcome::Unclear => return Err(ProposeError::Unknown),
                            WriteOutcome::NotYet if repeated => return Err(ProposeError::Unknown),
                            WriteOutcome::NotYet => {
                                repeated = true;
                                until = Instant::now() + LEADER_TIMEOUT;
                            }
                        }
                        command
                    }
                };
                let route = self.route_until(until).await;
                let Some(route) = route else {
                    return Err(match no_room {
                        Some(reason) if repeated => ProposeError::Undecided { reason },
                        _ if repeated => ProposeError::Unknown,
                        Some(reason) => ProposeError::NoSpace { reason },
                        None => ProposeError::NoLeader,
                    });
                };
                attempt = match route {
                    LeaderRoute::Remote(leader) => self.propose_remotely(&leader, command).await,
                    // Stamp the command again. It may have waited, or been stamped by a wrong
                    // clock.
                    _ => match self.stamped(&command) {
                        Ok(command) => self.propose_locally(command).await,
                        Err(error) => return Err(error.into()),
                    },
                };
                if let Err(Rejected::NotProposed(_) | Rejected::NoRoom { .. }) = attempt {
                    time::sleep(RETRY_INTERVAL).await;
                }
            }
        })
    }

    /// Returns the route to the leader, or `None` if no leader is known by `until`.
    async fn route_until(&self, until: Instant) -> Option<LeaderRoute> {
        let mut route = self.route.clone();
        let is_known = !matches!(*route.borrow(), LeaderRoute::Unknown);
        // Don't wait for an election that can't succeed.
        if Instant::now() >= until
            || (!is_known && self.replica.as_ref().is_some_and(|it| it.cannot_elect()))
        {
            return None;
        }
        let known = route.wait_for(|route| !matches!(route, LeaderRoute::Unknown));
        // The sender is dropped when the manager stops.
        let route = time::timeout_at(until, known).await.ok()?.ok()?;
        Some(route.clone())
    }

    /// Waits for a leader, and returns it if it is another manager.
    async fn remote_leader(&self) -> Option<Arc<RemoteLeader>> {
        match self.route_until(Instant::now() + LEADER_TIMEOUT).await? {
            LeaderRoute::Remote(leader) => Some(leader),
            _ => None,
        }
    }

    async fn propose_remotely(&self, leader: &RemoteLeader, command: Wiped) -> Attempt {
        let bytes = u32::try_from(command.len()).unwrap_or(u32::MAX);
        let Ok(_place) = self.in_flight.acquire_many(bytes).await else {
            return Err(Rejected::Failed(ProposeError::Stopped));
        };
        if leader.over.is_cancelled() || leader.channel.is_closed() {
            return Err(Rejected::NotProposed(command));
        }
        let request = ProposeRequest {
            incarnation: leader.incarnation,
            command: leader.channel.sealing().seal(&command),
        };
        let mut control = leader.channel.control();
        let asking = time::timeout(REPLY_TIMEOUT, control.propose(request));
        let response = match leader.over.run_until_cancelled(asking).await {
            Some(Ok(Ok(response))) => response.into_inner(),
            Some(Ok(Err(status))) if is_refused_by_server(status.code()) => {
                tracing::warn!(%status, "the leader rejected a command");
                return Err(Rejected::NotProposed(command));
            }
            _ => return Err(Rejected::Unknown(command)),
        };
        let outcome = wire_result::from_wire(response.outcome, command);
        if let Ok(_) | Err(Rejected::Failed(_)) = outcome {
            // Wait until the local state shows the change, or the reason for the rejection.
            self.wait_applied(response.version).await;
        }
        outcome
    }

    /// Waits until this manager's state is at least as new as any that was shown before the call.
    pub(crate) fn linearize(&self) -> BoxFuture<'_, Result<(), ReadError>> {
        Box::pin(async move {
            let until = Instant::now() + LEADER_TIMEOUT;
            while !self.is_current_leader().await {
                let route = self.route_until(until).await;
                if let LeaderRoute::Remote(_) = route.ok_or(ReadError::NoLeader)? {
                    let asking = self.read_index.ask(self.fetch_leader_version());
                    let version = time::timeout_at(until, asking).await;
                    if let Some(version) = version.map_err(|_| ReadError::NoLeader)? {
                        let is_applied = self.wait_applied(version).await;
                        return is_applied.ok_or(ReadError::Behind);
                    }
                }
                time::sleep(RETRY_INTERVAL).await;
            }
            Ok(())
        })
    }

    /// Reads task logs through the leader, which must be another manager.
    pub(crate) async fn logs(
        &self,
        selector: LogSelector,
        options: LogSubscriptionOptions,
        tasks: &TaskTracker,
    ) -> Result<LogLines, LogsError> {
        let leader = self.remote_leader().await.ok_or(LogsError::NoLeader)?;
        logs::from(leader, selector, options, tasks).await
    }

    /// Returns what nodes have reported about their identities to the leader, which must be another
    /// manager.
    pub(crate) async fn held_identities(&self, service_id: &str) -> Option<Vec<HeldIdentity>> {
        let leader = self.remote_leader().await?;
        let request = HeldIdentitiesRequest {
            incarnation: leader.incarnation,
            service_id: service_id.to_owned(),
        };
        let mut control = (leader.channel.control()).max_decoding_message_size(REPORTS_LIMIT);
        let asking = time::timeout(LEADER_TIMEOUT, control.held_identities(request));
        let response = leader.over.run_until_cancelled(asking).await?.ok()?.ok()?;
        Some(response.into_inner().tasks)
    }

    /// Fetches the nodes' health reports from the leader, which must be another manager.
    pub(crate) async fn node_reports(&self) -> Option<Vec<NodeReport>> {
        let leader = self.remote_leader().await?;
        let incarnation = leader.incarnation;
        let mut control = (leader.channel.control()).max_decoding_message_size(REPORTS_LIMIT);
        let asking = control.node_reports(NodeReportsRequest { incarnation });
        let asking = time::timeout(LEADER_TIMEOUT, asking);
        let response = leader.over.run_until_cancelled(asking).await?.ok()?.ok()?;
        Some(response.into_inner().reports)
    }

    /// Sends a request for refreshes to the leader, which must be another manager.
    pub(crate) async fn refresh_secrets(
        &self,
        mut request: RefreshSecretsRequest,
    ) -> Option<Vec<RefreshReport>> {
        let leader = self.remote_leader().await?;
        request.incarnation = leader.incarnation;
        let timeout = match request.secret_ids.len() {
            0 => LEADER_TIMEOUT,
            _ => LEADER_TIMEOUT + REFRESH_TIMEOUT,
        };
        let mut control = (leader.channel.control()).max_decoding_message_size(REPORTS_LIMIT);
        let asking = time::timeout(timeout, control.refresh_secrets(request));
        let response = leader.over.run_until_cancelled(asking).await?.ok()?.ok()?;
        Some(response.into_inner().reports)
    }

    /// Returns the version of the leader's state, or `None` if the leader doesn't respond.
    async fn fetch_leader_version(&self) -> Option<u64> {
        let LeaderRoute::Remote(leader) = self.route.borrow().clone() else {
            return None;
        };
        let request = ReadIndexRequest {
            incarnation: leader.incarnation,
        };
        let mut control = leader.channel.control();
        let asking = time::timeout(LEADER_TIMEOUT, control.read_index(request));
        match leader.over.run_until_cancelled(asking).await? {
            Ok(Ok(response)) => Some(response.into_inner().version),
            Ok(Err(status)) => {
                tracing::debug!(%status, "the leader did not report its version");
                None
            }
            Err(_) => None,
        }
    }

    /// Waits until this manager's state reaches `version`. Returns false on timeout.
    async fn wait_applied(&self, version: u64) -> bool {
        let has = || self.state.read().version() >= version;
        if has() {
            return true;
        }
        let Some(replica) = &self.replica else {
            return false;
        };
        let applied = time::timeout(APPLY_TIMEOUT, replica.wait_for_applied(has)).await;
        applied.unwrap_or(false)
    }
}

/// Returns true for status codes that mean the call was rejected before it was processed.
fn is_refused_by_server(code: Code) -> bool {
    matches!(
        code,
        Code::PermissionDenied
            | Code::Unauthenticated
            | Code::ResourceExhausted
            | Code::Unimplemented
            | Code::FailedPrecondition
            | Code::NotFound
    )
}
