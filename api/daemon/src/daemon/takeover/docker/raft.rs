//! Stops stock managers through their Raft protocol, while their engines keep running.
//!
//! Docker can't stop its last manager without stopping that host's containers, and demoting the
//! others would stop tasks that are constrained to managers. But a manager stops when it is removed
//! from the Raft group, and its node keeps its role. The leader removes the others on request. To
//! remove the leader, the daemon acts as a newer leader.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};
use waxseal_ca::{Clock, LiveTls, TrustBundle};
use waxseal_takeover::stock::{self, LogEnd};
use waxseal_wire::{
    Credentials, ManagerChannel, engine_text,
    swarmkit::{
        GetRootCaCertificateRequest, LeaveRequest, MembershipChange, MembershipEntry,
        ProcessRaftMessageRequest, RaftMember, RaftMessage, membership_change, membership_entry,
        raft_client::RaftClient, raft_membership_client::RaftMembershipClient, raft_message,
    },
    waxseal::HelloRequest,
};

use crate::error::AnyError;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// A stock manager starts an election after at least 3 s without a heartbeat.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// A connection to this host's stock manager, with this node's manager certificate.
#[derive(Clone)]
pub(crate) struct StockManager {
    channel: ManagerChannel,
    own: stock::RaftMember,
}

/// Keeps a stock manager from accepting changes. After this is dropped, or if the daemon dies, the
/// manager elects itself again within 20 s.
pub(crate) struct Pause {
    manager: StockManager,
    pub(crate) term: u64,
    _heartbeats: AbortOnDropHandle<()>,
}

async fn call<T>(call: impl Future<Output = Result<T, Status>>) -> Result<(), AnyError> {
    match timeout(CALL_TIMEOUT, call).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(status)) => {
            Err(format!("Docker's manager refused: {}", engine_text(&status)).into())
        }
        Err(_) => Err("Docker's manager didn't respond".into()),
    }
}

impl StockManager {
    pub(crate) async fn connect(
        own: stock::RaftMember,
        address: SocketAddr,
        tls: &Arc<LiveTls>,
    ) -> Result<StockManager, AnyError> {
        let channel = ManagerChannel::dial(&address.to_string(), Credentials::Member(tls)).await?;
        Ok(StockManager { channel, own })
    }

    /// Removes another manager from the group. Unless it becomes a worker within about 30 s, that
    /// manager joins the group again.
    pub(crate) async fn remove(&self, member: &stock::RaftMember) -> Result<(), AnyError> {
        let node = Some(RaftMember {
            raft_id: member.raft_id,
            ..RaftMember::default()
        });
        call(RaftMembershipClient::new(self.channel.clone()).leave(LeaveRequest { node })).await
    }

    /// Makes the manager a follower in the term after `term`.
    pub(crate) async fn pause(self, term: u64) -> Result<Pause, AnyError> {
        let term = term + 1;
        let heartbeat = self.message(raft_message::Type::Heartbeat, term);
        self.send(heartbeat.clone()).await?;
        let manager = self.clone();
        let heartbeats = async move {
            while manager.send(heartbeat.clone()).await.is_ok() {
                sleep(HEARTBEAT_INTERVAL).await;
            }
        };
        Ok(Pause {
            manager: self,
            term,
            _heartbeats: AbortOnDropHandle::new(tokio::spawn(heartbeats)),
        })
    }

    /// Returns the daemon's Raft ID. Docker generates only IDs without the highest bit.
    fn daemon_id(&self) -> u64 {
        self.own.raft_id | 1 << 63
    }

    fn message(&self, kind: raft_message::Type, term: u64) -> RaftMessage {
        RaftMessage {
            r#type: kind.into(),
            to: self.own.raft_id,
            from: self.daemon_id(),
            term,
            ..RaftMessage::default()
        }
    }

    async fn send(&self, message: RaftMessage) -> Result<(), AnyError> {
        let request = ProcessRaftMessageRequest {
            message: Some(message),
        };
        call(RaftClient::new(self.channel.clone()).process_raft_message(request)).await
    }
}

impl Pause {
    /// Asks the manager to remove itself, given the end of its log as read during this pause.
    ///
    /// If the manager has resumed since then, it is in a later term and ignores the request. So it
    /// stops only if the copy that `log` describes has every change that it acknowledged.
    pub(crate) async fn remove_manager(&self, log: LogEnd) -> Result<(), AnyError> {
        let manager = &self.manager;
        // Add the daemon to the Raft group first, because Docker panics if the group is empty.
        let add = MembershipChange {
            r#type: membership_change::Type::Add.into(),
            raft_id: manager.daemon_id(),
            member: Some(RaftMember {
                raft_id: manager.daemon_id(),
                node_id: "waxseal".to_owned(),
                addr: manager.own.addr.clone(),
            }),
        };
        let remove = MembershipChange {
            r#type: membership_change::Type::Remove.into(),
            raft_id: manager.own.raft_id,
            member: None,
        };
        let entry = |(change, index)| MembershipEntry {
            r#type: membership_entry::Type::Change.into(),
            term: self.term,
            index,
            change: Some(change),
        };
        let entries = [add, remove].into_iter().zip(log.last_index + 1..);
        let append = RaftMessage {
            log_term: log.last_term,
            index: log.last_index,
            entries: entries.map(entry).collect(),
            commit: log.last_index + 2,
            ..manager.message(raft_message::Type::Append, self.term)
        };
        manager.send(append).await
    }
}

/// The kind of manager that controls a swarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Controller {
    Docker,
    LeaderlessDocker,
    Waxseal,
}

/// Returns the kind of manager at an address. Returns `None` if there is no manager of this cluster,
/// or only a stock manager without a leader or a Waxseal manager that is still joining.
///
/// A lost manager's address may have been redirected to another manager, so the address comes with
/// a node ID if it matters which manager responds.
pub(crate) async fn probe(
    manager: (&str, Option<&str>),
    cluster_id: &str,
    trust: &Arc<TrustBundle>,
    clock: &Arc<dyn Clock>,
) -> Option<Controller> {
    let (kind, _) = identify(manager, cluster_id, trust, clock).await?;
    (kind != Controller::LeaderlessDocker).then_some(kind)
}

/// Like [`probe`], but also reports a stock manager that has no leader. For a Waxseal manager, it
/// also returns the cluster incarnation.
pub(crate) async fn identify(
    (address, node_id): (&str, Option<&str>),
    cluster_id: &str,
    trust: &Arc<TrustBundle>,
    clock: &Arc<dyn Clock>,
) -> Option<(Controller, u64)> {
    let mut leaderless = None;
    let asking = async {
        let credentials = Credentials::Join { trust, clock };
        let channel = ManagerChannel::dial(address, credentials).await.ok()?;
        let server = channel
            .server()
            .filter(|identity| identity.cluster_id == cluster_id)?;
        node_id
            .is_none_or(|id| id == server.node_id)
            .then_some(())?;
        match channel.hello().greet(HelloRequest::default()).await {
            Ok(hello) => {
                let hello = hello.into_inner();
                (!hello.joining).then_some((Controller::Waxseal, hello.incarnation))
            }
            Err(status) if status.code() == Code::Unimplemented => {
                leaderless = Some((Controller::LeaderlessDocker, 0));
                // A stock manager forwards this call to its leader.
                let request = GetRootCaCertificateRequest {};
                channel.ca().get_root_ca_certificate(request).await.ok()?;
                Some((Controller::Docker, 0))
            }
            Err(_) => None,
        }
    };
    let response = timeout(PROBE_TIMEOUT, asking).await;
    response.ok().flatten().or(leaderless)
}
