//! The daemon's log reader.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use time::OffsetDateTime;
use tokio::sync::mpsc;

use super::{CURRENT, LogOptions, LogRecord, LogStream, MAGIC, OLDER, check_magic, decode};

/// Maximum number of records buffered for a slow receiver.
const CHANNEL_RECORDS: usize = 256;

/// Size of a read from disk, in bytes.
const CHUNK_BYTES: usize = 64 << 10;

/// Interval between reads of a followed log.
const POLL_INTERVAL: Duration = Duration::from_millis(150);

/// Reads the log in `dir` into a channel. An error item means that records were missed. When
/// following, continues until `ended` returns true and everything has been read. Must be called
/// within a Tokio runtime.
///
/// # Errors
/// Returns `NotFound` if there is no log.
pub(crate) fn follow(
    dir: &Path,
    options: LogOptions,
    ended: impl Fn() -> bool + Send + 'static,
) -> io::Result<mpsc::Receiver<io::Result<LogRecord>>> {
    let reader = LogReader::open(dir)?;
    let (sender, receiver) = mpsc::channel(CHANNEL_RECORDS);
    tokio::spawn(async move {
        if let Err(error) = send_records(reader, options, ended, &sender).await {
            tracing::warn!(%error, "failed to read a task's log to the end");
            // The receiver may have been dropped.
            let _ = sender.send(Err(error)).await;
        }
    });
    Ok(receiver)
}

async fn send_records(
    mut reader: LogReader,
    options: LogOptions,
    ended: impl Fn() -> bool,
    sender: &mpsc::Sender<io::Result<LogRecord>>,
) -> io::Result<()> {
    let mut tail = options.tail.map(Tail::with_count);
    let mut lost = LossCount::default();
    loop {
        // Check for exit before reading, so that the final read sees all of the task's output.
        let last = !options.follow || ended();
        loop {
            let (back, batch) = blocking(reader, LogReader::batch).await?;
            reader = back;
            let batch = batch?;
            if std::mem::take(&mut reader.file.follows_gap) {
                let gap = io::Error::other("the log was rotated faster than it was read");
                if sender.send(Err(gap)).await.is_err() {
                    return Ok(());
                }
            }
            if batch.is_empty() {
                break;
            }
            for record in batch {
                let Some(record) = lost.filter(record, &options) else {
                    continue;
                };
                match &mut tail {
                    Some(tail) => tail.push(record),
                    None if sender.send(Ok(record)).await.is_err() => return Ok(()),
                    None => {}
                }
            }
        }
        for record in tail.take().into_iter().flat_map(|tail| tail.kept) {
            if sender.send(Ok(record)).await.is_err() {
                return Ok(());
            }
        }
        if last {
            if let Some(record) = lost.rest() {
                // The receiver may have been dropped.
                let _ = sender.send(Ok(record)).await;
            }
            return Ok(());
        }
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            () = sender.closed() => return Ok(()),
        }
    }
}

/// Keeps the last lines of a log.
struct Tail {
    count: usize,
    lines: usize,
    kept: VecDeque<LogRecord>,
}

impl Tail {
    fn with_count(count: usize) -> Self {
        Self {
            count,
            lines: 0,
            kept: VecDeque::new(),
        }
    }

    fn push(&mut self, record: LogRecord) {
        self.lines += usize::from(!record.data.is_empty());
        self.kept.push_back(record);
        while self.lines > self.count || self.count == 0 {
            let Some(first) = self.kept.pop_front() else {
                return;
            };
            self.lines -= usize::from(!first.data.is_empty());
        }
    }
}

/// Carries the `lost` counts of filtered-out records over to the next matching record.
#[derive(Default)]
struct LossCount {
    count: u32,
    since: Option<OffsetDateTime>,
}

impl LossCount {
    /// Returns the record if it matches the options.
    fn filter(&mut self, mut record: LogRecord, options: &LogOptions) -> Option<LogRecord> {
        let is_early = options.since.is_some_and(|since| record.time < since);
        if options.matches(&record) {
            record.lost = record.lost.saturating_add(std::mem::take(&mut self.count));
            return Some(record);
        }
        if record.lost > 0 && !is_early {
            self.count = self.count.saturating_add(record.lost);
            self.since = Some(record.time);
        }
        None
    }

    /// Returns a record without data that reports any remaining lost records.
    fn rest(self) -> Option<LogRecord> {
        let time = self.since.filter(|_| self.count > 0)?;
        Some(LogRecord {
            time,
            stream: LogStream::Stderr,
            data: Vec::new(),
            lost: self.count,
        })
    }
}

async fn blocking<T: Send + 'static>(
    mut reader: LogReader,
    work: impl FnOnce(&mut LogReader) -> T + Send + 'static,
) -> io::Result<(LogReader, T)> {
    let task = tokio::task::spawn_blocking(move || {
        let result = work(&mut reader);
        (reader, result)
    });
    task.await.map_err(io::Error::other)
}

/// Reads the files of a log in order, across rotations.
#[derive(Debug)]
struct LogReader {
    dir: PathBuf,
    file: Source,
    /// The file to read after `file`.
    next: Option<Source>,
}

#[derive(Debug)]
struct Source {
    file: File,
    inode: u64,
    started: bool,
    /// True if files before this one may have been deleted before they were read.
    follows_gap: bool,
    bytes: Vec<u8>,
}

impl Source {
    fn open(path: &Path) -> io::Result<Option<Self>> {
        match File::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
            Ok(file) => {
                let inode = file.metadata()?.ino();
                Ok(Some(Self {
                    file,
                    inode,
                    started: false,
                    follows_gap: false,
                    bytes: Vec::new(),
                }))
            }
        }
    }

    /// Reads the next records. Returns an empty batch at the end of the file.
    fn batch(&mut self) -> io::Result<Vec<LogRecord>> {
        let mut records = Vec::new();
        while records.is_empty() {
            let mut chunk = vec![0; CHUNK_BYTES];
            let got = self.file.read(&mut chunk)?;
            if got == 0 {
                break;
            }
            self.bytes.extend_from_slice(&chunk[..got]);
            self.parse(&mut records)?;
        }
        Ok(records)
    }

    fn parse(&mut self, records: &mut Vec<LogRecord>) -> io::Result<()> {
        let mut at = 0;
        if !self.started {
            let Some(magic) = self.bytes.first_chunk() else {
                return Ok(());
            };
            check_magic(magic).map_err(|what| invalid(&what))?;
            (self.started, at) = (true, MAGIC.len());
        }
        while let Some((record, length)) =
            decode(&self.bytes[at..]).map_err(|_| invalid("has an invalid record"))?
        {
            records.push(record);
            at += length;
        }
        self.bytes.drain(..at);
        Ok(())
    }
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("the log {what}"))
}

impl LogReader {
    fn open(dir: &Path) -> io::Result<Self> {
        // Open the newer file first. If it is rotated next, it is found again as the older file.
        let current = Source::open(&dir.join(CURRENT))?;
        let older = Source::open(&dir.join(OLDER))?;
        let (file, next) = match (older, current) {
            (Some(older), Some(current)) if older.inode == current.inode => (older, None),
            (Some(older), current) => (older, current),
            (None, Some(current)) => (current, None),
            (None, None) => return Err(ErrorKind::NotFound.into()),
        };
        Ok(Self {
            dir: dir.to_owned(),
            file,
            next,
        })
    }

    /// Reads the next records. Returns an empty batch once everything has been read.
    fn batch(&mut self) -> io::Result<Vec<LogRecord>> {
        loop {
            let following = match self.next.take() {
                Some(next) => Some(next),
                None => self.rotated()?,
            };
            // We looked for the next file first, so if it exists, the current file is complete.
            let records = self.file.batch()?;
            if !records.is_empty() {
                self.next = following;
                return Ok(records);
            }
            match following {
                Some(following) => self.file = following,
                None => return Ok(records),
            }
        }
    }

    /// Opens the next file if the current one was rotated.
    fn rotated(&self) -> io::Result<Option<Source>> {
        let inode = |name| {
            std::fs::metadata(self.dir.join(name))
                .map(|meta| meta.ino())
                .ok()
        };
        let current = inode(CURRENT);
        if current.is_none() || current == Some(self.file.inode) {
            return Ok(None);
        }
        let older = inode(OLDER);
        let missed = older.is_some() && older != Some(self.file.inode);
        let next = Source::open(&self.dir.join(if missed { OLDER } else { CURRENT }))?;
        // Files aren't numbered, so there is no way to tell how many rotations were missed.
        Ok(next.map(|next| Source {
            follows_gap: missed,
            ..next
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logs::{LogWriter, MAX_FILE_BYTES, MAX_LINE_BYTES};

    fn at(seconds: i64) -> OffsetDateTime {
        OffsetDateTime::from_unix_timestamp(seconds).unwrap()
    }

    fn drain(reader: &mut LogReader) -> Vec<LogRecord> {
        let mut records = Vec::new();
        loop {
            let batch = reader.batch().unwrap();
            if batch.is_empty() {
                return records;
            }
            records.extend(batch);
        }
    }

    #[test]
    fn no_log_and_another_file_are_errors() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(
            LogReader::open(dir.path()).unwrap_err().kind(),
            ErrorKind::NotFound
        );
        std::fs::write(dir.path().join(CURRENT), "something else").unwrap();
        let refused = LogReader::open(dir.path()).unwrap().batch().unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::InvalidData);
    }

    #[test]
    fn new_records_are_read_across_rotations() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = LogWriter::create(dir.path()).unwrap();
        let mut reader = LogReader::open(dir.path()).unwrap();
        assert!(drain(&mut reader).is_empty());
        let line = vec![b'x'; MAX_LINE_BYTES];
        let full = MAX_FILE_BYTES / MAX_LINE_BYTES as u64;
        let mut read = 0;
        for second in 0..(full * 3) as i64 {
            writer.add(LogStream::Stdout, at(second), &line);
            writer.flush();
            if second % 50 == 0 {
                for record in drain(&mut reader) {
                    assert_eq!(record.time, at(read));
                    read += 1;
                }
                assert_eq!(read, second + 1);
            }
        }
        for name in [CURRENT, OLDER] {
            let size = std::fs::metadata(dir.path().join(name)).unwrap().len();
            assert!(size <= MAX_FILE_BYTES, "{size}");
        }
    }

    #[tokio::test]
    async fn files_that_were_deleted_before_they_were_read_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = LogWriter::create(dir.path()).unwrap();
        // The reader has opened the first file, but doesn't run until this task yields.
        let mut receiver = follow(dir.path(), LogOptions::default(), || true).unwrap();
        let line = vec![b'x'; MAX_LINE_BYTES];
        for second in 0..(3 * MAX_FILE_BYTES / MAX_LINE_BYTES as u64) as i64 {
            writer.add(LogStream::Stdout, at(second), &line);
            writer.flush();
        }
        let mut next = 0;
        while let Ok(record) = receiver.recv().await.unwrap() {
            assert_eq!(record.time, at(next));
            next += 1;
        }
        assert!(receiver.recv().await.unwrap().unwrap().time > at(next));
    }

    #[tokio::test]
    async fn tail_since_and_streams_select_records() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = LogWriter::create(dir.path()).unwrap();
        for second in 0..10 {
            let stream = if second % 2 == 0 {
                LogStream::Stdout
            } else {
                LogStream::Stderr
            };
            writer.add(stream, at(second), format!("{second}\n").as_bytes());
        }
        writer.flush();
        let read = async |options| {
            let mut receiver = follow(dir.path(), options, || true).unwrap();
            let mut seconds = Vec::new();
            while let Some(record) = receiver.recv().await {
                seconds.push(record.unwrap().time.unix_timestamp());
            }
            seconds
        };
        let streams = crate::logs::Streams {
            stdout: true,
            stderr: false,
        };
        assert_eq!(
            read(LogOptions::default()).await,
            (0..10).collect::<Vec<_>>()
        );
        let tail = LogOptions {
            tail: Some(2),
            follow: true,
            ..Default::default()
        };
        assert_eq!(read(tail).await, [8, 9]);
        let since = LogOptions {
            since: Some(at(5)),
            streams,
            ..Default::default()
        };
        assert_eq!(read(since).await, [6, 8]);
        let none = LogOptions {
            tail: Some(0),
            ..Default::default()
        };
        assert_eq!(read(none).await, [0; 0]);
    }

    #[tokio::test]
    async fn lost_records_are_reported_with_any_filter() {
        let dir = tempfile::tempdir().unwrap();
        let record = |second, stream, data: &str, lost| LogRecord {
            time: at(second),
            stream,
            data: data.as_bytes().to_vec(),
            lost,
        };
        let mut bytes = MAGIC.to_vec();
        for record in [
            record(1, LogStream::Stdout, "a\n", 0),
            record(2, LogStream::Stderr, "b\n", 3),
            record(3, LogStream::Stdout, "c\n", 4),
            record(4, LogStream::Stderr, "", 5),
        ] {
            crate::logs::encode(&record, &mut bytes);
        }
        std::fs::write(dir.path().join(CURRENT), bytes).unwrap();
        let read = async |options| {
            let mut receiver = follow(dir.path(), options, || true).unwrap();
            let mut read = Vec::new();
            while let Some(record) = receiver.recv().await {
                let record = record.unwrap();
                read.push((String::from_utf8(record.data).unwrap(), record.lost));
            }
            read
        };
        let lines = |lines: &[(&str, u32)]| {
            let lines = lines.iter().map(|(data, lost)| ((*data).to_owned(), *lost));
            lines.collect::<Vec<_>>()
        };
        let stdout = LogOptions {
            streams: crate::logs::Streams {
                stdout: true,
                stderr: false,
            },
            ..Default::default()
        };
        assert_eq!(
            read(stdout).await,
            lines(&[("a\n", 0), ("c\n", 7), ("", 5)])
        );
        let tail = LogOptions {
            tail: Some(1),
            ..Default::default()
        };
        assert_eq!(read(tail).await, lines(&[("c\n", 4), ("", 5)]));
        let late = LogOptions {
            since: Some(at(3)),
            ..Default::default()
        };
        assert_eq!(read(late).await, lines(&[("c\n", 4), ("", 5)]));
    }
}
