//! Decides when each group of secrets is refreshed. It performs no I/O.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use waxseal_cluster::{Backoff, sources::Group};

use super::stores::MAX_READS;

/// Maximum number of scheduled refreshes that run concurrently for one source.
const MAX_RUNNING: usize = MAX_READS / 2;
/// Delay after the first failure. It doubles with each further failure.
const FIRST_RETRY: Duration = Duration::from_secs(2);
/// Maximum delay after a failure, for sources whose refresh interval is longer.
const LAST_RETRY: Duration = Duration::from_mins(5);
/// How long to pause refreshes after a store was unavailable, so that refreshes of its other
/// secrets don't flood it with requests.
const PAUSE: Duration = Duration::from_secs(1);
/// Minimum delay when a store has announced a change. Vault rotates up to five seconds late.
const MIN_DELAY: Duration = Duration::from_secs(1);

/// Timing tolerance. A read this long before a rotation is due may already report the time of the
/// following rotation.
const ANNOUNCEMENT_ERROR: Duration = Duration::from_secs(2);
/// Delay after the first read of a static role, which may have been about to rotate.
const FIRST_RECHECK: Duration = Duration::from_secs(10);

/// What the schedule needs to know about a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Settings {
    pub(super) interval: Duration,
    /// A group is refreshed immediately when the version of its source or its members change.
    pub(super) source_version: u64,
    /// The ID of each secret, and its field or the versions of its latest and current certificates.
    pub(super) members: Vec<(String, String)>,
}

/// How a refresh ended.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Ending {
    pub(super) failed: bool,
    pub(super) is_unavailable: bool,
    pub(super) may_be_mismatched: bool,
    /// When the value is expected to change.
    pub(super) changes_in: Option<Duration>,
    /// When a static role was last rotated, by the store's clock.
    pub(super) rotated_at: Option<i64>,
}

#[derive(Default)]
pub(super) struct Schedule {
    entries: BTreeMap<Group, Entry>,
    /// One queue for each source, so that a slow source can't delay another.
    queues: BTreeMap<String, Queue>,
}

struct Entry {
    settings: Settings,
    /// `None` while the group is queued or running.
    due: Option<Instant>,
    /// True if the settings changed after the group was queued.
    is_outdated: bool,
    failures: u32,
    /// The time when an announced change became overdue.
    overdue_since: Option<Instant>,
    /// When a static role's next rotation is due, and the [`Ending::rotated_at`] value that the
    /// store reports until that rotation happens.
    next_rotation: Option<(Instant, i64)>,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Group>,
    running: usize,
    paused_until: Option<Instant>,
}

impl Schedule {
    /// Replaces the set of groups. New and changed groups are due immediately.
    pub(super) fn update(&mut self, groups: BTreeMap<Group, Settings>, now: Instant) {
        // A group that is queued or running keeps its entry, so that it never runs twice at once.
        (self.entries).retain(|group, entry| groups.contains_key(group) || entry.due.is_none());
        for (group, entry) in &mut self.entries {
            if !groups.contains_key(group) {
                entry.settings.members.clear();
            }
        }
        for (group, settings) in groups {
            let entry = self.entries.entry(group).or_insert_with(|| Entry {
                settings: settings.clone(),
                due: Some(now),
                is_outdated: false,
                failures: 0,
                overdue_since: None,
                next_rotation: None,
            });
            if entry.settings != settings {
                (entry.settings, entry.failures) = (settings, 0);
                entry.is_outdated = entry.due.is_none();
                entry.due = entry.due.map(|_| now);
            }
        }
    }

    /// Queues the groups that are due.
    pub(super) fn queue_due(&mut self, now: Instant) {
        for (group, entry) in &mut self.entries {
            if entry.due.take_if(|due| *due <= now).is_some() {
                let queue = self.queues.entry(group.driver.clone()).or_default();
                queue.waiting.push_back(group.clone());
            }
        }
        self.queues.retain(|_, queue| {
            queue.paused_until.take_if(|until| *until <= now);
            queue.running > 0 || !queue.waiting.is_empty() || queue.paused_until.is_some()
        });
    }

    /// Returns a group to refresh now, with the IDs of its secrets. Call [`Schedule::finish`]
    /// later.
    pub(super) fn start_next(&mut self) -> Option<(Group, Vec<String>)> {
        let group = self.queues.values_mut().find_map(|queue| {
            let is_free = queue.running < MAX_RUNNING && queue.paused_until.is_none();
            let group = queue.waiting.pop_front_if(|_| is_free)?;
            queue.running += 1;
            Some(group)
        })?;
        let entry = self.entries.get_mut(&group)?;
        entry.is_outdated = false;
        let ids = entry.settings.members.iter().map(|(id, _)| id.clone());
        Some((group, ids.collect()))
    }

    /// Schedules a group's next refresh. `jitter` is a random number from 0 to 1.
    pub(super) fn finish(&mut self, group: &Group, ending: Ending, jitter: f64, now: Instant) {
        if let Some(queue) = self.queues.get_mut(&group.driver) {
            queue.running -= 1;
            if ending.is_unavailable {
                queue.paused_until = Some(now + PAUSE);
            }
        }
        let Some(entry) = self.entries.get_mut(group) else {
            return;
        };
        if entry.settings.members.is_empty() {
            self.entries.remove(group);
            return;
        }
        let mut delay = entry.settings.interval;
        if ending.failed {
            delay = delay.min(Backoff::new(FIRST_RETRY, LAST_RETRY).doubled(entry.failures));
            entry.failures = entry.failures.saturating_add(1);
        } else {
            entry.failures = 0;
        }
        // The jitter only shortens the delay, so the interval is an upper bound.
        delay = delay.mul_f64(1.0 - jitter / 5.0);
        let overdue_since = entry.overdue_since.take();
        if let Some(mut wait) = ending.changes_in {
            // With a rotation schedule, Vault announces the next rotation as soon as one is due,
            // even though the password hasn't changed yet.
            let is_late = entry.next_rotation.is_some_and(|(due, rotated_at)| {
                ending.rotated_at == Some(rotated_at) && due <= now + ANNOUNCEMENT_ERROR
            });
            if let Some(rotated_at) = ending.rotated_at.filter(|_| !is_late)
                && (entry.next_rotation.replace((now + wait, rotated_at))).is_none()
            {
                delay = delay.min(FIRST_RECHECK);
            }
            if wait.is_zero() || is_late {
                // Ask less often if the change doesn't come.
                let backoff = (now - *entry.overdue_since.insert(overdue_since.unwrap_or(now))) / 8;
                wait = if wait.is_zero() {
                    backoff
                } else {
                    wait.min(backoff)
                };
            }
            delay = delay.min(wait.max(MIN_DELAY));
        }
        entry.due = Some(if entry.is_outdated { now } else { now + delay });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_mins(5);
    const FAILED: Ending = Ending {
        may_be_mismatched: false,
        failed: true,
        is_unavailable: false,
        changes_in: None,
        rotated_at: None,
    };

    fn groups(names: &[(&str, usize)], source_version: u64) -> BTreeMap<Group, Settings> {
        let all = names.iter().flat_map(|(driver, count)| {
            (0..*count).map(|index| Group {
                driver: (*driver).to_owned(),
                reference: index.to_string(),
                subject: String::new(),
            })
        });
        let settings = Settings {
            interval: INTERVAL,
            source_version,
            members: vec![("id".into(), String::new())],
        };
        all.map(|group| (group, settings.clone())).collect()
    }

    fn start_all(schedule: &mut Schedule, now: Instant) -> Vec<Group> {
        schedule.queue_due(now);
        std::iter::from_fn(|| Some(schedule.start_next()?.0)).collect()
    }

    /// Ends every refresh of one group in the same way, and returns the seconds between them.
    fn delays(ending: Ending, count: usize) -> Vec<u64> {
        let (mut schedule, start) = (Schedule::default(), Instant::now());
        schedule.update(groups(&[("a", 1)], 1), start);
        let runs = (0..).filter(|second| {
            let now = start + Duration::from_secs(*second);
            let started = start_all(&mut schedule, now);
            (started.iter()).for_each(|group| schedule.finish(group, ending, 0.0, now));
            !started.is_empty()
        });
        let runs: Vec<u64> = runs.take(count + 1).collect();
        runs.windows(2).map(|pair| pair[1] - pair[0]).collect()
    }

    #[test]
    fn a_hanging_source_does_not_delay_another() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        schedule.update(groups(&[("hanging", 100), ("working", 100)], 1), now);
        let (mut hanging, mut finished) = (0, 0);
        for _ in 0..100 {
            for group in start_all(&mut schedule, now) {
                if group.driver == "hanging" {
                    hanging += 1;
                } else {
                    schedule.finish(&group, Ending::default(), 0.5, now);
                    finished += 1;
                }
            }
        }
        assert_eq!((hanging, finished), (MAX_RUNNING, 100));
    }

    #[test]
    fn failures_back_off_up_to_the_interval() {
        assert_eq!(delays(FAILED, 9), [2, 4, 8, 16, 32, 64, 128, 256, 300]);
        assert_eq!(delays(Ending::default(), 2), [300, 300]);
    }

    #[test]
    fn an_announced_change_is_fetched_when_it_is_due() {
        let announced = |secs| Ending {
            changes_in: Some(Duration::from_secs(secs)),
            ..Ending::default()
        };
        assert_eq!(delays(announced(40), 1), [40]);
        assert_eq!(delays(announced(4000), 1), [300]);
        let overdue = delays(announced(0), 70);
        assert_eq!((&overdue[..8], overdue[69]), (&[1; 8][..], 300));
    }

    #[test]
    fn a_rotation_is_fetched_although_the_store_already_announces_the_next_one() {
        for (period, lateness) in [(60, 0), (60, 4), (3600, 4), (3600, 40)] {
            for begin in [0, 2, 30, 59] {
                let (mut schedule, start) = (Schedule::default(), Instant::now());
                schedule.update(groups(&[("a", 1)], 1), start);
                let (mut known, mut outdated_secs, mut reads) = (0, 0, 0);
                // The first read can't know about a rotation that is very late.
                let first = 2 * period + begin + if lateness > 10 { lateness } else { 0 };
                for second in first..5 * period {
                    let now = start + Duration::from_secs(second);
                    let rotated_at = ((second - lateness) / period).cast_signed();
                    for group in start_all(&mut schedule, now) {
                        let ending = Ending {
                            changes_in: Some(Duration::from_secs(period - second % period)),
                            rotated_at: Some(rotated_at),
                            ..Ending::default()
                        };
                        schedule.finish(&group, ending, 0.0, now);
                        (known, reads) = (rotated_at, reads + 1);
                    }
                    outdated_secs += u32::from(known != rotated_at);
                }
                let case = format!("{period} {lateness} {begin}: {outdated_secs} {reads}");
                assert!(outdated_secs <= 10 && reads < 100, "{case}");
            }
        }
    }

    #[test]
    fn an_unavailable_store_gets_a_pause() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        schedule.update(groups(&[("a", 100)], 1), now);
        let ending = Ending {
            is_unavailable: true,
            ..FAILED
        };
        for group in start_all(&mut schedule, now) {
            schedule.finish(&group, ending, 0.0, now);
        }
        assert_eq!(start_all(&mut schedule, now), []);
        assert_eq!(start_all(&mut schedule, now + PAUSE).len(), MAX_RUNNING);
    }

    #[test]
    fn a_group_that_changes_while_it_runs_is_refreshed_again_afterward() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        schedule.update(groups(&[("a", 1)], 1), now);
        let running = start_all(&mut schedule, now);
        schedule.update(BTreeMap::new(), now);
        schedule.update(groups(&[("a", 1)], 2), now);
        assert_eq!(start_all(&mut schedule, now), []);
        schedule.finish(&running[0], Ending::default(), 0.0, now);
        assert_eq!(start_all(&mut schedule, now), running);
        schedule.update(BTreeMap::new(), now);
        schedule.finish(&running[0], Ending::default(), 0.0, now);
        assert_eq!(start_all(&mut schedule, now + INTERVAL), []);
        assert!(schedule.entries.is_empty() && schedule.queues.is_empty());
    }
}
