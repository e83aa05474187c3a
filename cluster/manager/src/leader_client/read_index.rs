//! Determines the state version that a linearizable read has to wait for.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
/// The reason why a read might miss acknowledged commands.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// No leader was found in time.
    #[error("the swarm does not have a leader")]
    NoLeader,
    /// This manager is too far behind the leader.
    #[error("this manager has not caught up with the leader; try again, or use another manager")]
    Behind,
}

/// Lets concurrent readers share one request to the leader.
#[derive(Debug, Default)]
pub(crate) struct SharedRequests {
    /// The next request, which hasn't been sent yet.
    next: Mutex<Option<Arc<SharedRequest>>>,
    /// Held while a request is in flight.
    asking: tokio::sync::Mutex<()>,
}

/// A request and the version that it returned.
#[derive(Debug, Default)]
struct SharedRequest {
    response: OnceLock<Option<u64>>,
}

impl SharedRequests {
    /// Returns the response to a request sent after this call began, or `None` if that request
    /// failed. Cancel-safe: if the sending reader is canceled, a waiting reader sends the request.
    pub(crate) async fn ask(&self, question: impl Future<Output = Option<u64>>) -> Option<u64> {
        let round = Arc::clone(self.next.lock().get_or_insert_default());
        let _asking = self.asking.lock().await;
        if let Some(response) = round.response.get() {
            return *response;
        }
        // Later readers may need a newer version than this request returns.
        self.next.lock().take_if(|next| Arc::ptr_eq(next, &round));
        let response = question.await;
        *round.response.get_or_init(|| response)
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicU64, Ordering},
        time::Duration,
    };

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn readers_share_a_request_sent_after_they_arrived() {
        let rounds = Arc::new(SharedRequests::default());
        let asked = Arc::new(AtomicU64::new(0));
        let ask = || {
            let (rounds, asked) = (Arc::clone(&rounds), Arc::clone(&asked));
            tokio::spawn(async move {
                let question = async {
                    let number = asked.fetch_add(1, Ordering::SeqCst) + 1;
                    tokio::time::sleep(Duration::from_millis(10)).await;
                    Some(number)
                };
                rounds.ask(question).await
            })
        };
        let first = ask();
        tokio::time::sleep(Duration::from_millis(1)).await;
        let late: Vec<_> = (0..100).map(|_| ask()).collect();
        assert_eq!(first.await.unwrap(), Some(1));
        for reader in late {
            assert_eq!(reader.await.unwrap(), Some(2), "asked after it came");
        }
        assert_eq!(asked.load(Ordering::SeqCst), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_reader_does_not_block_the_others() {
        let rounds = Arc::new(SharedRequests::default());
        let gone = tokio::spawn({
            let rounds = Arc::clone(&rounds);
            async move { rounds.ask(std::future::pending()).await }
        });
        let with_it = tokio::spawn({
            let rounds = Arc::clone(&rounds);
            async move { rounds.ask(async { Some(7) }).await }
        });
        tokio::time::sleep(Duration::from_millis(10)).await;
        assert!(!with_it.is_finished());
        gone.abort();
        assert_eq!(with_it.await.unwrap(), Some(7));
    }
}
