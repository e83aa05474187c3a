//! Fuzzes the recovery of a manager's Raft directory.
//!
//! The input has the plaintext of each file, which this target encrypts with the right key. Its
//! sections are separated by `|`:
//!
//! 1. A byte that selects `--recover-log` if it's odd, and then the vote.
//! 2. The snapshot's description, if there is a snapshot.
//! 3. Any number of records. Each has a kind, an index, a term, and a body. Two more kinds start a
//!    new segment and append unencrypted bytes.

use std::{path::Path, sync::Arc};

use openraft::{RaftLogReader, storage::RaftLogStorage};
use waxseal_autolock::{
    keys::DekRing,
    raft::{
        segment::{
            ChainLink, RecordHeader, RecordKind, SegmentCipher, SegmentHeader, record_disk_len,
        },
        snapshot::{ChunkHeader, ChunkKind, SnapshotHeader},
        vote::seal_slot,
    },
};
use waxseal_raft_store::{Disk, Entry, LogLimits, Member, Payload, PayloadError, StoreOptions};
use waxseal_test_disk::DangerSimDisk;

use super::sealed::{dek, owner};
use crate::Target;

const DIRECTORY: &str = "/raft";
const MEMBERSHIP: &[u8] = b"\x08\x01\x12\x03\x0a\x01\x07\x1a\x08\x08\x07\x12\x01n\x1a\x01a";
const KINDS: [RecordKind; 5] = [
    RecordKind::Blank,
    RecordKind::Normal,
    RecordKind::Membership,
    RecordKind::Truncate,
    RecordKind::Committed,
];
const NEW_SEGMENT: u8 = 5;

openraft::declare_raft_types!(Types: D = Command, R = (), Node = Member);

#[derive(Clone, Debug)]
struct Command(Vec<u8>);

impl std::fmt::Display for Command {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl Payload for Command {
    fn encoded_len(&self) -> usize {
        self.0.len()
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0);
    }

    fn decode(bytes: &[u8]) -> Result<Command, PayloadError> {
        Ok(Command(bytes.to_vec()))
    }
}

pub(crate) fn targets() -> Vec<Target> {
    vec![Target {
        name: "raft-directory",
        words: &[
            "|",
            "|\x05\x01\x01",
            "|\x06\0\0torn",
            "\x32\x04\x08\x01\x18\x01",
        ],
        // The simulated disk keeps two copies of each file, and a few bytes can start a segment.
        room: (4 << 20, 1024),
        seeds,
        check,
    }]
}

fn seeds() -> Vec<Vec<u8>> {
    let vote = b"\0\x08\x02\x10\x01\x1a\x06\x08\x01\x10\x07\x18\x01\x28\x01";
    let purged = [vote, &b"\x22\x06\x08\x01\x10\x07\x18\x01"[..]].concat();
    let snapshot = [
        b"\x08\x01\x12\x06\x08\x01\x10\x07\x18\x01\x30\x01\x22\x11",
        MEMBERSHIP,
    ]
    .concat();
    let records = [
        &[b"\x02\0\0", MEMBERSHIP].concat()[..],
        b"\0\x01\x01",
        b"\x01\x02\x01old",
        b"\x03\x02\x01",
        b"\x05\x02\x01",
        b"\x01\x02\x02new",
        b"\x04\x02\x02",
    ]
    .join(&b'|');
    let seeds = [
        [&vote[..], b"", &records].join(&b'|'),
        [&purged[..], &snapshot, &records, b"\x06\0\0torn"].join(&b'|'),
    ];
    for seed in &seeds {
        assert!(check(seed).starts_with("opened"), "{}", check(seed));
    }
    seeds.into()
}

fn snapshot_file(description: &[u8]) -> Vec<u8> {
    let header = SnapshotHeader {
        dek_id: dek(1).id(),
        snapshot_id: [1; 16],
    };
    let (head, cipher) = header.seal(&dek(1), &owner());
    let chunk = ChunkHeader {
        kind: ChunkKind::Description,
        number: 0,
        body_len: description.len() as u32,
    };
    let mut body = description.to_vec();
    let tag = cipher.seal(&chunk, &mut body);
    [&head[..], &chunk.encode(&[1; 16]), &body, &tag].concat()
}

struct Segment {
    bytes: Vec<u8>,
    cipher: SegmentCipher,
    end: ChainLink,
}

impl Segment {
    fn new(sequence: u8, first_index: u8, previous: Option<ChainLink>) -> Segment {
        let segment_id = [sequence; 16];
        let header = SegmentHeader {
            dek_id: dek(1).id(),
            segment_id,
            sequence: sequence.into(),
            first_index: first_index.into(),
            previous,
        };
        let (head, cipher) = header.seal(&dek(1), &owner());
        let end = ChainLink {
            segment_id,
            records: 0,
            tag: cipher.header_tag(),
        };
        Segment {
            bytes: head.to_vec(),
            cipher,
            end,
        }
    }

    fn append(&mut self, kind: RecordKind, index: u8, term: u8, body: &[u8]) {
        let header = RecordHeader {
            kind,
            body_len: body.len() as u32,
            number: self.end.records,
            index: index.into(),
            term: term.into(),
            leader: 7,
            synced_to: 0,
        };
        let (mut body, end) = (
            body.to_vec(),
            self.bytes.len() + record_disk_len(body.len()),
        );
        self.end.tag = self.cipher.seal(&header, &self.end.tag, &mut body);
        self.end.records += 1;
        let head = header.encode(&self.end.segment_id);
        self.bytes
            .extend([&head[..], &body, &self.end.tag].concat());
        self.bytes.resize(end, 0);
    }
}

fn write_files(input: &[u8]) -> DangerSimDisk {
    let disk = DangerSimDisk::new(0);
    disk.create_dir(Path::new(DIRECTORY))
        .expect("an empty disk");
    let write = |name: &str, bytes| disk.tamper(&Path::new(DIRECTORY).join(name), bytes);
    let mut sections = input.split(|byte| *byte == b'|');
    write(
        "vote",
        seal_slot(
            &dek(1),
            &owner(),
            &[3; 32],
            sections.next().unwrap_or_default(),
        ),
    );
    if let Some(description) = sections.next().filter(|section| !section.is_empty()) {
        write("snapshot-0000000000000001.snap", snapshot_file(description));
    }
    let mut segments = vec![Segment::new(1, 0, None)];
    for record in sections.take(64) {
        let [kind, index, term, body @ ..] = record else {
            continue;
        };
        let next = segments.len() as u8 + 1;
        let last = segments.last_mut().expect("never empty");
        match KINDS.get(usize::from(*kind)) {
            Some(kind) => last.append(*kind, *index, *term, body),
            None if *kind == NEW_SEGMENT => {
                let previous = Some(last.end);
                segments.push(Segment::new(next, *index, previous));
            }
            None => last.bytes.extend_from_slice(body),
        }
    }
    for (sequence, segment) in (1..).zip(segments) {
        write(&format!("log-{sequence:016x}.seg"), segment.bytes);
    }
    disk
}

/// Opens and closes the log. Returns the IDs of its entries, or `None` if an entry is malformed.
async fn entries(disk: &DangerSimDisk, recover: bool) -> Result<Option<Vec<(u64, u64)>>, String> {
    let options = StoreOptions {
        disk: Arc::new(disk.clone()),
        recover,
        limits: LogLimits {
            segment_bytes: 32 << 10,
            max_entry_bytes: 16 << 10,
            reserve_bytes: 4 << 10,
            prepare_in_background: false,
            ..LogLimits::default()
        },
        ..StoreOptions::new(DIRECTORY, owner(), DekRing::new(dek(1), []))
    };
    let opened = waxseal_raft_store::open::<Types>(options);
    let mut log = opened.map_err(|error| error.to_string())?.log;
    let state = log.get_log_state().await.expect("an open log");
    assert!(state.last_purged_log_id.map(|id| id.index) <= state.last_log_id.map(|id| id.index));
    let entries = log.try_get_log_entries(..).await;
    log.close().await.expect("a working disk");
    let id = |entry: &Entry<Command>| (entry.log_id.index, entry.log_id.leader_id.term);
    Ok(entries.ok().map(|entries| entries.iter().map(id).collect()))
}

/// Checks that a log that opens has no gaps, and that it opens again with the same entries.
fn check(input: &[u8]) -> String {
    let Some((flags, input)) = input.split_first() else {
        return "empty".to_owned();
    };
    let disk = write_files(input);
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.expect("a runtime").block_on(async {
        let found = match entries(&disk, flags % 2 == 1).await {
            Ok(found) => found,
            Err(error) => return error,
        };
        assert!(
            found
                .iter()
                .all(|ids| ids.is_sorted_by(|a, b| a.0 + 1 == b.0)),
            "{found:?}"
        );
        assert_eq!(entries(&disk, false).await, Ok(found.clone()));
        format!("opened with {found:?}")
    })
}
