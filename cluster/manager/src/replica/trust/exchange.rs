//! Exchanges the trust history with managers that Raft can't reach. The history is signed, so the
//! connection needs no certificate on either side.

use std::{
    collections::BTreeSet,
    error::Error,
    mem,
    time::{Duration, Instant},
};

use futures::future::join_all;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use waxseal_cluster::{
    objects::{NodeRole, SignedTrust},
    trust::history,
};
use waxseal_raft::{Leader, ticks::next_tick};
use waxseal_wire::{
    Credentials, ManagerChannel,
    waxseal::{ClockReading, HistoryRequest, HistoryResponse},
};

use super::{OUTAGE, position};
use crate::replica::Replica;

const INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(2);

impl Replica {
    /// Returns the node ID and address of every manager that this manager has heard of.
    pub fn known_managers(&self) -> BTreeSet<(String, String)> {
        let members = self
            .peers
            .members()
            .into_iter()
            .map(|(_, it)| (it.node_id, it.addr));
        let newer = self
            .trust
            .newer_managers()
            .into_iter()
            .map(|manager| (manager.node_id, manager.addr));
        members
            .chain(newer)
            .filter(|(_, addr)| !addr.is_empty())
            .collect()
    }

    /// Returns true if this manager has no leader, and another manager has a newer state in which
    /// this one is no longer a voter.
    pub fn missed_its_demotion(&self) -> bool {
        let id = &self.me.node_id;
        let was_removed = self.members().iter().all(|member| member.node_id != *id);
        let state = self.trust.state.read();
        // After a restart, this manager's state and the summary may both predate its promotion.
        let was_manager = state
            .node(id)
            .is_some_and(|node| node.role() == NodeRole::Manager);
        let newer = self.trust.newer(&state);
        (was_manager || was_removed)
            && !self.trust.has_leader()
            && newer.is_some_and(|it| it.managers.iter().all(|it| it.voter_id != self.me.raft_id))
    }

    /// Returns the node ID and address of each manager that could help to elect a leader, but came
    /// back after the return window.
    pub fn overdue_managers(&self) -> BTreeSet<(String, String)> {
        let mut known = self.known_managers();
        let learned = self.trust.learned.lock();
        let is_needed = learned
            .leaderless_since
            .is_some_and(|at| at.elapsed() >= OUTAGE);
        known.retain(|(id, _)| is_needed && learned.overdue.contains_key(id));
        known
    }

    /// Accepts the overdue manager at an address that an operator has named.
    pub(crate) fn admit_overdue(&self, addr: &str) {
        for (node, _) in self.overdue_managers().iter().filter(|it| it.1 == addr) {
            tracing::warn!(%node, "an operator admitted a manager after the return window");
            let mut learned = self.trust.learned.lock();
            let serial = learned.overdue.remove(node);
            learned.admitted.extend(serial);
        }
    }

    /// Runs until `stopped` is canceled. A healthy cluster causes no traffic.
    pub(crate) async fn keep_trust(self, stopped: CancellationToken) {
        let exchanging = async {
            loop {
                next_tick(INTERVAL).await;
                let has_summary = self.trust.learned.lock().summary.is_some();
                let is_current = || match self.trust.leader() {
                    Leader::Me { .. } => true,
                    Leader::Other { .. } => self.has_caught_up(),
                    Leader::None => false,
                };
                if has_summary && is_current() {
                    self.trust.load_state(true);
                }
                let addresses = self.due_for_exchange();
                join_all(addresses.iter().map(|addr| self.exchange_history(addr))).await;
            }
        };
        stopped.run_until_cancelled(exchanging).await;
    }

    /// Updates whichever manager is behind: this one or the one at `addr`.
    pub(crate) async fn exchange_history(&self, addr: &str) {
        self.exchange(addr, false).await;
    }

    /// Prepares to resume an interrupted join, which can leave a state that is too old to recognize
    /// the manager at `addr`. That state can even be from before `--force-new-cluster`.
    pub(crate) async fn exchange_before_joining(&self, addr: &str) {
        let members = self.members();
        let is_voter =
            (members.iter()).any(|member| member.raft_id == self.me.raft_id && member.voter);
        if members.is_empty() || is_voter {
            return;
        }
        self.exchange(addr, true).await;
        if let Some(newer) = self.trust.newer(&self.trust.state.read()) {
            self.me.learn_incarnation(newer.incarnation);
        }
    }

    async fn exchange(&self, addr: &str, is_joining: bool) {
        if let Ok(Err(error)) = timeout(TIMEOUT, self.try_exchange(addr, is_joining)).await {
            tracing::trace!(%addr, %error, "could not exchange the trust history");
        }
    }

    /// Responds to a node or another manager. Only callers that know one of the history's public
    /// keys get the summary, because it lists the managers' addresses.
    pub(crate) fn serve_history(
        &self,
        request: &HistoryRequest,
    ) -> Result<HistoryResponse, Status> {
        if request.cluster_id != self.me.cluster_id {
            return Err(Status::not_found(
                "this manager belongs to a different cluster",
            ));
        }
        self.receive(request.offer.as_ref(), request.clock.as_ref(), false);
        let held = history::find_link(&self.trust.state.read(), &request.key);
        let (number, version) = position(&self.trust.state.read());
        Ok(HistoryResponse {
            trust: held.and_then(|held| self.sign_history(held)),
            number,
            version,
            clock: Some(self.clock_reading()),
        })
    }

    fn due_for_exchange(&self) -> Vec<String> {
        let leader = self.leader.borrow().clone();
        let asks_all = {
            let mut learned = self.trust.learned.lock();
            let since = learned.leaderless_since.unwrap_or_else(Instant::now);
            learned.leaderless_since = (leader == Leader::None).then_some(since);
            if leader != Leader::None {
                learned.overdue.clear();
            }
            mem::take(&mut learned.needs_clocks) || leader == Leader::None
        };
        if asks_all {
            let others = self
                .known_managers()
                .into_iter()
                .filter(|(id, _)| *id != self.me.node_id);
            others.map(|(_, addr)| addr).collect()
        } else if matches!(leader, Leader::Me { .. }) {
            // Such a member may not know the address of any current manager.
            let unreachable = self.members().into_iter().filter(|it| !it.reachable);
            unreachable.map(|it| it.addr).collect()
        } else {
            Vec::new()
        }
    }

    async fn try_exchange(
        &self,
        addr: &str,
        is_joining: bool,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let mut peer = ManagerChannel::dial(addr, Credentials::FetchRoot)
            .await?
            .root_path();
        let held = self.trust.tls.checkpoint();
        let mut request = HistoryRequest {
            cluster_id: self.me.cluster_id.clone(),
            key: held
                .map(|checkpoint| checkpoint.key.clone())
                .unwrap_or_default(),
            clock: Some(self.clock_reading()),
            offer: None,
        };
        let response = peer.history(request.clone()).await?.into_inner();
        self.receive(response.trust.as_ref(), response.clock.as_ref(), is_joining);
        if (response.number, response.version) < position(&self.trust.state.read()) {
            request.key.clear();
            request.offer = self.sign_history(response.number);
            peer.history(request).await?;
        }
        Ok(())
    }

    fn receive(
        &self,
        signed: Option<&SignedTrust>,
        clock: Option<&ClockReading>,
        is_joining: bool,
    ) {
        if let Some(signed) = signed {
            self.trust.learn(signed, is_joining);
        }
        if let Some(clock) = clock {
            self.trust.record_clock(clock);
        }
    }

    fn sign_history(&self, after: u64) -> Option<SignedTrust> {
        let (members, now) = (self.members(), self.trust.tls.clock().now());
        let (own, state) = (self.trust.tls.presented(), self.trust.state.read());
        history::sign(&state, &members, own.as_deref(), after, now)
    }

    fn clock_reading(&self) -> ClockReading {
        ClockReading {
            node_id: self.me.node_id.clone(),
            unix_seconds: self.trust.tls.clock().now().unix_timestamp(),
        }
    }
}
