//! Moving a running swarm from Docker's managers to Waxseal, and back.

use async_trait::async_trait;
use waxseal_api_types::takeover::{
    CancelRequest, Finding, FinishRequest, Finished, ObjectCounts, RecoverRequest, RunRequest,
    TakeoverPlan, TakeoverStatus,
};
use waxseal_cluster::objects::{Actor, command::Op};
use waxseal_takeover::convert::{self, Counts, Severity};

use super::error::ClusterError;

/// Controls this host's part in a move. The daemon does the work in the background, and resumes it
/// after a restart.
#[async_trait]
pub trait Takeover: Send + Sync {
    /// Returns the progress of the current or last move.
    async fn status(&self) -> Result<TakeoverStatus, ClusterError>;
    /// Inspects the swarm that this host's Docker Engine manages, without changing it.
    async fn check(&self) -> Result<TakeoverPlan, ClusterError>;
    /// Starts or resumes the takeover. It waits until every manager has been asked.
    async fn run(&self, request: RunRequest) -> Result<(), ClusterError>;
    /// Inspects what giving the swarm back would do, without changing it.
    async fn check_back(&self) -> Result<TakeoverPlan, ClusterError>;
    /// Returns the command that confirms on this host that the swarm goes back. The move waits until
    /// every manager has confirmed.
    async fn confirmation(&self) -> Result<Op, ClusterError>;
    /// Withdraws this host from a move that is still waiting.
    async fn cancel(&self, actor: Actor, request: CancelRequest) -> Result<(), ClusterError>;
    /// Inspects what continuing without these managers would do, without changing anything.
    async fn check_recover(&self, lost: Vec<String>) -> Result<TakeoverPlan, ClusterError>;
    /// Removes managers whose hosts are permanently lost, so that the move can continue.
    async fn recover(&self, actor: Actor, request: RecoverRequest) -> Result<(), ClusterError>;
    /// Returns the result of finishing, and the command that closes the way back if it's still open.
    async fn plan_finish(
        &self,
        request: &FinishRequest,
    ) -> Result<(Finished, Option<Op>), ClusterError>;
    /// Deletes this host's leftover directories.
    async fn wipe(&self) -> Result<(), ClusterError>;
}

/// Builds a plan that lists a conversion's findings by severity.
pub fn takeover_plan(counts: Counts, findings: Vec<convert::Finding>) -> TakeoverPlan {
    let mut plan = TakeoverPlan {
        counts: ObjectCounts {
            nodes: counts.nodes,
            services: counts.services,
            tasks: counts.tasks,
            networks: counts.networks,
            secrets: counts.secrets,
            configs: counts.configs,
        },
        ..TakeoverPlan::default()
    };
    for finding in findings {
        let list = match finding.severity {
            Severity::Blocker => &mut plan.blockers,
            Severity::Replaced => &mut plan.replaced,
            Severity::Notice => &mut plan.notices,
        };
        list.push(Finding {
            code: finding.code.to_owned(),
            object: finding.object,
            problem: finding.problem,
            fix: finding.fix,
        });
    }
    plan
}
