//! Starts the audit log, writes its records, and fetches the missing ones from other managers.
//!
//! `waxseal_cluster::audit` decides what is recorded and when it is deleted.

use std::{ops::Range, sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use waxseal_cluster::{
    State,
    audit::{Stored, Tree, start_command},
    chain_text,
    objects::command::Op,
    problem::Cause,
};
use waxseal_raft::{
    Failure, Lane, RaftId,
    ticks::{next_tick, until_tick},
};
use waxseal_raft_store::StoreError;
use waxseal_wire::waxseal::{AuditRecordsRequest, AuditRecordsResponse};

use crate::{
    audit_store::{AuditStore, FLUSH_INTERVAL},
    context::{Core, component},
    replica::Replica,
    runner::StepError,
};

/// The subdirectory of the Raft directory that holds the segments. It is removed along with the
/// Raft log when a manager is demoted or leaves.
pub(crate) const AUDIT_DIR: &str = "audit";
/// Interval between checks for missing and expired segments.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after no manager could supply the missing records.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for fetching one segment, which allows for 1 Mbit/s.
const FETCH_TIMEOUT: Duration = Duration::from_secs(70);
/// How long a join waits for missing segments. A large or damaged log must not block the join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for starting the log, which takes one write to the Raft log.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts the audit log if the cluster has reached its feature level, or gives the log a new origin
/// after a restore or a forced new cluster. The leader retries after a failure.
pub(crate) async fn start_if_due(core: &Core) -> Result<(), StepError> {
    if !core.read(State::needs_audit_start) {
        return Ok(());
    }
    let what = "the audit log's keys";
    let op = start_command(&core.cluster_id, getrandom::fill).or(Err(StepError::Random(what)))?;
    let proposing = core.propose(component("audit"), Op::StartAudit(op));
    let proposed = timeout(START_TIMEOUT, proposing).await;
    proposed.or(Err(StepError::Timeout(what)))??;
    Ok(())
}

impl Replica {
    /// Returns the `wanted` records from the segment file that holds record `seq`.
    ///
    /// # Errors
    /// Fails if the disk can't be read.
    pub async fn audit_records(&self, seq: u64, wanted: Range<u64>) -> Result<Stored, StoreError> {
        let _turn = self.audit.reader.acquire().await;
        let store = Arc::clone(&self.audit);
        let reading = tokio::task::spawn_blocking(move || store.read(seq, wanted));
        reading.await.map_err(|_| StoreError::Stopped)?
    }

    /// Returns the sequence number after the newest record that this manager lacks, or 0 if it has
    /// all of them. The number falls as missing segments are fetched.
    pub(crate) fn audit_gap_end(&self, core: &Core) -> u64 {
        let gap = core.read(|state| self.audit.last_gap(state.audit_log()?));
        gap.map_or(0, |gap| gap.end)
    }

    /// Writes, fetches, and deletes segments until the manager stops.
    pub(crate) async fn keep_audit_log(self, core: Arc<Core>, stopped: CancellationToken) {
        let flushing = async {
            loop {
                next_tick(FLUSH_INTERVAL).await;
                let was_full = self.audit.warnings.lock().contains_key("disk");
                if was_full || self.audit.unwritten_bytes() > 0 {
                    self.on_audit_disk(AuditStore::flush).await;
                }
            }
        };
        let completing = async {
            loop {
                sleep(self.complete_audit_log(&core).await).await;
            }
        };
        let both = async { tokio::join!(flushing, completing) };
        stopped.run_until_cancelled(both).await;
    }

    /// Fetches the records that a joining manager's snapshot didn't include, so that they survive
    /// if the other managers are lost right after the join.
    pub(crate) async fn fetch_audit_log(&self, core: &Core) {
        let fetching = async { while self.complete_audit_log(core).await.is_zero() {} };
        // After a timeout, `keep_audit_log` fetches the rest.
        let _ = timeout(JOIN_TIMEOUT, fetching).await;
    }

    /// Changes the files. As with the Raft log, a full disk causes a warning and is retried, and
    /// any other error stops the manager.
    async fn on_audit_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&AuditStore) -> Result<T, StoreError> + Send + 'static,
    ) -> Option<T> {
        let store = Arc::clone(&self.audit);
        let done = self.monitor.blocking(move || work(&store)).await;
        let is_full = done.as_ref().is_err_and(StoreError::is_full);
        let warning = is_full.then(|| Cause::LogDiskFull.problem(
            "there is no disk space for this manager's audit log, so its Raft log can't be compacted",
        ));
        self.audit.set_warning("disk", warning);
        match done {
            Ok(value) => return Some(value),
            Err(error) if error.is_full() => {}
            // The caller whose write failed reports the cause.
            Err(StoreError::Stopped) if self.audit.broken.is_cancelled() => {}
            Err(error) => self.monitor.stop_for(Failure::Store(Arc::new(error))),
        }
        None
    }

    /// Deletes expired segments, and fetches one missing segment. Returns the time to wait.
    async fn complete_audit_log(&self, core: &Core) -> Duration {
        let _turn = self.audit.fetcher.acquire().await;
        let found = core.read(|state| {
            let log = state.audit_log()?;
            Some((log.retained().start, self.audit.last_gap(log)))
        });
        let (first, gap) = found.unwrap_or_default();
        if self.audit.has_records_before(first) {
            self.on_audit_disk(move |store| store.delete_before(first))
                .await;
        }
        // A single manager has nowhere to get records from. Queries and exports report the gap.
        let Some(gap) = gap.filter(|_| !self.is_alone()) else {
            self.audit.set_warning("gap", None);
            return until_tick(CHECK_INTERVAL);
        };
        let members = self.peers.members().into_iter().map(|(id, _)| id);
        for raft_id in members.filter(|id| *id != self.me.raft_id) {
            let (start, lines) = match self.fetch_audit_records(raft_id, gap.end).await {
                Ok(fetched) => fetched,
                Err(reason) => {
                    tracing::debug!(raft_id, reason, "failed to fetch audit records");
                    continue;
                }
            };
            let filling = move |store: &AuditStore| store.fill(start, lines, gap.end);
            match self.on_audit_disk(filling).await {
                Some(true) => {
                    tracing::info!(raft_id, end = gap.end, "fetched missing audit records");
                    return Duration::ZERO;
                }
                Some(false) => tracing::warn!(raft_id, "fetched audit records failed verification"),
                None => return RETRY_INTERVAL,
            }
        }
        let (first, last) = (gap.start, gap.end - 1);
        let warning = Cause::AuditGap.problem(format!(
            "this manager lacks audit records {first} to {last}, and no reachable manager could \
             supply them"
        ));
        self.audit.set_warning("gap", Some(warning));
        RETRY_INTERVAL
    }

    async fn fetch_audit_records(&self, from: RaftId, end: u64) -> Result<(Tree, String), String> {
        let channel = self.peers.channel(from, Lane::Audit).await;
        let mut control = channel.map_err(|error| chain_text(&error))?.control();
        let incarnation = self.me.incarnation();
        let fetching = control.audit_records(AuditRecordsRequest { incarnation, end });
        let fetched = timeout(FETCH_TIMEOUT, fetching).await;
        let fetched = fetched.map_err(|error| error.to_string())?;
        let AuditRecordsResponse { first, edge, lines } =
            fetched.map_err(|status| status.to_string())?.into_inner();
        let start = Tree::from_edge(first, &edge).ok_or("the tree is malformed")?;
        Ok((start, lines))
    }
}
