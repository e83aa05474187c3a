//! Estimates the clock offset of each node.
//!
//! Waxseal nodes send their time when they open a session. Docker Engines don't, so the only source
//! is the timestamps of their task status changes. These can arrive late but never early, so the
//! timestamp that is furthest ahead is the best estimate.

use std::time::Instant;

use parking_lot::Mutex;
use time::OffsetDateTime;
use tonic::Request;
use waxseal_cluster::{
    State, date_time,
    objects::{Node, NodeClock, TaskReport, TaskStatus},
    timestamp,
};
use waxseal_wire::announced_time;

/// Minimum change in a clock offset that is worth recording, in milliseconds.
const MIN_CHANGE_MILLIS: i64 = 5_000;

/// A node's clock as observed during one session.
#[derive(Debug, Default)]
pub(crate) struct SessionClock(Mutex<Estimate>);

#[derive(Clone, Copy, Debug, Default)]
struct Estimate {
    /// The last timestamp that the node sent, and when it arrived. A node that sends timestamps
    /// doesn't need an estimate.
    told: Option<(OffsetDateTime, Instant)>,
    /// Best estimate so far of how far the node is ahead of this manager, in milliseconds.
    guessed: Option<i64>,
}

impl SessionClock {
    /// Returns the clock offset that a Waxseal node reported when opening the session, if changed.
    pub(super) fn reported<T>(
        &self,
        request: &Request<T>,
        node: Option<&Node>,
        now: OffsetDateTime,
    ) -> Option<NodeClock> {
        clock_if_changed(node, millis(self.record(request)? - now), now)
    }

    /// Records and returns the time in a Waxseal node's request.
    pub(super) fn record<T>(&self, request: &Request<T>) -> Option<OffsetDateTime> {
        let theirs = announced_time(request)?;
        self.0.lock().told = Some((theirs, Instant::now()));
        Some(theirs)
    }

    /// Returns what a Waxseal node's clock reads now. Unlike an offset, this stays correct when
    /// this manager's clock is set.
    pub(crate) fn now(&self) -> Option<OffsetDateTime> {
        let (theirs, at) = self.0.lock().told?;
        theirs.checked_add(at.elapsed().try_into().ok()?)
    }

    /// Estimates a Docker Engine's clock offset from its reports. Returns it only if it changed.
    pub(super) fn guess(
        &self,
        state: &State,
        node_id: &str,
        reports: &[TaskReport],
        now: OffsetDateTime,
    ) -> Option<NodeClock> {
        let mut shown = self.0.lock();
        if shown.told.is_some() {
            return None;
        }
        let ahead = reports
            .iter()
            .filter_map(|report| new_status_time(state, report))
            .map(|at| millis(at - now))
            .max()?;
        if shown.guessed.is_some_and(|best| ahead <= best) {
            return None;
        }
        shown.guessed = Some(ahead);
        clock_if_changed(state.node(node_id).map(|node| &**node), ahead, now)
    }
}

/// Returns the timestamp of a status report if the task's state has advanced. Nodes resend old
/// statuses when a session starts.
fn new_status_time(state: &State, report: &TaskReport) -> Option<OffsetDateTime> {
    let status = report.status.as_ref()?;
    let known = state.task(&report.task_id)?;
    let before = known.status.as_ref().map(TaskStatus::state);
    let is_fresh = before.is_none_or(|before| before < status.state());
    status
        .timestamp
        .as_ref()
        .filter(|_| is_fresh)
        .and_then(date_time)
}

fn clock_if_changed(
    node: Option<&Node>,
    ahead_millis: i64,
    now: OffsetDateTime,
) -> Option<NodeClock> {
    let known = node.and_then(|node| node.clock.as_ref());
    let is_news = known.is_none_or(|known| {
        known.ahead_millis.abs_diff(ahead_millis) > MIN_CHANGE_MILLIS.unsigned_abs()
    });
    is_news.then(|| NodeClock {
        ahead_millis,
        measured_at: Some(timestamp(now)),
    })
}

pub(super) fn millis(span: time::Duration) -> i64 {
    i64::try_from(span.whole_milliseconds()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use time::Duration;
    use waxseal_cluster::objects::TaskState;
    use waxseal_wire::announce_time;

    use super::*;
    use crate::testing::{NOW, World};

    fn now() -> OffsetDateTime {
        OffsetDateTime::from_unix_timestamp(NOW).unwrap()
    }

    fn reported(known: Option<i64>, ahead: Duration) -> Option<i64> {
        let node = Node {
            clock: known.map(|ahead_millis| NodeClock {
                ahead_millis,
                measured_at: None,
            }),
            ..Node::default()
        };
        let mut request = Request::new(());
        announce_time(&mut request, now() + ahead);
        let clock = SessionClock::default().reported(&request, Some(&node), now());
        clock.map(|clock| clock.ahead_millis)
    }

    #[test]
    fn a_reported_clock_is_recorded_if_new_or_changed_by_over_five_seconds() {
        assert_eq!(reported(None, Duration::ZERO), Some(0));
        assert_eq!(reported(Some(0), Duration::seconds(5)), None);
        assert_eq!(reported(Some(0), Duration::seconds(-6)), Some(-6_000));
        assert_eq!(reported(Some(-6_000), Duration::seconds(-9)), None);
        let clock = SessionClock::default();
        assert_eq!(clock.reported(&Request::new(()), None, now()), None);
    }

    #[test]
    fn the_furthest_ahead_step_of_an_engine_counts() {
        let mut world = World::new();
        world.create_task("svc1", "t1", "w1", TaskState::Assigned);
        let step = |state: TaskState, ahead: i64| TaskReport {
            task_id: "t1".into(),
            status: Some(TaskStatus {
                state: state.into(),
                timestamp: Some(timestamp(now() + Duration::seconds(ahead))),
                ..TaskStatus::default()
            }),
        };
        let clock = SessionClock::default();
        let guess = |report| {
            let clock = clock.guess(&world.state, "w1", &[report], now());
            clock.map(|clock| clock.ahead_millis)
        };
        // A state that is already known shows when it was reached, not the current time.
        assert_eq!(guess(step(TaskState::Assigned, -900)), None);
        assert_eq!(guess(step(TaskState::Running, -20)), Some(-20_000));
        // A report that took longer to arrive doesn't improve the estimate.
        assert_eq!(guess(step(TaskState::Running, -60)), None);
        assert_eq!(guess(step(TaskState::Running, 7)), Some(7_000));
        let reported = SessionClock::default();
        let mut request = Request::new(());
        announce_time(&mut request, now());
        reported.reported(&request, None, now());
        let report = step(TaskState::Running, 90);
        assert_eq!(reported.guess(&world.state, "w1", &[report], now()), None);
    }
}
