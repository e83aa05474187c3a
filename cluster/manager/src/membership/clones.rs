//! Detects multiple hosts that share one manager's identity.
//!
//! A manager that calls from a new address has either moved or is running on a copy of another
//! host's disk. If the original host still responds at the member's address, the copy can neither
//! take over the membership nor vote, because two votes from one member could elect two leaders.
//! Since one host may be reachable at both addresses, hosts are told apart by `process`, a random
//! number that a manager generates each time it starts.

use std::{
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::time::timeout;
use tonic::{Code, Status};
use waxseal_ca::NodeIdentity;
use waxseal_cluster::trust::rejoin;
use waxseal_raft::{Leader, RaftId, Refused};
use waxseal_raft_store::Member;
use waxseal_wire::waxseal::ProbeRequest;

use crate::{
    ca::clones::{self, Sighting, owned_elsewhere},
    context::Core,
    replica::Replica,
};

/// Timeout for the host at the other address to report its process number.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// A manager's report of its address.
#[derive(Clone, Debug)]
pub(crate) struct AddressReport {
    pub(crate) raft_id: RaftId,
    pub(crate) process: u64,
    pub(crate) identity: NodeIdentity,
    /// Address advertised to other managers, as `host:port`.
    pub(crate) addr: String,
    /// Source address of the call.
    pub(crate) host: IpAddr,
}

impl Replica {
    /// Accepts a member's reported address unless another host is running as that member.
    pub(crate) async fn check_holder(
        &self,
        core: &Arc<Core>,
        arrival: &AddressReport,
    ) -> Result<(), Status> {
        let AddressReport {
            raft_id, process, ..
        } = *arrival;
        let members = self.peers.members();
        let ids: Vec<_> = members.iter().map(|(raft_id, _)| *raft_id).collect();
        let known = members.into_iter().find(|(known, _)| *known == raft_id);
        let Some((_, known)) = known else {
            return Ok(());
        };
        if known.addr != arrival.addr {
            self.check_moved(core, arrival, &known).await?;
        }
        self.hosts.retain(&ids);
        self.hosts.set_owner(raft_id, Some(process));
        Ok(())
    }

    async fn check_moved(
        &self,
        core: &Arc<Core>,
        arrival: &AddressReport,
        known: &Member,
    ) -> Result<(), Status> {
        let AddressReport {
            raft_id, process, ..
        } = *arrival;
        let refuse = |owner: &str| Err(owned_elsewhere(&known.node_id, Some(owner)));
        // 1. Reuse a recent result, because the manager retries several times per second.
        if let Some(refused) = self.hosts.refused(raft_id, process) {
            return refuse(&refused.owner);
        }
        // 2. Find out which process is running at the member's address.
        let found = self.process_at(raft_id, known).await?;
        let is_another = found.is_some_and(|found| found != 0 && process != 0 && found != process);
        // 3. A copy must not take over while the original host is restarting. Only a leader can
        //    determine that the original is down.
        let host = arrival.host.to_string();
        let leader = self.leader.borrow().clone();
        let is_waiting = || leader != Leader::None && clones::is_known(core, &known.node_id, &host);
        if !is_another && !is_waiting() {
            return Ok(());
        }
        let refused = Refused {
            process,
            owner: known.addr.clone(),
            at: Instant::now(),
        };
        // 4. Record the suspected copy so that operators can see it on every manager.
        let is_new = self.hosts.refuse(raft_id, refused);
        if is_new && is_another && matches!(leader, Leader::Me { .. }) {
            let sighting = Sighting {
                node_id: known.node_id.clone(),
                serial: arrival.identity.serial.as_bytes().to_vec(),
                addr: host.clone(),
                what: "it claims the Raft membership of a manager that is running on another host",
            };
            clones::note(core, sighting).await;
        }
        refuse(&known.addr)
    }

    /// Returns an explanation if another host owns this manager's identity and membership. In that
    /// case, this manager may be a copy and can't vote or lead.
    pub fn owned_elsewhere(&self) -> Option<String> {
        let has_leader = *self.leader.borrow() != Leader::None;
        self.hosts.refusal().filter(|_| !has_leader)
    }

    /// Returns the process number of the member at an address: 0 if the member doesn't send one, or
    /// `None` if the member isn't there.
    ///
    /// # Errors
    /// Returns `Unavailable` if a host with this identity connects but ignores the probe.
    async fn process_at(&self, raft_id: RaftId, member: &Member) -> Result<Option<u64>, Status> {
        let Ok(channel) = self.peers.dial(&member.addr).await else {
            return Ok(None);
        };
        let server = channel.server();
        if server.is_none_or(|server| server.node_id != member.node_id) {
            return Ok(None);
        }
        let request = ProbeRequest {
            header: Some(self.me.header(raft_id)),
            addr: String::new(),
        };
        match timeout(REPLY_TIMEOUT, channel.raft().probe(request)).await {
            Ok(Ok(response)) => Ok(Some(response.into_inner().process)),
            // A host responded, but it isn't currently that member.
            Ok(Err(status)) if is_refusal(&status) => Ok(None),
            Ok(Err(_)) | Err(_) => Err(Status::unavailable(format!(
                "a host with the identity of node {} is at {} but is not responding; try again",
                member.node_id, member.addr
            ))),
        }
    }

    /// Allows a member to run for election unless another process is known to own its membership.
    ///
    /// # Errors
    /// Returns `AlreadyExists` and starts a new check, so that the next attempt may succeed.
    pub(crate) fn check_candidate(&self, raft_id: RaftId, process: u64) -> Result<(), Status> {
        if self.hosts.may_campaign(raft_id, process) {
            return Ok(());
        }
        let members = self.peers.members();
        let member = members.into_iter().find(|(known, _)| *known == raft_id);
        let Some((_, member)) = member else {
            return Ok(());
        };
        let refused = owned_elsewhere(&member.node_id, Some(&member.addr));
        let replica = self.clone();
        tokio::spawn(async move {
            if let Ok(found) = replica.process_at(raft_id, &member).await {
                replica.hosts.set_owner(raft_id, found);
            }
        });
        Err(refused)
    }

    /// Returns true if a host with a copy of this manager's disk is waiting for its membership.
    pub(crate) async fn has_waiting_copy(&self, core: &Core) -> bool {
        let now = waxseal_cluster::timestamp(core.clock.now());
        let seen = core.read(|state| {
            let node = state.node(&self.me.node_id)?;
            rejoin::possible_clone(node, &now).map(|clone| clone.addr.clone())
        });
        let port = self.me.addr.rsplit_once(':');
        let (Some(Ok(host)), Some((_, port))) = (seen.map(|addr| addr.parse::<IpAddr>()), port)
        else {
            return false;
        };
        let member = Member {
            node_id: self.me.node_id.clone(),
            addr: match host {
                IpAddr::V4(host) => format!("{host}:{port}"),
                IpAddr::V6(host) => format!("[{host}]:{port}"),
            },
        };
        let found = self.process_at(self.me.raft_id, &member).await;
        matches!(found, Ok(Some(found)) if found != 0 && found != self.me.process)
    }
}

fn is_refusal(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::FailedPrecondition | Code::PermissionDenied | Code::Unauthenticated
    )
}
