//! Tests DEK rotation and snapshots. New data is sealed under the new key, and old data stays
//! readable until it is removed.

use std::{assert_matches, sync::Arc};

use openraft::storage::RaftLogStorage;
use waxseal_raft_store::{
    Meta, Opened, OsDisk, SnapshotData, StoreError, StoreOptions, open, remove_all,
};
use waxseal_test_disk::DangerSimDisk;

use crate::support::{TypeConfig, append, dek, files, log_id, open_on, options, read, run};

fn snapshot(opened: &Opened<TypeConfig>, index: u64) {
    let draft = opened.snapshots.begin().unwrap();
    draft.write(b"state").unwrap();
    let meta = Meta {
        last_log_id: Some(log_id(1, index)),
        ..Meta::default()
    };
    opened
        .snapshots
        .install(&meta, SnapshotData::Draft(draft))
        .unwrap();
}

#[test]
fn after_a_rotation_no_file_needs_the_old_key() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open::<TypeConfig>(options(dir.path(), 1, &[])).unwrap();
    run(async {
        append(&mut opened.log, 1..30, 1_000).await.unwrap();
        snapshot(&opened, 10);
        opened.log.rotate_dek(dek(2)).await.unwrap();
        append(&mut opened.log, 30..40, 1_000).await.unwrap();
        assert_eq!(read(&mut opened.log, ..).await.len(), 39, "under both keys");
        assert_eq!(opened.log.retired_in_use(), [dek(1).id()]);
        opened.log.forget_retired();
        assert_eq!(read(&mut opened.log, 1..5).await.len(), 4);
        // Take a snapshot and purge the log up to its last entry.
        snapshot(&opened, 35);
        assert_eq!(
            opened.log.retired_in_use(),
            [dek(1).id()],
            "the log still has old segments"
        );
        opened.log.purge(log_id(1, 35)).await.unwrap();
        assert_eq!(opened.log.retired_in_use(), []);
        opened.log.forget_retired();
        opened.log.close().await.unwrap();
    });
    drop(opened);
    let old_id = dek(1).id().0;
    for (name, bytes) in files(dir.path()).unwrap() {
        assert!(!bytes.windows(8).any(|window| window == old_id), "{name}");
    }
    let mut opened = open::<TypeConfig>(options(dir.path(), 2, &[])).unwrap();
    assert_eq!(run(read(&mut opened.log, ..)).len(), 4);
}

/// Rotates the key and takes a snapshot, so that only unpurged segments still use the old key.
fn ready_to_purge(opened: &mut Opened<TypeConfig>) {
    run(append(&mut opened.log, 1..30, 1_000)).unwrap();
    run(opened.log.rotate_dek(dek(2))).unwrap();
    run(append(&mut opened.log, 30..40, 1_000)).unwrap();
    snapshot(opened, 35);
}

/// The manager polls for unused keys while Raft purges the log, and discards them immediately.
#[test]
fn the_log_opens_with_the_keys_that_it_reports_at_every_step_of_a_purge() {
    let mut outcomes = Vec::new();
    for operations in 0..12 {
        let disk = Arc::new(DangerSimDisk::new(operations));
        let mut opened = open_on(&disk, 1, &[]).unwrap();
        ready_to_purge(&mut opened);
        disk.cut_power_after(operations);
        drop(run(opened.log.purge(log_id(1, 35))));
        let needs_old_key = !opened.log.retired_in_use().is_empty();
        drop(opened);
        disk.power_cycle();
        let retired: &[u8] = if needs_old_key { &[1] } else { &[] };
        let mut opened = open_on(&disk, 2, retired).unwrap();
        assert_eq!(run(read(&mut opened.log, 36..)).len(), 4);
        outcomes.push(needs_old_key);
    }
    outcomes.dedup();
    assert_eq!(outcomes, [true, false]);
}

/// The restart acts on a purge that the killed process wrote but didn't sync.
#[test]
fn the_log_survives_a_kill_during_a_purge_and_a_power_failure_during_the_restart() {
    for killed_after in 0..8 {
        for cut_after in 0..60 {
            let disk = Arc::new(DangerSimDisk::new(killed_after * 100 + cut_after));
            let mut opened = open_on(&disk, 1, &[]).unwrap();
            ready_to_purge(&mut opened);
            disk.cut_power_after(killed_after);
            drop(run(opened.log.purge(log_id(1, 35))));
            drop(opened);
            disk.kill();
            disk.cut_power_after(cut_after);
            drop(open_on(&disk, 2, &[1]));
            disk.power_cycle();
            let mut opened = open_on(&disk, 2, &[1])
                .unwrap_or_else(|err| panic!("{killed_after} {cut_after}: {err}"));
            assert_eq!(run(read(&mut opened.log, 36..)).len(), 4);
        }
    }
}

/// Earlier releases could discard the old key just before the purge reached the disk.
#[test]
fn recovery_opens_a_log_whose_old_key_was_discarded_too_early() {
    // The daemon suggests recovery only for a segment.
    let is_segment = |file: &std::path::Path| file.extension().is_some_and(|it| it == "seg");
    let dir = tempfile::tempdir().unwrap();
    ready_to_purge(&mut open(options(dir.path(), 1, &[])).unwrap());
    let err = open::<TypeConfig>(options(dir.path(), 2, &[])).unwrap_err();
    assert_matches!(err, StoreError::UnknownKey { file, .. } if is_segment(&file));
    let recover = |current| StoreOptions {
        recover: true,
        ..options(dir.path(), current, &[])
    };
    // Recovery with the wrong key file doesn't change any files.
    let before = files(dir.path()).unwrap();
    let err = open::<TypeConfig>(recover(3)).unwrap_err();
    assert_matches!(err, StoreError::UnknownKey { file, .. } if !is_segment(&file));
    assert_eq!(files(dir.path()).unwrap(), before);
    let mut opened = open::<TypeConfig>(recover(2)).unwrap();
    assert_eq!(run(read(&mut opened.log, 36..)).len(), 4);
}

/// openraft ignores a request to purge entries that are already purged.
#[test]
fn a_rotation_of_an_empty_log_needs_no_further_purge() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open::<TypeConfig>(options(dir.path(), 1, &[])).unwrap();
    run(append(&mut opened.log, 1..5, 100)).unwrap();
    snapshot(&opened, 4);
    run(opened.log.purge(log_id(1, 4))).unwrap();
    run(opened.log.rotate_dek(dek(2))).unwrap();
    opened.snapshots.reseal().unwrap();
    assert_eq!(opened.log.retired_in_use(), []);
    opened.log.forget_retired();
    drop(opened);
    let mut opened = open::<TypeConfig>(options(dir.path(), 2, &[])).unwrap();
    run(append(&mut opened.log, 5..6, 100)).unwrap();
    assert_eq!(run(read(&mut opened.log, ..)).len(), 1);
}

/// This is the state of the log after a snapshot is installed.
#[test]
fn a_new_segment_replaces_one_whose_entries_are_all_purged() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open::<TypeConfig>(options(dir.path(), 1, &[])).unwrap();
    run(append(&mut opened.log, 1..5, 100)).unwrap();
    snapshot(&opened, 4);
    run(opened.log.purge(log_id(1, 4))).unwrap();
    run(opened.log.begin_segment()).unwrap();
    assert_eq!(opened.log.usage_since(None).segments, 1);
    drop(opened);
    let mut opened = open::<TypeConfig>(options(dir.path(), 1, &[])).unwrap();
    run(append(&mut opened.log, 5..6, 100)).unwrap();
    assert_eq!(run(read(&mut opened.log, ..)).len(), 1);
}

/// The manager may repeat a rotation to the same key after a restart.
#[test]
fn a_rotation_can_be_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open::<TypeConfig>(options(dir.path(), 1, &[])).unwrap();
    run(async {
        append(&mut opened.log, 1..5, 100).await.unwrap();
        opened.log.rotate_dek(dek(2)).await.unwrap();
        let segments = opened.log.usage_since(None).segments;
        opened.log.rotate_dek(dek(2)).await.unwrap();
        assert_eq!(opened.log.usage_since(None).segments, segments);
        assert_eq!(opened.log.retired_in_use(), [dek(1).id()]);
    });
    drop(opened);
    // A restart during the rotation gets both keys from the key file.
    let opened = open::<TypeConfig>(options(dir.path(), 2, &[1])).unwrap();
    assert_eq!(opened.log.retired_in_use(), [dek(1).id()]);
    drop(opened);
    // Opening fails if the key file lacks the old key.
    let err = open::<TypeConfig>(options(dir.path(), 2, &[]))
        .map(|_| ())
        .unwrap_err();
    assert_matches!(err, StoreError::UnknownKey { .. });
}

/// openraft doesn't take a new snapshot if there are no entries since the last one.
#[test]
fn a_snapshot_can_be_sealed_again_under_the_new_key() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open::<TypeConfig>(options(dir.path(), 1, &[])).unwrap();
    run(append(&mut opened.log, 1..5, 100)).unwrap();
    snapshot(&opened, 4);
    let before = opened.snapshots.latest().unwrap();
    run(opened.log.rotate_dek(dek(2))).unwrap();
    opened.snapshots.reseal().unwrap();
    let after = opened.snapshots.latest().unwrap();
    assert_eq!(after.meta(), before.meta());
    assert_eq!(
        after.reader().read_to_end().unwrap(),
        before.reader().read_to_end().unwrap()
    );
    run(opened.log.purge(log_id(1, 4))).unwrap();
    assert_eq!(opened.log.retired_in_use(), []);
    opened.snapshots.reseal().unwrap();
    assert_eq!(
        opened.snapshots.latest().unwrap().file_bytes(),
        after.file_bytes()
    );
}

#[test]
fn unfinished_drafts_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    let opened = open::<TypeConfig>(options(dir.path(), 1, &[])).unwrap();
    let count = || {
        files(dir.path())
            .unwrap()
            .keys()
            .filter(|name| name.contains("snapshot"))
            .count()
    };
    let draft = opened.snapshots.begin().unwrap();
    draft.write(&[1; 3_000_000]).unwrap();
    assert_eq!(count(), 1);
    drop(draft);
    assert_eq!(count(), 0);
    snapshot(&opened, 3);
    snapshot(&opened, 4);
    assert_eq!(count(), 1, "the one before is gone");
    // Neither a finished draft nor another store's draft can be installed.
    let draft = opened.snapshots.begin().unwrap();
    let meta = Meta::default();
    opened
        .snapshots
        .install(&meta, SnapshotData::Draft(draft.clone()))
        .unwrap();
    opened
        .snapshots
        .install(&meta, SnapshotData::Draft(draft.clone()))
        .unwrap_err();
    draft.write(b"more").unwrap_err();
    let elsewhere = tempfile::tempdir().unwrap();
    let other = open::<TypeConfig>(options(elsewhere.path(), 1, &[])).unwrap();
    let foreign = other.snapshots.begin().unwrap();
    opened
        .snapshots
        .install(&meta, SnapshotData::Draft(foreign))
        .unwrap_err();
    // Simulate a draft left behind by a killed process.
    std::fs::write(
        dir.path().join("snapshot-00000000000000ff.snap.tmp"),
        b"half",
    )
    .unwrap();
    drop((opened, draft));
    let opened = open::<TypeConfig>(options(dir.path(), 1, &[])).unwrap();
    assert_eq!(count(), 1);
    drop(opened);
    std::fs::write(dir.path().join("notes.txt"), b"not ours").unwrap();
    remove_all(&OsDisk, dir.path()).unwrap();
    assert_eq!(
        files(dir.path()).unwrap().into_keys().collect::<Vec<_>>(),
        ["notes.txt"]
    );
    remove_all(&OsDisk, &dir.path().join("nowhere")).unwrap();
}

#[test]
fn the_configured_number_of_older_snapshots_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let names = || {
        let names = files(dir.path()).unwrap().into_keys();
        let names = names.filter(|name| name.contains("snapshot"));
        names.collect::<Vec<_>>()
    };
    let name = |number: u64| format!("snapshot-{number:016x}.snap");
    let opened = open::<TypeConfig>(options(dir.path(), 1, &[])).unwrap();
    opened.snapshots.keep_older(2).unwrap();
    for index in 1..=5 {
        snapshot(&opened, index);
    }
    assert_eq!(names(), [3, 4, 5].map(name));
    opened.snapshots.keep_older(1).unwrap();
    assert_eq!(names(), [4, 5].map(name));
    // After a restart, all readable older snapshots are kept until the limit is set.
    drop(opened);
    std::fs::write(dir.path().join(name(2)), b"damaged").unwrap();
    let opened = open::<TypeConfig>(options(dir.path(), 1, &[])).unwrap();
    assert_eq!(names(), [4, 5].map(name));
    opened.snapshots.keep_older(1).unwrap();
    snapshot(&opened, 6);
    assert_eq!(names(), [5, 6].map(name));
    // Older snapshots are removed along with their key.
    run(opened.log.rotate_dek(dek(2))).unwrap();
    snapshot(&opened, 7);
    assert_eq!(names(), [6, 7].map(name));
    assert!(opened.snapshots.deks_in_use().contains(&dek(1).id()));
    opened.snapshots.reseal().unwrap();
    assert_eq!(names(), [name(7)]);
    assert_eq!(opened.snapshots.deks_in_use(), [dek(2).id()]);
}
