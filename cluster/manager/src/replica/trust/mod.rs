//! Decides which managers this manager trusts, even if its state or their certificates are
//! outdated.
//!
//! It relies on its own state, unless another manager has proved through the trust history that it
//! has a newer one. That proof never overrides a revocation or removal in this manager's state, and
//! Raft's membership still decides whose votes count.

mod exchange;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use waxseal_ca::{BACKDATE, LiveTls, ManagerKeys, NodeIdentity, PublicKeyDigest, Serial};
use waxseal_cluster::{
    State, issuer_rules,
    objects::{ManagerKey, NodeRole, SignedTrust, TrustSummary, TrustedManager},
    serial_of,
    trust::{
        admission::{self, Admission, Call, Peer, admit},
        history::{self, RecordedKey},
        rejoin::rejoin_window,
    },
};
use waxseal_raft::Leader;
use waxseal_wire::waxseal::ClockReading;

/// How long there must be no leader before an absent manager counts as needed. Ordinary elections
/// are much faster than this.
const OUTAGE: Duration = Duration::from_secs(10);

pub(crate) struct Trust {
    cluster_id: String,
    state: Arc<RwLock<State>>,
    tls: Arc<LiveTls>,
    leader: watch::Receiver<Leader>,
    /// Acquire `state` first.
    learned: Mutex<Learned>,
}

#[derive(Default)]
struct Learned {
    /// The newest verified summary from another manager.
    summary: Option<Arc<TrustSummary>>,
    /// The managers that have signed a summary, with the keys that they present and the summary's
    /// number. After a restart, it's possible that no manager has applied such a key's record yet.
    signers: BTreeMap<String, (Vec<ManagerKey>, u64)>,
    /// Each manager's Unix time, and when it was received.
    clocks: BTreeMap<String, (i64, Instant)>,
    /// True if a manager was rejected because its clock reading was missing or outdated.
    needs_clocks: bool,
    leaderless_since: Option<Instant>,
    /// The managers that came back after the return window, with their certificates.
    overdue: BTreeMap<String, Serial>,
    /// The overdue certificates that are accepted anyway, in order to elect a leader.
    admitted: Vec<Serial>,
}

impl Trust {
    pub(crate) fn new(
        cluster_id: String,
        state: Arc<RwLock<State>>,
        tls: Arc<LiveTls>,
        leader: watch::Receiver<Leader>,
    ) -> Arc<Trust> {
        let trust = Arc::new(Trust {
            cluster_id,
            state,
            tls,
            leader,
            learned: Mutex::default(),
        });
        trust.tls.set_manager_keys(Arc::<Trust>::downgrade(&trust));
        trust
    }

    /// Applies the state's issuer rules and checkpoint, unless this node has seen newer ones.
    pub(crate) fn load(&self) {
        self.load_state(matches!(self.leader(), Leader::Me { .. }));
    }

    /// If the state `is_current`, it overrides everything that this node has learned elsewhere.
    /// That could be forged, or `--force-new-cluster` could have discarded it.
    fn load_state(&self, is_current: bool) {
        if is_current {
            self.learned.lock().summary = None;
        }
        let Some(cluster) = self.state.read().cluster().cloned() else {
            return;
        };
        let own = history::checkpoint(&cluster);
        if is_current
            || own.as_ref().map(|checkpoint| checkpoint.number)
                >= self.tls.checkpoint().map(|checkpoint| checkpoint.number)
        {
            self.tls.set_issuer_rules(issuer_rules(&cluster));
            if let Some(own) = own {
                self.tls.set_checkpoint(own);
            }
        }
    }

    /// Returns the managers of a newer state than this manager's, or none if it isn't behind.
    pub(crate) fn newer_managers(&self) -> Vec<TrustedManager> {
        let newer = self.newer(&self.state.read());
        newer
            .map(|summary| summary.managers.clone())
            .unwrap_or_default()
    }

    /// Returns whether a newer state lists this node as a manager, or `None` if there is none.
    fn is_newer_manager(&self, state: &State, node_id: &str) -> Option<bool> {
        Some(
            self.newer(state)?
                .managers
                .iter()
                .any(|manager| manager.node_id == node_id),
        )
    }

    /// Decides whether to admit a peer, using everything that this manager has learned from the
    /// others. `may_be_missed` is true if this manager can't verify the peer and may lack its
    /// records.
    pub(crate) fn admit(
        &self,
        state: &State,
        identity: &NodeIdentity,
        call: Call,
        may_be_missed: bool,
    ) -> Admission {
        let peer = Peer {
            is_vouched_for: self.vouched_key(state, identity).is_some(),
            is_newer_manager: self.is_newer_manager(state, &identity.node_id),
            may_be_missed,
            ..identity.into()
        };
        admit(state, &self.cluster_id, peer, call, self.tls.clock().now())
    }

    /// Returns the key that the trust history gives for a certificate that the state may lack.
    fn vouched_key(&self, state: &State, peer: &NodeIdentity) -> Option<ManagerKey> {
        let newer = self.newer(state);
        let listed = newer.as_ref().and_then(|summary| listed_key(summary, peer));
        let latest = newer
            .as_ref()
            .map_or(position(state).0, |summary| summary.number);
        let learned = self.learned.lock();
        let signer = learned
            .signers
            .get(&peer.node_id)
            .filter(|signer| signer.1 >= latest);
        let presented = signer.and_then(|signer| signer.0.iter().find(|key| has_serial(key, peer)));
        listed.or(presented).cloned()
    }

    fn newer(&self, state: &State) -> Option<Arc<TrustSummary>> {
        let summary = self.learned.lock().summary.clone();
        summary.filter(|summary| (summary.number, summary.version) > position(state))
    }

    /// Returns true if new connections are verified against this root.
    pub(crate) fn uses_root(&self, pem: &[u8]) -> bool {
        self.tls.trust().pem() == pem
    }

    pub(crate) fn leader(&self) -> Leader {
        self.leader.borrow().clone()
    }

    fn has_leader(&self) -> bool {
        *self.leader.borrow() != Leader::None
    }

    /// Verifies another manager's summary, and keeps it if it's the newest so far. A manager that
    /// has a leader learns everything from the log instead. Only a manager that `is_joining` accepts
    /// a summary from after a recovery that its state lacks.
    fn learn(&self, signed: &SignedTrust, is_joining: bool) {
        if self.has_leader() {
            return;
        }
        self.load();
        let held = self.tls.checkpoint();
        let Some(verified) = held.and_then(|held| history::verify(&held, signed)) else {
            return;
        };
        let (state, summary) = (self.state.read(), verified.summary);
        let mut learned = self.learned.lock();
        let known = learned.summary.as_ref().map(|it| (it.number, it.version));
        // If the recovered cluster has this node's promotion, it has every earlier entry too.
        let is_promoted_later = self.tls.identity().is_some_and(|own| {
            let record = state.node(&own.node_id);
            record.is_none_or(|it| it.role() != NodeRole::Manager)
                && summary.managers.iter().any(|it| it.node_id == own.node_id)
        });
        let is_same_swarm = state.cluster().is_some_and(|cluster| {
            cluster.incarnation == summary.incarnation
                || (is_joining && is_promoted_later && cluster.incarnation < summary.incarnation)
        });
        if !is_same_swarm {
            return;
        }
        if let Some(signer) = summary.signer.clone() {
            learned.signers.retain(|_, it| it.1 >= summary.number);
            learned
                .signers
                .insert(signer.node_id, (signer.keys, summary.number));
        }
        if (summary.number, summary.version) > position(&state).max(known.unwrap_or_default()) {
            tracing::debug!(summary.number, "another manager has a newer state");
            self.tls.set_checkpoint(verified.checkpoint);
            learned.summary = Some(Arc::new(summary));
        }
    }

    /// Records a manager's time if it agrees with ours. Readings aren't authenticated, because they
    /// only guard against accidents.
    fn record_clock(&self, reading: &ClockReading) {
        let (state, id) = (self.state.read(), &reading.node_id);
        let is_known = state.node(id).is_some() || self.is_newer_manager(&state, id) == Some(true);
        let reading = (reading.unix_seconds, Instant::now());
        if is_known && self.agrees_with(reading) {
            self.learned.lock().clocks.insert(id.clone(), reading);
        }
    }

    fn agrees_with(&self, (theirs, at): (i64, Instant)) -> bool {
        let ours = (self.tls.clock().now() - at.elapsed()).unix_timestamp();
        ours.abs_diff(theirs) <= BACKDATE.as_secs()
    }

    /// Returns true if the return window has ended for a certificate that became invalid at this
    /// Unix time. The window doesn't apply while the CA is expired, because no node can renew then.
    fn needs_approval(&self, state: &State, invalid_since: i64) -> bool {
        let now = self.tls.clock().now();
        let since = state
            .managed_since(now.unix_timestamp())
            .unwrap_or(0)
            .max(invalid_since);
        let window = state
            .cluster()
            .map(|cluster| rejoin_window(cluster))
            .unwrap_or_default();
        u64::try_from(now.unix_timestamp() - since).is_ok_and(|away| away >= window.as_secs())
            && state.node_ca_expiration().is_none_or(|end| now <= end)
    }
}

impl ManagerKeys for Trust {
    fn is_forged(&self, peer: &NodeIdentity, key: &PublicKeyDigest) -> bool {
        let state = self.state.read();
        match state.certificate(peer.serial.as_bytes()) {
            // A record has all zeros if its key is unknown.
            Some(record) => ![*key.as_bytes(), [0; _]].contains(&record.public_key),
            None => self
                .vouched_key(&state, peer)
                .is_some_and(|manager_key| manager_key.digest != key.as_bytes()),
        }
    }

    fn recognizes(&self, peer: &NodeIdentity, key: &PublicKeyDigest) -> bool {
        let (has_leader, now) = (self.has_leader(), self.tls.clock().now());
        let Some(own) = self
            .tls
            .identity()
            .filter(|identity| identity.cluster_id == peer.cluster_id)
        else {
            return false;
        };
        let state = self.state.read();
        // 1. The newest known state must list the key, and this state must not reject it.
        let listed = match self.newer(&state) {
            Some(summary) => listed_key(&summary, peer).map(|manager_key| RecordedKey {
                key: manager_key.clone(),
                valid_until: i64::MAX,
                is_from_past_issuer: false,
            }),
            None => history::manager_keys(&state, &peer.node_id, now)
                .into_iter()
                .find(|key| has_serial(&key.key, peer)),
        };
        let Some(listed) = listed.filter(|recorded_key| recorded_key.key.digest == key.as_bytes())
        else {
            return false;
        };
        if self.admit(&state, peer, Call::Connect, true) != Admission::Accept {
            return false;
        }
        if peer.node_id == own.node_id {
            return has_leader;
        }
        // 2. A manager whose clock is far off must stay out of elections.
        let needs_approval = self.needs_approval(&state, listed.valid_until);
        let mut learned = self.learned.lock();
        if !learned
            .clocks
            .get(&peer.node_id)
            .is_some_and(|clock| self.agrees_with(*clock))
        {
            learned.needs_clocks = true;
            return false;
        }
        if !needs_approval || learned.admitted.contains(&peer.serial) {
            return true;
        }
        // 3. After the return window, it needs approval, which requires a leader. Without one,
        //    accept it if it could sign its own certificate anyway, or if we were away too.
        let root = state.cluster().and_then(|cluster| cluster.root_ca.as_ref());
        let has_signing_key =
            !listed.is_from_past_issuer && root.is_some_and(|root| !root.ca_key.is_empty());
        if !has_signing_key && now <= own.not_after {
            learned.overdue.insert(peer.node_id.clone(), peer.serial);
            return false;
        }
        let is_needed = learned
            .leaderless_since
            .is_some_and(|at| at.elapsed() >= OUTAGE);
        learned.admitted.extend(is_needed.then_some(peer.serial));
        is_needed
    }
}

/// Returns true if the peer's certificate may have been issued in a log entry that this manager
/// hasn't applied and can't get from another leader.
pub(crate) fn may_have_missed_certificate(
    state: &State,
    leader: &Leader,
    peer: &NodeIdentity,
) -> bool {
    let has_other_leader = match leader {
        Leader::Me { .. } => true,
        Leader::Other { node_id, .. } => *node_id != peer.node_id,
        Leader::None => false,
    };
    !has_other_leader && admission::may_have_missed_certificate(state, peer)
}

/// Returns the state's history number and version, which show which of two managers is behind.
fn position(state: &State) -> (u64, u64) {
    let history = state
        .cluster()
        .and_then(|cluster| cluster.trust_history.as_ref());
    (history.map_or(0, |history| history.number), state.version())
}

fn listed_key<'a>(summary: &'a TrustSummary, peer: &NodeIdentity) -> Option<&'a ManagerKey> {
    let manager = summary
        .managers
        .iter()
        .find(|manager| manager.node_id == peer.node_id)?;
    manager.keys.iter().find(|key| has_serial(key, peer))
}

fn has_serial(key: &ManagerKey, peer: &NodeIdentity) -> bool {
    serial_of(peer.serial.as_bytes()).is_some_and(|serial| key.serial == serial)
}
