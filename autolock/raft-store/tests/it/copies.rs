//! Tests truncated logs, and directories that are copied file by file while being written.

use std::path::Path;
use std::time::Duration;
use std::{assert_matches, fs};

use openraft::RaftSnapshotBuilder;
use openraft::storage::RaftLogStorage;
use waxseal_raft_store::{LogFull, Opened, StoreError, StoreOptions, open};

use crate::support::{Log, StateMachine, TypeConfig, append, log_id, note, options, read, run};

const MINUTES: Duration = Duration::from_mins(5);

/// A manager's log that is being written and purged.
struct Busy {
    log: Log,
    machine: StateMachine,
    next: u64,
}

fn options_for_copies(dir: &Path, copy_time: Duration) -> StoreOptions {
    let mut options = options(dir, 1, &[]);
    options.limits.copy_time = copy_time;
    options
}

fn open_in(dir: &Path) -> Result<Opened<TypeConfig>, StoreError> {
    open(options_for_copies(dir, MINUTES))
}

impl Busy {
    fn start(dir: &Path, copy_time: Duration) -> Busy {
        let options = options_for_copies(dir, copy_time);
        let Opened { log, snapshots, .. } = open(options).unwrap();
        Busy {
            log,
            machine: StateMachine::new(snapshots),
            next: 0,
        }
    }

    /// Writes more than a segment, takes a snapshot, and purges nearly all entries.
    fn write(&mut self, with_snapshot: bool) {
        let entries = self.next..self.next + 40;
        self.next = entries.end;
        run(async {
            append(&mut self.log, entries.clone(), 500).await.unwrap();
            let applied = entries.map(|index| note(1, index, vec![index as u8; 500]));
            applied.for_each(|entry| self.machine.apply_entry(entry));
            if with_snapshot {
                self.machine.build_snapshot().await.unwrap();
                let upto = log_id(1, self.next - 5);
                self.log.purge(upto).await.unwrap();
            }
        });
    }
}

/// Returns the index of a store's last entry, and checks that no earlier entry is missing.
fn last_of(opened: &mut Opened<TypeConfig>) -> u64 {
    let machine = StateMachine::new(opened.snapshots.clone());
    machine.restore().unwrap();
    let mut notes = machine.notes();
    notes.extend(run(read(&mut opened.log, ..)));
    for (number, (index, bytes)) in notes.iter().enumerate() {
        assert_eq!(number as u64, *index, "a hole");
        assert_eq!(*bytes, vec![*index as u8; 500]);
    }
    notes.len() as u64 - 1
}

#[test]
fn a_copy_made_during_writes_opens_whatever_the_order_of_its_files() {
    for turn in 0..30 {
        let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let mut busy = Busy::start(dir.path(), MINUTES);
        for step in 0..turn % 5 + 1 {
            busy.write(step % 2 == 0);
        }
        let mut names: Vec<_> = fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name())
            .collect();
        names.sort();
        match turn % 3 {
            0 => {}
            1 => names.reverse(),
            _ => names.sort_by_key(|name| {
                let bytes = name.as_encoded_bytes().iter();
                bytes.fold(turn, |sum, byte| (sum * 31 + u64::from(*byte)) % 1009)
            }),
        }
        let begun_with = busy.next - 1;
        for (step, name) in names.iter().enumerate() {
            // Skip a file that was removed in the meantime, as backup tools do.
            let _ = fs::copy(dir.path().join(name), copy.path().join(name));
            if !(step as u64 + turn).is_multiple_of(4) {
                busy.write(step % 3 == 0);
            }
        }
        let mut opened = open_in(copy.path()).unwrap_or_else(|error| panic!("{turn}: {error}"));
        assert!(opened.recovery.doubted, "{turn}");
        let last = last_of(&mut opened);
        assert!(last >= begun_with, "{turn}: {last} of {begun_with}");
        // From here on, the copy works like any other log.
        run(append(&mut opened.log, [last + 1], 500)).unwrap();
        let cause = turn.is_multiple_of(2).then_some(0);
        run(opened.log.set_unrecorded(cause)).unwrap();
        run(opened.log.trust()).unwrap();
        drop(opened);
        let mut opened = open_in(copy.path()).unwrap();
        assert_eq!(opened.recovery.unrecorded, cause);
        assert_eq!(last_of(&mut opened), last + 1);
        assert_eq!(opened.recovery.cut_after, None);
        assert!(!opened.recovery.doubted);
    }
}

/// A copy can only be missing entries that were written during the copy. If more are missing, the
/// log was truncated.
#[test]
fn a_copy_that_lacks_more_than_the_last_minutes_is_refused() {
    for copy_time in [MINUTES, Duration::from_millis(50)] {
        let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let mut busy = Busy::start(dir.path(), copy_time);
        for _ in 0..3 {
            busy.write(false);
        }
        let committed = Some(log_id(1, busy.next - 1));
        run(busy.log.save_committed(committed)).unwrap();
        busy.log.flush_committed(true).unwrap();
        std::thread::sleep(Duration::from_millis(100));
        busy.log.flush_committed(true).unwrap();
        busy.write(false);
        for entry in fs::read_dir(dir.path()).unwrap() {
            let entry = entry.unwrap();
            fs::copy(entry.path(), copy.path().join(entry.file_name())).unwrap();
        }
        fs::remove_file(copy.path().join("log-0000000000000003.seg")).unwrap();
        let opened = open_in(copy.path());
        if copy_time == MINUTES {
            assert!(opened.unwrap().recovery.cut_after.is_some())
        } else {
            assert_matches!(opened.unwrap_err(), StoreError::Corrupt { .. })
        }
    }
}

/// Any copy of a stopped manager's files is complete, unless the files were truncated.
#[test]
fn a_truncated_log_is_opened_only_if_the_operator_requests_it() {
    for is_copy in [false, true] {
        let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let mut busy = Busy::start(dir.path(), MINUTES);
        for _ in 0..4 {
            busy.write(false);
        }
        run(busy.log.close()).unwrap();
        let written = busy.next - 1;
        drop(busy);
        if is_copy {
            for entry in fs::read_dir(dir.path()).unwrap() {
                let entry = entry.unwrap();
                fs::copy(entry.path(), copy.path().join(entry.file_name())).unwrap();
            }
        }
        let dir = if is_copy { copy.path() } else { dir.path() };
        let third = dir.join("log-0000000000000003.seg");
        fs::remove_file(&third).unwrap();
        let refused = open_in(dir).unwrap_err();
        assert_matches!(refused, StoreError::Corrupt { .. });
        assert!(
            refused.to_string().contains("the segment is missing"),
            "{refused}"
        );
        let recover = || StoreOptions {
            recover: true,
            ..options_for_copies(dir, MINUTES)
        };
        let mut opened = open::<TypeConfig>(recover()).unwrap();
        let last = last_of(&mut opened);
        assert!(last > 0 && last < written);
        assert_eq!(opened.recovery.cut_after, Some(last));
        assert!(
            opened.recovery.doubted,
            "it must not vote as if it were complete"
        );
        drop(opened);
        // The unused files are kept under a different name.
        let names = fs::read_dir(dir).unwrap();
        let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        assert!(names.into_iter().any(|name| name.ends_with(".unused")));
        let mut opened = open_in(dir).unwrap();
        assert_eq!(last_of(&mut opened), last);
        assert!(opened.recovery.doubted);
        // An intact log opens normally, whether or not recovery is requested.
        drop(opened);
        let opened = open::<TypeConfig>(recover()).unwrap();
        assert_eq!(opened.recovery.cut_after, None);
    }
}

#[test]
fn files_removed_during_use_are_detected() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("raft");
    let mut busy = Busy::start(&dir, MINUTES);
    busy.write(true);
    busy.log.check_place().unwrap();
    busy.log.check_files_exist().unwrap();
    // Nothing is lost if the files are moved away and back.
    let away = root.path().join("away");
    fs::rename(&dir, &away).unwrap();
    assert_matches!(busy.log.check_place(), Err(LogFull::Removed { .. }));
    fs::rename(&away, &dir).unwrap();
    busy.log.check_files_exist().unwrap();
    assert_eq!(busy.log.lost_file(), None);
    // A different file with the same name is detected too.
    let vote = dir.join("vote");
    let bytes = fs::read(&vote).unwrap();
    fs::rename(&vote, dir.join("former")).unwrap();
    fs::write(&vote, bytes).unwrap();
    assert!(busy.log.check_files_exist().is_err());
    fs::rename(dir.join("former"), &vote).unwrap();
    busy.log.check_files_exist().unwrap();
    fs::remove_dir_all(&dir).unwrap();
    assert!(busy.log.check_files_exist().is_err());
    assert!(busy.log.lost_file().is_some());
    // openraft can still write, so that another manager can take over.
    run(append(&mut busy.log, [busy.next], 500)).unwrap();
    assert_eq!(run(read(&mut busy.log, busy.next..)).len(), 1);
    let vote = waxseal_raft_store::Vote::new(2, 7);
    run(busy.log.save_vote(&vote)).unwrap();
}
