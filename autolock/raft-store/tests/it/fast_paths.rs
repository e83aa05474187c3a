//! Checks that the shortcuts for fast writes don't change what the log stores or returns.

use std::fs;

use openraft::storage::RaftLogStorageExt;

use crate::support::{HELD, RECALLED, append, note, open_in, read, run, small_limits, truncate};

#[test]
fn a_held_command_is_returned_only_for_its_own_entry() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open_in(dir.path()).unwrap().log;
    let [held, recalled] = [HELD, RECALLED].map(|prefix| [prefix, b"a"].concat());
    run(async {
        append(&mut log, 0..1, 1).await.unwrap();
        log.blocking_append([note(1, 1, held)]).await.unwrap();
        assert_eq!(read(&mut log, 1..2).await, [(1, recalled)]);
        assert_eq!(read(&mut log, 0..1).await, [(0, vec![0])]);
        truncate(&mut log, 1).await.unwrap();
        assert_eq!(read(&mut log, 1..2).await, []);
        // Another leader's entry takes the same index.
        let other = note(2, 1, b"b".to_vec());
        log.blocking_append([other]).await.unwrap();
        assert_eq!(read(&mut log, 1..2).await, [(1, b"b".to_vec())]);
    });
}

#[test]
fn zeros_after_a_write_neither_grow_a_segment_nor_overwrite_records() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open_in(dir.path()).unwrap().log;
    for index in 0..40 {
        run(append(&mut log, [index], 1000)).unwrap();
    }
    drop(log);
    let paths = fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let segments = paths.filter(|path| path.extension().is_some_and(|name| name == "seg"));
    let sizes: Vec<_> = segments
        .map(|path| fs::metadata(path).unwrap().len())
        .collect();
    let limit = u64::from(small_limits().segment_bytes);
    assert!(
        sizes.len() >= 3 && sizes.iter().all(|size| *size <= limit),
        "{sizes:?}"
    );
    let mut log = open_in(dir.path()).unwrap().log;
    let expected: Vec<_> = (0..40)
        .map(|index| (index, vec![index as u8; 1000]))
        .collect();
    assert_eq!(run(read(&mut log, ..)), expected);
}
