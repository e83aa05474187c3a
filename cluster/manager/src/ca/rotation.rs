//! The leader's root CA rotation loop. [`rotation`] decides what to do, and this loop does it.
//! Actions are independent, so a new leader can resume after any of them.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use time::OffsetDateTime;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use waxseal_ca::{
    IssuerInfo, TOKEN_SECRET_BYTES,
    rotation::{self, Action, Pace, Plan, Progress},
};
use waxseal_cluster::{
    ROTATION_LEVEL, Renewed, TokenSecrets, close_issuers, finish_rotation,
    objects::{
        Cluster, MarkForRenewal, Node, NodeState, NodeStatus, QuarantineNodes, RemoveNode,
        UpdateCluster, command::Op,
    },
    plan::{is_uncertified, rotation_view},
    root_validity, signing_issuer, timestamp,
    trust::history,
    version_of,
};

use crate::{context::Core, dispatcher::Sessions, error::ProposeError};

/// Renewal reason shown in the node records.
const REASON: &str = "root rotation";
const NODES_PER_COMMAND: usize = 1024;
/// Ratio of the pause after each iteration to that iteration's duration. Each iteration reads all
/// nodes, so the pause keeps every completed renewal from triggering its own iteration.
const PAUSE_FACTOR: u32 = 16;
const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_millis(200);
/// Maximum interval between iterations. A node can become overdue without any state change.
const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// Delay before retrying a failed write.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct Rotation {
    pub(crate) core: Arc<Core>,
    pub(crate) sessions: Arc<Sessions>,
    /// Notified when a node or the cluster object changes.
    pub(crate) due: Arc<Notify>,
    /// Canceled when this manager loses leadership.
    pub(crate) stopped: CancellationToken,
}

/// A plan and the cluster object that it is based on.
struct Planned {
    plan: Plan,
    cluster: Arc<Cluster>,
}

impl Rotation {
    /// Runs until this manager loses leadership.
    pub(crate) async fn run(self) {
        let stopped = self.stopped.clone();
        let keep = async {
            let mut pace = Pace::default();
            let mut known = None;
            loop {
                let begin = Instant::now();
                let wake = match self.step(&mut pace, &mut known).await {
                    Ok(wake) => wake,
                    Err(error) => {
                        tracing::debug!(
                            %error,
                            "root rotation step failed; retrying"
                        );
                        RETRY_INTERVAL
                    }
                };
                let rest = begin.elapsed().saturating_mul(PAUSE_FACTOR);
                tokio::time::sleep(rest.clamp(MIN_PAUSE, MAX_PAUSE)).await;
                tokio::select! {
                    () = self.due.notified() => {}
                    () = tokio::time::sleep(wake) => {}
                }
            }
        };
        // Canceling is safe because the next leader can resume whether or not an action was
        // recorded.
        stopped.run_until_cancelled(keep).await;
    }

    /// Performs the actions that are due. Returns how long to wait if nothing changes.
    async fn step(
        &self,
        pace: &mut Pace,
        known: &mut Option<(u64, IssuerInfo, OffsetDateTime)>,
    ) -> Result<Duration, ProposeError> {
        if extend_history(&self.core).await? {
            for session in self.sessions.all() {
                session.node_changed.notify_one();
            }
        }
        let now = self.core.clock.now();
        let Some(Planned { plan, cluster }) = self.plan_actions(pace, known, now) else {
            return Ok(MAX_INTERVAL);
        };
        let rotation = cluster
            .root_ca
            .as_ref()
            .and_then(|it| it.root_rotation.as_ref());
        if rotation.is_some_and(|it| plan.has_quorum || !it.compromised)
            && cluster.trust_history.is_some()
            && root_validity(&cluster).is_some_and(|root| root.has_expired(now))
            && self.core.leader_client.time().is_confirmed()
        {
            // No node can renew under the old root anymore, so there is nothing to wait for.
            self.finish(&cluster, now).await?;
            return Ok(RETRY_INTERVAL);
        }
        let count = |wanted: &[Progress]| {
            let among = plan.progress.iter().filter(|is| wanted.contains(is));
            among.count()
        };
        let busy = count(&[Progress::Asked, Progress::Renewing]);
        pace.note(busy, count(&[Progress::Done]), Instant::now());
        for action in plan.actions {
            self.carry_out(action, &cluster, now).await?;
        }
        // Stop accepting a compromised issuer only after a majority of managers have certificates
        // from another issuer, so that the cluster keeps its quorum.
        let end = plan.has_quorum.then_some(now);
        if let Some(new) = close_issuers(&cluster, self.renewed(&plan.progress), end) {
            self.update(&cluster, new).await?;
            tracing::info!(
                "certificates from previous intermediate issuers are no longer accepted"
            );
        }
        let wake = plan
            .wake_at
            .and_then(|at| Duration::try_from(at - now).ok());
        Ok(wake.unwrap_or(MAX_INTERVAL).min(MAX_INTERVAL))
    }

    fn plan_actions(
        &self,
        pace: &Pace,
        known: &mut Option<(u64, IssuerInfo, OffsetDateTime)>,
        now: OffsetDateTime,
    ) -> Option<Planned> {
        self.core.read(|state| {
            let cluster = state.cluster()?;
            if cluster.feature_level < ROTATION_LEVEL {
                return None;
            }
            // Parse the issuer only once per version of the cluster object, until a CA expires.
            let version = version_of(cluster.meta.as_ref());
            if known
                .as_ref()
                .is_none_or(|(at, _, end)| *at != version || now > *end)
            {
                *known = Some((
                    version,
                    signing_issuer(cluster, now)?,
                    state.node_ca_expiration()?,
                ));
            }
            let (_, target, _) = known.as_ref()?;
            let view = rotation_view(state, cluster, target, pace.window(), now);
            Some(Planned {
                plan: rotation::plan(&view),
                cluster: Arc::clone(cluster),
            })
        })
    }

    async fn carry_out(
        &self,
        action: Action,
        cluster: &Cluster,
        now: OffsetDateTime,
    ) -> Result<(), ProposeError> {
        match action {
            Action::RequestRenewal(ids) => {
                for node_ids in ids.chunks(NODES_PER_COMMAND) {
                    let mark = MarkForRenewal {
                        node_ids: node_ids.to_vec(),
                        reason: REASON.to_owned(),
                    };
                    self.propose(Op::MarkForRenewal(mark)).await?;
                }
                Ok(())
            }
            Action::Quarantine(node_ids) => {
                tracing::warn!(
                    nodes = ?node_ids,
                    "the root rotation is finishing without these nodes"
                );
                self.propose(Op::QuarantineNodes(QuarantineNodes { node_ids }))
                    .await
            }
            Action::Evict(node_ids) => {
                tracing::warn!(
                    nodes = ?node_ids,
                    "removing nodes that did not renew their certificates during the root rotation"
                );
                for node_id in node_ids {
                    self.propose(Op::RemoveNode(self.removal(node_id, now)))
                        .await?;
                }
                Ok(())
            }
            Action::Finish => self.finish(cluster, now).await,
        }
    }

    fn removal(&self, node_id: String, now: OffsetDateTime) -> RemoveNode {
        let until = self
            .core
            .read(|state| state.node(&node_id)?.certified_until);
        RemoveNode {
            ban_expires_at: Some(until.unwrap_or_else(|| timestamp(now))),
            node_id,
            force: true,
        }
    }

    /// Switches the trusted root and the join tokens in one command. The command is rejected if the
    /// cluster object has changed since planning.
    async fn finish(&self, cluster: &Cluster, now: OffsetDateTime) -> Result<(), ProposeError> {
        let mut secrets: TokenSecrets = [[0; TOKEN_SECRET_BYTES]; 2];
        if secrets
            .iter_mut()
            .any(|secret| getrandom::fill(secret).is_err())
        {
            tracing::error!(
                "failed to get random bytes for the join tokens; the rotation will retry"
            );
            return Ok(());
        }
        let Some(new) = finish_rotation(cluster, &secrets, timestamp(now)) else {
            return Ok(());
        };
        self.update(cluster, new).await?;
        tracing::info!(
            "root rotation complete: nodes trust the new root, and the join tokens have changed"
        );
        Ok(())
    }

    /// Returns the renewal progress. Nodes that haven't contacted a new leader yet aren't treated
    /// as offline.
    fn renewed(&self, progress: &[Progress]) -> Renewed {
        let is_unknown = |node: &Arc<Node>| {
            let status = node.status.as_ref();
            status.map(NodeStatus::state) == Some(NodeState::Unknown) && !is_uncertified(node)
        };
        match renewed(progress) {
            Renewed::Present if self.core.read(|state| state.nodes().any(is_unknown)) => {
                Renewed::Some
            }
            renewed => renewed,
        }
    }

    /// Replaces the cluster object if it still equals `old`.
    async fn update(&self, old: &Cluster, new: Cluster) -> Result<(), ProposeError> {
        let update = UpdateCluster {
            expected_version: version_of(old.meta.as_ref()),
            cluster: Some(new),
        };
        self.propose(Op::UpdateCluster(update)).await
    }

    async fn propose(&self, op: Op) -> Result<(), ProposeError> {
        match self.core.propose_as("rotation", op).await {
            Ok(_) => Ok(()),
            // The cluster state changed after planning, and that change triggers another iteration.
            Err(ProposeError::Refused(refusal)) => {
                tracing::debug!(%refusal, "root rotation step was rejected");
                Ok(())
            }
            Err(error) => Err(error),
        }
    }
}

/// Replaces the trust history's key if that is due. Returns true if it did.
pub(crate) async fn extend_history(core: &Core) -> Result<bool, ProposeError> {
    let next = core
        .read(history::next_link)
        .inspect_err(|error| tracing::error!(%error, "cannot extend the trust history"));
    let Ok(Some(op)) = next else {
        return Ok(false);
    };
    core.propose_as("rotation", Op::ExtendTrustHistory(op))
        .await?;
    Ok(true)
}

fn renewed(progress: &[Progress]) -> Renewed {
    let is_there = |is: &&Progress| {
        !matches!(
            is,
            Progress::Away | Progress::NeverSeen | Progress::Quarantined
        )
    };
    let is_done = |is: &Progress| *is == Progress::Done;
    if progress.iter().all(is_done) {
        Renewed::All
    } else if progress.iter().filter(is_there).all(is_done) {
        Renewed::Present
    } else {
        Renewed::Some
    }
}
