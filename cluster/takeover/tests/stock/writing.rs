//! The files that Waxseal writes for a stock manager.

use std::{
    fs::{self, File},
    io::{ErrorKind, Read, Write},
    os::unix::fs::OpenOptionsExt,
};

use rustix::fs::OFlags;
use waxseal_autolock::UnlockKey;
use waxseal_takeover::stock::{FirstSnapshot, Handover};

use super::Directory;

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

#[test]
fn a_stored_snapshot_opens_only_with_its_unlock_key() {
    let state = Directory::recorded("28.5-unlocked").read().unwrap();
    let snapshot = FirstSnapshot::new(&state.own, 9, &state.store);
    let [key, wrong] = [7, 8].map(|byte| UnlockKey::from_slice(&[byte; 32]).unwrap());
    let sealed = snapshot.seal(Some(&key)).unwrap();
    assert!(contains(snapshot.expose_bytes(), b"hunter2") && !contains(&sealed, b"hunter2"));
    assert!(FirstSnapshot::open(&sealed, None).is_none());
    assert!(FirstSnapshot::open(&sealed, Some(&wrong)).is_none());
    let opened = FirstSnapshot::open(&sealed, Some(&key)).unwrap();
    assert!(opened.expose_bytes() == snapshot.expose_bytes());
}

#[test]
fn a_handover_is_repeated_until_the_engine_has_stored_the_snapshot() {
    let own = Directory::recorded("28.5-unlocked").read().unwrap().own;
    let root = tempfile::tempdir().unwrap();
    let error = Handover::at(root.path()).prepare(&own, 9).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AlreadyExists);
    let raft = root.path().join("raft");
    let (handover, stored) = (Handover::at(&raft), raft.join("snap-v3-encrypted"));
    handover.prepare(&own, 9).unwrap();
    for sent in ["part", "complete"] {
        assert!(!handover.finish().unwrap() && !stored.exists());
        assert!(handover.accept().unwrap().is_none());
        let mut options = File::options();
        let options = options.custom_flags(OFlags::NONBLOCK.bits().cast_signed());
        let mut engine = options.read(true).open(raft.join("snap-v3/first.snap"));
        write!(handover.accept().unwrap().unwrap(), "{sent}").unwrap();
        assert!(handover.accept().unwrap().is_none());
        let mut received = String::new();
        let engine = engine.as_mut().unwrap();
        engine.read_to_string(&mut received).unwrap();
        assert_eq!(received, sent);
        fs::create_dir(&stored).unwrap();
    }
    fs::write(stored.join("1.snap"), "encrypted").unwrap();
    assert!(!handover.finish().unwrap());
    fs::create_dir(raft.join("wal-v3-encrypted")).unwrap();
    assert!(handover.finish().unwrap());
    assert_eq!(fs::read_dir(&raft).unwrap().count(), 2);
}
