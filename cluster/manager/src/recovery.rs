//! Records that this manager continued the cluster from a state that may lack later changes.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;
use waxseal_cluster::objects::{SetRecovery, command::Op, recovery::Cause};
use waxseal_raft::Log;

use crate::{
    audit,
    context::{Core, component},
};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Returns once the recovery is recorded, which needs a leader and disk space.
/// Until then, the vote file keeps the cause, so that the next process continues after a restart.
pub(crate) async fn record(core: Arc<Core>, log: Log, cause: Cause) {
    tracing::warn!(
        cause = cause.as_str_name(),
        "the cluster may have lost changes that revoked access; run `waxseal status` to see which \
         credentials to review"
    );
    loop {
        let op = Op::SetRecovery(SetRecovery {
            cause: Some(cause.into()),
        });
        if core.propose(component("recovery"), op).await.is_ok() {
            // After a failure, the leader tries again.
            let _ = audit::start_if_due(&core).await;
            // After a failure, the next process records the recovery again.
            let _ = log.set_unrecorded(None).await;
            return;
        }
        sleep(RETRY_INTERVAL).await;
    }
}
