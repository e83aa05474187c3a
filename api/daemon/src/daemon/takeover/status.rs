//! Reports the progress of a move.

use std::collections::BTreeMap;

use waxseal_api_types::{
    docker,
    takeover::{MoveState, Phase, TakeoverNode, TakeoverStatus},
};
use waxseal_cluster::{
    State, awaits_own_engine, hostname,
    objects::{Node, NodeRole, NodeState},
    trust::unlock_key::is_reachable,
};
use waxseal_engine::Gate;

use super::{
    activity::Report,
    docker::StockApi,
    progress::{Progress, Step},
};

fn node(
    id: &str,
    hostname: &str,
    is_manager: bool,
    own_id: &str,
    progress: MoveState,
) -> TakeoverNode {
    use docker::NodeRole::{Manager, Worker};
    TakeoverNode {
        id: id.to_owned(),
        hostname: hostname.to_owned(),
        role: if is_manager { Manager } else { Worker },
        local: id == own_id,
        progress,
    }
}

fn sorted(nodes: impl Iterator<Item = TakeoverNode>) -> Vec<TakeoverNode> {
    let mut nodes: Vec<_> = nodes.collect();
    nodes.sort_by(|a, b| (a.role.as_str(), &a.hostname).cmp(&(b.role.as_str(), &b.hostname)));
    nodes
}

/// Describes a stock swarm's nodes before a takeover, or without `offers`, after the way back.
pub(super) fn stock_nodes(
    nodes: &[docker::Node],
    own_id: &str,
    offers: Option<&BTreeMap<String, Vec<u8>>>,
) -> Vec<TakeoverNode> {
    sorted(nodes.iter().map(|other| {
        let progress = match (offers, &other.status.state) {
            (_, docker::NodeState::Down) if offers.is_some() || !other.is_manager() => {
                MoveState::Down
            }
            (Some(offers), _) if other.is_manager() && !offers.contains_key(&other.id) => {
                MoveState::Unconfirmed
            }
            (Some(_), _) => MoveState::Waiting,
            (None, docker::NodeState::Ready) if other.is_reachable() || !other.is_manager() => {
                MoveState::Done
            }
            (None, _) => MoveState::Moving,
        };
        node(
            &other.id,
            &other.description.hostname,
            other.is_manager(),
            own_id,
            progress,
        )
    }))
}

/// Describes a Waxseal cluster's nodes after a takeover, or before the way back.
pub(super) fn member_nodes(state: &State, own_id: &str, goes_back: bool) -> Vec<TakeoverNode> {
    let describe = |each: &Node| {
        let is_manager = each.role() == NodeRole::Manager;
        let progress = match each.status().state() {
            _ if awaits_own_engine(each) => MoveState::Moving,
            NodeState::Down => MoveState::Down,
            _ if goes_back
                && state
                    .unconfirmed_managers()
                    .any(|other| other.id == each.id) =>
            {
                MoveState::Unconfirmed
            }
            _ if goes_back => MoveState::Waiting,
            NodeState::Ready if is_reachable(each) || !is_manager => MoveState::Done,
            _ => MoveState::Moving,
        };
        node(&each.id, hostname(each), is_manager, own_id, progress)
    };
    sorted(state.nodes().map(|node| describe(node)))
}

/// Returns the status on a manager whose state has a record of the takeover.
pub(super) fn of_manager(state: &State, own_id: &str, is_moving: bool) -> Option<TakeoverStatus> {
    let takeover = state.takeover()?;
    let goes_back = takeover.is_returning(own_id);
    let is_moving = is_moving || state.nodes().any(|node| awaits_own_engine(node));
    let phase = match (takeover.is_frozen(), goes_back, is_moving) {
        (true, _, _) => Phase::BackSwitching,
        (_, true, _) => Phase::BackWaiting,
        (_, _, true) => Phase::Switching,
        _ => Phase::Taken,
    };
    let warning = "another manager is waiting to give the swarm back to Docker; run `waxseal \
                   takeover back` or `waxseal takeover cancel`";
    Some(TakeoverStatus {
        phase,
        warning: (!goes_back && !takeover.returning.is_empty()).then(|| warning.to_owned()),
        taken_at: Some(waxseal_api::timestamp_text(takeover.at.as_ref())),
        nodes: member_nodes(state, own_id, goes_back),
        ..TakeoverStatus::default()
    })
}

/// Returns the status on a host where the node isn't running.
pub(super) async fn of_stock(progress: &Progress, gate: &Gate, report: &Report) -> TakeoverStatus {
    let (api, own_id) = (StockApi::new(gate), &progress.node_id);
    let phase = match progress.step() {
        Step::Waiting | Step::Stopping if report.is_locked => Phase::Locked,
        Step::Waiting if !report.is_switching => Phase::Waiting,
        Step::Waiting | Step::Stopping | Step::Taken => Phase::Switching,
        Step::Returning if report.is_locked => Phase::BackLocked,
        Step::Returning => Phase::BackSwitching,
        Step::Returned => Phase::Returned,
    };
    let nodes = async {
        let offers = match phase {
            Phase::Waiting => {
                let mut offers = api.offers().await.ok()?;
                // This host is confirmed even if its offer isn't published yet.
                offers.entry(own_id.clone()).or_default();
                Some(offers)
            }
            Phase::Returned => None,
            _ => return None,
        };
        Some(stock_nodes(
            &api.nodes().await.ok()?,
            own_id,
            offers.as_ref(),
        ))
    };
    let nodes = tokio::time::timeout(std::time::Duration::from_secs(3), nodes).await;
    TakeoverStatus {
        phase,
        nodes: nodes.ok().flatten().unwrap_or_default(),
        ..TakeoverStatus::default()
    }
}
