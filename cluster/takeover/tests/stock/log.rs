//! Logs that are hard to get from a real engine, built with Waxseal's writer.

use base64::{Engine, engine::general_purpose::STANDARD};
use prost::{Message, encoding};
use waxseal_takeover::stock::{
    Kind, LogEnd, RaftKey, RaftMember, ReadError, StockState, Store,
    write::{Segment, encode_state, snapshot_file},
};

use super::{Directory, FIRST_SEGMENT, KEY_FILE, assert_rejected};

const CURRENT: [u8; 32] = [1; 32];
const PENDING: [u8; 32] = [2; 32];
const CREATE: u8 = 1;
const UPDATE: u8 = 2;
const REMOVE: u8 = 3;

fn member(raft_id: u64, addr: &str) -> RaftMember {
    RaftMember {
        raft_id,
        node_id: format!("node{raft_id}"),
        addr: addr.into(),
    }
}

fn own() -> RaftMember {
    member(1, "192.0.2.1:2377")
}

fn field(number: u32, bytes: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    encoding::bytes::encode(number, &bytes.to_vec(), &mut encoded);
    encoded
}

fn action(action: u8, kind: u32, id: &str) -> Vec<u8> {
    let object = field(kind, &field(1, id.as_bytes()));
    field(2, &[&[8, action], &object[..]].concat())
}

fn secret(change: u8, id: &str) -> Vec<u8> {
    action(change, 7, id)
}

fn secrets(state: &StockState) -> Vec<&str> {
    state.store.objects(Kind::Secret).map(|o| o.0).collect()
}

fn key_file(headers: &[(&str, &[u8])]) -> Vec<u8> {
    let mut text = "-----BEGIN PRIVATE KEY-----\n".to_owned();
    for (name, record) in headers {
        text += &format!("{name}: {}\n", STANDARD.encode(record));
    }
    (text + "\nMAA=\n-----END PRIVATE KEY-----\n").into_bytes()
}

struct Log {
    directory: Directory,
    segment: Segment,
    name: String,
    key: RaftKey,
}

impl Log {
    /// Starts a log in which entry 1 adds the manager and entry 2 creates the cluster.
    fn new() -> Self {
        let mut log = Self {
            directory: Directory::default(),
            segment: Segment::new(&own(), 0),
            name: FIRST_SEGMENT.into(),
            key: RaftKey::from_bytes(&CURRENT),
        };
        *log.directory.file(KEY_FILE) = key_file(&[("raft-dek", &field(2, &CURRENT))]);
        log.directory.file("certificates/swarm-node.crt");
        log.segment.snapshot_marker(0, 0);
        log.change(1, 0, &own());
        log.entry(2, 1, &action(CREATE, 6, "cluster"));
        log.segment.hard_state(1, 2);
        log
    }

    fn entry(&mut self, index: u64, term: u64, plaintext: &[u8]) {
        let written = self.segment.entry(&self.key, 0, (index, term), plaintext);
        written.expect("random bytes");
    }

    fn change(&mut self, index: u64, change: u8, member: &RaftMember) {
        let head = [16, change, 24, member.raft_id as u8];
        let plaintext = [&head[..], &field(4, &member.encode_to_vec())].concat();
        let written = self.segment.entry(&self.key, 1, (index, 1), &plaintext);
        written.expect("random bytes");
    }

    fn next_segment(&mut self, sequence: u64, index: u64) -> String {
        let next = Segment::new(&own(), self.segment.crc);
        *self.directory.file(&self.name) = std::mem::replace(&mut self.segment, next).bytes;
        self.name = format!("raft/wal-v3-encrypted/{sequence:016x}-{index:016x}.wal");
        self.name.clone()
    }

    /// Writes a snapshot file with the cluster and one secret, but no marker.
    fn snapshot(&mut self, index: u64, term: u64, secret: &str) -> String {
        let mut store = Store::default();
        for (kind, id) in [(Kind::Cluster, "cluster"), (Kind::Secret, secret)] {
            store.insert(kind, id.into(), field(1, id.as_bytes()).into());
        }
        let sealed = self.key.seal(&encode_state(&own(), &store));
        let file = snapshot_file(&own(), (index, term), &sealed.expect("random bytes"));
        let name = format!("raft/snap-v3-encrypted/{term:016x}-{index:016x}.snap");
        *self.directory.file(&name) = file.to_vec();
        name
    }

    fn files(&self) -> Directory {
        let mut directory = self.directory.clone();
        directory.file(&self.name).clone_from(&self.segment.bytes);
        directory
    }

    fn state(&self) -> StockState {
        self.files().read().expect("an intact log")
    }
}

#[test]
fn an_inconsistent_log_is_rejected() {
    type Change = fn(&mut Log);
    let cases: [(Change, &str); 10] = [
        (|log| log.entry(4, 1, &[]), "between 2 and 4 are missing"),
        (
            |log| log.entry(2, 2, &[]),
            "committed entry 2 is overwritten",
        ),
        (|log| log.segment.hard_state(1, 3), "3 is committed"),
        (
            |log| log.segment.record(6, b"x"),
            "record type 6 is unknown",
        ),
        (
            |log| log.entry(3, 1, &action(CREATE, 12, "a")),
            "object type 12",
        ),
        (
            |log| log.entry(3, 1, &secret(4, "a")),
            "action 4 is unknown",
        ),
        (|log| log.entry(3, 1, &secret(CREATE, "")), "ID is missing"),
        (
            |log| log.entry(3, 1, &action(CREATE, 6, "a")),
            "2 cluster objects",
        ),
        (
            |log| drop(log.snapshot(2, 1, "a")),
            "doesn't record the snapshot",
        ),
        (|log| log.segment.record(1, &[8, 2]), "different managers"),
    ];
    for (change, cause) in cases {
        let mut log = Log::new();
        change(&mut log);
        assert_rejected(log.files().read(), &["raft/wal-v3-encrypted", cause]);
    }
}

#[test]
fn the_log_of_a_removed_manager_is_read_with_a_note() {
    let mut log = Log::new();
    log.change(3, 1, &own());
    let state = log.state();
    assert!(state.own == own());
    assert!(state.notes.concat().contains("lacks any later changes"));
}

#[test]
fn fips_mode_is_rejected() {
    let mut log = Log::new();
    *log.directory.file(KEY_FILE) = key_file(&[("raft-dek", &[8, 2])]);
    assert_rejected(log.files().read(), &[KEY_FILE, "FIPS"]);
    let mut log = Log::new();
    let entry = [&[16, 1, 24, 3], &field(4, &[8, 2])[..]].concat();
    log.segment.record(2, &entry);
    assert_rejected(log.files().read(), &["entry 3", "FIPS"]);
}

#[test]
fn every_segment_is_required() {
    let mut log = Log::new();
    let middle = log.next_segment(1, 3);
    log.entry(3, 1, &secret(CREATE, "a"));
    let last = log.next_segment(2, 4);
    log.entry(4, 1, &secret(CREATE, "b"));
    assert_eq!(secrets(&log.state()), ["a", "b"]);

    for (name, cause) in [(FIRST_SEGMENT, "first segment"), (&middle, "01 is missing")] {
        let mut files = log.files();
        files.0.remove(name);
        assert!(matches!(files.read(), Err(ReadError::Damaged { .. })));
        assert_rejected(files.read(), &[cause]);
    }
    let mut files = log.files();
    files.file(&middle).truncate(100);
    assert_rejected(files.read(), &[&middle, "incomplete"]);
    *files.file(&middle) = Segment::new(&own(), 7).bytes;
    assert_rejected(files.read(), &[&middle, "checksum"]);
    let mut files = log.files();
    files.file(&last).clear();
    assert_rejected(files.read(), &[&last, "empty"]);
}

#[test]
fn a_full_last_segment_is_reported() {
    let mut log = Log::new();
    // Large commit records fill the segment without the cost of encryption.
    let padded = [&field(2, &vec![1; 1 << 20])[..], &[8, 1, 24, 2]].concat();
    while log.segment.bytes.len() < 64_000_000 {
        log.segment.record(3, &padded);
    }
    assert!(log.state().notes.concat().contains("is full"));
    log.next_segment(1, 3);
    let state = log.state();
    assert_eq!((state.log.last_index, state.notes.len()), (2, 0));
}

#[test]
fn a_snapshot_replaces_the_segments_before_it() {
    let mut log = Log::new();
    log.next_segment(1, 3);
    log.entry(3, 1, &secret(CREATE, "a"));
    let snapshot = log.snapshot(3, 1, "a");
    log.segment.snapshot_marker(3, 1);
    log.entry(4, 1, &secret(CREATE, "b"));
    log.directory.0.remove(FIRST_SEGMENT);
    assert_eq!(secrets(&log.state()), ["a", "b"]);
    log.directory.file(&snapshot)[30] ^= 1;
    assert_rejected(log.files().read(), &[&snapshot, "checksum"]);
}

#[test]
fn writes_past_the_commit_index_are_kept() {
    let mut log = Log::new();
    log.entry(3, 1, &secret(CREATE, "acknowledged"));
    log.segment.hard_state(5, 2);
    let state = log.state();
    assert_eq!(secrets(&state), ["acknowledged"]);
    let end = LogEnd {
        last_index: 3,
        last_term: 1,
        term: 5,
    };
    assert_eq!(state.log, end);
}

#[test]
fn overwritten_entries_have_no_effect() {
    let mut log = Log::new();
    for (index, id) in [(3, "a"), (4, "lost"), (5, "also lost")] {
        log.entry(index, 1, &secret(CREATE, id));
    }
    log.next_segment(1, 6);
    log.entry(4, 2, &[]);
    let state = log.state();
    assert_eq!(secrets(&state), ["a"]);
    assert_eq!((state.log.last_index, state.log.last_term), (4, 2));
}

#[test]
fn a_snapshot_from_the_leader_discards_conflicting_entries() {
    let mut log = Log::new();
    log.entry(3, 1, &[]);
    log.entry(4, 3, &secret(CREATE, "lost"));
    log.snapshot(3, 2, "a");
    log.segment.snapshot_marker(3, 2);
    log.segment.hard_state(4, 3);
    let state = log.state();
    assert_eq!(secrets(&state), ["a"]);
    assert_eq!((state.log.last_index, state.log.last_term), (3, 2));
}

#[test]
fn both_keys_are_used_during_a_rotation() {
    let mut log = Log::new();
    log.key = RaftKey::from_bytes(&PENDING);
    log.entry(3, 1, &secret(CREATE, "a"));
    assert_rejected(log.files().read(), &["entry 3", "doesn't decrypt"]);
    let (current, pending) = (field(2, &CURRENT), field(2, &PENDING));
    let headers = [("raft-dek-pending", &pending[..]), ("raft-dek", &current)];
    *log.directory.file(KEY_FILE) = key_file(&headers);
    assert_eq!(secrets(&log.state()), ["a"]);

    log.snapshot(3, 1, "a");
    log.segment.snapshot_marker(3, 1);
    *log.directory.file(KEY_FILE) = key_file(&[("raft-dek", &pending)]);
    assert_eq!(secrets(&log.state()), ["a"]);
}

#[test]
fn a_conflicting_transaction_is_skipped_entirely() {
    let mut log = Log::new();
    let changes = [(CREATE, "a"), (UPDATE, "a"), (CREATE, "b"), (REMOVE, "b")];
    log.entry(3, 1, &changes.map(|(c, id)| secret(c, id)).concat());
    for (index, change, id) in [(4, CREATE, "a"), (5, UPDATE, "b"), (6, REMOVE, "b")] {
        log.entry(
            index,
            1,
            &[secret(CREATE, "c"), secret(change, id)].concat(),
        );
    }
    let state = log.state();
    assert_eq!(secrets(&state), ["a"]);
    assert!(state.notes[0].contains("3 in total"));
}

#[test]
fn membership_changes_are_applied() {
    let mut log = Log::new();
    log.change(3, 0, &member(2, "192.0.2.2:2377"));
    log.change(4, 0, &member(3, "192.0.2.3:2377"));
    log.change(5, 2, &member(2, "192.0.2.9:2377"));
    log.change(6, 1, &member(3, ""));
    log.change(7, 2, &member(3, "192.0.2.4:2377"));
    assert_eq!(log.state().members, [own(), member(2, "192.0.2.9:2377")]);
}
