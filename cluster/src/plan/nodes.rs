//! Derives node states from heartbeats and handles nodes that stay offline.

use std::time::Duration as StdDuration;

use time::{Duration, OffsetDateTime};

use super::{
    changes::Changes,
    reaper::orphaned,
    times::{after, opt_date_time},
};
use crate::{
    State, awaits_approval, awaits_own_engine, is_final,
    objects::{
        Cluster, IssuanceState, Node, NodeObservation, NodeRole, NodeState, NodeStatus, RemoveNode,
        TaskChange, TaskState, UpdateNode,
        nodes::{desired_role, has_joined, is_uncertified, node_state},
    },
    observed_state, timestamp,
    trust::admission::{Blocker, blockers},
    trust::rejoin::is_revoked,
    version_of,
};

/// Number of missed heartbeats after which a node is DOWN (swarmkit's value).
pub const MISSED_PERIODS: u8 = 3;
/// Missed heartbeats allowed after a leader change, while nodes look for the new leader.
const MISSED_PERIODS_UNKNOWN: u8 = 2 * MISSED_PERIODS;
/// Time after a takeover during which a manager that is still moving is not marked DOWN.
const TAKEOVER_TIMEOUT: Duration = Duration::minutes(15);
/// Heartbeat period if the cluster spec doesn't set one.
const DEFAULT_PERIOD: StdDuration = StdDuration::from_secs(5);
/// Minimum heartbeat period. With a shorter one, small delays would make nodes flap.
const MIN_PERIOD: StdDuration = StdDuration::from_secs(1);
/// Fraction by which a node's period may be extended, to spread out the heartbeats of many nodes.
pub const PERIOD_SPREAD: f64 = 0.1;
/// Minimum time that nodes get to find a leader, regardless of the heartbeat period. Their retry
/// delay grows to 8 seconds.
const MIN_GRACE: Duration = Duration::seconds(33);
/// Time after which the tasks of a down node are orphaned, and the record of a node that never had
/// a session is removed.
const ABANDONED_AFTER: Duration = Duration::hours(24);
/// How long a node's record is kept after its certificate request was rejected, so that the node
/// can fetch the reason.
const REJECTED_JOIN_RETENTION: Duration = Duration::minutes(1);

const REVOKED: &str = "the node's certificate was revoked; run `docker swarm leave --force` on the node and join it \
     again, then remove this record with `docker node rm`";

/// The dispatcher's view of a node's session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// Time since the last heartbeat or the start of the session, excluding any time when this
    /// manager wasn't running.
    pub age: Duration,
    /// The heartbeat period that was last sent to the node.
    pub period: Duration,
    /// True if this manager has stalled since the last heartbeat, so the node may have to
    /// reconnect.
    pub interrupted: bool,
    /// True if the session is open.
    pub open: bool,
}

/// Returns the heartbeat period for nodes, which may vary by [`PERIOD_SPREAD`].
pub fn heartbeat_period(cluster: &Cluster) -> StdDuration {
    let configured = cluster.spec().dispatcher().heartbeat_period;
    configured
        .and_then(|period| StdDuration::try_from(period).ok())
        .filter(|period| !period.is_zero())
        .unwrap_or(DEFAULT_PERIOD)
        .max(MIN_PERIOD)
}

/// Returns how long nodes have to find a leader that is new or was interrupted.
fn reconnect_grace(state: &State) -> Duration {
    let period = state
        .cluster()
        .map_or(DEFAULT_PERIOD, |cluster| heartbeat_period(cluster));
    let longest = Duration::try_from(period.mul_f64(1.0 + PERIOD_SPREAD));
    let grace = longest
        .unwrap_or(Duration::MAX)
        .saturating_mul(MISSED_PERIODS_UNKNOWN.into());
    grace.max(MIN_GRACE)
}

/// The changes planned by [`check_nodes`].
#[derive(Clone, Debug, Default)]
pub struct NodesPlan {
    /// Node state changes, sent together in one `ObserveNodes` command.
    pub observations: Vec<NodeObservation>,
    /// One `RemoveNode` command for each node that never had a session.
    pub removals: Vec<RemoveNode>,
    /// Managers that failed to join. They are demoted first and later appear in [`Self::removals`].
    pub demotions: Vec<UpdateNode>,
    /// Tasks that become ORPHANED because their node has been offline for too long.
    pub task_changes: Vec<TaskChange>,
    /// Time until the next run if nothing changes in the meantime.
    pub wake_after: Option<Duration>,
}

impl NodesPlan {
    /// Returns true if there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.observations.is_empty()
            && self.removals.is_empty()
            && self.demotions.is_empty()
            && self.task_changes.is_empty()
    }

    fn wake(&mut self, wait: Duration) {
        let wait = wait.max(Duration::ZERO);
        self.wake_after = Some(self.wake_after.map_or(wait, |known| known.min(wait)));
    }
}

/// How long to wait for an approved node after a restore before replacing tasks whose secrets or
/// configs may be newer than the backup. The node may first need the new manager's address.
const RESTORED_NODE_TIMEOUT: Duration = Duration::hours(1);

/// Determines the state of all nodes.
///
/// `sessions` looks up a node's session. The dispatcher keeps a broken session until the node is
/// DOWN or reconnects, so a brief interruption has no effect. `serving_for` is how long this
/// manager has been accepting sessions as leader, excluding any time when it wasn't running. During
/// the grace period, a previously ready node without a session is UNKNOWN and keeps its tasks.
pub fn check_nodes(
    state: &State,
    sessions: &dyn Fn(&str) -> Option<Heartbeat>,
    serving_for: Duration,
    now: OffsetDateTime,
) -> NodesPlan {
    let mut plan = NodesPlan::default();
    let mut changes = Changes::default();
    let grace = reconnect_grace(state);
    for node in state.nodes() {
        if awaits_approval(node) {
            continue;
        }
        let known = node_state(node);
        let session = sessions(&node.id);
        let awaits_key = || blockers(state, node, now).contains(&Blocker::KeyApproval);
        let judged = match session {
            // A node with an open session has presented a valid certificate.
            _ if session.is_none_or(|session| !session.open) && is_revoked(state, node, now) => {
                Some((NodeState::Down, REVOKED))
            }
            Some(session) if session.open || node.first_session_at.is_some() => {
                state_by_heartbeat(session, grace, &mut plan)
            }
            _ => {
                let had =
                    time_since_approval(node, now).map_or(serving_for, |had| had.min(serving_for));
                let left = (grace - had).max(time_to_save_data(state, node, now));
                state_without_session(node, left, &mut plan)
            }
        };
        let judged = match (judged, time_to_move_engine(state, node, now)) {
            (Some((NodeState::Down, _)), Some(left)) if known != NodeState::Down => {
                plan.wake(left);
                Some((NodeState::Unknown, "waiting for the takeover on this host"))
            }
            (None, _) if session.is_some() && node.is_blocked() => {
                let message = "its tasks have unsaved values; run `waxseal node returns`";
                Some((NodeState::Unknown, message))
            }
            (None, _) if session.is_some_and(|heartbeat| !heartbeat.open) && awaits_key() => {
                let message = "its key needs approval; run `waxseal node returns`";
                Some((NodeState::Unknown, message))
            }
            (judged, _) => judged,
        };
        match judged {
            Some((judged, message)) if judged != known => {
                plan.observations.push(observation(node, judged, message));
            }
            _ => {}
        }
        if known == NodeState::Down {
            orphan_tasks_of(state, node, now, &mut plan, &mut changes);
        }
        if has_joined(node) || !join_has_failed(node, now, &mut plan) {
            continue;
        }
        match (desired_role(node), node.role()) {
            (NodeRole::Manager, _) => plan.demotions.extend(demotion(node)),
            (NodeRole::Worker, NodeRole::Worker) => plan.removals.push(removal(node, now)),
            // Wait for the recorded role to catch up with the desired role.
            (NodeRole::Worker, NodeRole::Manager) => {}
        }
    }
    plan.task_changes = changes.into_list();
    plan
}

/// Returns how much longer to wait for a stock manager's host to complete its takeover. Its engine
/// keeps running the tasks while an operator restarts or unlocks the daemon.
fn time_to_move_engine(state: &State, node: &Node, now: OffsetDateTime) -> Option<Duration> {
    let takeover = state.cluster()?.takeover.as_ref()?;
    let left = TAKEOVER_TIMEOUT - (now - opt_date_time(takeover.at.as_ref())?);
    (awaits_own_engine(node) && left.is_positive()).then_some(left)
}

/// Returns how much longer to wait for a node whose tasks may have secret or config data newer than
/// the backup. Marking the node down replaces those tasks, which would lose that data.
fn time_to_save_data(state: &State, node: &Node, now: OffsetDateTime) -> Duration {
    let Some(gap) = opt_date_time(state.history_gap().as_ref()) else {
        return Duration::ZERO;
    };
    let waited = time_since_approval(node, now).unwrap_or(now - gap);
    let mut tasks = state.tasks_of_node(&node.id);
    // Wait only after a restore. After `--force-new-cluster`, silent nodes are usually lost.
    let is_restored = state
        .cluster()
        .is_some_and(|cluster| cluster.restoration.is_some());
    if waited < RESTORED_NODE_TIMEOUT
        && is_restored
        && tasks.any(|task| {
            state.versions().is_unchecked(task)
                && !state.versions().overwrite_blockers(task).is_empty()
        })
    {
        RESTORED_NODE_TIMEOUT - waited
    } else {
        Duration::ZERO
    }
}

/// Returns the time since a node of a restored cluster was approved.
fn time_since_approval(node: &Node, now: OffsetDateTime) -> Option<Duration> {
    let approved_at = node.restored.as_ref()?.approved_at.as_ref();
    Some(now - opt_date_time(approved_at)?)
}

/// Derives a node's state from its heartbeat. A node that has sent one within [`MISSED_PERIODS`] is
/// READY. If this manager was interrupted, the node instead keeps its state during that time, and
/// has as long to reconnect as after a leader change.
fn state_by_heartbeat(
    heartbeat: Heartbeat,
    grace: Duration,
    plan: &mut NodesPlan,
) -> Option<(NodeState, &'static str)> {
    let Heartbeat {
        age,
        period,
        interrupted,
        open,
    } = heartbeat;
    let missed = period.saturating_mul(MISSED_PERIODS.into()) - age;
    if missed.is_positive() {
        plan.wake(missed);
        return (open && !interrupted).then_some((NodeState::Ready, ""));
    }
    let left = grace - age;
    if interrupted && left.is_positive() {
        plan.wake(left);
        let message = "no heartbeat since the manager was interrupted";
        return Some((NodeState::Unknown, message));
    }
    Some((NodeState::Down, "heartbeat failure"))
}

/// Derives the state of a node without a session. Nodes that are DOWN or never had a session keep
/// their state. Other nodes have `left`, the rest of the grace period, to find this manager.
fn state_without_session(
    node: &Node,
    left: Duration,
    plan: &mut NodesPlan,
) -> Option<(NodeState, &'static str)> {
    let state = node_state(node);
    if state == NodeState::Down || node.first_session_at.is_none() {
        return None;
    }
    if left.is_positive() {
        plan.wake(left);
        let message = "node moved to unknown state due to a leader change";
        Some((NodeState::Unknown, message))
    } else {
        let message = "heartbeat failure for node in \"unknown\" state";
        Some((NodeState::Down, message))
    }
}

fn observation(node: &Node, state: NodeState, message: &str) -> NodeObservation {
    let status = NodeStatus {
        state: state as i32,
        message: message.to_owned(),
        ..node.status().clone()
    };
    NodeObservation {
        node_id: node.id.clone(),
        status: Some(status),
        ..NodeObservation::default()
    }
}

/// Orphans the tasks of a node that has been down for a day, meaning that its record is DOWN and
/// hasn't changed for that long.
fn orphan_tasks_of(
    state: &State,
    node: &Node,
    now: OffsetDateTime,
    plan: &mut NodesPlan,
    changes: &mut Changes,
) {
    let Some(changed) = opt_date_time(node.meta().updated_at.as_ref()) else {
        return;
    };
    let join_has_failed = after(changed, ABANDONED_AFTER);
    let tasks = state
        .tasks_of_node(&node.id)
        .filter(|task| !is_final(task) && observed_state(task) >= TaskState::Assigned);
    for task in tasks {
        if join_has_failed > now {
            plan.wake(join_has_failed - now);
            return;
        }
        if !changes.has_capacity() {
            plan.wake(Duration::ZERO);
            return;
        }
        changes.set_status(task, orphaned(task, now));
    }
}

/// Returns true if a joining node's certificate request failed.
pub fn is_rejected_join(node: &Node) -> bool {
    is_uncertified(node) && node.certificate().status().state() == IssuanceState::Failed
}

/// Returns true if the join of a node that never had a session is considered failed. This happens
/// soon after a rejection, or otherwise after a day, so that such records don't pile up.
fn join_has_failed(node: &Node, now: OffsetDateTime, plan: &mut NodesPlan) -> bool {
    let (since, kept_for) = if is_rejected_join(node) {
        (node.meta().updated_at, REJECTED_JOIN_RETENTION)
    } else {
        (node.meta().created_at, ABANDONED_AFTER)
    };
    let Some(since) = opt_date_time(since.as_ref()) else {
        return false;
    };
    let join_has_failed = after(since, kept_for);
    if join_has_failed > now {
        plan.wake(join_has_failed - now);
    }
    join_has_failed <= now
}

fn removal(node: &Node, now: OffsetDateTime) -> RemoveNode {
    let not_after = node.certificate().not_after;
    RemoveNode {
        node_id: node.id.clone(),
        force: false,
        ban_expires_at: Some(not_after.unwrap_or_else(|| timestamp(now))),
        is_failed_join: true,
    }
}

/// Demotes a node, so that its request to join the Raft group is rejected if it reconnects.
fn demotion(node: &Node) -> Option<UpdateNode> {
    let mut spec = node.spec.clone()?;
    spec.set_desired_role(NodeRole::Worker);
    Some(UpdateNode {
        node_id: node.id.clone(),
        expected_version: version_of(node.meta.as_ref()),
        spec: Some(spec),
        ..UpdateNode::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        objects::{
            Availability, Certificate, IssuanceStatus, ManagerStatus, ObserveNodes,
            RequestCertificate, RevokeCertificates, StoreCertificate, TaskChange, UpdateCluster,
            command::Op,
        },
        plan::testing::{World, native_node, replicated},
        testing::at,
    };

    const PERIOD: Duration = Duration::seconds(5);
    const LONG: Duration = Duration::hours(1);

    /// Records the leader as a member of the Raft group.
    fn led(mut world: World) -> World {
        world.apply(Op::ObserveNodes(ObserveNodes {
            nodes: vec![NodeObservation {
                node_id: "manager".to_owned(),
                manager_status: Some(ManagerStatus::default()),
                ..NodeObservation::default()
            }],
        }));
        world
    }

    fn beat(age_secs: i64) -> Option<Heartbeat> {
        Some(Heartbeat {
            age: Duration::seconds(age_secs),
            period: PERIOD,
            interrupted: false,
            open: true,
        })
    }

    /// Returns a heartbeat that arrived before the manager was interrupted.
    fn before_pause(age_secs: i64) -> Option<Heartbeat> {
        beat(age_secs).map(|heartbeat| Heartbeat {
            interrupted: true,
            ..heartbeat
        })
    }

    fn closed(age_secs: i64) -> Option<Heartbeat> {
        beat(age_secs).map(|heartbeat| Heartbeat {
            open: false,
            ..heartbeat
        })
    }

    /// Creates a cluster with one worker that has had a session and is in this state.
    fn world(state: NodeState) -> World {
        let mut world = led(World::with_nodes(1));
        world.apply(Op::ObserveNodes(ObserveNodes {
            nodes: vec![NodeObservation {
                node_id: "n1".to_owned(),
                session_started: true,
                status: Some(NodeStatus {
                    state: state as i32,
                    addr: "10.0.0.1".to_owned(),
                    ..NodeStatus::default()
                }),
                ..NodeObservation::default()
            }],
        }));
        world
    }

    fn check(world: &World, session: Option<Heartbeat>, serving_for: Duration) -> NodesPlan {
        let sessions = |id: &str| if id == "n1" { session } else { None };
        check_nodes(&world.state, &sessions, serving_for, world.now)
    }

    #[test]
    fn states_by_heartbeat() {
        use NodeState::{Down, Ready, Unknown};
        let soon = Duration::seconds(1);
        // Each row has the previous state, the heartbeat, the time as leader, and the new state, if
        // any.
        let table = [
            (Ready, beat(0), LONG, None),
            (Ready, beat(14), LONG, None),
            (Ready, beat(15), LONG, Some(Down)),
            (Ready, None, soon, Some(Unknown)),
            (Ready, None, LONG, Some(Down)),
            (Unknown, None, soon, None),
            (Unknown, None, Duration::seconds(32), None),
            (Unknown, None, Duration::seconds(33), Some(Down)),
            (Unknown, beat(1), soon, Some(Ready)),
            (Down, None, soon, None),
            (Down, None, LONG, None),
            (Down, beat(1), LONG, Some(Ready)),
            // A manager's interruption is treated as neither a node outage nor a heartbeat.
            (Ready, before_pause(14), LONG, None),
            (Ready, before_pause(15), LONG, Some(Unknown)),
            (Unknown, before_pause(1), LONG, None),
            (Unknown, before_pause(32), LONG, None),
            (Ready, before_pause(33), LONG, Some(Down)),
            // A session that broke or failed to open isn't a heartbeat.
            (Ready, closed(14), LONG, None),
            (Down, closed(1), LONG, None),
            (Ready, closed(15), LONG, Some(Down)),
        ];
        for (state, session, serving_for, expected) in table {
            let what = format!("{state:?} {session:?} {serving_for}");
            let mut world = world(state);
            let plan = check(&world, session, serving_for);
            let found = plan.observations.iter().map(|seen| {
                let status = seen.status.as_ref().unwrap();
                assert_eq!(
                    (seen.node_id.as_str(), status.addr.as_str()),
                    ("n1", "10.0.0.1")
                );
                status.state()
            });
            let found: Vec<NodeState> = found.collect();
            assert_eq!(found, expected.into_iter().collect::<Vec<_>>(), "{what}");
            world.apply(Op::ObserveNodes(ObserveNodes {
                nodes: plan.observations,
            }));
            assert!(check(&world, session, serving_for).is_empty(), "{what}");
        }
    }

    #[test]
    fn the_time_to_find_a_leader_follows_the_heartbeat_period() {
        for (period, kept, down) in [(60, 395, 397), (1, 32, 34), (0, 32, 34)] {
            let mut world = world(NodeState::Ready);
            let mut cluster = Cluster::clone(world.state.cluster().unwrap());
            let spec = cluster.spec.get_or_insert_default();
            spec.dispatcher.get_or_insert_default().heartbeat_period =
                Some(prost_types::Duration {
                    seconds: period,
                    nanos: 0,
                });
            world.apply(Op::UpdateCluster(Box::new(UpdateCluster {
                cluster: Some(cluster),
                expected_version: 0,
            })));
            let judged = |serving_for| {
                let plan = check(&world, None, Duration::seconds(serving_for));
                let status = plan.observations[0].status.clone();
                status.unwrap().state()
            };
            assert_eq!(judged(kept), NodeState::Unknown, "{period}");
            assert_eq!(judged(down), NodeState::Down, "{period}");
        }
    }

    #[test]
    fn a_node_without_a_valid_certificate_is_down_immediately() {
        let mut world = world(NodeState::Ready);
        let now = world.now.unix_timestamp();
        let certificate = |serial: u8, state: IssuanceState| Certificate {
            csr: vec![serial],
            serial: vec![serial],
            certificate: b"pem".to_vec(),
            not_after: Some(at(now + 9_000)),
            status: Some(IssuanceStatus {
                state: state.into(),
                err: String::new(),
            }),
            ..Certificate::default()
        };
        for serial in [1, 2] {
            world.pass(Duration::minutes(1));
            world.apply(Op::RequestCertificate(RequestCertificate {
                node_id: "n1".to_owned(),
                certificate: Some(certificate(serial, IssuanceState::Renew)),
            }));
            world.apply(Op::StoreCertificate(StoreCertificate {
                node_id: "n1".to_owned(),
                certificate: Some(certificate(serial, IssuanceState::Issued)),
            }));
        }
        let revoke = |world: &mut World, serial: u8| {
            world.apply(Op::RevokeCertificates(RevokeCertificates {
                serials: vec![vec![serial]],
                ..RevokeCertificates::default()
            }));
        };
        revoke(&mut world, 2);
        assert!(check(&world, closed(1), LONG).is_empty(), "it has another");
        revoke(&mut world, 1);
        for session in [closed(1), None] {
            let plan = check(&world, session, Duration::ZERO);
            let status = plan.observations[0].status.as_ref().unwrap();
            assert_eq!(status.state(), NodeState::Down);
            assert!(status.message.contains("revoked"), "{status:?}");
        }
    }

    #[test]
    fn the_next_run_is_when_the_next_heartbeat_is_overdue() {
        let world = world(NodeState::Ready);
        let wait = check(&world, beat(4), LONG).wake_after;
        assert_eq!(wait, Some(Duration::seconds(11)));
    }

    #[test]
    fn a_node_without_any_session_is_removed_after_a_day() {
        let mut world = led(World::new());
        let mut node = native_node("n1");
        node.status = None;
        node.description = None;
        world.add_node(node);
        let plan = check(&world, None, LONG);
        assert!(plan.is_empty());
        assert!(plan.wake_after.unwrap() <= Duration::hours(24));
        world.pass(Duration::hours(24));
        let plan = check(&world, None, LONG);
        assert_eq!(plan.removals.len(), 1, "and never the manager: {plan:?}");
        assert_eq!(plan.removals[0].node_id, "n1");
        for removal in plan.removals {
            world.apply(Op::RemoveNode(removal));
        }
        assert!(check(&world, None, LONG).is_empty());
    }

    #[test]
    fn a_refused_join_is_removed_after_a_minute() {
        let mut world = led(World::new());
        let mut node = native_node("n1");
        node.status = None;
        let certificate = |state: IssuanceState| Certificate {
            csr: vec![1],
            serial: vec![1],
            status: Some(IssuanceStatus {
                state: state.into(),
                err: "no".to_owned(),
            }),
            ..Certificate::default()
        };
        node.certificate = Some(certificate(IssuanceState::Pending));
        world.add_node(node);
        world.pass(Duration::hours(1));
        assert!(check(&world, None, LONG).is_empty(), "it waits for the CA");
        world.apply(Op::StoreCertificate(StoreCertificate {
            node_id: "n1".to_owned(),
            certificate: Some(certificate(IssuanceState::Failed)),
        }));
        let plan = check(&world, None, LONG);
        assert!(plan.is_empty(), "the node can ask why");
        world.pass(plan.wake_after.unwrap());
        let plan = check(&world, None, LONG);
        assert_eq!(plan.removals.len(), 1, "{plan:?}");
        world.apply(Op::RemoveNode(plan.removals[0].clone()));
        assert!(world.state.node("n1").is_none());
    }

    #[test]
    fn a_manager_that_never_joined_is_demoted_and_removed() {
        let mut world = led(World::new());
        let mut node = native_node("n1");
        node.status = None;
        node.role = NodeRole::Manager as i32;
        node.spec.as_mut().unwrap().desired_role = NodeRole::Manager as i32;
        world.add_node(node);
        world.pass(Duration::hours(23));
        assert!(check(&world, None, LONG).is_empty());
        world.pass(Duration::hours(1));
        let plan = check(&world, None, LONG);
        let [demotion] = plan.demotions.as_slice() else {
            panic!("expected exactly one demotion: {plan:?}");
        };
        assert!(plan.removals.is_empty() && demotion.node_id == "n1");
        world.apply(Op::UpdateNode(demotion.clone()));
        // The node's recorded role is still manager. Another plan changes that.
        assert!(check(&world, None, LONG).is_empty());
        world.apply(Op::UpdateNode(UpdateNode {
            node_id: "n1".to_owned(),
            role: Some(NodeRole::Worker as i32),
            ..UpdateNode::default()
        }));
        let plan = check(&world, None, LONG);
        world.apply(Op::RemoveNode(plan.removals[0].clone()));
        assert!(check(&world, None, LONG).is_empty());
    }

    #[test]
    fn a_worker_during_its_promotion_is_kept() {
        let mut world = led(World::new());
        let mut node = native_node("n1");
        node.first_session_at = Some(timestamp(world.now));
        node.status.as_mut().unwrap().set_state(NodeState::Down);
        node.spec.as_mut().unwrap().desired_role = NodeRole::Manager as i32;
        world.add_node(node);
        world.pass(Duration::days(3));
        assert!(check(&world, None, LONG).is_empty());
    }

    #[test]
    fn tasks_of_a_node_that_stays_down_are_orphaned_after_a_day() {
        let mut world = world(NodeState::Ready);
        world.add_service(replicated("web", 3));
        world.run();
        world.set_node_state("n1", NodeState::Down);
        world.run();
        let plan = check(&world, None, LONG);
        assert!(plan.is_empty());
        let wait = plan.wake_after.unwrap();
        world.pass(wait);
        let changes = check(&world, None, LONG).task_changes;
        assert_eq!(changes.len(), 3);
        world.apply(Op::ChangeTasks(crate::objects::ChangeTasks { changes }));
        let orphans = |world: &World| {
            let tasks = world.state.tasks_of_node("n1");
            tasks
                .filter(|task| observed_state(task) == TaskState::Orphaned)
                .count()
        };
        assert_eq!(orphans(&world), 3);
        let again: Vec<TaskChange> = check(&world, None, LONG).task_changes;
        assert_eq!(again, Vec::new());
    }

    #[test]
    fn a_node_that_returned_keeps_its_tasks() {
        let mut world = world(NodeState::Ready);
        world.add_service(replicated("web", 1));
        world.run();
        world.pass(Duration::days(2));
        let spec = world.state.node("n1").unwrap().spec.clone();
        world.apply(Op::UpdateNode(UpdateNode {
            node_id: "n1".to_owned(),
            spec: spec.map(|mut spec| {
                spec.availability = Availability::Pause as i32;
                spec
            }),
            ..UpdateNode::default()
        }));
        assert!(check(&world, beat(1), LONG).is_empty());
    }
}
