//! Fuzzes the inputs for unattended unlocking: saved keys, shares, and the machine's key file.

use std::assert_matches;

use waxseal_autolock::{
    UnlockKey, backup,
    machine_file::{MachineFile, MachineOwner},
    unlock::{
        saved_keys::SavedKeys,
        saved_text::{EntryKind, SavedText},
        shares::{Share, ShareOwner, split},
    },
};

use crate::Target;

const OWNER: MachineOwner<'static> = MachineOwner {
    cluster_id: "cluster",
    node_id: "node",
};

const AGE_KEYS: &str = "# keys\nage1zvkyg2lqzraa2lnjvqej32nkuu0ues2s82hzrye869xeexvn73equnujwj\n\
    AGE-SECRET-KEY-1GFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPQ4EGAEX\n";

pub(crate) fn targets() -> Vec<Target> {
    vec![
        Target {
            name: "saved-keys",
            words: &["SWMKEY-1-", "SWMKEY-", "\u{feff}", "\r\n", "=", "\""],
            room: (16 << 10, 8),
            seeds: saved_texts,
            check: saved_keys,
        },
        Target {
            name: "key-files",
            words: &[
                "AGE-SECRET-KEY-1",
                "age1",
                "WXSHARE-1-",
                "SWMTKN-",
                "# ",
                "\r",
                "\u{feff}",
            ],
            room: (16 << 10, 16),
            seeds: || [saved_texts(), shares(), vec![AGE_KEYS.into()]].concat(),
            check: key_files,
        },
        Target {
            name: "share",
            words: &["WXSHARE-1-", "-", " ", "O", "I", "U"],
            room: (16 << 10, 8),
            seeds: shares,
            check: share,
        },
        Target {
            name: "machine-file",
            words: &["WXSMACHN"],
            room: (16 << 10, 8),
            seeds: machine_files,
            check: machine_file,
        },
    ]
}

fn key(fill: u8) -> UnlockKey {
    UnlockKey::from_slice(&[fill; 32]).expect("a key")
}

fn saved_texts() -> Vec<Vec<u8>> {
    let text = SavedKeys::encode(&[&key(1), &key(2)]);
    let utf16 = format!("\u{feff}{}", *text);
    let utf16 = utf16.encode_utf16().flat_map(u16::to_le_bytes);
    let quoted = format!("KEY=\"{}\"\r\n", *key(1).to_text());
    vec![
        text.as_bytes().to_vec(),
        utf16.collect(),
        quoted.into_bytes(),
    ]
}

fn saved_keys(input: &[u8]) -> String {
    match SavedKeys::parse(input) {
        Ok(saved) => {
            let keys: Vec<&UnlockKey> = saved.keys().iter().collect();
            assert!(!keys.is_empty());
            let again = SavedKeys::parse(SavedKeys::encode(&keys).as_bytes());
            let again = again.expect("keys that were written are read");
            assert!(again.is_bare() && again.keys() == saved.keys());
            format!("{} keys, bare: {}", keys.len(), saved.is_bare())
        }
        Err(error) => error.to_string(),
    }
}

/// Checks that a passphrase file that encrypts a backup can also decrypt it.
fn key_files(input: &[u8]) -> String {
    if let Ok(text) = SavedText::decode(input) {
        for kind in [EntryKind::Share, EntryKind::JoinToken] {
            assert!(
                text.entries(kind)
                    .all(|entry| !entry.text.contains(['\n', '#']))
            );
        }
    }
    let passphrase = backup::read_new_passphrase(input, drop);
    let tried = backup::read_passphrases(input, drop);
    if let Ok(used) = &passphrase {
        let first = tried.as_ref().ok().and_then(|tried| tried.first());
        assert_matches!(first, Some(backup::Identity::Passphrase(first)) if first == used);
    }
    let recipients = backup::read_recipients(input, drop).is_ok();
    let identities = backup::read_identities(input, drop).is_ok();
    format!("{} {recipients} {identities}", passphrase.is_ok())
}

fn shares() -> Vec<Vec<u8>> {
    let owner = ShareOwner {
        cluster_id: "cluster",
        epoch: 3,
    };
    let made = split(&key(1), owner, (3, 2), |bytes| {
        bytes.fill(9);
        Ok::<_, !>(())
    });
    let made = made.expect("shares");
    let text = |share: &Share| share.to_text().as_bytes().to_vec();
    made.iter().map(text).collect()
}

fn share(input: &[u8]) -> String {
    let Ok(text) = std::str::from_utf8(input) else {
        return "no text".to_owned();
    };
    match Share::parse(text) {
        Ok(share) => {
            assert!(Share::parse(&share.to_text()).expect("its own text") == share);
            "accepted".to_owned()
        }
        Err(error) => error.to_string(),
    }
}

fn machine_files() -> Vec<Vec<u8>> {
    let mut file = MachineFile::new(b"key".to_vec().into());
    let empty = file.encode().to_vec();
    file.seal(&key(1), OWNER, [3; 32], &[&key(7), &key(8)]);
    vec![empty, file.encode().to_vec()]
}

fn machine_file(input: &[u8]) -> String {
    match MachineFile::decode(input) {
        Ok(file) => {
            assert_eq!(&file.encode()[..], input);
            match file.open(&key(1), OWNER) {
                Some(keys) => {
                    assert!(keys == [key(7), key(8)]);
                    "opened".to_owned()
                }
                None => "read".to_owned(),
            }
        }
        Err(error) => error.to_string(),
    }
}
