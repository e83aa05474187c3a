//! Records when and how this manager was unlocked in `<data-root>/unlocks`, oldest first.
//!
//! The first line of this text file is `format 1`. Each following line has a Unix timestamp, the
//! unlock method, and the source of the key.

use std::{io, path::Path};

use parking_lot::Mutex;
use time::OffsetDateTime;
use waxseal_api::Unlocked;
use waxseal_raft_store::{Disk, write_atomically};
use waxseal_wire::peer_text;

const FILE: &str = "unlocks";
const FIRST_LINE: &str = "format 1";
/// Maximum number of entries. The oldest are dropped first.
const MAX_ENTRIES: usize = 100;
/// Maximum file size, which is more than a full history needs.
const MAX_BYTES: u64 = 256 * 1024;

#[derive(Default)]
pub(crate) struct UnlockHistory(Mutex<Vec<Unlocked>>);

impl UnlockHistory {
    /// Reads the history file. Starts a new history on failure, since nothing depends on it.
    pub(crate) fn read(root: &Path) -> UnlockHistory {
        let path = root.join(FILE);
        let read = || {
            let is_small = std::fs::metadata(&path)?.len() <= MAX_BYTES;
            let text = is_small.then(|| std::fs::read_to_string(&path));
            let entries = text.transpose()?.as_deref().and_then(decode);
            entries.ok_or_else(|| io::Error::from(io::ErrorKind::InvalidData))
        };
        let entries = read().unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "failed to read the unlock history; starting a new one");
            }
            Vec::new()
        });
        UnlockHistory(Mutex::new(entries))
    }

    /// Adds an entry.
    ///
    /// # Errors
    /// Fails if the file can't be written. The entry is still kept in memory.
    pub(crate) fn add(&self, disk: &dyn Disk, root: &Path, entry: Unlocked) -> io::Result<()> {
        let mut entries = self.0.lock();
        entries.push(entry);
        let surplus = entries.len().saturating_sub(MAX_ENTRIES);
        entries.drain(..surplus);
        write_atomically(disk, &root.join(FILE), encode(&entries).as_bytes())
    }

    pub(crate) fn entries(&self) -> Vec<Unlocked> {
        self.0.lock().clone()
    }
}

pub(crate) fn encode(entries: &[Unlocked]) -> String {
    let mut text = format!("{FIRST_LINE}\n");
    for entry in entries {
        let method = entry.method.replace(' ', "-");
        let line = format!(
            "{} {method} {}\n",
            entry.at.unix_timestamp(),
            peer_text(&entry.from)
        );
        text.push_str(&line);
    }
    text
}

pub(crate) fn decode(text: &str) -> Option<Vec<Unlocked>> {
    let (first, lines) = text.split_once('\n')?;
    let entry = |line: &str| {
        let mut parts = line.splitn(3, ' ');
        let seconds = parts.next()?.parse().ok()?;
        Some(Unlocked {
            at: OffsetDateTime::from_unix_timestamp(seconds).ok()?,
            method: parts.next()?.replace('-', " "),
            from: parts.next()?.to_owned(),
        })
    };
    let entries = lines.lines().map(entry).collect::<Option<Vec<_>>>()?;
    (first == FIRST_LINE).then_some(entries)
}

#[cfg(test)]
mod tests {
    use waxseal_raft_store::OsDisk;

    use super::*;

    fn entry(seconds: i64) -> Unlocked {
        Unlocked {
            at: OffsetDateTime::from_unix_timestamp(seconds).unwrap(),
            method: "key file".to_owned(),
            from: "/etc/unlock key\n".to_owned(),
        }
    }

    #[test]
    fn the_latest_entries_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let history = UnlockHistory::read(dir.path());
        assert!(history.entries().is_empty());
        for seconds in 0..150 {
            history.add(&OsDisk, dir.path(), entry(seconds)).unwrap();
        }
        let again = UnlockHistory::read(dir.path()).entries();
        assert_eq!(again.len(), MAX_ENTRIES);
        assert_eq!(again[0].at.unix_timestamp(), 50);
        let last = again.last().unwrap();
        assert_eq!(
            (last.method.as_str(), last.from.as_str()),
            ("key file", "/etc/unlock key\\n")
        );
    }

    #[test]
    fn a_damaged_file_is_replaced() {
        for text in ["", "format 2\n", "format 1\nx y z\n", "format 1\n1\n"] {
            let dir = tempfile::tempdir().unwrap();
            std::fs::write(dir.path().join(FILE), text).unwrap();
            let history = UnlockHistory::read(dir.path());
            assert!(history.entries().is_empty(), "{text}");
            history.add(&OsDisk, dir.path(), entry(1)).unwrap();
            assert_eq!(UnlockHistory::read(dir.path()).entries().len(), 1);
        }
    }
}
