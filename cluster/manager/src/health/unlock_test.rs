//! Asks the managers whether their unlock methods work at this moment.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::{BoxFuture, join_all};
use tokio::time::timeout;
use waxseal_cluster::objects::NodeReport;
use waxseal_wire::waxseal::TestUnlockRequest;

use crate::{context::Core, dispatcher::sanitize_report, replica::Replica};

type Test = Box<dyn Fn() -> BoxFuture<'static, Option<NodeReport>> + Send + Sync>;

/// A function that tests this node's unlock methods and returns its updated health report. Clones
/// share the function, so the daemon can set it after the manager has started.
#[derive(Clone, Default)]
pub struct UnlockTest(Arc<OnceLock<Test>>);

impl UnlockTest {
    /// How long the function may take.
    pub const TIMEOUT: Duration = Duration::from_secs(8);

    /// Sets the function. Only the first call has an effect.
    pub fn set(&self, test: Test) {
        self.0.get_or_init(|| test);
    }

    pub(crate) async fn run(&self) -> Option<NodeReport> {
        self.0.get()?().await
    }
}

/// Runs the test on all managers concurrently, and returns the reports of those that responded.
pub(crate) async fn test_managers(core: &Core, raft: &Replica) -> Vec<NodeReport> {
    let tests = raft.members().into_iter().map(async |member| {
        let mut report = if member.node_id == core.node_id {
            core.unlock_test.run().await?
        } else {
            let channel = raft
                .peers
                .dial_as(&member.addr, Some(&member.node_id))
                .await
                .ok()?;
            let limit = UnlockTest::TIMEOUT + Duration::from_secs(1);
            let response =
                timeout(limit, channel.control().test_unlock(TestUnlockRequest {})).await;
            response.ok()?.ok()?.into_inner()
        };
        report.node_id = member.node_id;
        sanitize_report(&mut report);
        Some(report)
    });
    join_all(tests).await.into_iter().flatten().collect()
}
