//! The warning about credentials after a recovery that kept them.

use axum::{extract::State, response::Response};
use http::StatusCode;
use waxseal_api_types::{Warning, WarningCode};
use waxseal_cluster::{
    State as ClusterState,
    objects::{SetRecovery, command::Op, recovery::Cause},
};

use crate::http::{error::Problem, extract::Caller, respond, state::ApiState};

/// Lists the kinds of credentials that the cluster has, and how to check or replace each kind.
pub(super) fn warning(state: &ClusterState) -> Option<Warning> {
    let recovery = state.cluster()?.recovery.filter(|it| !it.reviewed)?;
    let cause = match recovery.cause() {
        Cause::ForceNewCluster => "was re-created with --force-new-cluster",
        Cause::Copy => "started from a copy of its data or from a shortened Raft log",
        Cause::Import => "was imported from a Docker manager's files",
    };
    let cluster = state.cluster()?;
    let steps = [
        (
            true,
            "remove nodes that you had removed or revoked (`waxseal node ls`)",
        ),
        (
            true,
            "replace both join tokens (`waxseal swarm join-token --rotate ROLE`)",
        ),
        (
            state.join_tokens().next().is_some(),
            "check the limited tokens (`waxseal join-token ls`)",
        ),
        (
            state.users().next().is_some(),
            "check the users (`waxseal user ls`) and invalidate their certificates (`waxseal user \
             rotate-ca`)",
        ),
        (
            state.users().next().is_some() || state.confinements().next().is_some(),
            "check the grants of stacks and secrets (`waxseal stack ls`, `waxseal secret allow NAME`)",
        ),
        (
            state.sources().next().is_some(),
            "check the grants of sources (`waxseal source ls`)",
        ),
        (
            cluster
                .unlock_key
                .as_ref()
                .is_some_and(|it| !it.key.is_empty()),
            "replace the unlock key (`waxseal swarm unlock-key --rotate`)",
        ),
        (true, "repeat any rotation of a compromised root or key"),
    ];
    let steps = steps.iter().filter(|(applies, _)| *applies);
    let steps: Vec<_> = steps.map(|(_, step)| *step).collect();
    Some(WarningCode::CredentialsMayBeStale.warning(format!(
        "review the credentials, because the cluster {cause}, and access that you revoked may work \
         again: {}; then run `waxseal swarm dismiss-recovery`",
        steps.join("; ")
    )))
}

pub(super) async fn dismiss(
    State(api): State<ApiState>,
    Caller(actor): Caller,
) -> Result<Response, Problem> {
    let op = Op::SetRecovery(SetRecovery { cause: None });
    api.propose(actor, op).await?;
    Ok(respond::empty(StatusCode::OK))
}
