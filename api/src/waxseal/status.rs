//! `GET /waxseal/v1/status`: this node's status and suggested next steps.
//!
//! Errors under `/waxseal/v1/` are problem documents (RFC 9457).

use axum::{extract::State, response::Response};
use http::StatusCode;
use waxseal_api_types::{
    Warning, WarningCode,
    findings::{Coverage, Finding},
    status::{CollectedShares, GroupStatus, LocalRole, ManagerAddress, NodeStatus, UnlockMethod},
};

use waxseal_cluster::{
    State as ClusterState,
    backup::{cluster_mark, protection},
    node_name,
    objects::{SetRecovery, command::Op},
    trust::unlock_key,
};

use crate::{
    cluster::{LocalNode, LocalNodeState},
    docker::system::VERSION,
    health::{Reach, Request, check, local_warnings, next_steps},
    http::{
        error::{LOCKED, Problem},
        extract::Caller,
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    json::{
        common::{time_text, timestamp_text},
        enums::SharedEnum,
    },
    waxseal::managers::quorum,
};

/// The fixes for these warnings come before any other step.
const URGENT: [WarningCode; 6] = [
    WarningCode::RaftLogDamaged,
    WarningCode::SplitCluster,
    WarningCode::LowDiskSpace,
    WarningCode::RaftDiskFull,
    WarningCode::NodeCaExpiring,
    WarningCode::UserCaExpiring,
];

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
            dismiss_recovery,
        )
}

async fn status(State(api): State<ApiState>) -> Result<Response, Problem> {
    let mut local = api.node.local();
    if local.state == LocalNodeState::Locked && local.error.is_empty() {
        LOCKED.clone_into(&mut local.error);
    }
    let group = api.node.managers();
    let findings = check(&*api.node, &*api.store, &Request::new(Reach::Leader)).await;
    // Without a leader, the state may be stale.
    let is_current = findings.coverage == Coverage::Cluster;
    let steps = next_steps(&local, group.as_ref());
    let group = group.map(|group| {
        let mut status = GroupStatus {
            quorum: quorum(&group),
            leader: group.leader,
            lag: group.lag,
            supported_feature_level: Some(waxseal_cluster::FEATURE_LEVEL),
            ..GroupStatus::default()
        };
        api.store.with_applied_state(0, &mut |state| {
            if status.leader.is_none() {
                status.last_change_at = state.last_time().map(|at| timestamp_text(Some(at)));
            } else if is_current {
                add_settings(&mut status, state);
            }
        });
        status
    });
    let warnings = local_warnings(&*api.node, &local);
    let fix = |code| Some(warnings.iter().find(|it| it.code == code)?.fix.clone());
    let mut next: Vec<_> = URGENT.into_iter().filter_map(fix).chain(steps).collect();
    let shares = api.node.collected_shares();
    if shares.is_some() {
        next.insert(0, "run waxseal unlock to enter another share".to_owned());
    }
    let summary = if findings.coverage != Coverage::LocalState {
        findings.summary()
    } else {
        Vec::new()
    };
    let concerns: Vec<_> = summary.iter().map(Finding::to_warning).collect();
    // The steps for a rejected node are already in the list.
    let others = concerns
        .iter()
        .filter(|warning| warning.code != WarningCode::NodeRejected);
    next.extend(others.map(|warning| warning.message.clone()));
    let some = |text: String| (!text.is_empty()).then_some(text);
    let (role, unlocking) = (role(&local), local.is_unlocking());
    let error = local.cause_of_error().to_owned();
    let managers = local.remote_managers.into_iter();
    let mut managers = Vec::from_iter(managers.map(|(node_id, addr)| ManagerAddress {
        node_id,
        addr,
        hostname: String::new(),
    }));
    if group.is_some() {
        (api.store).with_applied_state(0, &mut |state| add_hostnames(&mut managers, state));
    }
    let unlock_methods = local.unlock_methods.into_iter().map(|method| UnlockMethod {
        works: method.problem.is_none() && (!method.is_peers() || findings.peers_would_unlock),
        way: method.method.to_owned(),
        from: method.from,
        protection: method.protection.to_owned(),
    });
    Ok(respond::ok(&NodeStatus {
        version: VERSION.to_owned(),
        data_root: api.node.daemon().data_root,
        state: local.state.to_json(),
        error,
        node_id: some(local.node_id),
        node_addr: some(local.node_addr),
        role,
        has_session: Some(api.node.has_session()),
        certificate_expires_at: api.node.certificate_expiry().map(time_text),
        certificate_renews_at: api.node.certificate_renewal().map(time_text),
        managers,
        group,
        engine: local.engine,
        unlock_methods: unlock_methods.collect(),
        unlocking,
        unlock_shares: shares.map(|shares| CollectedShares {
            collected: shares.collected,
            threshold: shares.threshold,
        }),
        warnings: Warning::messages(&warnings),
        warning_details: warnings,
        next,
        concerns,
        findings: summary,
    })?)
}

fn add_hostnames(managers: &mut [ManagerAddress], state: &ClusterState) {
    for manager in &mut *managers {
        let name = state
            .node(&manager.node_id)
            .map_or("", |node| node_name(node));
        name.clone_into(&mut manager.hostname);
    }
    managers.sort_by(|one, other| one.hostname.cmp(&other.hostname));
}

fn add_settings(status: &mut GroupStatus, state: &ClusterState) {
    let reachable = state.nodes().filter(|node| unlock_key::is_reachable(node));
    status.managers_up = Some(reachable.count());
    status.services = Some(state.services().count());
    let backup = protection(state);
    status.last_backup_at = backup.stored_at.map(|at| timestamp_text(Some(&at)));
    status.outdated_backup = backup.outdated.map(|reason| reason.to_string());
    status.unsaved_secrets = backup.unsaved.into_iter().map(str::to_owned).collect();
    status.secrets_not_in_a_file = backup
        .not_in_a_file
        .into_iter()
        .map(str::to_owned)
        .collect();
    if let Some(cluster) = state.cluster() {
        status.backup_mark = Some(cluster_mark(cluster).to_string());
        status.autolock = Some(cluster.spec().encryption_config().auto_lock_managers);
        status.feature_level = Some(cluster.feature_level);
        let restoration = cluster.restoration.as_ref();
        status.backup_at =
            restoration.map(|restoration| timestamp_text(restoration.backup_at.as_ref()));
    }
}

async fn dismiss_recovery(
    State(api): State<ApiState>,
    Caller(actor): Caller,
) -> Result<Response, Problem> {
    let op = Op::SetRecovery(SetRecovery { cause: None });
    api.propose(actor, op).await?;
    Ok(respond::empty(StatusCode::OK))
}

/// Returns `manager`, `worker`, or a transition between them, or `None` if the role is unknown.
fn role(local: &LocalNode) -> Option<LocalRole> {
    match local.state {
        LocalNodeState::Locked => Some(LocalRole::Manager),
        LocalNodeState::Active if local.control_available => Some(LocalRole::Manager),
        LocalNodeState::Active if local.entering => Some(LocalRole::BecomingManager),
        LocalNodeState::Active => Some(LocalRole::Worker),
        LocalNodeState::Inactive | LocalNodeState::Pending | LocalNodeState::Error => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use waxseal_cluster::objects::NodeState;

    use waxseal_cluster::problem::{Cause, UnlockFailure};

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
        cluster.set_local(|local| local.problems = vec![Cause::Tls12Allowed.problem("old")]);
        let fix = crate::health::fix(&Cause::Tls12Allowed);
        let client = Client::of(&cluster);
        for path in ["/waxseal/v1/status", "/waxseal/v1/healthz"] {
            let body = client.get(path).await.json();
            assert_eq!(body["warnings"], json!([format!("old; {fix}")]), "{path}");
            let coded = json!([{"code": "tls12_allowed", "message": "old", "fix": fix}]);
            assert_eq!(body["warning_details"], coded, "{path}");
        }
        cluster.set_group(crate::ManagerGroup {
            leader: Some("leader".to_owned()),
            ..crate::ManagerGroup::default()
        });
        let body = client.get("/waxseal/v1/status").await.json();
        assert_eq!(body["concerns"][0]["code"], "node_down");
        let body = client.get("/waxseal/v1/healthz").await.json();
        assert_eq!(body["findings"][0]["code"], "node_down");
    }

    #[tokio::test]
    async fn a_manager_that_may_unlock_automatically_asks_for_patience_first() {
        let cluster = FakeCluster::inactive();
        for (method, problem, managers, unlocking) in [
            ("managers", Some("there is no leader"), 3, true),
            ("managers", Some("there is no leader"), 2, false),
            ("command", None, 3, true),
            ("command", Some("the command failed"), 3, false),
        ] {
            cluster.set_local(|local| {
                local.state = LocalNodeState::Locked;
                local.problems = vec![Cause::Locked { managers }.into()];
                local.unlock_methods = vec![crate::cluster::UnlockMethodInfo {
                    method,
                    problem: problem
                        .map(|it| Cause::UnlockMethod(UnlockFailure::Other).problem(it)),
                    ..Default::default()
                }];
            });
            let status = Client::of(&cluster).get("/waxseal/v1/status").await.json();
            assert_eq!(status["unlocking"] == true, unlocking, "{status}");
            let step = |index: usize| status["next"][index].as_str().unwrap();
            assert_eq!(step(0).starts_with("wait"), unlocking, "{status}");
            assert!(step(unlocking.into()).starts_with("run waxseal unlock"));
        }
    }

    #[tokio::test]
    async fn steps_of_warnings_come_first() {
        let cluster = FakeCluster::manager().await;
        let next = async || {
            let status = Client::of(&cluster).get("/waxseal/v1/status").await.json();
            status["next"].to_string()
        };
        assert_eq!(next().await, "[]");
        for (cause, text, step) in [
            (
                Cause::LowDiskSpace,
                "the disk of /var/lib/waxseal is full or almost full (4 KiB left)",
                "free up space",
            ),
            (
                Cause::LogDiskFull,
                "the disk of this manager's Raft log is full: you cannot make changes",
                "free up space",
            ),
            (
                Cause::RecreatedHere,
                "there are two swarms: one is here",
                "decide which of the two swarms",
            ),
        ] {
            cluster.set_local(|local| local.problems = vec![cause.problem(text)]);
            let next = next().await;
            assert!(next.starts_with(&format!("[\"{step}")), "{next}");
        }
    }
}
