//! Tests installing a snapshot while a purge, a key rotation, or another snapshot is in progress.

use std::sync::Arc;
use std::time::Duration;

use openraft::storage::RaftLogStorage;
use waxseal_raft_store::{Meta, Opened, open};
use waxseal_test_disk::DangerSimDisk;

use crate::support::{
    TypeConfig, append, dek, files, install, log_id, open_on, options, read, run, text,
};

#[test]
fn a_purge_waits_for_its_snapshot_and_fails_without_it() {
    for is_installed in [true, false] {
        let disk = Arc::new(DangerSimDisk::new(1));
        let Opened {
            mut log, snapshots, ..
        } = open_on(&disk, 1, &[]).unwrap();
        run(async {
            append(&mut log, 1..5, 100).await.unwrap();
            let draft = snapshots.begin().unwrap();
            let mut purger = log.clone();
            let purge = tokio::spawn(async move { purger.purge(log_id(1, 9)).await });
            tokio::task::yield_now().await;
            assert_eq!(read(&mut log, ..).await.len(), 4, "nothing is purged yet");
            if is_installed {
                install(&snapshots, draft, 9);
                purge.await.unwrap().unwrap();
            } else {
                drop(draft);
                let error = text(&purge.await.unwrap().unwrap_err());
                assert!(error.contains("no snapshot covers it"), "{error}");
            }
        });
        drop(log);
        let Opened { mut log, .. } = open_on(&disk, 1, &[]).unwrap();
        assert_eq!(run(read(&mut log, ..)).is_empty(), is_installed);
    }
}

#[test]
fn a_slow_local_snapshot_does_not_replace_a_newer_one() {
    let disk = Arc::new(DangerSimDisk::new(1));
    let Opened {
        mut log, snapshots, ..
    } = open_on(&disk, 1, &[]).unwrap();
    run(append(&mut log, 1..5, 100)).unwrap();
    let local = snapshots.begin().unwrap();
    install(&snapshots, snapshots.begin().unwrap(), 9);
    run(log.purge(log_id(1, 9))).unwrap();
    assert_eq!(install(&snapshots, local, 4), 9);
    drop(log);
    open_on(&disk, 1, &[]).unwrap();
}

#[test]
fn a_replaced_snapshot_is_not_kept_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let start = || {
        let mut options = options(dir.path(), 1, &[]);
        options.limits.copy_time = Duration::from_mins(5);
        let opened = open::<TypeConfig>(options).unwrap();
        opened.snapshots.keep_older(0).unwrap();
        opened
    };
    let count = || {
        let names = files(dir.path()).unwrap().into_keys();
        names.filter(|name| name.starts_with("snapshot-")).count()
    };
    let opened = start();
    for index in [1, 2] {
        install(&opened.snapshots, opened.snapshots.begin().unwrap(), index);
    }
    assert_eq!(count(), 2, "the first one is kept for copies");
    drop(opened);
    start();
    assert_eq!(count(), 1);
}

#[test]
fn a_snapshot_that_was_deleted_by_hand_does_not_keep_others_on_disk() {
    let dir = tempfile::tempdir().unwrap();
    let opened = open::<TypeConfig>(options(dir.path(), 1, &[])).unwrap();
    opened.snapshots.keep_older(2).unwrap();
    for index in [1, 2, 3] {
        install(&opened.snapshots, opened.snapshots.begin().unwrap(), index);
    }
    let names = || {
        let names = files(dir.path()).unwrap().into_keys();
        names.filter(|name| name.starts_with("snapshot-"))
    };
    std::fs::remove_file(dir.path().join(names().next().unwrap())).unwrap();
    opened.snapshots.keep_older(0).unwrap();
    assert_eq!(names().count(), 1);
}

#[test]
fn a_rotation_keeps_the_key_of_a_snapshot_that_is_still_being_received() {
    for (is_reserved, is_installed) in [(false, true), (true, true), (false, false)] {
        let disk = Arc::new(DangerSimDisk::new(1));
        let Opened {
            mut log, snapshots, ..
        } = open_on(&disk, 1, &[]).unwrap();
        run(append(&mut log, 1..5, 100)).unwrap();
        if is_reserved {
            snapshots.reserve(0).unwrap();
        }
        let received = snapshots.begin().unwrap();
        assert!(!snapshots.has_draft_with_retired_key());
        run(log.rotate_dek(dek(2))).unwrap();
        assert!(snapshots.has_draft_with_retired_key());
        install(&snapshots, snapshots.begin().unwrap(), 4);
        run(log.purge(log_id(1, 4))).unwrap();
        assert_eq!(log.retired_in_use(), [dek(1).id()]);
        log.forget_retired();
        if is_installed {
            assert_eq!(install(&snapshots, received, 9), 9);
            snapshots.reseal().unwrap();
        } else {
            drop(received);
        }
        assert_eq!(log.retired_in_use(), []);
        drop(log);
        open_on(&disk, 2, &[]).unwrap();
    }
}

#[test]
fn a_prepared_snapshot_can_be_installed_on_a_full_disk() {
    let disk = Arc::new(DangerSimDisk::new(1));
    let Opened { log, snapshots, .. } = open_on(&disk, 1, &[]).unwrap();
    let meta = Meta {
        last_log_id: Some(log_id(1, 9)),
        ..Meta::default()
    };
    let [fits, too_large] = [(); 2].map(|()| snapshots.begin().unwrap());
    fits.write(b"state").unwrap();
    too_large.write(&[0; 10_000]).unwrap();
    fits.prepare(&meta).unwrap();
    disk.set_capacity(Some(disk.used()));
    assert!(too_large.prepare(&meta).unwrap_err().is_full());
    assert_eq!(install(&snapshots, fits, 9), 9);
    let state = snapshots.latest().unwrap().reader().read_to_end().unwrap();
    assert_eq!(*state, b"state");
    drop(log);
}
