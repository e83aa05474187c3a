//! Fuzzes every gRPC message that a manager or node receives.

use std::sync::LazyLock;

use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use http::HeaderValue;
use prost::Message;
use prost_types::Timestamp;
use waxseal_cluster::objects::{
    EngineDescription, NodeDescription, Platform, PluginDescription, TaskStatus,
};
use waxseal_wire::{
    PEER_TEXT_LIMIT, Sealing, clean_name, clean_text, fuzz, peer_text, swarmkit,
    waxseal::{self, raft_entry::Payload},
};

use crate::{
    Target,
    part::{Part, part, target},
};

pub(crate) fn targets() -> Vec<Target> {
    vec![
        Target {
            name: "grpc",
            words: &["\n\0", "\x12\0", "\x1a\x02\n\0", "Waxseal", "host"],
            // Decoded messages are much larger than their encoding: two bytes can be an empty task.
            room: (64 << 10, 1024),
            seeds: messages,
            check: message,
        },
        Target {
            name: "peer-text",
            words: &["\u{1b}[31m", "\u{202e}", "\r\n", "\0", "\u{ff}", "%"],
            // An escape sequence takes ten bytes, and strings are copied while they are sanitized.
            room: (8 << 10, 64),
            seeds: texts,
            check: text,
        },
        target!(
            "grpc-content",
            (64 << 10, 1024),
            &["[::1]:1", "\0\0\0\0\x01"],
            CONTENT
        ),
    ]
}

/// A decoder for one message type.
struct Kind {
    name: &'static str,
    read: fn(&[u8]) -> Option<usize>,
}

/// Decodes, encodes, and decodes again. Returns the encoded size.
fn read<M: Message + Default + PartialEq>(bytes: &[u8]) -> Option<usize> {
    let message = M::decode(bytes).ok()?;
    let encoded = message.encode_to_vec();
    assert_eq!(encoded.len(), message.encoded_len());
    let again = M::decode(encoded.as_slice()).expect("our own encoding");
    assert!(message == again, "a message is not read as it was written");
    Some(encoded.len())
}

/// Like [`read`], but also checks that decoding truncates an oversized request to fit the limit.
fn read_statuses(bytes: &[u8]) -> Option<usize> {
    let request = swarmkit::UpdateTaskStatusRequest::decode(bytes).ok()?;
    if !request.too_many {
        return read::<swarmkit::UpdateTaskStatusRequest>(bytes);
    }
    let encoded = request.encode_to_vec();
    let kept = swarmkit::UpdateTaskStatusRequest::decode(&encoded[..]).expect("our own encoding");
    assert!(!kept.too_many, "more than the limit was decoded");
    assert!(kept.session_id == request.session_id && kept.updates == request.updates);
    Some(encoded.len())
}

macro_rules! kinds {
    (@read $package:ident UpdateTaskStatusRequest) => {
        read_statuses
    };
    (@read $package:ident $message:ident) => {
        read::<$package::$message>
    };
    ($($package:ident: $($message:ident)+;)+) => {
        [$($(Kind {
            name: stringify!($message),
            read: kinds!(@read $package $message),
        },)+)+]
    };
}

static KINDS: LazyLock<Vec<Kind>> = LazyLock::new(|| {
    kinds! {
        swarmkit:
            GetRootCaCertificateResponse IssueNodeCertificateRequest IssueNodeCertificateResponse
            NodeCertificateStatusRequest NodeCertificateStatusResponse SessionRequest
            SessionMessage HeartbeatRequest HeartbeatResponse UpdateTaskStatusRequest
            AssignmentsRequest AssignmentsMessage SubscriptionMessage PublishLogsMessage;
        waxseal:
            ProposeRequest ProposeResponse ReadIndexRequest ReadIndexResponse LogsRequest
            LogsResponse UnlockKeyResponse MembersResponse AppendRequest AppendResponse
            VoteRequest VoteResponse BeatRequest BeatResponse SnapshotRequest CampaignRequest
            ProbeRequest ProbeResponse JoinRequest JoinResponse MoveRequest Envelope HelloRequest
            HelloResponse;
    }
    .into()
});

/// Returns seeds that consist of the index of a message type followed by the message.
fn messages() -> Vec<Vec<u8>> {
    let seed = |name: &str, message: &[u8]| {
        let number = KINDS.iter().position(|kind| kind.name == name);
        let number = number.expect("a kind of this name");
        let mut seed = vec![u8::try_from(number).expect("few kinds")];
        seed.extend_from_slice(message);
        seed
    };
    let description = NodeDescription {
        hostname: "worker".to_owned(),
        platform: Some(Platform {
            architecture: "x86_64".to_owned(),
            os: "linux".to_owned(),
        }),
        engine: Some(EngineDescription {
            engine_version: "20.10.24".to_owned(),
            plugins: vec![PluginDescription {
                r#type: "Waxseal".to_owned(),
                name: "host".to_owned(),
            }],
            ..EngineDescription::default()
        }),
        ..NodeDescription::default()
    };
    let session = swarmkit::SessionRequest {
        held_values: Vec::new(),
        has_unlisted_values: false,
        routes: None,
        description: Some(description),
        session_id: "session".to_owned(),
        seen: None,
    };
    let issue = swarmkit::IssueNodeCertificateRequest {
        csr: b"-----BEGIN CERTIFICATE REQUEST-----".to_vec(),
        token: b"SWMTKN-1-".to_vec(),
        ..Default::default()
    };
    let update = swarmkit::TaskStatusUpdate {
        task_id: "task".to_owned(),
        status: Some(TaskStatus {
            timestamp: Some(Timestamp {
                seconds: 1_800_000_000,
                nanos: 1,
            }),
            message: "started".to_owned(),
            ..TaskStatus::default()
        }),
    };
    let updates = swarmkit::UpdateTaskStatusRequest::new("session", vec![update]);
    let mut seeds = vec![
        seed("SessionRequest", &session.encode_to_vec()),
        seed("IssueNodeCertificateRequest", &issue.encode_to_vec()),
        seed("UpdateTaskStatusRequest", &updates.encode_to_vec()),
    ];
    // Low-numbered fields of every wire type match at least one field in each message.
    let fields = [
        [0x08, 0x01].as_slice(),
        &[0x0a, 0x03, b'a', b'b', b'c'],
        &[0x12, 0x02, 0x08, 0x01],
        &[0x1a, 0x00, 0x1a, 0x00],
        &[0x21, 1, 2, 3, 4, 5, 6, 7, 8],
        &[0x2d, 1, 2, 3, 4],
    ];
    for kind in KINDS.iter() {
        for field in fields {
            seeds.push(seed(kind.name, field));
        }
        seeds.push(seed(kind.name, &fields.concat()));
    }
    seeds
}

fn message(input: &[u8]) -> String {
    let Some((number, bytes)) = input.split_first() else {
        return "empty".to_owned();
    };
    let kind = &KINDS[usize::from(*number) % KINDS.len()];
    match (kind.read)(bytes) {
        Some(written) => {
            // Unknown fields are dropped, and default values aren't encoded.
            assert!(written <= 2 * bytes.len() + 64, "{} grew", kind.name);
            format!("{} read", kind.name)
        }
        None => format!("{} refused", kind.name),
    }
}

fn texts() -> Vec<Vec<u8>> {
    ["a plain text", "a\nb\u{1b}[0m", "\u{202e}olleh"]
        .map(|text| text.as_bytes().to_vec())
        .into()
}

/// Checks that text from a peer can't break a log line or a table.
fn text(input: &[u8]) -> String {
    let plain = String::from_utf8_lossy(input);
    let shown = peer_text(&plain);
    assert!(!shown.contains(char::is_control), "{shown:?}");
    assert!(shown.len() <= 2 * PEER_TEXT_LIMIT, "{} bytes", shown.len());
    let (mut name, mut free) = (plain.clone().into_owned(), plain.into_owned());
    clean_name(&mut name);
    clean_text(&mut free);
    assert!(!name.contains(char::is_control), "{name:?}");
    let (mut again, mut free_again) = (name.clone(), free.clone());
    clean_name(&mut again);
    clean_text(&mut free_again);
    assert_eq!((again, free_again), (name, free), "cleaning twice differs");
    "shown".to_owned()
}

/// The parsers that run before and after prost.
const CONTENT: &[Part] = &[
    part!(framing, [b"\0\0\0\0\x02ab\0\0\0\0\0"]),
    part!(token_request, [b"\0\0\0\0\x06\x0a\x01a\x12\x01b"]),
    part!(
        envelope,
        [waxseal::Envelope {
            chain: vec![b"certificate".into()],
            remote_addr: "10.0.0.1:1".to_owned(),
            incarnation: 1,
            binding: vec![1; 32],
        }
        .encode_to_vec()]
    ),
    part!(append, [append_request().encode_to_vec()]),
    part!(
        snapshot,
        [waxseal::SnapshotBegin {
            vote: append_request().vote,
            last: append_request().prev,
            membership: Some(membership()),
            ..Default::default()
        }
        .encode_to_vec()]
    ),
];

/// Checks that the size limit of a stream's messages doesn't depend on how the stream is split.
fn framing(input: &[u8]) -> bool {
    let is_within = fuzz::is_within_limit([input].into_iter(), 100);
    assert_eq!(fuzz::is_within_limit(input.chunks(3), 100), is_within);
    let first = input
        .get(1..5)
        .and_then(|digest| digest.try_into().ok())
        .map(u32::from_be_bytes);
    assert!(!is_within || first <= Some(100));
    is_within
}

fn token_request(input: &[u8]) -> bool {
    let Some(encoded) = waxseal_workload::fuzz::token_request(input) else {
        return false;
    };
    assert_eq!(
        waxseal_workload::fuzz::token_request(&encoded),
        Some(encoded)
    );
    true
}

/// The input is tried both as a header and as the message inside one.
fn envelope(input: &[u8]) -> bool {
    let open = |header: &[u8]| fuzz::relayed_address(&HeaderValue::from_bytes(header).ok()?);
    open(input);
    let Some(address) = open(STANDARD_NO_PAD.encode(input).as_bytes()) else {
        return false;
    };
    let sent = waxseal::Envelope::decode(input).expect("an accepted envelope");
    assert_eq!(sent.remote_addr.parse(), Ok(address));
    true
}

fn membership() -> waxseal::RaftMembership {
    waxseal::RaftMembership {
        configs: vec![waxseal::RaftVoters { ids: vec![7] }],
        members: vec![waxseal::RaftMember {
            raft_id: 7,
            ..Default::default()
        }],
    }
}

fn append_request() -> waxseal::AppendRequest {
    let id = |index| waxseal::RaftLogId {
        term: 1,
        leader: 7,
        index,
    };
    let entry = |index, payload| waxseal::RaftEntry {
        id: Some(id(index)),
        payload: Some(payload),
    };
    waxseal::AppendRequest {
        vote: Some(waxseal::RaftVote {
            term: 1,
            leader: 7,
            committed: true,
        }),
        prev: Some(id(1)),
        entries: vec![
            entry(2, Payload::Batch(b"batch"[..].into())),
            entry(3, Payload::Membership(membership())),
        ],
        ..Default::default()
    }
}

/// Checks that openraft only gets consecutive entries. The batches are encrypted here.
fn append(input: &[u8]) -> bool {
    let Ok(mut request) = waxseal::AppendRequest::decode(input) else {
        return false;
    };
    let (leader, follower) = Sealing::danger_pair();
    for entry in &mut request.entries {
        if let Some(Payload::Batch(batch)) = &mut entry.payload {
            assert!(
                follower.open(batch.clone()).is_err(),
                "a forged batch opens"
            );
            *batch = leader.seal(batch);
        }
    }
    let Some(accepted) = waxseal_manager::fuzz::append(request, &follower) else {
        return false;
    };
    let ids = accepted
        .prev
        .iter()
        .chain(accepted.entries.iter().flat_map(|id| &id.id));
    assert!(ids.is_sorted_by(|a, b| a.index.checked_add(1) == Some(b.index) && a.term <= b.term));
    true
}

fn snapshot(input: &[u8]) -> bool {
    let begin = waxseal::SnapshotBegin::decode(input).ok();
    let Some(accepted) = begin.and_then(waxseal_manager::fuzz::snapshot) else {
        return false;
    };
    assert_eq!(
        waxseal_manager::fuzz::snapshot(accepted.clone()),
        Some(accepted)
    );
    true
}
