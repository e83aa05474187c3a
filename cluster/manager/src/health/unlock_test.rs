//! Asks the managers whether their unlock methods work at this moment.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;
use waxseal_cluster::objects::NodeReport;
use waxseal_wire::waxseal::TestUnlockRequest;

use crate::{config::UnlockTest, dispatcher::sanitize_report, replica::Replica};

/// Runs the test on all managers concurrently, and returns the reports of those that responded.
pub(crate) async fn test_managers(
    node_id: &str,
    own_test: &UnlockTest,
    raft: &Replica,
) -> Vec<NodeReport> {
    let tests = raft.members().into_iter().map(async |member| {
        let mut report = if member.node_id == node_id {
            own_test.run().await?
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
