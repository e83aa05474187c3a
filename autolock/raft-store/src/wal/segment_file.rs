//! Log segment files.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use waxseal_autolock::raft::segment::{SegmentCipher, SegmentId};

use crate::disk::NamedFile;
use crate::{Disk, DiskFile};

const PREFIX: &str = "log-";
const SUFFIX: &str = ".seg";

/// A segment's file and the cipher for its records.
pub(crate) struct Segment {
    pub(crate) sequence: u64,
    pub(crate) path: PathBuf,
    pub(crate) cipher: SegmentCipher,
    /// Set once the header is on disk.
    file: OnceLock<Arc<dyn DiskFile>>,
    named: OnceLock<NamedFile>,
}

impl Segment {
    /// Creates a segment with no file attached yet.
    pub(crate) fn new(dir: &Path, sequence: u64, cipher: SegmentCipher) -> Self {
        let path = dir.join(segment_name(sequence));
        Self {
            sequence,
            path,
            cipher,
            file: OnceLock::new(),
            named: OnceLock::new(),
        }
    }

    pub(crate) fn id(&self) -> &SegmentId {
        self.cipher.segment_id()
    }

    pub(crate) fn file(&self) -> Option<&Arc<dyn DiskFile>> {
        self.file.get()
    }

    /// Attaches the file. Call it only once.
    pub(crate) fn attach(&self, file: Arc<dyn DiskFile>) {
        // There is only one writer, so a second file would be a bug. Keep the first.
        let _ = self.file.set(file);
    }

    /// Records the file's identity for [`Self::is_in_place`].
    pub(crate) fn identify(&self, disk: &dyn Disk) {
        let _ = self.named.set(NamedFile::at(disk, &self.path));
    }

    pub(crate) fn is_in_place(&self, disk: &dyn Disk) -> bool {
        self.named.get().is_none_or(|named| named.is_in_place(disk))
    }
}

impl fmt::Debug for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Segment({})", self.sequence)
    }
}

pub(crate) fn segment_name(sequence: u64) -> String {
    format!("{PREFIX}{sequence:016x}{SUFFIX}")
}

/// Parses the sequence number from a segment file name. Returns `None` for other files.
pub(crate) fn parse_segment_name(name: &str) -> Option<u64> {
    let hex = name.strip_circumfix(PREFIX, SUFFIX)?;
    let sequence = u64::from_str_radix(hex, 16).ok()?;
    (segment_name(sequence) == name).then_some(sequence)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exact_segment_names_are_parsed() {
        assert_eq!(segment_name(0x1f), "log-000000000000001f.seg");
        assert_eq!(parse_segment_name("log-000000000000001f.seg"), Some(0x1f));
        for other in [
            "log-1f.seg",
            "log-000000000000001F.seg",
            "vote",
            "log-+00000000000001f.seg",
        ] {
            assert_eq!(parse_segment_name(other), None, "{other}");
        }
    }
}
