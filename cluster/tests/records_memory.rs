//! Measures the memory used by 100,000 certificate records.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::sync::Arc;

use prost_types::Timestamp;
use waxseal_cluster::{
    PlainCipher, Restorer, SNAPSHOT_FORMAT,
    objects::{CertificateOrigin, CertificateRecord, NodeRole, RequestSource, StateSnapshot},
};

const RECORDS: u32 = 100_000;
/// Memory limit for all records together.
const LIMIT_BYTES: usize = 50_000_000;

/// Returns this process's resident memory in bytes.
fn resident() -> usize {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
    let pages: usize = statm.split(' ').nth(1).unwrap().parse().unwrap();
    pages * 4096
}

fn at(seconds: u32) -> Option<Timestamp> {
    Some(Timestamp {
        seconds: i64::from(seconds),
        nanos: 0,
    })
}

/// Builds a record. Each one belongs to a different node, which is the worst case because it adds a
/// node ID.
fn record(number: u32) -> CertificateRecord {
    let mut serial = vec![1; 20];
    // Spread the serial numbers over the full range, as random ones would be.
    serial[..4].copy_from_slice(&number.reverse_bits().to_be_bytes());
    serial[0] &= 0x7f;
    serial[16..].copy_from_slice(&number.to_be_bytes());
    CertificateRecord {
        serial,
        node_id: format!("{number:025}"),
        role: NodeRole::Worker.into(),
        origin: CertificateOrigin::Join.into(),
        source: Some(RequestSource {
            address: "192.0.2.77".into(),
            token: "0123456789abcdefghijklmno".into(),
        }),
        public_key_digest: vec![7; 32],
        requested_at: at(1),
        issuer: vec![9; 32],
        not_before: at(1),
        not_after: at(1_000_000 + number),
        used_at: at(2),
        superseded_at: at(3),
        revocation: None,
    }
}

#[test]
fn a_hundred_thousand_records_are_small() {
    let mut restorer = Restorer::new(Arc::new(PlainCipher));
    let mut head = StateSnapshot::default();
    head.format = SNAPSHOT_FORMAT;
    restorer.add(&prost::Message::encode_to_vec(&head)).unwrap();
    let before = resident();
    for number in 0..RECORDS {
        let mut piece = StateSnapshot::default();
        piece.certificates.push(record(number));
        restorer
            .add(&prost::Message::encode_to_vec(&piece))
            .unwrap();
    }
    let state = restorer.finish().unwrap();
    let taken = resident().saturating_sub(before);
    assert_eq!(state.certificates().count(), RECORDS as usize);
    let each = taken / RECORDS as usize;
    println!("{RECORDS} records take {taken} bytes, {each} each");
    assert!(taken < LIMIT_BYTES, "{taken}");
    // Taking a snapshot doesn't copy the individual records.
    let before = resident();
    let frozen = state.freeze();
    let frozen_bytes = resident().saturating_sub(before);
    println!("frozen they take {frozen_bytes} bytes more");
    assert!(frozen_bytes < LIMIT_BYTES / 10, "{frozen_bytes}");
    drop(frozen);
}
