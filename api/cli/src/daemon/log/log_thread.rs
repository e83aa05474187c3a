//! Writes log lines to standard error.
//!
//! A write can fail or block because of a full disk, a closed pipe, or a closed or stopped
//! terminal. That must not stop or delay the code that logs, so a dedicated thread writes the lines
//! and counts any that are lost.

use std::{
    collections::VecDeque,
    io::{self, Write},
    sync::Arc,
    time::Duration,
};

use parking_lot::{Condvar, Mutex};
use tracing_subscriber::fmt::MakeWriter;

/// Maximum total size of the queued lines.
const MAX_WAITING_BYTES: usize = 4 << 20;

/// How long to wait for space in the queue. After that, lines are dropped without waiting.
const QUEUE_TIMEOUT: Duration = Duration::from_millis(100);

/// How long to wait for the remaining lines when the process exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The writer thread. Dropping it waits for the queued lines to be written.
#[derive(Debug)]
pub(crate) struct LogThread(LogQueue);

/// The sending end of the queue.
#[derive(Clone, Debug)]
pub(crate) struct LogQueue(Arc<QueueState>);

impl LogQueue {
    /// Closes the log and waits briefly for the queued lines to be written.
    pub(crate) fn finish(&self) {
        let mut queue = self.0.queue.lock();
        queue.is_closed = true;
        self.0.arrived.notify_one();
        let drained = &self.0.drained;
        drained.wait_while_for(&mut queue, |queue| !queue.is_done, FLUSH_TIMEOUT);
    }
}

#[derive(Debug, Default)]
struct QueueState {
    queue: Mutex<Queue>,
    /// Notified when lines are queued or the queue is closed.
    arrived: Condvar,
    /// Notified when lines leave the queue.
    drained: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    /// Set when a wait for space times out. Lines are then dropped until the queue is half empty.
    is_stuck: bool,
    /// Number of lines dropped because the queue was full.
    dropped: u64,
    is_closed: bool,
    /// True once the queue is closed and the thread has written every line.
    is_done: bool,
}

impl Queue {
    fn is_full(&self) -> bool {
        self.bytes >= MAX_WAITING_BYTES
    }
}

impl QueueState {
    fn put(&self, line: &[u8]) {
        let mut queue = self.queue.lock();
        if queue.is_full() && !queue.is_stuck {
            self.drained
                .wait_while_for(&mut queue, |queue| queue.is_full(), QUEUE_TIMEOUT);
            queue.is_stuck = queue.is_full();
        }
        if queue.is_full() || queue.is_stuck {
            queue.dropped += 1;
            return;
        }
        queue.bytes += line.len();
        queue.lines.push_back(line.to_vec());
        drop(queue);
        self.arrived.notify_one();
    }

    /// Waits for the next line. Returns `None` once the queue is closed and empty.
    fn next(&self) -> Option<Vec<u8>> {
        let mut queue = self.queue.lock();
        self.arrived.wait_while(&mut queue, |queue| {
            queue.lines.is_empty() && !queue.is_closed
        });
        let line = queue.lines.pop_front()?;
        queue.bytes -= line.len();
        queue.is_stuck &= queue.bytes > MAX_WAITING_BYTES / 2;
        drop(queue);
        self.drained.notify_all();
        Some(line)
    }

    /// Writes lines until the queue is closed. Calls `tell` with the number of lost lines once
    /// writes succeed again.
    fn write_to(&self, mut output: impl Write, tell: impl Fn(u64, Option<&io::Error>)) {
        let mut failed = 0;
        let mut failure = None;
        let mut is_cut = false;
        while let Some(line) = self.next() {
            match write_line(&mut output, &line, &mut is_cut) {
                Ok(()) => {
                    let dropped = std::mem::take(&mut self.queue.lock().dropped);
                    if failed + dropped > 0 {
                        tell(failed + dropped, failure.as_ref());
                        (failed, failure) = (0, None);
                    }
                }
                Err(error) => (failed, failure) = (failed + 1, Some(error)),
            }
        }
        self.queue.lock().is_done = true;
        self.drained.notify_all();
    }
}

/// Writes a line, preceded by a newline if the previous line was truncated.
fn write_line(output: &mut impl Write, line: &[u8], is_cut: &mut bool) -> io::Result<()> {
    if *is_cut {
        output.write_all(b"\n")?;
        *is_cut = false;
    }
    let mut rest = line;
    while !rest.is_empty() {
        match output.write(rest) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => rest = &rest[written.min(rest.len())..],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => {
                *is_cut = rest.len() < line.len();
                return Err(error);
            }
        }
    }
    Ok(())
}

impl LogThread {
    pub(super) fn start() -> io::Result<LogThread> {
        let shared = Arc::new(QueueState::default());
        let queue = LogQueue(Arc::clone(&shared));
        let writer = std::thread::Builder::new().name("log".to_owned());
        // The thread is never joined because it may be stuck in a write.
        writer.spawn(move || shared.write_to(io::stderr(), report_lost))?;
        Ok(LogThread(queue))
    }

    pub(crate) fn queue(&self) -> LogQueue {
        self.0.clone()
    }
}

fn report_lost(lines: u64, error: Option<&io::Error>) {
    match error {
        Some(error) => {
            tracing::warn!(lines, %error, "some log lines were lost because they could not be written")
        }
        None => tracing::warn!(
            lines,
            "some log lines were lost because writes to standard error were blocked"
        ),
    }
}

impl Drop for LogThread {
    fn drop(&mut self) {
        self.0.finish();
    }
}

impl Write for &LogQueue {
    /// Always accepts all bytes. The subscriber writes one complete line per call.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.put(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for LogQueue {
    type Writer = &'a LogQueue;

    fn make_writer(&'a self) -> &'a LogQueue {
        self
    }
}

#[cfg(test)]
mod tests {
    use std::{
        cell::{Cell, RefCell},
        time::Instant,
    };

    use super::*;

    /// A disk with a limited number of free bytes. Space frees up after `refusals` failed writes.
    struct Disk {
        written: RefCell<Vec<u8>>,
        room: Cell<usize>,
        refusals: Cell<usize>,
    }

    impl Write for &Disk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if self.room.get() == 0 {
                self.refusals.set(self.refusals.get() - 1);
                if self.refusals.get() == 0 {
                    self.room.set(usize::MAX);
                }
                return Err(io::ErrorKind::StorageFull.into());
            }
            let taken = bytes.len().min(self.room.get());
            self.room.set(self.room.get() - taken);
            self.written.borrow_mut().extend_from_slice(&bytes[..taken]);
            Ok(taken)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn closed(lines: &[&str]) -> QueueState {
        let shared = QueueState::default();
        for line in lines {
            shared.put(line.as_bytes());
        }
        shared.queue.lock().is_closed = true;
        shared
    }

    #[test]
    fn lines_lost_on_a_full_disk_are_counted() {
        let shared = closed(&["one\n", "two\n", "three\n", "four\n", "five\n"]);
        let disk = Disk {
            written: RefCell::default(),
            room: Cell::new(6),
            refusals: Cell::new(2),
        };
        let told = RefCell::new(Vec::new());
        shared.write_to(&disk, |lines, error| {
            let kind = error.map(io::Error::kind);
            told.borrow_mut().push((lines, kind));
        });
        // The second line is truncated, and the third is lost along with the rest of the second.
        let written = String::from_utf8(disk.written.into_inner()).unwrap();
        assert_eq!(written, "one\ntw\nfour\nfive\n");
        let expected = [(2, Some(io::ErrorKind::StorageFull))];
        assert_eq!(told.into_inner(), expected);
    }

    #[test]
    fn a_stopped_reader_does_not_block_logging() {
        let shared = QueueState::default();
        let line = vec![b'x'; 64 << 10];
        let begun = Instant::now();
        for _ in 0..1_000 {
            shared.put(&line);
        }
        assert!(
            begun.elapsed() < QUEUE_TIMEOUT * 10,
            "{:?}",
            begun.elapsed()
        );
        let queue = shared.queue.lock();
        let kept = queue.lines.len() as u64;
        assert_eq!(kept + queue.dropped, 1_000);
        assert!(queue.bytes <= MAX_WAITING_BYTES + line.len());
    }
}
