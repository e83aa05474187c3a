//! Copies a large response from one Unix socket to another inside the kernel.
//!
//! Docker Engine writes an image in about 100,000 small chunks per GiB. Waking a reader for each
//! chunk slows the engine down and wakes the client just as often. Instead, a dedicated thread
//! reads in batches, with pauses that are too short for tokio's timers.

use std::{
    io,
    net::Shutdown,
    num::NonZeroU64,
    os::{fd::AsFd, unix::net::UnixStream},
    sync::Arc,
    thread,
    time::Duration,
};

use rustix::{
    event::{PollFd, PollFlags, poll},
    io::{Errno, retry_on_intr},
    pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice},
    thread::set_current_timer_slack,
};
use tokio::sync::oneshot;

use crate::http::socket::unix::enlarge_send_buffer;

/// Maximum amount of data in flight between the sockets.
const PIPE_BYTES: usize = 1 << 20;
/// Target number of bytes to accumulate during a pause. The sender blocks at about 200 KiB.
const BATCH_BYTES: usize = 128 << 10;
const MAX_PAUSE: Duration = Duration::from_micros(200);
/// The amount by which the pause is adjusted between batches.
const PAUSE_STEP: Duration = Duration::from_micros(5);
/// How much the kernel may extend a pause, in nanoseconds. The default would double a pause.
const TIMER_SLACK: Option<NonZeroU64> = NonZeroU64::new(1_000);

/// Forwards data from `from` until its peer closes. Both sockets must be non-blocking, and both are
/// shut down when this future completes or is dropped.
pub(crate) async fn pass(from: UnixStream, to: Arc<UnixStream>) -> io::Result<()> {
    let from = Arc::new(from);
    let _sockets = ShutdownOnDrop([Arc::clone(&from), Arc::clone(&to)]);
    let (done, result) = oneshot::channel();
    // Avoid the runtime's blocking pool, where slow clients would starve disk syncs.
    thread::Builder::new()
        .name("download".to_owned())
        .spawn(move || done.send(pass_batches(&from, &to)))?;
    result.await.map_err(io::Error::other)?
}

/// Shuts down both sockets on drop, which unblocks the copying thread.
struct ShutdownOnDrop([Arc<UnixStream>; 2]);

impl Drop for ShutdownOnDrop {
    fn drop(&mut self) {
        for socket in &self.0 {
            // The peer may have closed the socket already.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}

fn pass_batches(from: &UnixStream, to: &UnixStream) -> io::Result<()> {
    let (outlet, inlet) = pipe_with(PipeFlags::CLOEXEC)?;
    // If these calls fail, the transfer is just slower.
    let _ = fcntl_setpipe_size(&inlet, PIPE_BYTES);
    let _ = set_current_timer_slack(TIMER_SLACK);
    enlarge_send_buffer(to);
    let mut pause = Duration::ZERO;
    loop {
        let batch = move_some(from, &inlet, PollFd::new(from, PollFlags::IN))?;
        if batch == 0 {
            return Ok(());
        }
        let mut left = batch;
        while left > 0 {
            left -= move_some(&outlet, to, PollFd::new(to, PollFlags::OUT))?;
        }
        pause = next_pause(pause, batch);
        thread::sleep(pause);
    }
}

/// Moves as much data as possible, waiting on `socket` until there is some progress.
fn move_some(from: &impl AsFd, to: &impl AsFd, socket: PollFd<'_>) -> io::Result<usize> {
    let mut awaited = [socket];
    loop {
        match splice(from, None, to, None, PIPE_BYTES, SpliceFlags::NONBLOCK) {
            Err(Errno::AGAIN | Errno::INTR) => retry_on_intr(|| poll(&mut awaited, None))?,
            moved => return Ok(moved?),
        };
    }
}

/// Adapts the pause to the sender's rate. A pause that is too long stalls the sender, so it shrinks
/// faster than it grows.
fn next_pause(pause: Duration, batch_bytes: usize) -> Duration {
    if batch_bytes < BATCH_BYTES {
        MAX_PAUSE.min(pause + PAUSE_STEP)
    } else {
        pause.saturating_sub(2 * PAUSE_STEP)
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        time::{sleep, timeout},
    };

    use super::*;

    /// Larger than all buffers along the way combined.
    const LARGE: usize = 8 << 20;

    /// Returns both ends of a connection: the one to splice and its peer.
    fn pair() -> (UnixStream, tokio::net::UnixStream) {
        let (near, far) = tokio::net::UnixStream::pair().unwrap();
        (near.into_std().unwrap(), far)
    }

    #[test]
    fn the_pause_follows_the_rate_of_the_sender() {
        let settled = |bytes_per_micro: usize| {
            (0..100).fold(MAX_PAUSE / 2, |pause, _| {
                next_pause(pause, (pause.as_micros() as usize + 10) * bytes_per_micro)
            })
        };
        assert_eq!(settled(1), MAX_PAUSE);
        assert!((45..=65).contains(&settled(2_000).as_micros()));
        assert_eq!(settled(20_000), Duration::ZERO);
    }

    #[tokio::test]
    async fn a_late_reader_gets_every_byte_in_order() {
        let ((from, mut engine), (to, mut client)) = (pair(), pair());
        let sent: Vec<u8> = (0..LARGE).map(|index| (index / 251) as u8).collect();
        let send = async {
            engine.write_all(&sent).await.unwrap();
            drop(engine);
        };
        let mut received = Vec::new();
        let receive = async {
            sleep(Duration::from_millis(50)).await;
            client.read_to_end(&mut received).await.unwrap();
        };
        let (passed, (), ()) = tokio::join!(pass(from, Arc::new(to)), send, receive);
        passed.unwrap();
        assert!(received == sent);
    }

    #[tokio::test]
    async fn a_cancelled_transfer_leaves_no_thread() {
        // The thread is blocked on an idle engine, or on a client that isn't reading.
        for sent in [Vec::new(), vec![0; LARGE]] {
            let ((from, mut engine), (to, _client)) = (pair(), pair());
            let to = Arc::new(to);
            let held = Arc::downgrade(&to);
            let stuck = async { tokio::join!(pass(from, to), engine.write_all(&sent)) };
            assert!(timeout(Duration::from_millis(100), stuck).await.is_err());
            let released = async {
                while held.strong_count() > 0 {
                    sleep(Duration::from_millis(1)).await;
                }
            };
            timeout(Duration::from_secs(5), released).await.unwrap();
        }
    }
}
