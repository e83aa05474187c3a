//! Tracks which services have changed, so that repeated plans and checks can skip the others.
//!
//! This data isn't replicated, and commands never read it. A change to a service or its tasks is
//! recorded for that service. Any other change is assumed to affect every service.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use time::OffsetDateTime;

use crate::{objects::command::Op, state::State};

/// The services that a repeated plan or check must look at. A service is *due* until it's marked as
/// *resting*, and becomes due again when it changes. In a new list, every service is due.
///
/// A list notices when it's used with another state, such as one from a snapshot.
#[derive(Debug, Default)]
pub struct Watchlist {
    era: Arc<()>,
    /// The number of the first change that the list hasn't seen.
    next: u64,
    due: BTreeSet<String>,
    /// When each resting service becomes due. `timers` holds the same entries, ordered by time.
    wake_at: BTreeMap<String, OffsetDateTime>,
    timers: BTreeSet<(OffsetDateTime, String)>,
}

impl Watchlist {
    /// Returns the IDs of the services that are due, in order. These can include removed services,
    /// and the empty ID for tasks without a service.
    pub fn due(&mut self, state: &State, now: OffsetDateTime) -> Vec<String> {
        let activity = &state.activity;
        if Arc::ptr_eq(&self.era, &activity.era) {
            let changed = activity.by_number.range(self.next..);
            self.due.extend(changed.map(|(_, id)| id.clone()));
        } else {
            let services = state.services.keys().map(String::as_str);
            let all = services.chain(state.task_index.by_service.keys());
            *self = Watchlist {
                era: Arc::clone(&activity.era),
                due: all.map(str::to_owned).collect(),
                ..Watchlist::default()
            };
        }
        self.next = activity.next;
        let expired = self.timers.iter().take_while(|(at, _)| *at <= now);
        self.due.extend(expired.map(|(_, id)| id.clone()));
        for (id, at) in (self.due.iter()).filter_map(|id| self.wake_at.remove_entry(id)) {
            self.timers.remove(&(at, id));
        }
        self.due.iter().cloned().collect()
    }

    /// Skips a due service until it changes, or until the given time. The caller's result for the
    /// service must not depend on other services or their tasks.
    pub fn rest(&mut self, id: &str, until: Option<OffsetDateTime>) {
        if let Some((id, at)) = self.due.take(id).zip(until) {
            self.timers.insert((at, id.clone()));
            self.wake_at.insert(id, at);
        }
    }

    /// Returns the next time at which a resting service becomes due.
    pub(crate) fn next_wake(&self, state: &State) -> Option<OffsetDateTime> {
        let mut timers = self.timers.iter();
        timers.find_map(|(at, id)| state.service(id).map(|_| *at))
    }
}

/// The latest change to each service since the last change that affected them all.
#[derive(Default)]
pub(crate) struct Activity {
    /// This allocation's memory address identifies the record.
    era: Arc<()>,
    next: u64,
    by_service: BTreeMap<String, u64>,
    by_number: BTreeMap<u64, String>,
}

/// A copy of the state changes independently, so it starts its own record.
impl Clone for Activity {
    fn clone(&self) -> Activity {
        Activity::default()
    }
}

impl State {
    /// Records a change to a service or one of its tasks.
    pub(super) fn touch_service(&mut self, id: &str) {
        let exists = self.services.contains_key(id) || self.task_index.by_service.count(id) > 0;
        let activity = &mut self.activity;
        let known = activity.by_service.remove_entry(id);
        let known = known.and_then(|(id, number)| Some((id, activity.by_number.remove(&number)?)));
        if exists {
            let (key, id) = known.unwrap_or_else(|| (id.to_owned(), id.to_owned()));
            activity.by_service.insert(key, activity.next);
            activity.by_number.insert(activity.next, id);
            activity.next += 1;
        }
    }

    /// Records a change that can affect any service.
    pub(super) fn touch_all_services(&mut self) {
        self.activity = Activity::default();
    }

    /// Records what a command can change without going through the setters in `store.rs`.
    pub(crate) fn record_activity(&mut self, op: &Op) {
        let uses_only_setters = matches!(
            op,
            Op::CreateService(_)
                | Op::UpdateService(_)
                | Op::RemoveService(_)
                | Op::ChangeTasks(_)
                | Op::ReportTasks(_)
                | Op::OrderVersions(_)
                | Op::RecordImageChecks(_)
                | Op::NoteAccess(_)
                | Op::NoteIdentities(_)
        );
        if !uses_only_setters {
            self.touch_all_services();
        }
    }
}

#[cfg(test)]
mod tests {
    use time::Duration;

    use super::*;
    use crate::{
        objects::{RemoveService, TaskState},
        testing::{create_service, create_worker, report, run, service_spec, with_running_service},
    };

    const NOW: OffsetDateTime = OffsetDateTime::UNIX_EPOCH;

    /// Returns the due services, and marks them as resting.
    fn take_due(list: &mut Watchlist, state: &State) -> Vec<String> {
        let due = list.due(state, NOW);
        due.iter().for_each(|id| list.rest(id, None));
        due
    }

    #[test]
    fn a_service_rests_until_something_that_affects_it_changes() {
        let (mut state, mut list) = (with_running_service(), Watchlist::default());
        assert_eq!(list.due(&state, NOW), ["svc1"]);
        assert_eq!(take_due(&mut list, &state), ["svc1"]);
        let spec = service_spec("other", &[], &[]);
        run(&mut state, create_service("svc2", spec)).unwrap();
        assert_eq!(take_due(&mut list, &state), ["svc2"]);
        run(&mut state, report("w1", "t1", TaskState::Failed)).unwrap();
        assert_eq!(take_due(&mut list, &state), ["svc1"]);
        run(&mut state, create_worker("w9")).unwrap();
        assert_eq!(take_due(&mut list, &state), ["svc1", "svc2"]);
        assert_eq!(take_due(&mut list, &state), [""; 0]);
        assert_eq!(take_due(&mut list, &state.clone()), ["svc1", "svc2"]);
    }

    #[test]
    fn a_service_rests_until_its_time() {
        let (state, mut list) = (with_running_service(), Watchlist::default());
        let later = NOW + Duration::SECOND;
        list.due(&state, NOW);
        list.rest("svc1", Some(later));
        assert_eq!(list.due(&state, NOW), [""; 0]);
        assert_eq!(list.next_wake(&state), Some(later));
        assert_eq!(list.due(&state, later), ["svc1"]);
        assert_eq!(list.next_wake(&state), None);
    }

    #[test]
    fn a_removed_service_leaves_no_record() {
        let mut state = with_running_service();
        let spec = service_spec("other", &[], &[]);
        run(&mut state, create_service("svc2", spec)).unwrap();
        let service_id = "svc2".to_owned();
        run(
            &mut state,
            Op::RemoveService(RemoveService {
                service_id,
                ..Default::default()
            }),
        )
        .unwrap();
        let activity = &state.activity;
        assert!(activity.by_service.keys().all(|id| id != "svc2"));
        assert!(activity.by_number.values().all(|id| id != "svc2"));
    }
}
