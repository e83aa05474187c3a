//! Makes a trial wait for a program that reads its files some time after it starts. Until that
//! read, a running task proves nothing about its version.

use time::{Duration, OffsetDateTime};

use super::{Attempt, trial::MAX_START_WAIT, unread::READ_TIMEOUT};
use crate::{
    objects::{FirstRead, ReadState, Task},
    plan::{
        task::{running_since, status_time},
        times::{after, opt_date_time},
    },
    versions::{first_read, lacks_read, objects_of},
};

/// Returns the reads to expect from a new task. It gets twice as long to read each file as its
/// predecessor took.
pub(super) fn expected_reads(old: &Task, new: &Task) -> Vec<FirstRead> {
    let age = |at: Option<OffsetDateTime>| Some(at? - running_since(old)?);
    let reads = objects_of(new).filter_map(|object| {
        let read = first_read(old, object.id);
        let time = match read.and_then(|read| opt_date_time(read.at.as_ref())) {
            Some(at) => age(Some(at))?.saturating_mul(2),
            None if lacks_read(old, object.id) => READ_TIMEOUT,
            // The predecessor may have stopped before its read was due.
            None => Some(expected_time(read?)).filter(|it| age(status_time(new)) < Some(*it))?,
        };
        let millis = u32::try_from(time.min(MAX_START_WAIT).whole_milliseconds()).ok();
        Some(FirstRead {
            object_id: object.id.to_owned(),
            at: None,
            expected_millis: millis.filter(|millis| *millis != 0)?,
        })
    });
    reads.collect()
}

fn expected_time(read: &FirstRead) -> Duration {
    Duration::milliseconds(read.expected_millis.into())
}

impl Attempt<'_> {
    /// Returns the time of the task's first read or the deadline for that read, whichever is
    /// earlier. Applies only to a trial's task that started with the version.
    pub(super) fn startup_end(&self) -> Option<OffsetDateTime> {
        let (task, id) = (self.task, self.object.id);
        let read = first_read(task, id);
        let read = read.filter(|_| self.is_on_trial() && self.changed_at().is_none())?;
        let limit = after(running_since(task)?, expected_time(read));
        let is_unread = self.view.state.versions().read_state(task, id) == ReadState::Unread;
        let read_at = opt_date_time(read.at.as_ref());
        (read_at.map(|at| at.min(limit))).or(is_unread.then_some(limit))
    }
}
