//! Fuzzes the formats that use age: backups, their decrypted content, and sealed files.

use std::{
    io::{Read, Write},
    sync::{Arc, LazyLock},
};

use waxseal_autolock::{
    UnlockKey,
    backup::{FileKey, Header, Identity, OpenReader, Recipient, SealWriter, seal_header},
    sealed_file,
};
use waxseal_cluster::{
    PlainCipher,
    backup::{BACKUP_FORMAT, BackupReader, inspect, write_backup},
    objects::BackupHead,
};
use zeroize::Zeroizing;

use super::state::STATE;
use crate::Target;

const SEALED_FILE: &str = include_str!("../../../autolock/tests/golden/sealed-file-v1.sealed");

static PLAIN: [u8; 70_000] = [0x5a; 70_000];

pub(crate) fn targets() -> Vec<Target> {
    vec![
        Target {
            name: "backup-file",
            words: &[
                "age-encryption.org/v1\n",
                "-> ",
                "X25519",
                "waxseal/unlock-key",
                "--- ",
            ],
            // Allow for three 64 KiB chunks.
            room: (512 << 10, 8),
            seeds: || vec![FILE.clone()],
            check: file,
        },
        Target {
            name: "backup-content",
            words: &["WXSBACKU"],
            // Only one piece is in memory at a time.
            room: (5 << 20, 4096),
            seeds: || vec![content()],
            check: read_content,
        },
        Target {
            name: "sealed-file",
            words: &[
                "\r\n",
                "\u{feff}",
                "# ",
                "=======\n",
                "Version: ",
                "Name: ",
                "Key: ",
                "==",
            ],
            // Allow for three 64 KiB chunks, and for the text, its Base64, and the plaintext.
            room: (768 << 10, 8),
            seeds: || vec![SEALED_FILE.into(), SEALED_FILE.replace('\n', "\r\n").into()],
            check: open_sealed_file,
        },
    ]
}

fn identity() -> Identity {
    Identity::UnlockKey(UnlockKey::from_slice(&[1; 32]).expect("32 bytes"))
}

static FILE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let Identity::UnlockKey(key) = identity() else {
        unreachable!("made above");
    };
    let file_key = FileKey::new(&[2; 16]);
    let recipient = (Recipient::of_unlock_key(&key), Zeroizing::new([3; 32]));
    let header = seal_header(&file_key, &[recipient]);
    let mut writer = SealWriter::new(header, &file_key, [4; 16]).expect("a vector");
    writer.write_all(&PLAIN).expect("a vector");
    writer.finish().expect("a vector")
});

/// Checks that a modified file either decrypts to the original content or fails to open.
fn file(input: &[u8]) -> String {
    let (header, length) = match Header::parse(input) {
        Ok(Some(parsed)) => parsed,
        Ok(None) => return "more".to_owned(),
        Err(error) => return error.to_string(),
    };
    let key = match header.open(&identity()) {
        Ok(key) => key,
        Err(_) => return "closed".to_owned(),
    };
    let mut plain = Vec::new();
    let read = OpenReader::new(&input[length..], &key);
    match read.and_then(|mut reader| reader.read_to_end(&mut plain)) {
        Ok(_) => {
            assert_eq!(plain, PLAIN);
            "opened".to_owned()
        }
        Err(_) => {
            assert!(PLAIN.starts_with(&plain));
            "damaged".to_owned()
        }
    }
}

fn content() -> Vec<u8> {
    let mut content = Vec::new();
    let head = BackupHead {
        format: BACKUP_FORMAT,
        ..BackupHead::default()
    };
    write_backup(&mut content, &head, &STATE.freeze()).expect("a vector");
    content
}

fn read_content(input: &[u8]) -> String {
    let read = BackupReader::new(input);
    match read.and_then(|reader| reader.into_state(Arc::new(PlainCipher))) {
        Ok(state) => {
            let found = inspect(&state, time::OffsetDateTime::UNIX_EPOCH);
            format!("read, {} problems", found.problems.len().min(2))
        }
        Err(error) => error.to_string().chars().take(20).collect(),
    }
}

/// Checks that a modified sealed file either has the original value or fails to open.
fn open_sealed_file(input: &[u8]) -> String {
    let is_sealed = sealed_file::is_sealed(input);
    match sealed_file::open(input, "shop_api_key", &[&[7; 32]]) {
        Ok(value) => {
            assert!(
                is_sealed,
                "the file opens, but would be stored as a plain value"
            );
            assert_eq!(*value, b"correct horse\n");
            "opened".to_owned()
        }
        Err(error) => {
            assert!(!error.to_string().contains(char::is_control), "{error:?}");
            format!("{is_sealed}, {:?}", std::mem::discriminant(&error))
        }
    }
}
