//! Tests a full or failing disk: writes are rejected or stop, but reads still work.

use std::sync::Arc;
use std::{assert_matches, path::Path};

use openraft::RaftLogReader;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use waxseal_raft_store::{LogFull, Meta, Opened, SnapshotData, StoreError, Vote, open};
use waxseal_test_disk::{DangerSimDisk, Fault};

use crate::support::{
    TypeConfig, append, dek, log_id, open_on, options, read, run, text, truncate,
};

const SEGMENT: u64 = 16 * 1024;

#[test]
fn a_full_disk_refuses_commands_before_they_are_proposed() {
    let disk = Arc::new(DangerSimDisk::new(1));
    let Opened {
        mut log, snapshots, ..
    } = open_on(&disk, 1, &[]).unwrap();
    run(async {
        // There are two segments, and no space for a third.
        disk.set_capacity(Some(disk.used() + SEGMENT / 2));
        let mut last = 0;
        let refused = loop {
            match log.can_accept(500) {
                Ok(()) => last += 1,
                Err(refused) => break refused,
            }
            append(&mut log, [last], 500).await.unwrap();
            assert!(last < 1_000);
        };
        assert_eq!(refused, LogFull::NoSpace);
        assert!(last * 564 > SEGMENT, "both segments are used: {last}");
        // Raft's own records still fit, and a vote doesn't need any space.
        for _ in 0..5 {
            last += 1;
            append(&mut log, [last], 0).await.unwrap();
            log.save_vote(&Vote::new(last, 7)).await.unwrap();
        }
        truncate(&mut log, last).await.unwrap();
        last -= 1;
        // Reads still work.
        assert_eq!(read(&mut log, ..).await.len() as u64, last);
        // A snapshot that wouldn't fit is rejected up front.
        assert!(snapshots.reserve(10 * SEGMENT).unwrap_err().is_full());
        assert_matches!(log.can_accept(500), Err(LogFull::NoSpace));
        // A purge frees up space, and writes resume automatically.
        snapshots.reserve(100).unwrap_err();
        disk.set_capacity(Some(disk.used() + 300 * 1024));
        snapshots.reserve(100).unwrap();
        let draft = snapshots.begin().unwrap();
        draft.write(b"state").unwrap();
        let meta = Meta {
            last_log_id: Some(log_id(1, last)),
            ..Meta::default()
        };
        snapshots
            .install(&meta, SnapshotData::Draft(draft))
            .unwrap();
        log.purge(log_id(1, last)).await.unwrap();
        disk.set_capacity(None);
        assert_matches!(log.can_accept(500), Err(LogFull::NoSpace) | Ok(()));
        log.can_accept(500).unwrap();
        append(&mut log, last + 1..last + 50, 500).await.unwrap();
    });
    drop(log);
    let Opened { recovery, .. } = open_on(&disk, 1, &[]).unwrap();
    assert_eq!(recovery.entries, 49);
}

#[test]
fn a_new_segment_can_be_started_once_there_is_space_again() {
    let disk = Arc::new(DangerSimDisk::new(1));
    let Opened { log, .. } = open_on(&disk, 1, &[]).unwrap();
    // The second segment is already allocated, and there is no space for a third.
    disk.set_capacity(Some(disk.used() + SEGMENT / 2));
    run(log.begin_segment()).unwrap();
    assert!(run(log.begin_segment()).unwrap_err().is_full());
    disk.set_capacity(None);
    run(log.begin_segment()).unwrap();
}

#[test]
fn a_log_opens_on_a_full_disk_and_writes_resume_with_space() {
    let disk = Arc::new(DangerSimDisk::new(1));
    let open = || {
        let mut options = options(Path::new("/sim"), 1, &[]);
        options.disk = disk.clone();
        options.limits.reserve_bytes = 4 * 1024;
        open::<TypeConfig>(options).unwrap().log
    };
    let mut log = open();
    disk.set_capacity(Some(disk.used() + SEGMENT / 2));
    let mut last = 0;
    while log.can_accept(500).is_ok() {
        last += 1;
        run(append(&mut log, [last], 500)).unwrap();
    }
    drop(log);
    for _ in 0..3 {
        // Other files use the rest of the disk.
        disk.set_capacity(Some(disk.used()));
        let mut log = open();
        assert_eq!(run(read(&mut log, ..)).len() as u64, last);
        last += 1;
        run(append(&mut log, [last], 0)).unwrap();
        run(log.save_vote(&Vote::new(last, 7))).unwrap();
        assert_eq!(log.can_accept(8_000), Err(LogFull::NoSpace));
    }
    let mut log = open();
    disk.set_capacity(None);
    // The first call may still fail, but it detects the free space.
    let _ = log.can_accept(8_000);
    log.can_accept(8_000).unwrap();
    run(append(&mut log, [last + 1], 8_000)).unwrap();
    drop(log);
    assert_eq!(run(read(&mut open(), ..)).len() as u64, last + 1);
}

/// The previous key stays in use. Nothing changes, so the rotation can be retried later.
#[test]
fn a_key_is_not_rotated_on_a_full_disk() {
    let disk = Arc::new(DangerSimDisk::new(1));
    let Opened {
        mut log, snapshots, ..
    } = open_on(&disk, 1, &[]).unwrap();
    run(async {
        disk.set_capacity(Some(disk.used() + SEGMENT / 2));
        let mut last = 0;
        while log.can_accept(500).is_ok() {
            last += 1;
            append(&mut log, [last], 500).await.unwrap();
        }
        for _ in 0..2 {
            let err = log.rotate_dek(dek(2)).await.unwrap_err();
            assert_matches!(err, StoreError::NoSpace { .. });
            assert!(err.is_full());
            assert_eq!(log.retired_in_use(), []);
            // The log still works.
            last += 1;
            append(&mut log, [last], 0).await.unwrap();
            log.save_vote(&Vote::new(last, 7)).await.unwrap();
        }
        // Resealing the snapshot is also rejected, and changes nothing.
        let draft = snapshots.begin().unwrap();
        draft.write(b"state").unwrap();
        let meta = Meta::default();
        snapshots
            .install(&meta, SnapshotData::Draft(draft))
            .unwrap();
        disk.set_capacity(None);
        log.rotate_dek(dek(2)).await.unwrap();
        assert_eq!(log.retired_in_use(), [dek(1).id()]);
        disk.set_capacity(Some(disk.used()));
        assert!(snapshots.reseal().unwrap_err().is_full());
        assert_eq!(snapshots.latest().unwrap().meta(), &meta);
        disk.set_capacity(None);
        snapshots.reseal().unwrap();
        append(&mut log, [last + 1], 500).await.unwrap();
        assert_eq!(read(&mut log, ..).await.len() as u64, last + 1);
    });
    drop((log, snapshots));
    open_on(&disk, 2, &[1]).unwrap();
}

#[test]
fn a_too_large_command_is_refused() {
    let disk = Arc::new(DangerSimDisk::new(1));
    let Opened { mut log, .. } = open_on(&disk, 1, &[]).unwrap();
    let too_large = LogFull::TooLarge {
        bytes: 8_193,
        limit: 8_192,
    };
    assert_eq!(log.can_accept(8_193), Err(too_large));
    log.can_accept(8_192).unwrap();
    run(append(&mut log, [1], 8_192)).unwrap();
    let err = run(append(&mut log, [2], 8_193)).unwrap_err();
    assert!(
        text(&err).contains("8193 bytes, which exceeds the Raft log's limit of 8192"),
        "{}",
        text(&err)
    );
    // Nothing was written, so the log keeps accepting writes.
    run(append(&mut log, [2], 10)).unwrap();
}

#[test]
fn a_gap_in_the_log_is_refused() {
    let disk = Arc::new(DangerSimDisk::new(1));
    let Opened { mut log, .. } = open_on(&disk, 1, &[]).unwrap();
    run(append(&mut log, [1, 2], 10)).unwrap();
    for index in [1, 2, 4] {
        let err = run(append(&mut log, [index], 10)).unwrap_err();
        assert!(text(&err).contains("gap in the log"));
    }
    run(append(&mut log, [3], 10)).unwrap();
}

#[test]
fn after_a_failed_write_the_log_can_only_be_read() {
    for fault in [Fault::WriteFails, Fault::SyncFails] {
        let disk = Arc::new(DangerSimDisk::new(1));
        let Opened { mut log, .. } = open_on(&disk, 1, &[]).unwrap();
        run(async {
            append(&mut log, 1..5, 100).await.unwrap();
            disk.set_fault(Some((fault, "log-")));
            let err = append(&mut log, [5], 100).await.unwrap_err();
            assert!(text(&err).contains("/sim/log-"), "{}", text(&err));
            disk.set_fault(None);
            // The disk works again, but its contents are unknown.
            append(&mut log, [6], 100).await.unwrap_err();
            log.save_vote(&Vote::new(9, 7)).await.unwrap_err();
            truncate(&mut log, 3).await.unwrap_err();
            assert_eq!(log.can_accept(1), Err(LogFull::Stopped));
            let cause = log.failed().await;
            assert_matches!(&*cause, StoreError::Io { file, .. } if file.starts_with("/sim"));
            assert_eq!(read(&mut log, 1..5).await.len(), 4);
        });
        drop(log);
        let Opened { mut log, .. } = open_on(&disk, 1, &[]).unwrap();
        let entries = run(read(&mut log, 1..5));
        assert_eq!(entries.len(), 4, "what was acknowledged is there");
        assert_eq!(run(log.read_vote()).unwrap(), None);
    }
}

#[test]
fn short_writes_are_completed() {
    let disk = Arc::new(DangerSimDisk::new(1));
    disk.set_fault(Some((Fault::ShortWrites, "")));
    let Opened { mut log, .. } = open_on(&disk, 1, &[]).unwrap();
    run(append(&mut log, 1..60, 700)).unwrap();
    run(log.save_vote(&Vote::new(2, 7))).unwrap();
    drop(log);
    let Opened { mut log, .. } = open_on(&disk, 1, &[]).unwrap();
    assert_eq!(run(read(&mut log, ..)).len(), 59);
    assert_eq!(run(log.read_vote()).unwrap(), Some(Vote::new(2, 7)));
}

#[test]
fn a_closed_log_refuses_writes() {
    let disk = Arc::new(DangerSimDisk::new(1));
    let Opened { mut log, .. } = open_on(&disk, 1, &[]).unwrap();
    run(async {
        append(&mut log, [1, 2], 100).await.unwrap();
        log.save_committed(Some(log_id(1, 2))).await.unwrap();
        log.close().await.unwrap();
        append(&mut log, [3], 100).await.unwrap_err();
        assert_eq!(log.can_accept(1), Err(LogFull::Stopped));
        log.close().await.unwrap();
    });
    drop(log);
    let Opened { mut log, .. } = open_on(&disk, 1, &[]).unwrap();
    assert_eq!(run(log.read_committed()).unwrap(), Some(log_id(1, 2)));
    let empty: [waxseal_raft_store::Entry<_>; 0] = [];
    run(log.blocking_append(empty)).unwrap();
}

#[test]
fn opening_a_new_store_on_a_full_disk_reports_it() {
    let disk = Arc::new(DangerSimDisk::new(1));
    disk.set_capacity(Some(9_000));
    let err = open_on(&disk, 1, &[]).map(|_| ()).unwrap_err();
    assert!(err.is_full(), "{err}");
    assert!(
        err.to_string().contains("log-0000000000000001.seg"),
        "{err}"
    );
    // Files left over from the failed attempt do no harm.
    disk.set_capacity(None);
    open_on(&disk, 1, &[]).unwrap();
}
