//! The leader's root CA rotation loop. [`rotation`] decides what to do, and this loop does it.
//! Actions are independent, so a new leader can resume after any of them.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use time::OffsetDateTime;
use waxseal_ca::{
    IssuerInfo, TOKEN_SECRET_BYTES,
    authority::rotation::{self, Action, Pace, Plan, Progress},
};
use waxseal_cluster::{
    Change, SigningCa, TokenSecrets, finish_rotation,
    objects::{
        Cluster, MarkForRenewal, NodeState, QuarantineNodes, RemoveNode, UpdateCluster, command::Op,
    },
    plan::rotation_view,
    signing_issuer, timestamp,
    trust::{
        ca_change,
        floor::distrusts_manager,
        future_root::{ClockEvidence, FutureRoot},
        history,
    },
    version_of, withdraw_expiring_roots,
};

use crate::{
    context::Core,
    dispatcher::Sessions,
    error::ProposeError,
    runner::{LeaderLoop, Pacing, StepError},
};

/// Renewal reason shown in the node records.
const REASON: &str = "root rotation";
/// How long nodes have to reach a new leader before it can treat them as late.
const RECONNECT_TIME: Duration = Duration::from_secs(30);
const NODES_PER_COMMAND: usize = 1024;
/// Maximum interval between iterations. A node can become overdue without any state change.
const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between checks of the nodes' clocks while the new root isn't valid yet.
const CLOCK_INTERVAL: Duration = Duration::from_secs(2);
/// Delay before the first retry of a failed write.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct Rotation {
    core: Arc<Core>,
    sessions: Arc<Sessions>,
    pace: Pace,
    leading_since: Instant,
    /// A version of the cluster object, its signing issuer, and the time when a CA expires.
    known: Option<(u64, IssuerInfo, OffsetDateTime)>,
}

/// A plan and the cluster object that it is based on.
struct Planned {
    plan: Plan,
    cluster: Arc<Cluster>,
}

impl LeaderLoop for Rotation {
    const NAME: &'static str = "rotating the root CA";
    // Each step reads all nodes, so the pause keeps every completed renewal from starting a step.
    const PACING: Pacing = Pacing {
        pause_factor: 16,
        min_pause: Duration::from_millis(20),
        max_pause: Duration::from_millis(200),
        ..Pacing::retrying(RETRY_INTERVAL, Duration::from_secs(2))
    };

    fn is_affected_by(change: &Change) -> bool {
        matches!(change, Change::Cluster { .. } | Change::Node { .. }) || distrusts_manager(change)
    }

    async fn step(&mut self) -> Result<Duration, StepError> {
        if extend_history(&self.core).await? {
            for session in self.sessions.all() {
                session.node_changed.notify_one();
            }
        }
        let now = self.core.clock.now();
        let cluster = self.core.read(|state| state.cluster().cloned());
        if let Some(cluster) = cluster
            && let Some(root) = FutureRoot::find(&cluster, now)
        {
            self.cancel_if_confirmed(&cluster, root, now).await?;
            return Ok(CLOCK_INTERVAL);
        }
        let Some(Planned { plan, cluster }) = self.plan_actions(now) else {
            return Ok(MAX_INTERVAL);
        };
        let rotation = cluster.rotation();
        if rotation.is_some_and(|rotation| plan.has_quorum || !rotation.compromised)
            && cluster.trust_history.is_some()
            && SigningCa::current(&cluster).has_expired(now)
            && self.core.leader_client.time().is_confirmed()
        {
            // No node can renew under the old CA anymore, so there is nothing to wait for.
            self.finish(&cluster, now).await?;
            return Ok(RETRY_INTERVAL);
        }
        let count = |wanted: &[Progress]| {
            let among = plan.progress.iter().filter(|is| wanted.contains(is));
            among.count()
        };
        let busy = count(&[Progress::Asked, Progress::Renewing]);
        self.pace
            .note(busy, count(&[Progress::Done]), Instant::now());
        for action in plan.actions {
            self.carry_out(action, &cluster, now).await?;
        }
        // The cluster keeps its quorum only if a majority of the managers have renewed.
        if let Some(new) = withdraw_expiring_roots(&cluster, now).filter(|_| plan.has_quorum) {
            self.update(&cluster, new).await?;
            tracing::info!("withdrew the expiring root of a canceled rotation");
        }
        let wake = plan
            .wake_at
            .and_then(|at| Duration::try_from(at - now).ok());
        Ok(wake.unwrap_or(MAX_INTERVAL).min(MAX_INTERVAL))
    }
}

impl Rotation {
    pub(crate) fn new(core: Arc<Core>, sessions: Arc<Sessions>) -> Rotation {
        Rotation {
            core,
            sessions,
            pace: Pace::default(),
            leading_since: Instant::now(),
            known: None,
        }
    }

    fn plan_actions(&mut self, now: OffsetDateTime) -> Option<Planned> {
        let (pace, known) = (&self.pace, &mut self.known);
        self.core.read(|state| {
            let cluster = state.cluster()?;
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

    /// Cancels a rotation whose root isn't valid yet, if [`FutureRoot::must_cancel`] requires that.
    async fn cancel_if_confirmed(
        &self,
        cluster: &Cluster,
        root: FutureRoot,
        now: OffsetDateTime,
    ) -> Result<(), StepError> {
        let (core, sessions) = (&self.core, self.sessions.all());
        let others = (sessions.iter()).filter(|it| it.node_id != core.node_id && it.is_alive());
        let clocks = ClockEvidence {
            other_nodes: others.filter_map(|it| it.clock.now()).collect(),
            returned_from: core.leader_client.time().returned_from(),
        };
        if core.read(|state| root.must_cancel(state, &core.node_id, &clocks))
            && let Ok(new) = ca_change::cancel(cluster, now)
        {
            tracing::warn!(
                valid_from = %root.valid_from,
                "canceling the root rotation, because its root was created while a clock was \
                 ahead; run `waxseal ca rotate` to start again"
            );
            self.update(cluster, new).await?;
        }
        Ok(())
    }

    async fn carry_out(
        &self,
        action: Action,
        cluster: &Cluster,
        now: OffsetDateTime,
    ) -> Result<(), StepError> {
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
            Action::Quarantine(ids) | Action::Evict(ids) if self.may_reconnect(&ids) => Ok(()),
            Action::Quarantine(node_ids) => {
                tracing::warn!(
                    nodes = ?node_ids,
                    "the CA change is finishing without these nodes"
                );
                self.propose(Op::QuarantineNodes(QuarantineNodes { node_ids }))
                    .await
            }
            Action::Evict(node_ids) => {
                tracing::warn!(
                    nodes = ?node_ids,
                    "removing nodes that did not renew their certificates during the CA change"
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

    /// Returns true if one of these nodes may be late only because the cluster had no leader.
    fn may_reconnect(&self, node_ids: &[String]) -> bool {
        self.leading_since.elapsed() < RECONNECT_TIME
            && self.core.read(|state| {
                let mut nodes = node_ids.iter().filter_map(|id| state.node(id));
                nodes.any(|node| node.status().state() != NodeState::Down)
            })
    }

    fn removal(&self, node_id: String, now: OffsetDateTime) -> RemoveNode {
        let until = self
            .core
            .read(|state| state.node(&node_id)?.certified_until);
        RemoveNode {
            ban_expires_at: Some(until.unwrap_or_else(|| timestamp(now))),
            node_id,
            force: true,
            is_failed_join: false,
        }
    }

    /// Finishes the change in one command, which is rejected if the cluster object has changed
    /// since planning.
    async fn finish(&self, cluster: &Cluster, now: OffsetDateTime) -> Result<(), StepError> {
        let mut secrets: TokenSecrets = [[0; TOKEN_SECRET_BYTES]; 2];
        if secrets
            .iter_mut()
            .any(|secret| getrandom::fill(secret).is_err())
        {
            return Err(StepError::Random("the join tokens"));
        }
        let Some(new) = finish_rotation(cluster, &secrets, timestamp(now)) else {
            return Ok(());
        };
        self.update(cluster, new).await?;
        match cluster.rotation() {
            Some(_) => tracing::info!(
                "root rotation complete: nodes trust the new root, and the join tokens have changed"
            ),
            None => tracing::info!("certificates from previous issuers are no longer accepted"),
        }
        Ok(())
    }

    /// Replaces the cluster object if it still equals `old`.
    async fn update(&self, old: &Cluster, new: Cluster) -> Result<(), StepError> {
        let update = UpdateCluster {
            expected_version: version_of(old.meta.as_ref()),
            cluster: Some(new),
        };
        self.propose(Op::UpdateCluster(Box::new(update))).await
    }

    async fn propose(&self, op: Op) -> Result<(), StepError> {
        match self.core.propose_as("rotation", op).await {
            Ok(_) => Ok(()),
            // The cluster state changed after planning, and that change triggers another iteration.
            Err(ProposeError::Refused(refusal)) => {
                tracing::debug!(%refusal, "root rotation step was rejected");
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Replaces the trust history's key if that is due. Returns true if it did.
pub(crate) async fn extend_history(core: &Core) -> Result<bool, ProposeError> {
    let next = core
        .read(|state| history::next_link(state, &core.node_id))
        .inspect_err(|error| tracing::error!(%error, "cannot extend the trust history"));
    let Ok(Some(op)) = next else {
        return Ok(false);
    };
    core.propose_as("rotation", Op::ExtendTrustHistory(op))
        .await?;
    Ok(true)
}
