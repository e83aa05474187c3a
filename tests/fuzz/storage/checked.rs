//! Fuzzes the content of small files. A checksum or encryption would reject almost every change, so
//! each part takes the content and adds valid protection.

use std::io::Write;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use sha2::{Digest, Sha256};
use waxseal_autolock::{
    backup::{FileKey, Recipient, SealWriter, seal_header},
    key_file::KeyFile,
    machine_file::MachineFile,
    sealed_file,
    unlock::shares::{CollectedShares, SHARE_PREFIX, Share},
};
use waxseal_ca::BundleDigest;

use crate::{
    Target,
    part::{Part, part, target, text},
};

const DIGEST: &str = "00112233445566778899aabbccddeeff00112233445566778899AABBCCDDEEFF";

pub(crate) fn targets() -> Vec<Target> {
    const WORDS: &[&str] = &[
        "format 1\n",
        "only ",
        "refused ",
        "end\n",
        "-9999999999",
        "\r\n",
    ];
    // Allow for age's 64 KiB chunks, and for protobuf's lists of empty messages.
    vec![target!("file-content", (768 << 10, 256), WORDS, PARTS)]
}

const PARTS: &[Part] = &[
    part!(
        node_file,
        [b"\x08\x02\x10\x02\x1a\x01c\x22\x01n\x32\x03a:1\x42\x05\x12\x03b:1"]
    ),
    part!(
        gate_record,
        [b"\x08\x01\x12\x03pem\x32\x09127.0.0.2\x42\x06\x0a\x04host"]
    ),
    part!(
        issuer_rules,
        [format!(
            "format 1\nbelow {DIGEST}\nonly {DIGEST}\nrefused {DIGEST}\nend\n"
        )]
    ),
    part!(unlock_history, ["format 1\n1800000000 key-file /etc/a b\n"]),
    part!(
        key_chain,
        [[
            &b"\0\0\0\0\0\0\0\0\x03\0\x01c\0\x01n--\x01"[..],
            &[7; 40],
            &[1; 33]
        ]
        .concat()]
    ),
    part!(
        machine_file,
        [
            b"\0\x03key\0",
            [&b"\0\x01k\x01"[..], &[3; 48], b"\0\x01x"].concat()
        ]
    ),
    part!(sealed_value, [b"WXSEALED\x01\x02db\0\0\0\x05value\0\0\0"]),
    part!(shares, [[share_content(1), share_content(2)].concat()]),
];

/// Appends protobuf field 15 with the checksum of the preceding bytes.
fn with_checksum_field(content: &[u8]) -> Vec<u8> {
    [
        content,
        &[0x7d],
        &crc32fast::hash(content).max(1).to_le_bytes(),
    ]
    .concat()
}

fn preamble(magic: &[u8; 8]) -> Vec<u8> {
    with_crc(&[magic, &[0, 1, 0, 0][..]].concat())
}

fn with_crc(content: &[u8]) -> Vec<u8> {
    [content, &crc32fast::hash(content).to_be_bytes()].concat()
}

fn node_file(input: &[u8]) -> bool {
    let Some(encoded) = waxseal_daemon::fuzz::node_file(&with_checksum_field(input)) else {
        return false;
    };
    let content = &encoded[..encoded.len() - 5];
    let written = with_checksum_field(content);
    assert_eq!(waxseal_daemon::fuzz::node_file(&written), Some(written));
    true
}

fn gate_record(input: &[u8]) -> bool {
    let Some(written) = waxseal_engine::fuzz::record(&with_checksum_field(input)) else {
        return false;
    };
    assert_eq!(waxseal_engine::fuzz::record(&written), Some(written));
    true
}

fn issuer_rules(input: &[u8]) -> bool {
    let roots = BundleDigest::from_bytes(std::array::from_fn(|index| index as u8 % 16 * 0x11));
    let Some(read) = waxseal_daemon::fuzz::issuer_rules(&text(input), &roots) else {
        return false;
    };
    assert_eq!(
        waxseal_daemon::fuzz::issuer_rules(&read.1, &roots),
        Some(read)
    );
    true
}

fn unlock_history(input: &[u8]) -> bool {
    let Some((entries, written)) = waxseal_daemon::fuzz::unlock_history(&text(input)) else {
        return false;
    };
    let (again, _) = waxseal_daemon::fuzz::unlock_history(&written).expect("our own text");
    assert!(
        again
            .iter()
            .map(|entry| entry.at)
            .eq(entries.iter().map(|entry| entry.at))
    );
    true
}

/// The input is an unsealed key file's header and its Raft keys, with `--` between them.
fn key_chain(input: &[u8]) -> bool {
    let Some(at) = input.windows(2).position(|pair| pair == b"--") else {
        return false;
    };
    let (head, keys) = (
        [&preamble(b"WXSKEYCH"), &input[..at]].concat(),
        &input[at + 2..],
    );
    let mut digest = Sha256::new();
    for part in [&head, keys, b"key"] {
        digest.update((part.len() as u64).to_be_bytes());
        digest.update(part);
    }
    let pem = |label: &str, bytes: &[u8]| {
        format!(
            "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
            STANDARD.encode(bytes)
        )
    };
    let chain = [&head, &digest.finalize()[..], keys].concat();
    let text = pem("PRIVATE KEY", b"key") + &pem("WAXSEAL KEY CHAIN", &chain);
    let Ok(file) = KeyFile::open(&text, None) else {
        return false;
    };
    assert!(
        file.encode_open()
            .lines()
            .flat_map(str::bytes)
            .eq(text.lines().flat_map(str::bytes))
    );
    true
}

fn machine_file(input: &[u8]) -> bool {
    let bytes = with_crc(&[&preamble(b"WXSMACHN"), input].concat());
    let file = MachineFile::decode(&bytes);
    file.inspect(|file| assert_eq!(*file.encode(), bytes))
        .is_ok()
}

/// The input is a sealed file's plaintext. Anyone who has the public key can choose it.
fn sealed_value(input: &[u8]) -> bool {
    let key = sealed_file::public_key(&[7; 32]);
    let (file_key, recipient) = (
        FileKey::new(&[2; 16]),
        Recipient::parse(&key).expect("a key"),
    );
    let header = seal_header(&file_key, &[(recipient, [3; 32].into())]);
    let mut writer = SealWriter::new(header, &file_key, [4; 16]).expect("a vector");
    writer.write_all(input).expect("a vector");
    let body = STANDARD.encode(writer.finish().expect("a vector"));
    let file = format!(
        "-----BEGIN WAXSEAL SEALED SECRET-----\nVersion: 1\nName: db\nKey: {key}\n\n{body}\n\
         -----END WAXSEAL SEALED SECRET-----\n"
    );
    let Ok(value) = sealed_file::open(file.as_bytes(), "db", &[&[7; 32]]) else {
        return false;
    };
    assert!(
        input[10..12].eq_ignore_ascii_case(b"db"),
        "another name is accepted"
    );
    assert!(!value.is_empty() && input[16..].starts_with(&value));
    true
}

fn share_content(number: u8) -> Vec<u8> {
    [&[0; 12][..], &[2, number], &[number; 32]].concat()
}

/// Every 46 bytes are a share that someone presents to a locked manager.
fn shares(input: &[u8]) -> bool {
    const ALPHABET: &[u8; 32] = b"0123456789ABCDEFGHJKMNPQRSTVWXYZ";
    let mut collected = CollectedShares::default();
    for content in input.as_chunks::<46>().0.iter().take(8) {
        let bytes = [&content[..], &Sha256::digest(content)[..4]].concat();
        let letters = bytes.chunks(5).flat_map(|group| {
            let bits = group
                .iter()
                .fold(0, |bits, byte| bits << 8 | usize::from(*byte));
            (0..8)
                .rev()
                .map(move |place| char::from(ALPHABET[bits >> (5 * place) & 31]))
        });
        let share = Share::parse(&format!("{SHARE_PREFIX}{}", letters.collect::<String>()));
        collected.add(share.expect("a valid checksum"));
    }
    let found = collected.find(|_| true);
    assert!(collected.find(|_| false).is_none());
    found
        .inspect(|(_, numbers)| assert!(numbers.len() <= collected.len()))
        .is_some()
}
