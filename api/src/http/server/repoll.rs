//! Immediately polls a future again when it wakes itself.
//!
//! hyper passes each body chunk through a channel, and here both ends are in the same task. tokio
//! treats such a wakeup as a yield and wakes another thread to steal the task, which costs more
//! than handling the chunk.

use std::{
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use futures::{FutureExt, task::AtomicWaker};

/// Maximum consecutive polls before yielding to other tasks.
const MAX_POLLS: usize = 32;

/// Runs `future`, bypassing the runtime for wakeups that occur while it is being polled.
pub(crate) async fn repoll<F: Future + Unpin>(mut future: F) -> F::Output {
    let wakes = Arc::new(Wakes::default());
    let waker = Waker::from(Arc::clone(&wakes));
    poll_fn(|cx| {
        wakes.task.take();
        for _ in 0..MAX_POLLS {
            wakes.is_woken.swap(false, Ordering::SeqCst);
            if let ready @ Poll::Ready(_) = future.poll_unpin(&mut Context::from_waker(&waker)) {
                return ready;
            }
            if !wakes.is_woken.load(Ordering::SeqCst) {
                break;
            }
        }
        // Register before checking the flag, so that a wakeup in between can't be lost.
        wakes.task.register(cx.waker());
        if wakes.is_woken.load(Ordering::SeqCst) {
            wakes.task.wake();
        }
        Poll::Pending
    })
    .await
}

#[derive(Default)]
struct Wakes {
    is_woken: AtomicBool,
    /// Empty while the future is being polled.
    task: AtomicWaker,
}

impl Wake for Wakes {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        self.task.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::{sync::mpsc, time::timeout};

    use super::*;

    fn waking_itself(mut times: usize) -> impl Future<Output = ()> {
        poll_fn(move |cx| {
            if times == 0 {
                return Poll::Ready(());
            }
            times -= 1;
            cx.waker().wake_by_ref();
            Poll::Pending
        })
    }

    #[tokio::test(start_paused = true)]
    async fn a_future_that_keeps_waking_itself_yields_and_continues() {
        assert!(
            repoll(waking_itself(MAX_POLLS - 1))
                .now_or_never()
                .is_some()
        );
        assert!(repoll(waking_itself(MAX_POLLS)).now_or_never().is_none());
        let long = tokio::spawn(repoll(waking_itself(10 * MAX_POLLS)));
        timeout(Duration::from_secs(1), long)
            .await
            .unwrap()
            .unwrap();
    }

    #[tokio::test]
    async fn no_wake_from_another_thread_is_lost() {
        let (sender, mut receiver) = mpsc::channel(1);
        std::thread::spawn(move || (0..10_000).try_for_each(|count| sender.blocking_send(count)));
        let all = tokio::spawn(repoll(
            async move { while receiver.recv().await.is_some() {} }.boxed(),
        ));
        timeout(Duration::from_secs(60), all)
            .await
            .unwrap()
            .unwrap();
    }
}
