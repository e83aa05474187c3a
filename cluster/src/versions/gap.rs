//! Handles gaps: periods of version history that the managers have lost, usually in a restore.
//! After a gap, running tasks may have the only copy of newer data.

use prost_types::Timestamp;

use super::{
    UNKNOWN_VERSION, Versions, held_version, objects_of, order_number, policy_of, report_of,
    update_monitor, wanted_version,
};
use crate::{
    PayloadId, State, date_time, is_final,
    objects::{
        Meta, NodeState, Task, TaskState,
        nodes::{PLUGIN_TYPE, PLUGIN_VERSIONS, has_plugin},
        timestamps::{later, micros},
    },
    observed_state, reported_feature_level,
    state::replay_levels::VERSION_HISTORY_LEVEL,
};

/// Maximum number of version numbers to skip when a task has a version unknown to the managers.
const MAX_LOST_VERSIONS: u64 = 1_000_000;

/// The reason why the managers must not overwrite one of a task's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OverwriteBlocker {
    /// The task's node hasn't compared the file with the managers' data yet.
    Unchecked,
    /// The file has data that the managers don't have, or its node is too old to compare it.
    Newer,
}

/// Returns the first version number after a gap: its UTC time as `YYMMDDhhmmss`, followed by `01`.
///
/// There is no record of which numbers were used after the backup was created, or after another
/// restore of the same backup. Those numbers are all lower than this one, unless an object averaged
/// more than 100 versions per second.
fn first_number_after(gap: &Timestamp) -> u64 {
    let Some(time) = date_time(gap) else { return 0 };
    let year = u64::try_from(time.year() - 2000).unwrap_or(0);
    let parts = [
        time.month().into(),
        time.day(),
        time.hour(),
        time.minute(),
        time.second(),
        1,
    ];
    parts
        .into_iter()
        .fold(year, |number, part: u8| number * 100 + u64::from(part))
}

impl State {
    pub(crate) fn history_gap(&self) -> Option<Timestamp> {
        self.cluster()?.history_gap
    }

    /// Returns the timestamp for a new history gap. It is never earlier than the last command or
    /// the previous gap, even if the clock is behind.
    pub(crate) fn next_history_gap(&self, now: Timestamp) -> Timestamp {
        let known = [self.last_time, self.history_gap()].into_iter().flatten();
        known.fold(now, later)
    }
}

impl Versions<'_> {
    /// Returns true if an object's current version was created after the latest history gap.
    pub fn has_changed_since_gap(self, object: PayloadId<'_>) -> bool {
        let history = self.state.full_history(object);
        let created_at = history.and_then(|history| history.current()?.created_at);
        (created_at.zip(self.state.history_gap()))
            .is_some_and(|(at, gap)| micros(&at) > micros(&gap))
    }

    /// Returns an object's next version number, given the highest number known to the managers.
    pub(crate) fn next_version(self, object: PayloadId<'_>, last: u64) -> u64 {
        let is_older = self.is_older_than_gap(self.state.payload_meta(object));
        let gap = self
            .state
            .history_gap()
            .filter(|_| is_older && self.state.records_version_history());
        // If the managers lost history without recording a gap, only tasks reveal which numbers
        // were used. The range is capped so that a node's report can't exhaust all version numbers.
        let in_use = self.versions_in_use(object);
        let highest = in_use.range(last..last + MAX_LOST_VERSIONS).next_back();
        (highest.unwrap_or(&last) + 1).max(gap.as_ref().map_or(0, first_number_after))
    }

    /// Returns the ID of the file check that nodes run after the latest history gap, or 0 if none.
    pub(super) fn check_number(self) -> u64 {
        self.state.history_gap().as_ref().map_or(0, micros)
    }

    fn is_older_than_gap(self, meta: Option<&Meta>) -> bool {
        let created = meta.and_then(|meta| meta.created_at.as_ref());
        let gap = self.check_number();
        gap != 0 && created.is_none_or(|created| micros(created) <= gap)
    }

    /// Returns true if a task predates the latest history gap and has had no version update since.
    pub(super) fn predates_gap(self, task: &Task) -> bool {
        order_number(task) < self.check_number() && self.is_older_than_gap(task.meta.as_ref())
    }

    /// Returns the numbers of the version update and file check to send to a task's node (0 for
    /// none).
    ///
    /// An update from before a history gap is never sent, because it could overwrite newer data.
    pub fn order_for_node(self, task: &Task) -> (u64, u64) {
        if !self.predates_gap(task) {
            return (order_number(task), 0);
        }
        if objects_of(task).next().is_some() {
            (0, self.check_number())
        } else {
            (0, 0)
        }
    }

    /// Sets the version update and file check numbers on a task that is about to be sent.
    pub(crate) fn insert_order(self, task: &mut Task) {
        let (changed, check) = self.order_for_node(task);
        let is_safe = self.has_safe_version(task);
        task.first_reads.clear();
        if task.contents.is_some() || check != 0 {
            let order = task.contents.get_or_insert_default();
            (order.changed, order.check) = (changed, check);
            (order.received, order.image_check, order.failures) = (Vec::new(), None, None);
            order.awaited_reads.clear();
            order.wants_health_check = is_safe;
            let service = self.state.service(&task.service_id);
            if let Some(service) = service.filter(|_| is_safe && self.records_passed_checks()) {
                let update = update_monitor(service, changed == 0 || order.precedes_start);
                let millis = policy_of(service).monitor.max(update).as_millis();
                order.reaction_millis = millis.max(1).try_into().unwrap_or(u64::MAX);
            }
        }
    }

    /// Returns true if the task's files may have changed in lost history and haven't been checked.
    pub fn is_unchecked(self, task: &Task) -> bool {
        self.predates_gap(task)
            && report_of(task).is_none_or(|report| report.checked != self.check_number())
            && observed_state(task) >= TaskState::Assigned
            && !is_final(task)
            && objects_of(task).next().is_some()
            && can_change(self.state, task)
    }

    /// Returns the secrets and configs for which a task may have newer data than the managers, and
    /// for which no operator has chosen which data to keep.
    pub fn overwrite_blockers<'t>(self, task: &'t Task) -> Vec<(PayloadId<'t>, OverwriteBlocker)> {
        let completed = report_of(task).map_or(0, |report| report.changed);
        let is_unchecked = self.is_unchecked(task);
        // If a node reports a version update that the managers have no record of, they have lost
        // state, for example because a manager's data directory was replaced with a copy.
        let is_ahead = completed > order_number(task);
        let gap = if self.predates_gap(task) {
            self.check_number()
        } else if is_ahead {
            completed
        } else {
            return Vec::new();
        };
        let differs = |id: &str| {
            let held = held_version(task, id);
            held == UNKNOWN_VERSION
                || is_ahead && !self.predates_gap(task) && held != wanted_version(task, id)
        };
        let mut objects: Vec<_> = objects_of(task)
            .filter(|object| is_unchecked || differs(object.id))
            .collect();
        objects.sort_unstable();
        objects.dedup();
        // A template's output differs whenever one of its inputs does.
        if !is_unchecked
            && objects
                .iter()
                .any(|object| !self.state.is_template(*object))
        {
            objects.retain(|object| !self.state.is_template(*object));
        }
        objects.retain(|object| {
            let decided = self
                .state
                .history(*object)
                .and_then(|history| history.decided_at);
            decided.is_none_or(|decided| micros(&decided) < gap)
        });
        let node = self.state.node(&task.node_id);
        let node = node.filter(|node| node.status().state() == NodeState::Ready);
        let is_too_old = node
            .and_then(|node| reported_feature_level(node))
            .is_some_and(|level| level < VERSION_HISTORY_LEVEL);
        let blocker = if is_unchecked && !is_too_old {
            OverwriteBlocker::Unchecked
        } else {
            OverwriteBlocker::Newer
        };
        objects
            .into_iter()
            .map(|object| (object, blocker))
            .collect()
    }

    /// Returns true if an operator must choose between a task's data and the managers' data.
    pub(crate) fn awaits_decision(self, object: PayloadId<'_>) -> bool {
        let mut tasks = self.state.tasks_with(object);
        tasks.any(|task| {
            self.overwrite_blockers(task)
                .iter()
                .any(|(blocked, _)| blocked.id == object.id)
        })
    }
}

/// Returns true if the task's node can change its files, which requires the data of all of them.
pub(crate) fn can_change(state: &State, task: &Task) -> bool {
    let node = state.node(&task.node_id);
    node.is_some_and(|node| has_plugin(node, PLUGIN_TYPE, PLUGIN_VERSIONS))
        && (!state.supports_safe_rollouts()
            || objects_of(task).all(|object| state.payload(object).is_some()))
}
