//! The leader's loop that moves nodes, versions, services, and tasks toward their desired state.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use time::OffsetDateTime;
use tokio::sync::Notify;
use waxseal_cluster::{
    Change, Watchlist,
    objects::{
        NodeObservation, NodeState, ObserveNodes, ReturnReservations, TaskChange, command::Op,
    },
    plan, random_id,
};
use waxseal_wire::Connections;

use crate::{
    ca::Ca,
    context::Core,
    dispatcher::{AwakeClock, Sessions, signed},
    error::ProposeError,
    images::Images,
    leader::lost_renewals::LostRenewals,
    runner::{LeaderLoop, Pacing, StepError},
};

/// Maximum interval between planning runs.
const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of consecutive planning rounds. Remaining work waits for the next run, so that a
/// plan that never settles can't block the manager.
const MAX_ROUNDS: usize = 32;
/// Delay before planning again after reaching [`MAX_ROUNDS`] or after a first failure.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct Reconciler {
    core: Arc<Core>,
    awake_clock: Arc<AwakeClock>,
    sessions: Arc<Sessions>,
    ca: Arc<Ca>,
    connections: Connections,
    images: Arc<Images>,
    /// The reading of `awake_clock` when this manager became the leader.
    serving_since: Duration,
    last_full_check: Instant,
    watchlists: Watchlists,
    lost_renewals: LostRenewals,
    /// Duration of the last step's final round, or zero unless that round found nothing to do.
    idle_round_time: Duration,
}

/// The services that each plan must read in the next round.
#[derive(Default)]
struct Watchlists {
    versions: Watchlist,
    tasks: Watchlist,
    placement: Watchlist,
}

impl LeaderLoop for Reconciler {
    const NAME: &'static str = "scheduling and updating tasks";
    // Planning reads every node, and all tasks of each service that changed, so
    // the pause limits the cost of a flood of reports.
    const PACING: Pacing = Pacing {
        pause_factor: 32,
        max_pause: Duration::from_millis(200),
        ..Pacing::retrying(RETRY_INTERVAL, Duration::from_secs(2))
    };

    fn is_affected_by(change: &Change) -> bool {
        match change {
            Change::Cluster { .. }
            | Change::Node { .. }
            | Change::Service { .. }
            | Change::Task { .. }
            | Change::Network { .. } => true,
            // No task can use an object that was just created.
            Change::Secret { old, .. } => old.is_some(),
            Change::Config { old, .. } => old.is_some(),
            Change::Certificate { new, .. } => {
                new.as_ref().is_some_and(|record| record.revoked.is_some())
            }
            Change::Erasure => false,
        }
    }

    /// Plans until nothing is left to change.
    async fn step(&mut self) -> Result<Duration, StepError> {
        if self.last_full_check.elapsed() >= MAX_INTERVAL {
            self.ca.move_to_new_certificates(&self.connections);
            self.lost_renewals.repeat(&self.core, &self.sessions).await;
            // If the clock is set back, a resting service's plan can change.
            self.watchlists = Watchlists::default();
            self.last_full_check = Instant::now();
        }
        self.idle_round_time = Duration::ZERO;
        let mut wake = MAX_INTERVAL;
        for _ in 0..MAX_ROUNDS {
            let begin = Instant::now();
            let (asked, node_wake) = self.plan_nodes().await?;
            let (ordered, version_wake) = self.plan_versions().await?;
            let (changed, service_wake) = self.plan_services().await?;
            let (scheduled, fence_wake) = self.plan_placement().await?;
            wake = node_wake
                .min(service_wake)
                .min(version_wake)
                .min(fence_wake);
            if !asked && !ordered && !changed && !scheduled {
                self.idle_round_time = begin.elapsed();
                return Ok(wake.min(MAX_INTERVAL));
            }
        }
        Ok(wake.min(RETRY_INTERVAL))
    }

    fn wake_signal(&self) -> Arc<Notify> {
        Arc::clone(&self.images.has_result)
    }

    fn paced_time(&self, _: Duration) -> Duration {
        self.idle_round_time
    }
}

impl Reconciler {
    pub(crate) fn new(
        core: Arc<Core>,
        awake_clock: Arc<AwakeClock>,
        sessions: Arc<Sessions>,
        ca: Arc<Ca>,
        connections: Connections,
        images: Arc<Images>,
    ) -> Reconciler {
        Reconciler {
            serving_since: awake_clock.now(),
            core,
            awake_clock,
            sessions,
            ca,
            connections,
            images,
            last_full_check: Instant::now(),
            watchlists: Watchlists::default(),
            lost_renewals: LostRenewals::default(),
            idle_round_time: Duration::ZERO,
        }
    }

    async fn plan_nodes(&self) -> Result<(bool, Duration), ProposeError> {
        let heartbeat = |node_id: &str| self.sessions.heartbeat(node_id);
        let plan = self.core.read(|state| {
            let serving_for = signed(self.awake_clock.now().saturating_sub(self.serving_since));
            let mut plan = plan::check_nodes(state, &heartbeat, serving_for, self.core.clock.now());
            let changes = &mut plan.task_changes;
            (self.sessions).with_fence(|fence, now| fence.withhold(state, changes, now));
            plan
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
    async fn plan_versions(&mut self) -> Result<(bool, Duration), ProposeError> {
        let now = self.core.clock.now();
        let contacts = |node_id: &str| self.sessions.for_node(node_id)?.contact();
        let plan = self.core.read(|state| {
            let watchlist = &mut self.watchlists.versions;
            let mut plan = plan::plan_versions_due(state, watchlist, &contacts, now);
            plan.ops
                .extend(self.images.resolve(state, &mut plan.lookups));
            plan
        });
        for (node_id, at) in &plan.heartbeats {
            if let Some(session) = self.sessions.for_node(node_id) {
                session.await_beat((*at - now).unsigned_abs());
            }
        }
        let is_due = !plan.ops.is_empty();
        for op in plan.ops {
            self.propose(op).await?;
        }
        Ok((is_due, time_until(plan.wake_at, now)))
    }

    async fn plan_services(&mut self) -> Result<(bool, Duration), StepError> {
        let now = self.core.clock.now();
        let mut random_failed = false;
        let plan = self.core.read(|state| {
            plan::orchestrate_due(state, &mut self.watchlists.tasks, now, &mut || {
                random_id(getrandom::fill).unwrap_or_else(|_| {
                    random_failed = true;
                    String::new()
                })
            })
        });
        if random_failed {
            return Err(StepError::Random("task IDs"));
        }
        let (mut wake, mut changes) = (time_until(plan.wake_at, now), plan.changes);
        if self.withhold(&mut changes) {
            wake = wake.min(plan::FENCE_INTERVAL);
        }
        let mut asked = self.change_tasks(changes).await?;
        for update in plan.service_updates {
            asked = true;
            self.propose(update).await?;
        }
        Ok((asked, wake))
    }

    async fn plan_placement(&mut self) -> Result<(bool, Duration), ProposeError> {
        let now = self.core.clock.now();
        let watchlist = &mut self.watchlists.placement;
        let mut changes = self
            .core
            .read(|state| plan::schedule_due(state, watchlist, now));
        let is_waiting = self.withhold(&mut changes);
        let wake = if is_waiting {
            plan::FENCE_INTERVAL
        } else {
            MAX_INTERVAL
        };
        Ok((self.change_tasks(changes).await?, wake))
    }

    /// Removes the changes that must wait for a task on a locked manager to stop.
    fn withhold(&self, changes: &mut Vec<TaskChange>) -> bool {
        (self.core)
            .read(|state| (self.sessions).with_fence(|it, now| it.withhold(state, changes, now)))
    }

    async fn change_tasks(&self, changes: Vec<TaskChange>) -> Result<bool, ProposeError> {
        if changes.is_empty() {
            return Ok(false);
        }
        for command in self.core.read(|state| plan::into_commands(state, changes)) {
            self.propose(Op::ChangeTasks(command)).await?;
        }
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

fn is_down(observed: &NodeObservation) -> bool {
    let status = observed.status.as_ref();
    status.is_some_and(|status| status.state() == NodeState::Down)
}
