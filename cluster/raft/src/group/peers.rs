//! Connections to the other managers.
//!
//! There is one connection per member and purpose. It is opened on first use and reopened after it
//! closes. The manager at the other end must be the node listed in the membership.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout};
use waxseal_raft_store::Member;
use waxseal_wire::{DialError, ManagerChannel};

use crate::types::RaftId;

/// Minimum interval between dials after a failure. Calls in between get the same error.
const REDIAL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between attempts to replace a channel after this manager's credentials change.
const RENEWAL_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Dial timeout. A lost first packet is only resent after a second, so dialing again is faster.
const DIAL_TIMEOUT: Duration = Duration::from_millis(900);

/// Purpose of a connection. Large or slow messages must not delay the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Heartbeats, votes, and probes.
    Control,
    /// Log entries and snapshots.
    Log,
    /// Audit log segments.
    Audit,
}

const LANES: usize = 3;

/// Opens authenticated connections to other managers.
pub trait Dialer: Send + Sync {
    /// Connects to the manager at `addr`, which must have the node ID `expected` if that is set.
    fn dial<'a>(
        &'a self,
        addr: &'a str,
        expected: Option<&'a str>,
    ) -> BoxFuture<'a, Result<ManagerChannel, PeerError>>;

    /// Returns true if the manager at the other end is still trusted. Runs before every call.
    fn accepts(&self, channel: &ManagerChannel) -> bool;

    /// Identifies this manager's current credentials. Connections are replaced when they change.
    fn credentials_id(&self) -> Vec<u8>;
}

/// An error connecting to a manager.
#[derive(Clone, Debug, thiserror::Error)]
pub enum PeerError {
    /// The membership doesn't contain this ID.
    #[error("no member of the Raft group has the ID {0:x}")]
    Unknown(RaftId),
    /// The manager didn't respond, or another node did.
    #[error("{0}")]
    Unreachable(String),
    /// The connection failed.
    #[error("{0}")]
    Dial(Arc<DialError>),
    /// The [`Dialer`] doesn't trust the manager.
    #[error("{0}")]
    Refused(String),
}

/// Connections to all members. Cloning shares the connections.
#[derive(Clone)]
pub struct Peers(Arc<PeerTable>);

struct PeerTable {
    dialer: Box<dyn Dialer>,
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
    /// The credentials with which this manager opened the channel.
    credentials: Vec<u8>,
    failed: Option<(Instant, PeerError)>,
    /// Time of the last attempt to reconnect with newer credentials.
    renewing: Option<Instant>,
}

impl fmt::Debug for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.table().keys()).finish()
    }
}

impl Peers {
    pub(crate) fn new(dialer: Box<dyn Dialer>) -> Peers {
        let table = Mutex::default();
        Peers(Arc::new(PeerTable { dialer, table }))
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
    pub fn members(&self) -> Vec<(RaftId, Member)> {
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
    pub fn override_address(&self, raft_id: RaftId, addr: &str) {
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
    pub async fn channel(&self, raft_id: RaftId, lane: Lane) -> Result<ManagerChannel, PeerError> {
        let peer = self.peer(raft_id).ok_or(PeerError::Unknown(raft_id))?;
        let mut slot = peer.lanes[lane as usize].lock().await;
        let is_good =
            |channel: &ManagerChannel| !channel.is_closed() && self.0.dialer.accepts(channel);
        if let Some(channel) = slot.channel.clone().filter(is_good) {
            let is_due = slot
                .renewing
                .is_none_or(|begun| begun.elapsed() > RENEWAL_RETRY_INTERVAL);
            if is_due && slot.credentials != self.0.dialer.credentials_id() {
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
        let credentials = self.0.dialer.credentials_id();
        match self.dial_as(&addr, Some(&peer.node_id)).await {
            Ok(channel) => {
                *slot = Slot {
                    channel: Some(channel.clone()),
                    credentials,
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

    /// Replaces a channel that uses this manager's previous credentials, which members will soon
    /// reject. Calls in progress finish on the old channel.
    async fn renew(self, peer: Arc<Peer>, lane: Lane) {
        let credentials = self.0.dialer.credentials_id();
        let addr = peer.addr().current().to_owned();
        match self.dial_as(&addr, Some(&peer.node_id)).await {
            Ok(channel) => {
                *peer.lanes[lane as usize].lock().await = Slot {
                    channel: Some(channel),
                    credentials,
                    ..Slot::default()
                };
            }
            Err(error) => tracing::debug!(%error, "could not connect with the new credentials yet"),
        }
    }

    /// Dials an address that may not be in the membership.
    ///
    /// # Errors
    /// Returns an error within one second.
    pub async fn dial(&self, addr: &str) -> Result<ManagerChannel, PeerError> {
        self.dial_as(addr, None).await
    }

    /// Like [`Peers::dial`], but fails if a manager other than `expected` responds.
    pub async fn dial_as(
        &self,
        addr: &str,
        expected: Option<&str>,
    ) -> Result<ManagerChannel, PeerError> {
        let dialed = timeout(DIAL_TIMEOUT, self.0.dialer.dial(addr, expected)).await;
        dialed.unwrap_or_else(|_| {
            let millis = DIAL_TIMEOUT.as_millis();
            let text = format!("{addr} did not respond within {millis} ms");
            Err(PeerError::Unreachable(text))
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
