//! Withdraws a join that failed on this host so that the managers delete the node's record.

use std::{sync::Arc, time::Duration};

use tokio::time as timer;
use tonic::Code;
use tracing::debug;
use waxseal_ca::{Clock, LiveTls, NodeCredentials, TrustBundle};
use waxseal_wire::{Credentials, ManagerChannel, Reason, waxseal::WithdrawRequest};

use crate::node_certificate::{certificate::call_with_timeout, join::Joined};

/// Overall timeout across all managers, since the user is waiting for the join's result.
const TIMEOUT: Duration = Duration::from_secs(6);

/// Number of attempts per manager, and the interval between them.
const ROUNDS: u32 = 4;
const ROUND_INTERVAL: Duration = Duration::from_millis(200);

/// A guard that withdraws a join when dropped, unless [`Withdrawal::keep`] is called.
pub struct Withdrawal(Option<IssuedIdentity>);

struct IssuedIdentity {
    trust: Arc<TrustBundle>,
    credentials: Arc<NodeCredentials>,
    remotes: Vec<String>,
    clock: Arc<dyn Clock>,
}

impl Withdrawal {
    /// Creates a guard for this join.
    pub fn for_join(joined: &Joined, clock: &Arc<dyn Clock>) -> Withdrawal {
        let remotes = joined.managers.iter();
        // Stock managers do not support withdrawals.
        Withdrawal((!joined.stock_manager).then(|| IssuedIdentity {
            trust: Arc::clone(&joined.trust),
            credentials: Arc::clone(&joined.credentials),
            remotes: remotes.map(|manager| manager.address.clone()).collect(),
            clock: Arc::clone(clock),
        }))
    }

    /// Creates a guard for a node that already uses its certificate.
    pub fn for_node(tls: &LiveTls, remotes: Vec<String>, clock: &Arc<dyn Clock>) -> Withdrawal {
        Withdrawal(tls.credentials().map(|credentials| IssuedIdentity {
            trust: tls.trust(),
            credentials,
            remotes,
            clock: Arc::clone(clock),
        }))
    }

    /// Keeps the join instead of withdrawing it.
    pub fn keep(mut self) {
        self.0 = None;
    }

    /// Asks the managers to delete this node's record. Returns true if it was deleted.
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
            // Withdraw in the background, subject to the usual timeout.
            runtime.spawn(issued.withdraw());
        }
    }
}

impl IssuedIdentity {
    async fn withdraw(self) -> bool {
        let tls = LiveTls::new(self.trust, Some(self.credentials), self.clock);
        let withdrawing = async {
            // If this node joined as a manager, it is demoted and then removed. Each change closes
            // its connection before it gets a response, so retry until the managers report that its
            // record is gone.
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
        Err(status)
            if status.code() == Code::NotFound || Reason::of(&status) == Some(Reason::Removed) =>
        {
            Ok(())
        }
        Err(status) => Err(status.to_string()),
    }
}
