//! The shim's log writer, which turns lines from pipes into records on disk.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use time::OffsetDateTime;

use super::{
    CURRENT, HEADER_BYTES, LogRecord, LogStream, MAGIC, MAX_FILE_BYTES, MAX_LINE_BYTES, OLDER,
    encode,
};
use crate::records::create_private;

/// Size of the in-memory buffer, in bytes.
const BUFFER_BYTES: usize = 256 << 10;

/// Writes a task's log. If the disk is full, records are dropped and counted, and the task is never
/// blocked.
#[derive(Debug)]
pub(crate) struct LogWriter {
    dir: PathBuf,
    file: Option<File>,
    written: u64,
    pending: Vec<u8>,
    /// Number of records to count as lost if `pending` can't be written. Includes earlier losses
    /// that `pending` would have reported.
    pending_records: u32,
    /// Number of lost records that haven't been reported yet.
    lost: u32,
}

impl LogWriter {
    pub(crate) fn create(dir: &Path) -> io::Result<Self> {
        let mut writer = Self {
            dir: dir.to_owned(),
            file: None,
            written: 0,
            pending: Vec::new(),
            pending_records: 0,
            lost: 0,
        };
        writer.open()?;
        Ok(writer)
    }

    /// Adds a record, which is written by the next [`flush`](Self::flush).
    pub(crate) fn add(&mut self, stream: LogStream, time: OffsetDateTime, data: &[u8]) {
        for data in data.chunks(MAX_LINE_BYTES) {
            if self.pending.len() + HEADER_BYTES + data.len() > BUFFER_BYTES {
                self.flush();
            }
            self.push(stream, time, data);
            self.pending_records = self.pending_records.saturating_add(1);
        }
    }

    fn push(&mut self, stream: LogStream, time: OffsetDateTime, data: &[u8]) {
        let lost = std::mem::take(&mut self.lost);
        self.pending_records = self.pending_records.saturating_add(lost);
        let data = data.to_vec();
        let record = LogRecord {
            time,
            stream,
            data,
            lost,
        };
        encode(&record, &mut self.pending);
    }

    pub(crate) fn has_unreported_loss(&self) -> bool {
        self.lost > 0
    }

    /// Reports lost records with an empty record, since the task may not print again for a while.
    pub(crate) fn report_lost(&mut self, time: OffsetDateTime) {
        if self.has_unreported_loss() {
            self.push(LogStream::Stderr, time, &[]);
            self.flush();
        }
    }

    /// Writes the buffered records. Records that can't be written are dropped and counted.
    pub(crate) fn flush(&mut self) {
        if self.pending.is_empty() {
            return;
        }
        let size = self.pending.len() as u64;
        if self.written + size > MAX_FILE_BYTES && self.rotate().is_err() {
            // If rotation fails, the old file must not grow any further.
            self.file = None;
        }
        // If the log was deleted, create a new one for the following lines.
        if self.file.as_ref().is_none_or(is_deleted) {
            self.file = None;
            let _ = create_private(&self.dir).and_then(|()| self.open());
        }
        let result = match &mut self.file {
            Some(file) => write_or_truncate(file, self.written, &self.pending),
            None => Err(io::ErrorKind::NotFound.into()),
        };
        match result {
            Ok(()) => self.written += size,
            Err(_) => self.lost = self.lost.saturating_add(self.pending_records),
        }
        self.pending.clear();
        self.pending_records = 0;
    }

    fn rotate(&mut self) -> io::Result<()> {
        fs::rename(self.dir.join(CURRENT), self.dir.join(OLDER))?;
        self.file = None;
        self.open()
    }

    fn open(&mut self) -> io::Result<()> {
        let path = self.dir.join(CURRENT);
        let mut file = OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(path)?;
        let mut written = file.metadata()?.len();
        let begin = MAGIC.len() as u64;
        if written < begin {
            // The file is new, or a full disk truncated its header.
            file.set_len(0)?;
            file.write_all(&MAGIC)?;
            written = begin;
        }
        (self.file, self.written) = (Some(file), written);
        Ok(())
    }
}

fn is_deleted(file: &File) -> bool {
    file.metadata().is_ok_and(|meta| meta.nlink() == 0)
}

/// Writes all bytes, or truncates the file to its previous length on error.
fn write_or_truncate(file: &mut File, before: u64, bytes: &[u8]) -> io::Result<()> {
    file.write_all(bytes).inspect_err(|_| {
        let _ = file.set_len(before);
    })
}

/// Splits a stream of bytes into lines.
#[derive(Debug, Default)]
pub(crate) struct LineBuffer {
    partial: Vec<u8>,
}

impl LineBuffer {
    /// Adds bytes and calls `line` for each completed line, including its newline. A line longer
    /// than 16 KiB is passed in parts.
    pub(crate) fn push(&mut self, mut bytes: &[u8], mut line: impl FnMut(&[u8])) {
        while !bytes.is_empty() {
            let room = MAX_LINE_BYTES - self.partial.len();
            let end = bytes
                .iter()
                .take(room)
                .position(|byte| *byte == b'\n')
                .map(|at| at + 1);
            let complete = end.is_some() || bytes.len() >= room;
            let (piece, rest) = bytes.split_at(end.unwrap_or(room.min(bytes.len())));
            bytes = rest;
            if complete && self.partial.is_empty() {
                line(piece);
                continue;
            }
            self.partial.extend_from_slice(piece);
            if complete {
                line(&self.partial);
                self.partial.clear();
            }
        }
    }

    /// Flushes any partial line at the end of the stream.
    pub(crate) fn finish(&mut self, mut line: impl FnMut(&[u8])) {
        if !self.partial.is_empty() {
            line(&self.partial);
            self.partial.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logs::decode;

    fn lines(pieces: &[&[u8]]) -> Vec<Vec<u8>> {
        let mut lines = Vec::new();
        let mut buffer = LineBuffer::default();
        for piece in pieces {
            buffer.push(piece, |line| lines.push(line.to_vec()));
        }
        buffer.finish(|line| lines.push(line.to_vec()));
        lines
    }

    #[test]
    fn lines_are_joined() {
        assert_eq!(
            lines(&[b"a\nb", b"c\n\nd"]),
            [&b"a\n"[..], b"bc\n", b"\n", b"d"]
        );
        assert_eq!(lines(&[b"", b"\n"]), [b"\n"]);
        assert!(lines(&[]).is_empty());
    }

    #[test]
    fn long_lines_are_split() {
        let long = vec![b'x'; MAX_LINE_BYTES * 2 + 5];
        for step in [1000, MAX_LINE_BYTES, long.len()] {
            let pieces: Vec<_> = long.chunks(step).collect();
            let sizes: Vec<_> = lines(&pieces).iter().map(Vec::len).collect();
            assert_eq!(sizes, [MAX_LINE_BYTES, MAX_LINE_BYTES, 5]);
        }
    }

    /// Returns the number of lines in a log, and the number that the log reports as lost.
    fn kept_and_lost(dir: &Path) -> (u32, u32) {
        let bytes = fs::read(dir.join(CURRENT)).unwrap();
        let (mut at, mut kept, mut lost) = (MAGIC.len(), 0, 0);
        while let Some((record, length)) = decode(&bytes[at..]).unwrap() {
            at += length;
            kept += u32::from(!record.data.is_empty());
            lost += record.lost;
        }
        assert_eq!(at, bytes.len());
        (kept, lost)
    }

    #[test]
    fn every_lost_record_is_counted_once() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = LogWriter::create(dir.path()).unwrap();
        let now = OffsetDateTime::UNIX_EPOCH;
        let mut lines = 0;
        let mut print = |writer: &mut LogWriter, count| {
            for _ in 0..count {
                writer.add(LogStream::Stdout, now, b"line\n");
            }
            writer.flush();
            lines += count;
        };
        print(&mut writer, 3);
        for _ in 0..3 {
            // Simulate a full file system, where every write fails.
            writer.file = Some(File::options().write(true).open("/dev/full").unwrap());
            print(&mut writer, 5);
            writer.report_lost(now);
            assert!(writer.has_unreported_loss());
        }
        writer.file = None;
        writer.report_lost(now);
        assert!(!writer.has_unreported_loss());
        print(&mut writer, 2);
        assert_eq!(kept_and_lost(dir.path()), (5, 15));
        assert_eq!(lines, 20);
    }

    #[test]
    fn a_deleted_log_is_created_again() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("tasks/t1");
        create_private(&log).unwrap();
        let mut writer = LogWriter::create(&log).unwrap();
        fs::remove_dir_all(dir.path().join("tasks")).unwrap();
        writer.add(LogStream::Stdout, OffsetDateTime::UNIX_EPOCH, b"line\n");
        writer.flush();
        assert_eq!(kept_and_lost(&log), (1, 0));
    }
}
