//! Copies a large response or stream from one Unix socket to another inside the kernel.
//!
//! Docker Engine writes an image in about 100,000 small chunks per GiB. Waking a reader for each
//! chunk slows the engine down and wakes the client just as often. Instead, a dedicated thread
//! reads in batches, with pauses that are too short for tokio's timers.

use std::{
    io,
    net::Shutdown,
    num::NonZeroU64,
    os::{
        fd::{AsFd, OwnedFd},
        unix::net::UnixStream,
    },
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

/// Maximum amount of data in flight between the sockets. The pipe counts toward the kernel's
/// per-user limit on pipe memory. Processes that run as root in containers share that limit.
const PIPE_BYTES: usize = 256 << 10;
/// Target number of bytes to accumulate during a pause. The sender blocks at about 200 KiB.
const BATCH_BYTES: usize = 128 << 10;
const MAX_PAUSE: Duration = Duration::from_micros(200);
/// The amount by which the pause is adjusted between batches.
const PAUSE_STEP: Duration = Duration::from_micros(5);
/// How much the kernel may extend a pause, in nanoseconds. The default would double a pause.
const TIMER_SLACK: Option<NonZeroU64> = NonZeroU64::new(1_000);

/// Starts forwarding data from `from` until its peer stops sending. Both sockets must be
/// non-blocking. Both are shut down if the transfer fails or the returned future is dropped.
///
/// # Errors
/// Fails without touching the sockets if it can't create a pipe or a thread.
pub(crate) fn start(
    from: Arc<UnixStream>,
    to: Arc<UnixStream>,
) -> io::Result<impl Future<Output = io::Result<()>>> {
    let sockets = vec![Arc::clone(&from), Arc::clone(&to)];
    let pipe = pipe_with(PipeFlags::CLOEXEC)?;
    let (done, result) = oneshot::channel();
    // Avoid the runtime's blocking pool, where slow clients would starve disk syncs.
    thread::Builder::new()
        .name("download".to_owned())
        .spawn(move || done.send(pass_batches(&from, pipe, &to)))?;
    let sockets = ShutdownOnDrop(sockets);
    Ok(async move {
        result.await.map_err(io::Error::other)??;
        sockets.cancel();
        Ok(())
    })
}

/// Shuts down sockets on drop, which unblocks the copying thread.
struct ShutdownOnDrop(Vec<Arc<UnixStream>>);

impl ShutdownOnDrop {
    fn cancel(mut self) {
        self.0.clear();
    }
}

impl Drop for ShutdownOnDrop {
    fn drop(&mut self) {
        for socket in &self.0 {
            // The peer may have closed the socket already.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}

fn pass_batches(
    from: &UnixStream,
    (outlet, inlet): (OwnedFd, OwnedFd),
    to: &UnixStream,
) -> io::Result<()> {
    // If these calls fail, the transfer is just slower.
    let _ = fcntl_setpipe_size(&inlet, PIPE_BYTES);
    let _ = set_current_timer_slack(TIMER_SLACK);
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
    fn pair() -> (Arc<UnixStream>, tokio::net::UnixStream) {
        let (near, far) = tokio::net::UnixStream::pair().unwrap();
        (Arc::new(near.into_std().unwrap()), far)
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
        let (passed, (), ()) = tokio::join!(start(from, to).unwrap(), send, receive);
        passed.unwrap();
        assert!(received == sent);
    }

    #[tokio::test]
    async fn a_cancelled_transfer_leaves_no_thread() {
        // The thread is blocked on an idle engine, or on a client that isn't reading.
        for sent in [Vec::new(), vec![0; LARGE]] {
            let ((from, mut engine), (to, _client)) = (pair(), pair());
            let held = Arc::downgrade(&to);
            let stuck = async { tokio::join!(start(from, to).unwrap(), engine.write_all(&sent)) };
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
