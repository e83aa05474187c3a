//! Connections to the other managers.
//!
//! There is one connection per member and purpose. It is opened on first use and reopened after it
//! closes. The manager at the other end must be the node listed in the membership.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout};
use waxseal_ca::{LiveTls, NodeIdentity, Role, Serial};
use waxseal_raft_store::Member;
use waxseal_wire::{Credentials, DialError, ManagerChannel};

use crate::consensus::RaftId;

/// Minimum interval between dials after a failure. Calls in between get the same error.
const REDIAL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between attempts to replace a channel after this manager's certificate changes.
const RENEWAL_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Dial timeout. A lost first packet is only resent after a second, so dialing again is faster.
const DIAL_TIMEOUT: Duration = Duration::from_millis(900);

/// Purpose of a connection. Large or slow messages must not delay the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Heartbeats, votes, and probes.
    Control,
    /// Log entries and snapshots.
    Log,
    /// Audit log segments.
    Audit,
}

const LANES: usize = 3;

/// An error connecting to a manager.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum PeerError {
    #[error("no member of the Raft group has the ID {0:x}")]
    Unknown(RaftId),
    #[error("{0}")]
    Unreachable(String),
    #[error("{0}")]
    Dial(Arc<DialError>),
    /// The manager's certificate was revoked or superseded.
    #[error("{}; run `waxseal cert ls` to see why", self.problem())]
    Refused { addr: String },
    #[error("a different node responded at {addr} ({node_id})")]
    OtherNode { addr: String, node_id: String },
}

impl PeerError {
    /// Returns the message without the advice, which is meant for a node that is joining.
    pub(crate) fn problem(&self) -> String {
        match self {
            PeerError::Dial(error) => error.problem(),
            PeerError::Refused { addr } => {
                format!("the certificate of the manager at {addr} is no longer accepted")
            }
            _ => self.to_string(),
        }
    }
}

/// Connections to all members. Cloning shares the connections.
#[derive(Clone)]
pub(crate) struct Peers(Arc<PeerTable>);

/// Returns true if a manager's verified certificate is still valid.
type CertificateCheck = dyn Fn(&NodeIdentity) -> bool + Send + Sync;

struct PeerTable {
    live: Arc<LiveTls>,
    is_accepted: OnceLock<Box<CertificateCheck>>,
    table: Mutex<BTreeMap<RaftId, Arc<Peer>>>,
}

struct Peer {
    node_id: String,
    addr: Mutex<Addr>,
    lanes: [tokio::sync::Mutex<Slot>; LANES],
}

#[derive(Default)]
struct Addr {
    /// The address listed in the membership.
    member: String,
    /// A newer address, reported by the manager or an operator.
    moved: Option<String>,
}

#[derive(Default)]
struct Slot {
    channel: Option<ManagerChannel>,
    /// Serial number of this manager's certificate at the time the channel was opened.
    serial: Option<Serial>,
    failed: Option<(Instant, PeerError)>,
    /// Time of the last attempt to reconnect with a newer certificate.
    renewing: Option<Instant>,
}

impl fmt::Debug for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.table().keys()).finish()
    }
}

impl Peers {
    pub(crate) fn new(live: Arc<LiveTls>) -> Peers {
        Peers(Arc::new(PeerTable {
            live,
            is_accepted: OnceLock::new(),
            table: Mutex::default(),
        }))
    }

    /// Restricts calls to managers whose certificate passes `is_accepted`.
    pub(crate) fn set_certificate_check(
        &self,
        is_accepted: impl Fn(&NodeIdentity) -> bool + Send + Sync + 'static,
    ) {
        // This is called only once, when the state is loaded.
        let _ = self.0.is_accepted.set(Box::new(is_accepted));
    }

    /// Runs on every call, because the certificate may have been revoked since the channel opened.
    fn is_accepted(&self, channel: &ManagerChannel) -> bool {
        let is_accepted = self.0.is_accepted.get();
        is_accepted.is_none_or(|is_accepted| channel.server().is_none_or(is_accepted))
    }

    fn table(&self) -> MutexGuard<'_, BTreeMap<RaftId, Arc<Peer>>> {
        self.0.table.lock()
    }

    fn peer(&self, raft_id: RaftId) -> Option<Arc<Peer>> {
        self.table().get(&raft_id).cloned()
    }

    /// Records a member or its new address.
    pub(crate) fn record(&self, raft_id: RaftId, member: &Member) {
        let mut table = self.table();
        let peer = table
            .entry(raft_id)
            .or_insert_with(|| Arc::new(Peer::new(&member.node_id)));
        let mut addr = peer.addr();
        if addr.member != member.addr {
            // The address in the membership supersedes any address reported earlier.
            *addr = Addr {
                member: member.addr.clone(),
                moved: None,
            };
        }
    }

    /// Returns the members with their latest known addresses.
    pub(crate) fn members(&self) -> Vec<(RaftId, Member)> {
        let table = self.table();
        let member = |(raft_id, peer): (&RaftId, &Arc<Peer>)| {
            let member = Member {
                node_id: peer.node_id.clone(),
                addr: peer.addr().current().to_owned(),
            };
            (*raft_id, member)
        };
        table.iter().map(member).collect()
    }

    pub(crate) fn retain(&self, members: &[RaftId]) {
        self.table().retain(|raft_id, _| members.contains(raft_id));
    }

    /// Uses a new address for a member until its address in the membership changes.
    pub(crate) fn override_address(&self, raft_id: RaftId, addr: &str) {
        if let Some(peer) = self.peer(raft_id) {
            let mut known = peer.addr();
            let is_new = known.current() != addr;
            known.moved = (known.member != addr).then(|| addr.to_owned());
            drop(known);
            if is_new {
                peer.forget_failures();
            }
        }
    }

    /// Returns the connection to a member, dialing if necessary.
    ///
    /// # Errors
    /// Returns [`PeerError`] within one second.
    pub(crate) async fn channel(
        &self,
        raft_id: RaftId,
        lane: Lane,
    ) -> Result<ManagerChannel, PeerError> {
        let peer = self.peer(raft_id).ok_or(PeerError::Unknown(raft_id))?;
        let mut slot = peer.lanes[lane as usize].lock().await;
        let is_good = |channel: &ManagerChannel| !channel.is_closed() && self.is_accepted(channel);
        if let Some(channel) = slot.channel.clone().filter(is_good) {
            let is_due = slot
                .renewing
                .is_none_or(|begun| begun.elapsed() > RENEWAL_RETRY_INTERVAL);
            if is_due && slot.serial != self.own_serial() {
                slot.renewing = Some(Instant::now());
                tokio::spawn(self.clone().renew(Arc::clone(&peer), lane));
            }
            return Ok(channel);
        }
        slot.channel = None;
        if let Some((at, error)) = slot
            .failed
            .as_ref()
            .filter(|(at, _)| at.elapsed() < REDIAL_INTERVAL)
        {
            tracing::trace!(since = ?at.elapsed(), "waiting before dialing again");
            return Err(error.clone());
        }
        let addr = peer.addr().current().to_owned();
        let serial = self.own_serial();
        match self.dial_as(&addr, Some(&peer.node_id)).await {
            Ok(channel) => {
                *slot = Slot {
                    channel: Some(channel.clone()),
                    serial,
                    ..Slot::default()
                };
                Ok(channel)
            }
            Err(error) => {
                slot.failed = Some((Instant::now(), error.clone()));
                Err(error)
            }
        }
    }

    /// Replaces a channel that uses this manager's previous certificate, which members will soon
    /// reject. Calls in progress finish on the old channel.
    async fn renew(self, peer: Arc<Peer>, lane: Lane) {
        let serial = self.own_serial();
        let addr = peer.addr().current().to_owned();
        match self.dial_as(&addr, Some(&peer.node_id)).await {
            Ok(channel) => {
                *peer.lanes[lane as usize].lock().await = Slot {
                    channel: Some(channel),
                    serial,
                    ..Slot::default()
                };
            }
            Err(error) => tracing::debug!(%error, "could not connect with the new certificate yet"),
        }
    }

    fn own_serial(&self) -> Option<Serial> {
        self.0.live.identity().map(|identity| identity.serial)
    }

    /// Dials an address that may not be in the membership.
    ///
    /// # Errors
    /// Returns an error within one second.
    pub(crate) async fn dial(&self, addr: &str) -> Result<ManagerChannel, PeerError> {
        self.dial_as(addr, None).await
    }

    /// Like [`Peers::dial`], but fails if a manager other than `expected` responds.
    pub(crate) async fn dial_as(
        &self,
        addr: &str,
        expected: Option<&str>,
    ) -> Result<ManagerChannel, PeerError> {
        let dialling = ManagerChannel::dial(addr, Credentials::Member(&self.0.live));
        let channel = match timeout(DIAL_TIMEOUT, dialling).await {
            Ok(Ok(channel)) => channel,
            Ok(Err(error)) => return Err(PeerError::Dial(Arc::new(error))),
            Err(_) => {
                let text = format!(
                    "{addr} did not respond within {} ms",
                    DIAL_TIMEOUT.as_millis()
                );
                return Err(PeerError::Unreachable(text));
            }
        };
        let server = channel.server();
        let is_expected = server.is_some_and(|server| {
            server.role == Role::Manager && expected.is_none_or(|id| server.node_id == id)
        });
        if is_expected && !self.is_accepted(&channel) {
            return Err(PeerError::Refused {
                addr: addr.to_owned(),
            });
        }
        if is_expected {
            return Ok(channel);
        }
        Err(PeerError::OtherNode {
            addr: addr.to_owned(),
            node_id: server.map_or_else(String::new, |server| server.node_id.clone()),
        })
    }

    /// Closes the connections to an unresponsive member, because the network can take a long time
    /// to report that they are dead.
    pub(crate) fn drop_connections(&self, raft_id: RaftId) {
        if let Some(peer) = self.peer(raft_id) {
            for lane in &peer.lanes {
                if let Ok(mut slot) = lane.try_lock() {
                    slot.channel = None;
                }
            }
        }
    }
}

impl Peer {
    fn new(node_id: &str) -> Peer {
        Peer {
            node_id: node_id.to_owned(),
            addr: Mutex::default(),
            lanes: Default::default(),
        }
    }

    fn addr(&self) -> MutexGuard<'_, Addr> {
        self.addr.lock()
    }

    fn forget_failures(&self) {
        for lane in &self.lanes {
            if let Ok(mut slot) = lane.try_lock() {
                *slot = Slot::default();
            }
        }
    }
}

impl Addr {
    fn current(&self) -> &str {
        self.moved.as_deref().unwrap_or(&self.member)
    }
}
