//! Control loops that reconcile the cluster state and notify the services of changes.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use time::OffsetDateTime;
use tokio::sync::{Notify, broadcast};
use tokio_util::sync::CancellationToken;
use waxseal_cluster::{
    Change, ChangeRecord, hostname,
    objects::{
        ChangeTasks, Node, NodeObservation, NodeState, ObserveNodes, Reachability,
        ReturnReservations, TaskChange, command::Op,
    },
    plan, random_id,
};
use waxseal_wire::Connections;

use crate::{
    authorize,
    ca::{Ca, lost_renewals::LostRenewals},
    context::Core,
    dispatcher::{self, Sessions},
    error::ProposeError,
    leader::{
        awake_clock::{AwakeClock, signed},
        images::Images,
    },
    log_broker::Subscriptions,
};

/// Maximum interval between planning runs.
const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of consecutive planning rounds. Remaining work waits for the next run, so that a
/// plan that never settles can't block the manager.
const MAX_ROUNDS: usize = 32;
/// Planning reads every node and task. After a run that found nothing to do, the next run waits
/// this many times as long as that run took, so that a flood of joins or reports doesn't monopolize
/// the CPU and the state lock.
const PAUSE_FACTOR: u32 = 32;
/// Upper limit for that wait, so that one stalled run doesn't delay later runs.
const MAX_PAUSE: Duration = Duration::from_millis(200);
/// Delay before planning again after reaching [`MAX_ROUNDS`] or after a failed write.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// State shared by the control loops.
pub(crate) struct Loops {
    pub(crate) core: Arc<Core>,
    pub(crate) awake_clock: Arc<AwakeClock>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) subscriptions: Arc<Subscriptions>,
    pub(crate) ca: Arc<Ca>,
    pub(crate) connections: Connections,
    pub(crate) images: Arc<Images>,
    pub(crate) plan_due: Notify,
    pub(crate) roles_due: Arc<Notify>,
    pub(crate) rotation_due: Arc<Notify>,
    pub(crate) networks_due: Arc<Notify>,
    pub(crate) stopped: CancellationToken,
}

/// When to run the next reconciliation.
struct NextRun {
    /// Maximum delay before the next run.
    wake: Duration,
    /// Minimum delay before the next run.
    rest: Duration,
}

impl Loops {
    /// Forwards each change to the components that it affects.
    pub(crate) async fn follow_changes(
        self: Arc<Self>,
        mut changes: broadcast::Receiver<ChangeRecord>,
    ) {
        loop {
            let record = tokio::select! {
                record = changes.recv() => record,
                () = self.stopped.cancelled() => return,
            };
            match record {
                Ok(record) => {
                    self.core.timings.record_task_starts(&record);
                    record
                        .changes
                        .iter()
                        .for_each(|change| self.changed(change));
                }
                Err(broadcast::error::RecvError::Lagged(lost)) => {
                    tracing::debug!(lost, "missed some changes; rechecking everything");
                    self.recheck_all();
                }
                Err(broadcast::error::RecvError::Closed) => return,
            }
        }
    }

    /// Notifies the nodes when the set of managers changes.
    pub(crate) async fn follow_managers(self: Arc<Self>) {
        let stopped = self.stopped.clone();
        let following = async {
            let mut known = self.core.leader_client.managers();
            loop {
                self.core.leader_client.managers_changed(&known).await;
                known = self.core.leader_client.managers();
                for session in self.sessions.all() {
                    session.node_changed.notify_one();
                }
            }
        };
        stopped.run_until_cancelled(following).await;
    }

    /// Rechecks everything after changes were missed.
    fn recheck_all(&self) {
        self.ca.cluster_changed();
        let now = self.core.clock.now();
        let gone = self.connections.retain(|identity| {
            let cluster_id = &self.core.cluster_id;
            self.core
                .read(|state| authorize::retain(state, cluster_id, now, identity))
        });
        for node_id in gone {
            // A node that still exists can reconnect with another certificate.
            if self.core.read(|state| state.node(&node_id).is_some()) {
                self.sessions.interrupt(&node_id)
            } else {
                self.sessions.close(&node_id)
            }
        }
        dispatcher::notify_all(&self.sessions);
        self.subscriptions.recheck_all();
        self.plan_due.notify_one();
        self.roles_due.notify_one();
        self.rotation_due.notify_one();
    }

    fn changed(&self, change: &Change) {
        dispatcher::notify(&self.sessions, change);
        if matches!(change, Change::Cluster { .. } | Change::Node { .. }) {
            self.rotation_due.notify_one();
            self.networks_due.notify_one();
        }
        match change {
            Change::Cluster { .. } => {
                self.ca.cluster_changed();
                self.plan_due.notify_one();
            }
            Change::Node {
                old: Some(old),
                new,
            } => {
                log_reachability(old, new.as_deref());
                let role_changed = new.as_ref().is_some_and(|new| new.role != old.role);
                if new.is_none() {
                    self.ca.forget(&old.id);
                }
                if new.is_none() || role_changed {
                    self.connections.close_node(&old.id);
                }
                self.plan_due.notify_one();
                self.roles_due.notify_one();
            }
            Change::Task { .. } => {
                self.subscriptions.task_changed(change);
                self.plan_due.notify_one();
            }
            Change::Certificate {
                new: Some(record), ..
            } if record.revoked.is_some() => {
                tracing::warn!(node = %record.node_id, "a certificate was revoked and is now rejected");
                self.sessions.refuse(record);
                self.plan_due.notify_one();
            }
            Change::Node { .. } | Change::Service { .. } => self.plan_due.notify_one(),
            Change::Network { .. } => self.plan_due.notify_one(),
            // No task can use an object that was just created.
            Change::Secret { old: None, .. } | Change::Config { old: None, .. } => {}
            Change::Secret { .. } | Change::Config { .. } => self.plan_due.notify_one(),
            Change::Certificate { .. } | Change::Erasure => {}
        }
    }

    /// Moves the cluster toward its desired state after every change.
    pub(crate) async fn run_plans(self: Arc<Self>) {
        let serving_since = self.awake_clock.now();
        let mut last_moving = Instant::now();
        let mut lost_renewals = LostRenewals::default();
        loop {
            let NextRun { wake, rest } = match self.plan_until_settled(serving_since).await {
                Ok(settled) => settled,
                Err(ProposeError::Stopped) => return,
                Err(error) => {
                    tracing::warn!(%error, "failed to apply a plan; retrying");
                    NextRun {
                        wake: RETRY_INTERVAL,
                        rest: Duration::ZERO,
                    }
                }
            };
            tokio::select! {
                () = tokio::time::sleep(rest) => {}
                () = self.stopped.cancelled() => return,
            }
            tokio::select! {
                () = self.plan_due.notified() => {}
                () = self.images.has_result.notified() => {}
                () = tokio::time::sleep(wake.min(MAX_INTERVAL)) => {}
                () = self.stopped.cancelled() => return,
            }
            if last_moving.elapsed() >= MAX_INTERVAL {
                self.ca.move_to_new_certificates(&self.connections);
                lost_renewals.repeat(&self.core, &self.sessions).await;
                last_moving = Instant::now();
            }
        }
    }

    /// Reconciles nodes, versions, services, and placement until nothing is left to change.
    async fn plan_until_settled(&self, serving_since: Duration) -> Result<NextRun, ProposeError> {
        let mut wake = MAX_INTERVAL;
        for _ in 0..MAX_ROUNDS {
            let begin = Instant::now();
            let (asked, node_wake) = self.plan_nodes(serving_since).await?;
            let (ordered, version_wake) = self.plan_versions().await?;
            let (changed, service_wake) = self.plan_services().await?;
            let scheduled = self.plan_placement().await?;
            wake = node_wake.min(service_wake).min(version_wake);
            if !asked && !ordered && !changed && !scheduled {
                let rest = begin.elapsed().saturating_mul(PAUSE_FACTOR).min(MAX_PAUSE);
                return Ok(NextRun { wake, rest });
            }
            if self.stopped.is_cancelled() {
                return Err(ProposeError::Stopped);
            }
        }
        Ok(NextRun {
            wake: wake.min(RETRY_INTERVAL),
            rest: Duration::ZERO,
        })
    }

    async fn plan_nodes(&self, serving_since: Duration) -> Result<(bool, Duration), ProposeError> {
        let heartbeat = |node_id: &str| Some(self.sessions.for_node(node_id)?.heartbeat());
        let plan = self.core.read(|state| {
            let serving_for = signed(self.awake_clock.now().saturating_sub(serving_since));
            plan::check_nodes(state, &heartbeat, serving_for, self.core.clock.now())
        });
        let wake = plan
            .wake_after
            .and_then(|after| Duration::try_from(after).ok())
            .unwrap_or(MAX_INTERVAL);
        let mut asked = false;
        if !plan.observations.is_empty() {
            asked = true;
            let down = plan.observations.iter().filter(|node| is_down(node));
            let down: Vec<_> = down.map(|node| node.node_id.clone()).collect();
            let nodes = ObserveNodes {
                nodes: plan.observations,
            };
            self.propose(Op::ObserveNodes(nodes)).await?;
            for node_id in down {
                self.sessions.end_silent(&node_id);
            }
        }
        for demotion in plan.demotions {
            asked = true;
            tracing::warn!(
                node = %demotion.node_id,
                "a manager never finished joining; removing its record"
            );
            self.propose(Op::UpdateNode(demotion)).await?;
        }
        for removal in plan.removals {
            asked = true;
            self.propose(Op::RemoveNode(removal)).await?;
        }
        asked |= self.change_tasks(plan.task_changes).await?;
        let now = self.core.clock.now().unix_timestamp();
        if self.core.read(|state| state.has_overdue_join_tokens(now)) {
            let op = Op::ReturnReservations(ReturnReservations {});
            self.propose(op).await?;
        }
        Ok((asked, wake))
    }

    /// Rolls out new versions of secrets and configs to tasks.
    async fn plan_versions(&self) -> Result<(bool, Duration), ProposeError> {
        let now = self.core.clock.now();
        let contacts = |node_id: &str| self.sessions.for_node(node_id)?.contact();
        let plan = self.core.read(|state| {
            let mut plan = plan::plan_versions(state, &contacts, now);
            plan.ops
                .extend(self.images.resolve(state, &mut plan.lookups));
            plan
        });
        let is_due = !plan.ops.is_empty();
        for op in plan.ops {
            self.propose(op).await?;
        }
        Ok((is_due, time_until(plan.wake_at, now)))
    }

    async fn plan_services(&self) -> Result<(bool, Duration), ProposeError> {
        let now = self.core.clock.now();
        let mut random_failed = false;
        let plan = self.core.read(|state| {
            plan::orchestrate(state, now, &mut || {
                random_id(getrandom::fill).unwrap_or_else(|_| {
                    random_failed = true;
                    String::new()
                })
            })
        });
        if random_failed {
            tracing::error!("failed to get random bytes for task IDs; planning is delayed");
            return Ok((false, RETRY_INTERVAL));
        }
        let wake = time_until(plan.wake_at, now);
        let mut asked = self.change_tasks(plan.changes).await?;
        for update in plan.service_updates {
            asked = true;
            self.propose(update).await?;
        }
        Ok((asked, wake))
    }

    async fn plan_placement(&self) -> Result<bool, ProposeError> {
        let now = self.core.clock.now();
        let changes = self.core.read(|state| plan::schedule(state, now));
        self.change_tasks(changes).await
    }

    async fn change_tasks(&self, changes: Vec<TaskChange>) -> Result<bool, ProposeError> {
        if changes.is_empty() {
            return Ok(false);
        }
        self.propose(Op::ChangeTasks(ChangeTasks { changes }))
            .await?;
        Ok(true)
    }

    /// Proposes a command. A rejection isn't an error, because it means that the plan was stale and
    /// will be recomputed.
    async fn propose(&self, op: Op) -> Result<(), ProposeError> {
        match self.core.propose_as("plan", op).await {
            Ok(_) => Ok(()),
            Err(ProposeError::Refused(refusal)) => {
                tracing::debug!(%refusal, "a planned change was rejected");
                Ok(())
            }
            Err(error) => Err(error),
        }
    }
}

/// Returns the time until `wake_at`, or [`MAX_INTERVAL`] if there is no deadline.
fn time_until(wake_at: Option<OffsetDateTime>, now: OffsetDateTime) -> Duration {
    wake_at.map_or(MAX_INTERVAL, |at| {
        Duration::try_from(at - now).unwrap_or(Duration::ZERO)
    })
}

/// Logs once when a manager becomes unreachable and once when it recovers.
fn log_reachability(old: &Node, new: Option<&Node>) {
    let reachability = |node: &Node| {
        let status = node.manager_status.as_ref();
        status.map(|status| status.reachability())
    };
    let Some(new) = new else {
        return;
    };
    let (node, host) = (&new.id, hostname(new));
    match (reachability(old), reachability(new)) {
        (before, Some(Reachability::Unreachable)) if before != Some(Reachability::Unreachable) => {
            tracing::warn!(%node, %host, "a manager is not responding to the leader");
        }
        (Some(Reachability::Unreachable), Some(Reachability::Reachable)) => {
            tracing::info!(%node, %host, "a manager is responding again");
        }
        _ => {}
    }
}

fn is_down(observed: &NodeObservation) -> bool {
    let status = observed.status.as_ref();
    status.is_some_and(|status| status.state() == NodeState::Down)
}
