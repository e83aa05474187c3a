//! Withdraws a join that failed on this host, so that the managers delete the node's record.

use std::{sync::Arc, time::Duration};

use tokio::time as timer;
use tonic::Code;
use tracing::debug;
use waxseal_ca::{Clock, LiveTls, NodeCredentials, TrustBundle};
use waxseal_wire::{Credentials, ManagerChannel, waxseal::WithdrawRequest};

use crate::{
    identity::{certificate::call_with_timeout, join::Joined},
    session::REMOVED,
};

/// Time limit for all managers together, since the user waits for the result of the join.
const TIMEOUT: Duration = Duration::from_secs(6);

/// Number of attempts with each manager, and the interval between them.
const ROUNDS: u32 = 4;
const ROUND_INTERVAL: Duration = Duration::from_millis(200);

/// Withdraws a join unless [`Withdrawal::keep`] is called; dropping it withdraws too.
pub struct Withdrawal(Option<IssuedIdentity>);

/// The issued identity, as far as the withdrawal needs it.
struct IssuedIdentity {
    trust: Arc<TrustBundle>,
    credentials: Arc<NodeCredentials>,
    remotes: Vec<String>,
    clock: Arc<dyn Clock>,
}

impl Withdrawal {
    /// Prepares the withdrawal of this join.
    pub fn of(joined: &Joined, clock: &Arc<dyn Clock>) -> Withdrawal {
        let remotes = joined.managers.iter();
        // Stock managers do not support withdrawals.
        Withdrawal((!joined.stock_manager).then(|| IssuedIdentity {
            trust: Arc::clone(&joined.trust),
            credentials: Arc::clone(&joined.credentials),
            remotes: remotes.map(|manager| manager.address.clone()).collect(),
            clock: Arc::clone(clock),
        }))
    }

    /// Keeps the join.
    pub fn keep(mut self) {
        self.0 = None;
    }

    /// Asks the managers to delete this node's record; returns true if one did.
    pub async fn withdraw(mut self) -> bool {
        match self.0.take() {
            Some(issued) => issued.withdraw().await,
            None => false,
        }
    }
}

impl Drop for Withdrawal {
    fn drop(&mut self) {
        if let Some(issued) = self.0.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            // Runs in the background, within its time limit.
            runtime.spawn(issued.withdraw());
        }
    }
}

impl IssuedIdentity {
    async fn withdraw(self) -> bool {
        let tls = LiveTls::new(self.trust, Some(self.credentials), self.clock);
        let withdrawing = async {
            // A manager that is withdrawn loses first its role and then its record, and is
            // disconnected each time before it gets an answer. On the next attempt the managers
            // answer that the record is gone.
            for _ in 0..ROUNDS {
                for remote in &self.remotes {
                    match withdraw_from(remote, &tls).await {
                        Ok(()) => return true,
                        Err(error) => {
                            debug!(%error, %remote, "this manager did not withdraw the join");
                        }
                    }
                }
                timer::sleep(ROUND_INTERVAL).await;
            }
            false
        };
        timer::timeout(TIMEOUT, withdrawing).await.unwrap_or(false)
    }
}

async fn withdraw_from(remote: &str, tls: &Arc<LiveTls>) -> Result<(), String> {
    let dialled = ManagerChannel::dial(remote, Credentials::Member(tls)).await;
    let channel = dialled.map_err(|error| error.to_string())?;
    let mut reclaim = channel.reclaim();
    match call_with_timeout(WithdrawRequest {}, |request| reclaim.withdraw(request)).await {
        Ok(_) => Ok(()),
        Err(status) if status.code() == Code::NotFound || status.message().contains(REMOVED) => {
            Ok(())
        }
        Err(status) => Err(status.to_string()),
    }
}
