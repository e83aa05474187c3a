//! `GET /waxseal/v1/status`: the status of this node, with the next steps.
//!
//! Errors under `/waxseal/v1/` are problem documents (RFC 9457).

mod absent;
mod concerns;

use std::time::Duration;

use axum::{extract::State, response::Response};
use waxseal_api_types::{
    Warning, WarningCode,
    status::{CollectedShares, GroupStatus, ManagerAddress, NodeStatus, UnlockMethod},
};

use self::concerns::Health;
use crate::{
    cluster::{LocalNode, LocalNodeState},
    docker::{info::state_word, system::VERSION},
    http::{
        error::{LOCKED, Problem},
        respond,
        routes::{Routes, doc},
        shared::Shared,
    },
    json::common::time_text,
    waxseal::managers::quorum,
};

/// Timeout for reading the cluster's state; after that the response only covers this node.
const STATE_TIMEOUT: Duration = Duration::from_secs(2);

/// The routes of this module.
pub(crate) fn routes() -> Routes {
    Routes::new().get(
        "/waxseal/v1/status",
        doc("Show the status of this node and the next steps").answers::<NodeStatus>(),
        status,
    )
}

async fn status(State(api): State<Shared>) -> Result<Response, Problem> {
    let mut local = api.node.local();
    if local.state == LocalNodeState::Locked && local.error.is_empty() {
        LOCKED.clone_into(&mut local.error);
    }
    let group = api.node.managers();
    // Without a leader the state may be old, and a read would wait in vain.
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
        backup_at: health.as_ref().and_then(|health| health.backup_at.clone()),
        last_backup_at: health
            .as_ref()
            .and_then(|health| health.last_backup_at.clone()),
    });
    let steps = next_steps(&local, group.as_ref()).into_iter();
    let steps = warned_steps(&local).into_iter().chain(steps);
    let mut next: Vec<String> = steps.map(str::to_owned).collect();
    let shares = api.node.collected_shares();
    if shares.is_some() {
        next.insert(
            0,
            "waxseal unlock --share, to enter another share".to_owned(),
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
        state: state_word(local.state).to_owned(),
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

/// The cluster's health, if it is known before the timeout.
async fn health(api: &Shared, two_swarms: bool) -> Option<Health> {
    let now = api.node.now();
    let look = api.read(move |state| Health::of(state, now, two_swarms));
    tokio::time::timeout(STATE_TIMEOUT, look).await.ok()?.ok()
}

/// `manager` or `worker`, or a transition between them; `None` while it is unknown.
fn role(local: &LocalNode) -> Option<&'static str> {
    match local.state {
        LocalNodeState::Locked => Some("manager"),
        LocalNodeState::Active if local.control_available => Some("manager"),
        LocalNodeState::Active if local.entering => Some("becoming a manager"),
        LocalNodeState::Active => Some("worker"),
        LocalNodeState::Inactive | LocalNodeState::Pending | LocalNodeState::Error => None,
    }
}

/// Steps for warnings that have to be solved first.
fn warned_steps(local: &LocalNode) -> Vec<&'static str> {
    let mut steps = Vec::new();
    if has_warning(local, WarningCode::SplitCluster) {
        steps.push(
            "decide which of the two swarms to keep; the warning above says how, and what is lost",
        );
    }
    if has_warning(local, WarningCode::LowDiskSpace)
        || has_warning(local, WarningCode::RaftDiskFull)
    {
        steps.push("free space on the disk that the warning above names; no restart is needed");
    }
    steps
}

fn has_warning(local: &LocalNode, code: WarningCode) -> bool {
    local.warnings.iter().any(|warning| warning.code == code)
}

/// Commands for the next steps in a state.
fn next_steps<'a>(local: &'a LocalNode, group: Option<&GroupStatus>) -> Vec<&'a str> {
    match local.state {
        _ if !local.next.is_empty() => local.next.iter().map(String::as_str).collect(),
        LocalNodeState::Inactive => vec![
            "waxseal swarm init --autolock, to create a cluster on this node; without --autolock a \
             copy of a manager's disk holds every key and secret",
            "waxseal swarm join, with the line that a manager prints for waxseal swarm join-token worker",
        ],
        LocalNodeState::Pending => vec![
            "wait: the node keeps trying until a manager answers and its certificate is signed; \
             waxseal ca status on a manager shows problems of the CA",
            "waxseal swarm leave --force, to give up",
        ],
        LocalNodeState::Locked => vec![
            "waxseal unlock, with the unlock key; an unlocked manager prints it with waxseal swarm unlock-key",
        ],
        LocalNodeState::Error => vec![
            "solve the cause above and start the daemon again",
            "waxseal swarm leave --force, to leave the cluster; the node must join again then",
        ],
        LocalNodeState::Active if local.entering => vec![
            "wait until the other managers have added this one; a warning names the obstacle if there is one",
            "waxseal node demote NODE, on another manager, to make it a worker again",
        ],
        LocalNodeState::Active if group.is_some_and(|group| group.leader.is_none()) => vec![
            "start the other managers, and unlock those that are locked: more than half must be up",
            "waxseal manager peer HOST:PORT, with the new address of another manager, if their addresses changed",
            "waxseal swarm init --force-new-cluster, on one manager only, if the others are lost for good",
        ],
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
        let concerns = cluster.look(|state| Health::of(state, now, false).steps);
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
                "the disk of /var/lib/waxseal is full or nearly so, with 4 KiB left",
                "free space",
            ),
            (
                WarningCode::RaftDiskFull,
                "the disk of this manager's Raft log is full: nothing can be changed",
                "free space",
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
