//! Fuzzes the reader of a stock manager's files, and the conversion of what it reads.
//!
//! Checksums and encryption reject almost every change to a file. The last four targets therefore
//! mutate the data inside, and then add valid checksums and encryption.

use std::{
    collections::BTreeMap,
    io::{Cursor, Read, Write},
    path::Path,
    sync::{Arc, LazyLock},
};

use base64::{Engine, engine::general_purpose::STANDARD};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use time::OffsetDateTime;
use waxseal_cluster::PlainCipher;
use waxseal_takeover::{
    convert,
    stock::{
        self, Kind, RaftKey, ReadError, StockState,
        write::{Segment, encode_state, snapshot_file},
    },
};

use crate::Target;

const RECORDING: &[u8] =
    include_bytes!("../../../cluster/takeover/tests/data/20.10-snapshot.tar.gz");
const KEY_FILE: &str = "swarm/certificates/swarm-node.key";
const WAL: &str = "swarm/raft/wal-v3-encrypted/0000000000000000-0000000000000000.wal";
const KEY: [u8; 32] = [1; 32];
/// The index and term of the snapshot that the generated logs start from.
const START: (u64, u64) = (100, 2);
/// The object types in the recording, with their field numbers in a log entry.
const KINDS: [(Kind, u8); 7] = [
    (Kind::Node, 2),
    (Kind::Service, 3),
    (Kind::Task, 4),
    (Kind::Network, 5),
    (Kind::Cluster, 6),
    (Kind::Secret, 7),
    (Kind::Config, 10),
];

type Files = BTreeMap<String, Vec<u8>>;

pub(crate) fn targets() -> Vec<Target> {
    let target = |name, seeds, check| Target {
        name,
        words: &["raft-dek: ", "raft-dek-pending: ", "swarm/", "10.0.0.0/8"],
        // An empty protobuf message takes two bytes, but much more memory once it is decoded.
        room: (4 << 20, 1024),
        seeds,
        check,
    };
    vec![
        target("stock-archive", archive_seeds, archive),
        target("stock-key-file", || seed(KEY_FILE), key_file),
        target("stock-wal", || seed(WAL), wal),
        target("stock-snapshot", || seed(snapshot_name()), snapshot),
        target("stock-records", record_seeds, records),
        target("stock-state", || vec![state_plaintext()], state),
        target("stock-entry", entry_seeds, entry),
        target("stock-object", object_seeds, object),
    ]
}

/// The recorded files, without most of the log's unused space.
static FILES: LazyLock<Files> = LazyLock::new(|| {
    let mut files = Files::new();
    let mut archive = tar::Archive::new(GzDecoder::new(RECORDING));
    for entry in archive.entries().expect("a recording") {
        let entry = entry.expect("a recording");
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let mut bytes = Vec::new();
        let read = entry.take(128 << 10).read_to_end(&mut bytes);
        read.expect("a recording");
        if let Some(last) = bytes.iter().rposition(|&byte| byte != 0)
            && !name.contains("worker/")
        {
            bytes.truncate(last + 1024);
            files.insert(name, bytes);
        }
    }
    files
});

static RECORDED: LazyLock<StockState> = LazyLock::new(|| read(&FILES).expect("a recording"));

/// A time at which the recording's certificates are valid.
static RECORDED_AT: LazyLock<OffsetDateTime> = LazyLock::new(|| {
    let mut archive = tar::Archive::new(GzDecoder::new(RECORDING));
    let first = archive.entries().ok().and_then(|mut all| all.next()?.ok());
    let seconds = first.and_then(|entry| entry.header().mtime().ok());
    OffsetDateTime::from_unix_timestamp(seconds.expect("a time").cast_signed()).expect("a time")
});

fn snapshot_name() -> &'static str {
    let name = FILES.keys().find(|name| name.ends_with(".snap"));
    name.expect("a snapshot")
}

fn seed(name: &str) -> Vec<Vec<u8>> {
    vec![FILES[name].clone()]
}

fn tar(files: &Files) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (name, bytes) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        let appended = builder.append_data(&mut header, name, bytes.as_slice());
        appended.expect("a vector");
    }
    builder.into_inner().expect("a vector")
}

fn read(files: &Files) -> Result<StockState, ReadError> {
    stock::read_archive(Path::new("a"), Cursor::new(tar(files)), None)
}

fn read_with(name: &str, bytes: &[u8]) -> Result<StockState, ReadError> {
    let mut files = FILES.clone();
    files.insert(name.to_owned(), bytes.to_vec());
    read(&files)
}

/// Checks that an error names a file and doesn't reveal a secret, and returns its cause.
fn describe(error: &ReadError) -> String {
    let message = error.to_string();
    assert!(!message.contains("hunter2"), "{message}");
    let mut words = message.split([' ', ':']);
    assert!(words.any(|word| word == "a" || word.starts_with("a/")));
    message.rsplit(": ").next().unwrap_or_default().to_owned()
}

/// Checks that a state that reaches the end of the log is the recorded state. A log that is cut
/// short gives an earlier state.
fn compare(result: Result<StockState, ReadError>, may_be_cut: bool) -> String {
    match result {
        Ok(state) if may_be_cut && state.log.last_index < RECORDED.log.last_index => "cut".into(),
        Ok(state) => {
            assert!(state.store == RECORDED.store, "the objects differ");
            format!("read with {} notes", state.notes.len())
        }
        Err(error) => describe(&error),
    }
}

fn archive_seeds() -> Vec<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(&tar(&FILES)).expect("a vector");
    vec![tar(&FILES), encoder.finish().expect("a vector")]
}

fn archive(input: &[u8]) -> String {
    let input = Cursor::new(input.to_vec());
    compare(stock::read_archive(Path::new("a"), input, None), true)
}

fn key_file(input: &[u8]) -> String {
    compare(read_with(KEY_FILE, input), false)
}

fn wal(input: &[u8]) -> String {
    compare(read_with(WAL, input), true)
}

fn snapshot(input: &[u8]) -> String {
    compare(read_with(snapshot_name(), input), false)
}

fn state_plaintext() -> Vec<u8> {
    encode_state(&RECORDED.own, &RECORDED.store).to_vec()
}

/// Reads and converts a snapshot with this plaintext, followed by the records that `append` adds.
fn import(state: &[u8], append: impl FnOnce(&mut Segment, &RaftKey)) -> String {
    let (key, (index, term)) = (RaftKey::from_bytes(&KEY), START);
    let mut segment = Segment::new(&RECORDED.own, 0);
    segment.snapshot_marker(index, term);
    append(&mut segment, &key);
    let header = STANDARD.encode(field(2, &KEY));
    let pem = format!("-----BEGIN KEY-----\nraft-dek: {header}\n-----END KEY-----\n");
    let mut files = FILES.clone();
    files.remove(snapshot_name());
    files.insert(KEY_FILE.into(), pem.into_bytes());
    files.insert(WAL.into(), segment.bytes);
    files.insert(
        format!("swarm/raft/snap-v3-encrypted/{term:016x}-{index:016x}.snap"),
        snapshot_file(
            &RECORDED.own,
            START,
            &key.seal(state).expect("random bytes"),
        )
        .to_vec(),
    );
    read(&files).map_or_else(|error| describe(&error), convert)
}

/// Checks that the conversion gives either a state or a blocker.
fn convert(state: StockState) -> String {
    let imported = convert::import(state, Arc::new(PlainCipher), *RECORDED_AT);
    let is_blocker = |finding: &convert::Finding| finding.severity == convert::Severity::Blocker;
    let is_blocked = imported.findings.iter().any(is_blocker);
    assert_eq!(imported.state.is_none(), is_blocked);
    let codes = imported.findings.iter().map(|finding| finding.code);
    format!("converted: {}", codes.collect::<Vec<_>>().join(" "))
}

fn state(input: &[u8]) -> String {
    import(input, |_, _| {})
}

fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(number.into(), &bytes.to_vec(), &mut encoded);
    encoded
}

/// Each seed is an entry type and a plaintext. The transactions update or remove one object.
fn entry_seeds() -> Vec<Vec<u8>> {
    let member = prost::Message::encode_to_vec(&RECORDED.own);
    let mut seeds = vec![[&[1, 16, 0, 24, 2], &field(4, &member)[..]].concat()];
    for (kind, number) in KINDS {
        let (_, object) = RECORDED.store.objects(kind).next().expect("an object");
        for action in [2, 3] {
            let action = [&[8, action], &field(number, object)[..]].concat();
            seeds.push([&[0], &field(2, &action)[..]].concat());
        }
    }
    seeds
}

fn entry(input: &[u8]) -> String {
    let (&kind, plaintext) = input.split_first().unwrap_or((&0, &[]));
    import(&state_plaintext(), |segment, key| {
        let written = segment.entry(key, kind.into(), (START.0 + 1, START.1), plaintext);
        written.expect("random bytes");
    })
}

fn record_seeds() -> Vec<Vec<u8>> {
    let records = [
        [2, 101, 2],
        [2, 102, 2],
        [3, 101, 2],
        [2, 102, 3],
        [5, 102, 3],
    ];
    vec![records.concat()]
}

/// Every three bytes are a record's type, index, and term.
fn records(input: &[u8]) -> String {
    import(&state_plaintext(), |segment, key| {
        for &[kind, index, term] in input.as_chunks().0.iter().take(256) {
            let index = if index == 255 { u64::MAX } else { index.into() };
            match kind % 7 {
                2 => segment
                    .entry(key, 0, (index, term.into()), &[])
                    .expect("random bytes"),
                3 => segment.hard_state(term.into(), index),
                5 => segment.snapshot_marker(index, term.into()),
                other => segment.record(other.into(), &[8, term]),
            }
        }
    })
}

fn objects() -> Vec<(Kind, &'static str, &'static [u8])> {
    let of_kind = |&(kind, _): &(Kind, u8)| {
        let objects = RECORDED.store.objects(kind);
        objects.map(move |(id, bytes)| (kind, id, bytes))
    };
    KINDS.iter().flat_map(of_kind).collect()
}

fn object_seeds() -> Vec<Vec<u8>> {
    // If the recording itself were blocked, mutations would reach little of the conversion.
    let state = read(&FILES).expect("a recording");
    let imported = convert::import(state, Arc::new(PlainCipher), *RECORDED_AT);
    assert!(imported.state.is_some(), "{:?}", imported.findings);
    let numbered = (0..).zip(objects());
    numbered.map(|(n, o)| [&[n], o.2].concat()).collect()
}

/// The first byte selects an object, and the other bytes replace it.
fn object(input: &[u8]) -> String {
    let (&position, bytes) = input.split_first().unwrap_or((&0, &[]));
    let objects = objects();
    let (kind, id, _) = objects[usize::from(position) % objects.len()];
    let mut store = RECORDED.store.clone();
    store.insert(kind, id.to_owned(), bytes.to_vec().into());
    convert(StockState {
        own: RECORDED.own.clone(),
        members: RECORDED.members.clone(),
        log: RECORDED.log,
        store,
        certificate: RECORDED.certificate.clone(),
        addresses: RECORDED.addresses.clone(),
        notes: Vec::new(),
    })
}
