//! Suggests next steps for nodes that are down or need attention.

use std::collections::BTreeMap;

use time::{Duration, OffsetDateTime};
use waxseal_api_types::{Warning, WarningCode};
use waxseal_cluster::{
    State, date_time, hostname,
    objects::{Node, NodeRole, NodeState, Reachability},
    plan::is_revoked,
};

/// Maximum number of nodes to name in one message. `waxseal node ls` lists all of them.
const MAX_NAMED: usize = 3;
/// Maximum time to detect that a node has left. Its host may join again during this delay.
const MAX_DETECTION_DELAY: Duration = Duration::seconds(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Remedy {
    /// The node has been in a different swarm since `--force-new-cluster`.
    JoinThisSwarm,
    Start,
    /// The node's certificate was revoked.
    JoinAgain,
    /// The node's host has joined again as a new node.
    RemoveRecord,
}

/// Returns one warning for each remedy that applies. `two_swarms` means that the cluster has split
/// into two swarms that each have a leader, so advice to abandon either one is omitted.
pub(super) fn steps(state: &State, now: OffsetDateTime, two_swarms: bool) -> Vec<Warning> {
    let mut due: BTreeMap<Remedy, Vec<&Node>> = BTreeMap::new();
    for node in state.nodes() {
        if let Some(remedy) = remedy(state, node, now)
            && !(two_swarms && remedy == Remedy::JoinThisSwarm)
        {
            due.entry(remedy).or_default().push(node);
        }
    }
    let steps = due.iter().map(|(remedy, nodes)| {
        let code = match remedy {
            Remedy::JoinThisSwarm => WarningCode::NodeInOtherCluster,
            Remedy::Start => WarningCode::NodeDown,
            Remedy::JoinAgain => WarningCode::NodeRevoked,
            Remedy::RemoveRecord => WarningCode::NodeReplaced,
        };
        code.warning(step(*remedy, nodes))
    });
    steps.collect()
}

fn remedy(state: &State, node: &Node, now: OffsetDateTime) -> Option<Remedy> {
    let parted = node.parted_at.is_some();
    if !parted && !is_down(node) && !is_unreachable(node) {
        return None;
    }
    let revoked = is_revoked(state, node, now);
    // Unlike an outage, a cluster split or a revocation is recorded without any delay.
    let found_after = if parted || revoked {
        Duration::ZERO
    } else {
        MAX_DETECTION_DELAY
    };
    Some(if was_replaced(state, node, found_after) {
        Remedy::RemoveRecord
    } else if parted {
        Remedy::JoinThisSwarm
    } else if revoked {
        Remedy::JoinAgain
    } else {
        Remedy::Start
    })
}

fn node_state(node: &Node) -> Option<NodeState> {
    node.status.as_ref().map(|status| status.state())
}

fn is_down(node: &Node) -> bool {
    node_state(node) == Some(NodeState::Down)
}

/// Returns true for a manager that the leader can't reach, which is detected before the node is
/// marked as down.
fn is_unreachable(node: &Node) -> bool {
    let status = node.manager_status.as_ref();
    status
        .is_some_and(|status| !status.leader && status.reachability() == Reachability::Unreachable)
}

/// Returns true if the same host has joined again with a different ID since this node was lost. The
/// loss may have been detected up to `found_after` late.
fn was_replaced(state: &State, node: &Node, found_after: Duration) -> bool {
    let addr = |node: &Node| node.status.as_ref().map(|status| status.addr.clone());
    // Several daemons may run on one host with different ports.
    let port = |node: &Node| {
        node.manager_status
            .as_ref()
            .map(|status| status.addr.clone())
    };
    let is_other =
        |other: &Node| port(node).is_some_and(|own| port(other).is_some_and(|it| it != own));
    let lost = node.parted_at.as_ref().or(node.state_since.as_ref());
    let Some(lost) = lost.and_then(date_time) else {
        return false;
    };
    let joined = |other: &Node| {
        let made = other
            .meta
            .as_ref()
            .and_then(|meta| meta.created_at.as_ref());
        made.and_then(date_time)
    };
    !hostname(node).is_empty()
        && state.nodes().any(|other| {
            other.id != node.id
                && hostname(other) == hostname(node)
                && addr(other) == addr(node)
                && !is_other(other)
                && node_state(other) == Some(NodeState::Ready)
                && joined(other).is_some_and(|joined| joined > lost - found_after)
        })
}

fn step(remedy: Remedy, nodes: &[&Node]) -> String {
    let is_one = nodes.len() == 1;
    let either = |one: &'static str, more: &'static str| if is_one { one } else { more };
    let (named, it) = (names(nodes), either("it", "them"));
    let if_gone = || {
        let it_is = either("it is", "any of them is");
        format!(
            "if {it_is} permanently gone, run {}",
            removal_commands(nodes, is_one)
        )
    };
    match remedy {
        Remedy::JoinThisSwarm => format!(
            "run waxseal swarm leave --force on {named}, {} in a different swarm since \
             --force-new-cluster, then join {it} to this swarm; {}",
            either("which has been", "which have been"),
            if_gone(),
        ),
        Remedy::Start => {
            let unlock = if nodes.iter().any(|node| node.manager_status.is_some()) {
                ", or run waxseal unlock on any locked manager"
            } else {
                ""
            };
            let state = if nodes.iter().all(|node| is_down(node)) {
                either("which is down", "which are down")
            } else {
                either("which is not responding", "which are not responding")
            };
            format!("start {named}, {state}{unlock}; {}", if_gone())
        }
        Remedy::JoinAgain => format!(
            "run waxseal swarm leave --force on {named}, whose {} revoked, then join {it} again; \
             to remove the old {}, run {}",
            either("certificate was", "certificates were"),
            either("record", "records"),
            removal_commands(nodes, true),
        ),
        Remedy::RemoveRecord => format!(
            "run {} to remove the old {} for {named}, which joined again with {}",
            removal_commands(nodes, true),
            either("record", "records"),
            either("a new ID", "new IDs"),
        ),
    }
}

/// Returns the commands that remove one or all of these nodes, demoting any managers first.
fn removal_commands(nodes: &[&Node], by_id: bool) -> String {
    let nodes = if by_id {
        &nodes[..nodes.len().min(MAX_NAMED)]
    } else {
        nodes
    };
    let list = |nodes: &[&str]| {
        if by_id {
            nodes.join(" ")
        } else {
            "NODE".to_owned()
        }
    };
    let ids: Vec<&str> = nodes.iter().map(|node| node.id.as_str()).collect();
    let managers = nodes.iter().filter(|node| node.role() == NodeRole::Manager);
    let managers: Vec<&str> = managers.map(|node| node.id.as_str()).collect();
    if managers.is_empty() {
        format!("waxseal node rm {}", list(&ids))
    } else {
        format!(
            "waxseal node demote {}, then waxseal node rm {}",
            list(&managers),
            list(&ids)
        )
    }
}

/// Lists nodes by name, adding the ID if a name is ambiguous. Long lists are truncated.
fn names(nodes: &[&Node]) -> String {
    let alike = |name: &str| nodes.iter().filter(|node| hostname(node) == name).count();
    let name = |node: &&Node| match hostname(node) {
        "" => node.id.clone(),
        name if alike(name) > 1 => format!("{name} ({})", node.id),
        name => name.to_owned(),
    };
    let named = nodes.iter().take(MAX_NAMED).map(name);
    let named = named.collect::<Vec<_>>().join(", ");
    match nodes.len().saturating_sub(MAX_NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use waxseal_cluster::{
        objects::{ManagerStatus, StateSnapshot},
        timestamp,
    };

    use super::*;
    use crate::{cluster::NodeControl, testing::FakeCluster};

    /// Returns the suggested next steps after applying `change` to a cluster with a worker named
    /// w1.
    async fn next(change: impl FnOnce(&mut Node, &mut Vec<Node>)) -> Vec<String> {
        let cluster = FakeCluster::manager().await;
        let id = cluster.add_worker("w1", true);
        cluster.edit(|snapshot: &mut StateSnapshot| {
            let mut others = std::mem::take(&mut snapshot.nodes);
            let place = others.iter().position(|node| node.id == id).unwrap();
            let mut node = others.remove(place);
            node.id = "w1-id".to_owned();
            change(&mut node, &mut others);
            others.push(node);
            others.sort_by(|one, other| one.id.cmp(&other.id));
            snapshot.nodes = others;
        });
        let now = cluster.now();
        Warning::messages(&cluster.look(|state| steps(state, now, false)))
    }

    fn goes_down(node: &mut Node) {
        node.status.as_mut().unwrap().set_state(NodeState::Down);
    }

    fn at(seconds: i64) -> Option<prost_types::Timestamp> {
        let at = OffsetDateTime::from_unix_timestamp(seconds).unwrap();
        Some(timestamp(at))
    }

    #[tokio::test]
    async fn a_node_that_is_down_is_started_or_removed() {
        assert!(next(|_, _| {}).await.is_empty());
        let worker = next(|node, _| goes_down(node)).await;
        let removed =
            "start w1, which is down; if it is permanently gone, run waxseal node rm w1-id";
        assert_eq!(worker, [removed]);
        let many = next(|node, others| {
            goes_down(node);
            let copy = |number| Node {
                id: format!("x{number:02}"),
                ..node.clone()
            };
            others.extend((0..99).map(copy));
        });
        let many = many.await.remove(0);
        assert!(
            many.starts_with("start w1 (w1-id), w1 (x00), w1 (x01) and 97 more, which are down;"),
            "{many}"
        );
    }

    #[tokio::test]
    async fn an_unreachable_manager_is_named_before_its_node_is_down() {
        let silent = next(|node, _| {
            node.set_role(NodeRole::Manager);
            let mut status = ManagerStatus::default();
            status.set_reachability(Reachability::Unreachable);
            node.manager_status = Some(status);
        });
        assert_eq!(
            silent.await,
            [
                "start w1, which is not responding, or run waxseal unlock on any locked manager; if \
                 it is permanently gone, run waxseal node demote w1-id, then waxseal node rm w1-id"
            ]
        );
    }

    #[tokio::test]
    async fn a_host_that_joined_again_leaves_a_record_to_remove() {
        let back = |joined: i64| {
            next(move |node, others| {
                let mut newer = node.clone();
                newer.id = "new-id".to_owned();
                newer.meta.get_or_insert_default().created_at = at(joined);
                others.push(newer);
                node.state_since = at(1_000);
                goes_down(node);
            })
        };
        let removed = "run waxseal node rm w1-id to remove the old record for w1, which joined \
         again with a new ID";
        assert_eq!(back(1_010).await, [removed]);
        // The other node joined earlier, so it's a second daemon on the same host.
        assert!(back(500).await[0].starts_with("start w1, which is down"));
    }

    #[tokio::test]
    async fn a_manager_of_another_swarm_is_not_started() {
        let parted = next(|node, _| {
            node.set_role(NodeRole::Manager);
            node.parted_at = at(1_000);
            goes_down(node);
        });
        let parted = parted.await.remove(0);
        let join = "run waxseal swarm leave --force on w1, which has been in a different swarm \
         since --force-new-cluster, then join it to this swarm; if it is permanently gone, run \
         waxseal node demote w1-id";
        assert!(parted.starts_with(join), "{parted}");
    }
}
