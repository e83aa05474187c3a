//! Tracks which certificate a task has read last, and decides when the task must be replaced to get
//! a newer one.

use std::{path::PathBuf, sync::Arc, time::Duration};

use waxseal_mount::{Access, FileWatch, WatchError};

use super::record::{Lease, Moment, Reads, Record};

/// How long a program has to read a certificate that has just arrived.
const READ_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a program may take to read its first certificate. Until then, a gap in the watches
/// counts as a read.
const STARTUP_TIME: Duration = Duration::from_mins(5);

/// Watches the files that contain a task's certificates.
#[derive(Default)]
pub(super) struct CertificateWatch {
    /// The slots that exist and aren't known to have been read, oldest first.
    slots: Vec<Slot>,
    timing: Timing,
}

struct Slot {
    revision: u64,
    certificate: Lease,
    files: Vec<(PathBuf, FileWatch)>,
}

/// Times since the host booted, and the last decision.
#[derive(Default)]
struct Timing {
    /// When this daemon began to watch the current slot.
    watched_since: Duration,
    /// When this daemon first saw the task running.
    running_since: Option<Duration>,
    /// The certificate for which the task was last found to be stale.
    stale: Option<Lease>,
}

impl CertificateWatch {
    /// Starts watching the files of a record's revision. Any earlier reads of them are missed.
    pub(super) fn add(&mut self, record: &Record, files: Vec<PathBuf>, now: Moment) {
        let Some(certificate) = record.certificate else {
            return;
        };
        let watch = |path: PathBuf| (path.clone(), FileWatch::new(&path, Access::Never));
        // After a failed switch, the same revision is written again.
        self.slots.retain(|slot| slot.revision != record.revision);
        self.slots.push(Slot {
            revision: record.revision,
            certificate,
            files: files.into_iter().map(watch).collect(),
        });
        self.timing.watched_since = now.since_boot;
    }

    /// Stops watching all other revisions.
    pub(super) fn prune(&mut self, revision: u64) {
        self.slots.retain(|slot| slot.revision == revision);
    }

    /// Returns the reason that a file isn't watched.
    pub(super) fn error(&self) -> Option<Arc<WatchError>> {
        let mut files = self.slots.iter().flat_map(|slot| &slot.files);
        files.find_map(|(_, watch)| watch.error().cloned())
    }

    /// Returns the new value of [`Record::reads`]. An open counts as a read, because the program
    /// may have mapped the file.
    pub(super) fn poll(&mut self, record: &Record, has_stream: bool, now: Moment) -> Reads {
        let mut reads = record.reads.unwrap_or_default();
        let files = self.slots.iter_mut().flat_map(|slot| &mut slot.files);
        for (path, watch) in files.filter(|(_, watch)| watch.error().is_some()) {
            reads = after_gap(reads, record);
            *watch = FileWatch::new(path, Access::Never);
        }
        let is_opened =
            |watch: &FileWatch| watch.error().is_none() && watch.access() > Access::Never;
        let is_read = |slot: &Slot| slot.files.iter().any(|(_, watch)| is_opened(watch));
        if let Some(newest) = self.slots.iter().rposition(is_read) {
            reads.last = Some(self.slots[newest].certificate);
            self.slots.drain(..=newest);
        }
        // Recording this keeps the task exempt while its client reconnects.
        if has_stream && reads.last.is_some() {
            reads.last = record.certificate;
        }
        reads.has_started |= self.timing.has_started(record, now);
        reads
    }

    /// Returns the last certificate that a running task has read, if the task must be replaced.
    pub(super) fn stale(&mut self, record: &Record, now: Moment) -> Option<Lease> {
        self.timing.stale(record, now)
    }
}

impl Timing {
    fn has_started(&self, record: &Record, now: Moment) -> bool {
        let time = scaled(STARTUP_TIME, record.certificate.unwrap_or_default());
        (self.running_since).is_some_and(|since| now.since_boot.saturating_sub(since) >= time)
    }

    fn stale(&mut self, record: &Record, now: Moment) -> Option<Lease> {
        self.running_since.get_or_insert(now.since_boot);
        let (last, current) = (record.reads?.last?, record.certificate?);
        let lifetime = Duration::from_millis(last.lifetime_ms);
        let waited = now.since_boot.saturating_sub(self.watched_since);
        // Just before the root expires, a newer certificate doesn't last any longer.
        let is_stale = current.expires_unix_secs > last.expires_unix_secs
            && last.age(now) >= lifetime - lifetime / 6
            && (self.stale == Some(last) || waited >= scaled(READ_TIMEOUT, last));
        self.stale = is_stale.then_some(last);
        self.stale
    }
}

/// Accounts for a period in which the files weren't watched.
///
/// A read of a newer certificate is never assumed. A program that rereads will also read the next
/// one, which arrives in time. A task that has been running without a read isn't expected to start
/// reading during the gap.
pub(super) fn after_gap(reads: Reads, record: &Record) -> Reads {
    let assumed = record.certificate.filter(|_| !reads.has_started);
    Reads {
        last: reads.last.or(assumed),
        ..reads
    }
}

/// Caps a delay at a twelfth of the certificate's lifetime. A task is replaced in the last sixth of
/// the lifetime, so this leaves half of that time for the replacement.
fn scaled(delay: Duration, certificate: Lease) -> Duration {
    delay.min(Duration::from_millis(certificate.lifetime_ms / 12))
}

#[cfg(test)]
mod tests {
    use time::OffsetDateTime;

    use super::*;

    /// Returns a certificate that arrives at the given second and is valid for 600 seconds.
    fn lease(received: u32) -> Lease {
        Lease {
            received_boot_ms: u64::from(received) * 1000,
            received_unix_secs: received.into(),
            lifetime_ms: 600_000,
            expires_unix_secs: i64::from(received) + 600,
            ..Lease::default()
        }
    }

    fn at(secs: u64) -> Moment {
        let since_boot = Duration::from_secs(secs);
        let wall = OffsetDateTime::UNIX_EPOCH + since_boot;
        Moment { since_boot, wall }
    }

    fn record(last_read: Option<u32>, current: u32) -> Record {
        Record {
            certificate: Some(lease(current)),
            reads: Some(Reads {
                last: last_read.map(lease),
                has_started: false,
            }),
            ..Record::default()
        }
    }

    fn watched_since(secs: u64) -> Timing {
        Timing {
            watched_since: Duration::from_secs(secs),
            ..Timing::default()
        }
    }

    #[test]
    fn a_task_is_stale_from_the_last_sixth_until_it_reads_again() {
        let mut timing = watched_since(400);
        assert_eq!(timing.stale(&record(Some(0), 400), at(499)), None);
        assert_eq!(timing.stale(&record(Some(0), 400), at(500)), Some(lease(0)));
        // Another renewal doesn't interrupt the replacement.
        timing.watched_since = Duration::from_secs(590);
        assert_eq!(timing.stale(&record(Some(0), 590), at(591)), Some(lease(0)));
        assert_eq!(timing.stale(&record(Some(590), 590), at(592)), None);
    }

    #[test]
    fn a_task_is_not_stale_without_a_read_or_a_better_certificate() {
        let mut timing = watched_since(0);
        assert_eq!(timing.stale(&record(None, 400), at(700)), None);
        assert_eq!(timing.stale(&record(Some(0), 0), at(700)), None);
        let mut capped = record(Some(0), 400);
        capped.certificate.as_mut().unwrap().expires_unix_secs = 600;
        assert_eq!(timing.stale(&capped, at(550)), None);
    }

    #[test]
    fn a_late_certificate_gets_time_to_be_read() {
        let mut timing = watched_since(550);
        assert_eq!(timing.stale(&record(Some(0), 550), at(564)), None);
        assert_eq!(timing.stale(&record(Some(0), 550), at(565)), Some(lease(0)));
    }

    #[test]
    fn a_gap_counts_only_as_the_first_read_of_a_starting_task() {
        let last = |last: Option<u32>, has_started| {
            let last = last.map(lease);
            after_gap(Reads { last, has_started }, &record(None, 200)).last
        };
        assert_eq!(last(None, false), Some(lease(200)));
        assert_eq!(last(None, true), None);
        assert_eq!(last(Some(0), false), Some(lease(0)));
    }
}
