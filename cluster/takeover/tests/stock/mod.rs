//! Tests for reading and writing a stock manager's files.

mod archives;
mod damage;
mod log;
mod recorded;
mod writing;

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{Cursor, Read},
    path::{Path, PathBuf},
};

use waxseal_autolock::UnlockKey;
use waxseal_takeover::stock::{self, ReadError, StockState};

const KEY_FILE: &str = "certificates/swarm-node.key";
const FIRST_SEGMENT: &str = "raft/wal-v3-encrypted/0000000000000000-0000000000000000.wal";

fn data(name: &str, extension: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/data/{name}.{extension}"))
}

fn unlock_key(name: &str) -> Option<UnlockKey> {
    let text = fs::read_to_string(data(name, "key")).ok()?;
    Some(UnlockKey::parse(text.trim()).expect("a recorded key"))
}

/// A `swarm` directory in memory.
#[derive(Clone, Default, PartialEq)]
struct Directory(BTreeMap<String, Vec<u8>>);

impl Directory {
    /// Loads a recording, with only a few sectors of the log's unused space.
    fn recorded(name: &str) -> Self {
        let file = File::open(data(name, "tar.gz")).expect("a recording");
        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(file));
        let mut directory = Self::default();
        for entry in archive.entries().expect("an archive") {
            let entry = entry.expect("an entry");
            let path = String::from_utf8_lossy(&entry.path_bytes()).replace("swarm/", "");
            let mut bytes = Vec::new();
            let mut entry = entry.take(256 << 10);
            entry.read_to_end(&mut bytes).expect("a file");
            if path.ends_with(".wal") {
                bytes.truncate(used(&bytes) + 2048);
            }
            if !bytes.is_empty() && !path.starts_with("worker/") {
                directory.0.insert(path, bytes);
            }
        }
        directory
    }

    fn file(&mut self, name: &str) -> &mut Vec<u8> {
        self.0.entry(name.to_owned()).or_default()
    }

    fn snapshot_name(&self) -> String {
        let name = self.0.keys().find(|name| name.ends_with(".snap"));
        name.expect("a snapshot").clone()
    }

    /// Archives a copy of the directory under each prefix.
    fn tar(&self, prefixes: &[&str]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for prefix in prefixes {
            for (name, bytes) in self.0.iter().rev() {
                let mut header = tar::Header::new_gnu();
                header.set_size(bytes.len() as u64);
                let path = format!("{prefix}{name}");
                // The library would normalize a short path.
                if let Some(field) = header.as_old_mut().name.get_mut(..path.len()) {
                    field.copy_from_slice(path.as_bytes());
                    header.set_cksum();
                    builder.append(&header, bytes.as_slice())
                } else {
                    builder.append_data(&mut header, path, bytes.as_slice())
                }
                .expect("a vector");
            }
        }
        builder.into_inner().expect("a vector")
    }

    fn save(&self, root: &Path) {
        for (name, bytes) in &self.0 {
            let path = root.join(name);
            fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
            fs::write(path, bytes).expect("a file");
        }
    }

    fn read(&self) -> Result<StockState, ReadError> {
        read_archive(self.tar(&["swarm/"]))
    }
}

fn read_archive(bytes: Vec<u8>) -> Result<StockState, ReadError> {
    stock::read_archive(Path::new("backup"), Cursor::new(bytes), None)
}

/// Returns the offset of each record in an intact segment, followed by the end of the last record.
fn offsets(segment: &[u8]) -> Vec<usize> {
    let next = |&offset: &usize| {
        let length = u32::from_le_bytes(*segment.get(offset..)?.first_chunk()?) as usize;
        (length > 0).then_some(offset + 8 + length.next_multiple_of(8))
    };
    std::iter::successors(Some(0), next).collect()
}

fn used(segment: &[u8]) -> usize {
    offsets(segment).pop().expect("at least offset 0")
}

fn is_same(a: &StockState, b: &StockState) -> bool {
    a.store == b.store && a.members == b.members && a.own == b.own && a.log == b.log
}

#[track_caller]
fn assert_rejected(result: Result<StockState, ReadError>, parts: &[&str]) {
    let message = result.err().expect("an error").to_string();
    assert!(parts.iter().all(|part| message.contains(part)), "{message}");
}
