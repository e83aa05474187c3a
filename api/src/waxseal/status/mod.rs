//! `GET /waxseal/v1/status`: this node's status and suggested next steps.
//!
//! Errors under `/waxseal/v1/` are problem documents (RFC 9457).

mod absent;
mod concerns;
mod recovery;

use std::time::Duration;

use axum::{extract::State, response::Response};
use waxseal_api_types::{
    Warning, WarningCode,
    status::{CollectedShares, GroupStatus, ManagerAddress, NodeStatus, UnlockMethod},
};

use self::concerns::Health;
use crate::{
    cluster::{LocalNode, LocalNodeState},
    docker::{info::local_state_name, system::VERSION},
    http::{
        error::{LOCKED, Problem},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    json::common::time_text,
    waxseal::{identity, managers::quorum, sources},
};

/// Timeout for reading the cluster state. After a timeout, the response covers only this node.
const STATE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/waxseal/v1/status",
            Permission::Admin,
            doc("Show this node's status and suggested next steps").returns::<NodeStatus>(),
            status,
        )
        .post(
            "/waxseal/v1/recovery/dismiss",
            Permission::Admin,
            doc("End the warning about credentials after a recovery").empty(),
            recovery::dismiss,
        )
}

async fn status(State(api): State<ApiState>) -> Result<Response, Problem> {
    let mut local = api.node.local();
    if local.state == LocalNodeState::Locked && local.error.is_empty() {
        LOCKED.clone_into(&mut local.error);
    }
    let group = api.node.managers();
    // Without a leader, the state may be stale and a read would only time out.
    let health = match group.as_ref().and_then(|group| group.leader.as_ref()) {
        Some(_) => health(&api, has_warning(&local, WarningCode::SplitCluster)).await,
        None => None,
    };
    let group = group.map(|group| GroupStatus {
        quorum: quorum(&group),
        leader: group.leader,
        lag: group.lag,
        managers_up: health.as_ref().map(|health| health.managers_up),
        autolock: health.as_ref().map(|health| health.autolock),
        feature_level: health.as_ref().map(|health| health.feature_level),
        supported_feature_level: Some(waxseal_cluster::FEATURE_LEVEL),
        backup_at: health.as_ref().and_then(|health| health.backup_at.clone()),
        last_backup_at: health
            .as_ref()
            .and_then(|health| health.last_backup_at.clone()),
    });
    let steps = next_steps(&local, group.as_ref()).into_iter();
    let steps = steps_for_warnings(&local).into_iter().chain(steps);
    let mut next: Vec<String> = steps.map(str::to_owned).collect();
    let shares = api.node.collected_shares();
    if shares.is_some() {
        next.insert(
            0,
            "run waxseal unlock --share to enter another share".to_owned(),
        );
    }
    let concerns = health.map_or_else(Vec::new, |health| health.steps);
    next.extend(Warning::messages(&concerns));
    let some = |text: String| (!text.is_empty()).then_some(text);
    let role = role(&local).map(str::to_owned);
    let managers = local.remote_managers.into_iter();
    let unlock_ways = local.unlock_ways.into_iter().map(|way| UnlockMethod {
        way: way.way.to_owned(),
        from: way.from,
        protection: way.protection.to_owned(),
        works: way.problem.is_none(),
    });
    Ok(respond::ok(&NodeStatus {
        version: VERSION.to_owned(),
        state: local_state_name(local.state).to_owned(),
        error: local.error,
        node_id: some(local.node_id),
        node_addr: some(local.node_addr),
        role,
        certificate_expires_at: api.node.certificate_expiry().map(time_text),
        certificate_renews_at: api.node.certificate_renewal().map(time_text),
        managers: managers
            .map(|(node_id, addr)| ManagerAddress { node_id, addr })
            .collect(),
        group,
        engine: local.engine,
        unlock_ways: unlock_ways.collect(),
        unlock_shares: shares.map(|shares| CollectedShares {
            collected: shares.collected,
            threshold: shares.threshold,
        }),
        warnings: Warning::messages(&local.warnings),
        warning_details: local.warnings,
        next,
        concerns,
    })?)
}

/// Returns the cluster's health, or `None` if it can't be read in time.
async fn health(api: &ApiState, two_swarms: bool) -> Option<Health> {
    let now = api.node.now();
    let look = api.read(move |state| Health::from_state(state, now, two_swarms));
    let mut health = tokio::time::timeout(STATE_TIMEOUT, look).await.ok()?.ok()?;
    if let Ok(Ok(identities)) =
        tokio::time::timeout(STATE_TIMEOUT, identity::read_status(api)).await
    {
        health.steps.extend(identities.warnings);
    }
    if let Ok(Ok(warnings)) = tokio::time::timeout(STATE_TIMEOUT, sources::warnings(api)).await {
        health.steps.extend(warnings);
    }
    Some(health)
}

/// Returns `manager`, `worker`, or a transition between them, or `None` if the role is unknown.
fn role(local: &LocalNode) -> Option<&'static str> {
    match local.state {
        LocalNodeState::Locked => Some("manager"),
        LocalNodeState::Active if local.control_available => Some("manager"),
        LocalNodeState::Active if local.entering => Some("becoming a manager"),
        LocalNodeState::Active => Some("worker"),
        LocalNodeState::Inactive | LocalNodeState::Pending | LocalNodeState::Error => None,
    }
}

/// Returns advice for urgent warnings, which is shown before any other advice.
fn steps_for_warnings(local: &LocalNode) -> Vec<&'static str> {
    let mut steps = Vec::new();
    if has_warning(local, WarningCode::SplitCluster) {
        steps.push(
            "decide which of the two swarms to keep; the warning above explains how, and what you \
             will lose",
        );
    }
    if has_warning(local, WarningCode::LowDiskSpace)
        || has_warning(local, WarningCode::RaftDiskFull)
    {
        steps.push(
            "free up space on the disk named in the warning above; you don't need to restart the \
             daemon",
        );
    }
    if has_warning(local, WarningCode::NodeCaExpiring)
        || has_warning(local, WarningCode::UserCaExpiring)
    {
        steps.push("replace the CA certificate named in the warning above");
    }
    steps
}

fn has_warning(local: &LocalNode, code: WarningCode) -> bool {
    local.warnings.iter().any(|warning| warning.code == code)
}

fn next_steps<'a>(local: &'a LocalNode, group: Option<&GroupStatus>) -> Vec<&'a str> {
    match local.state {
        _ if !local.next.is_empty() => local.next.iter().map(String::as_str).collect(),
        LocalNodeState::Inactive => vec![
            "run waxseal swarm init --autolock to create a cluster on this node; without \
             --autolock, a copy of a manager's disk exposes every key and secret",
            "or run the waxseal swarm join command that waxseal swarm join-token worker prints on \
             a manager",
        ],
        LocalNodeState::Pending => vec![
            "wait while the node retries until a manager accepts it; check that the manager is \
             running, and run waxseal ca status there to check for CA problems",
            "or run waxseal swarm leave --force to stop trying",
        ],
        LocalNodeState::Locked => vec![
            "run waxseal unlock and enter the unlock key; to get the key, run waxseal swarm \
             unlock-key on an unlocked manager; if the key was rotated or autolock was turned off \
             while this manager was offline, use the previous key",
        ],
        LocalNodeState::Error => vec![
            "fix the problem above and restart the daemon",
            "or run waxseal swarm leave --force to leave the cluster; the node must then join \
             again",
        ],
        LocalNodeState::Active if local.entering => vec![
            "wait until the other managers add this manager; a warning appears if something is \
             blocking that",
            "if the manager that this node joined through is offline, run waxseal manager peer \
             HOST:PORT with another manager's address",
            "to make this node a worker instead, run waxseal node demote NODE on another manager",
            "if the managers reject this node, run waxseal swarm leave --force, fix the problem \
             in the warning, and join again",
        ],
        LocalNodeState::Active if group.is_some_and(|group| group.leader.is_none()) => vec![
            "start the other managers and unlock any that are locked; more than half of the \
             managers must be online",
            "if the other managers' addresses changed, run waxseal manager peer HOST:PORT with \
             one of the new addresses",
            "if the other managers are permanently lost, run waxseal swarm init \
             --force-new-cluster on one manager only",
        ],
        LocalNodeState::Active if group.is_none() && has_warning(local, WarningCode::NoSession) => {
            vec![
                "if all of the managers above were replaced or moved, run waxseal manager peer \
                 HOST:PORT with the address of a current manager",
            ]
        }
        LocalNodeState::Active => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use waxseal_cluster::objects::NodeState;

    use super::*;
    use crate::testing::{Client, FakeCluster};

    #[tokio::test]
    async fn warnings_and_concerns_have_codes_and_keep_their_strings() {
        let cluster = FakeCluster::manager().await;
        let id = cluster.add_worker("w1", true);
        cluster.edit(|snapshot| {
            let node = snapshot
                .nodes
                .iter_mut()
                .find(|node| node.id == id)
                .unwrap();
            node.status.as_mut().unwrap().set_state(NodeState::Down);
        });
        cluster.set_local(|local| local.warnings = vec![WarningCode::Tls12Allowed.warning("old")]);
        let client = Client::of(&cluster);
        for path in ["/waxseal/v1/status", "/waxseal/v1/healthz"] {
            let body = client.get(path).await.json();
            assert_eq!(body["warnings"], json!(["old"]), "{path}");
            let coded = json!([{"code": "tls12_allowed", "message": "old"}]);
            assert_eq!(body["warning_details"], coded, "{path}");
        }
        let now = crate::cluster::NodeControl::now(&*cluster);
        let concerns = cluster.look(|state| Health::from_state(state, now, false).steps);
        assert_eq!(concerns[0].code, WarningCode::NodeDown);
    }

    #[tokio::test]
    async fn steps_of_warnings_come_first() {
        let cluster = FakeCluster::manager().await;
        let next = async || {
            let status = Client::of(&cluster).get("/waxseal/v1/status").await.json();
            status["next"].to_string()
        };
        assert_eq!(next().await, "[]");
        for (code, warning, step) in [
            (
                WarningCode::LowDiskSpace,
                "the disk of /var/lib/waxseal is full or almost full (4 KiB left)",
                "free up space",
            ),
            (
                WarningCode::RaftDiskFull,
                "the disk of this manager's Raft log is full: you cannot make changes",
                "free up space",
            ),
            (
                WarningCode::SplitCluster,
                "there are two swarms: one is here",
                "decide which of the two swarms",
            ),
        ] {
            cluster.set_local(|local| local.warnings = vec![code.warning(warning)]);
            let next = next().await;
            assert!(next.starts_with(&format!("[\"{step}")), "{next}");
        }
    }
}
