//! The managers that take part in a move, and which of them continues it if others are lost.

use std::{io, time::Duration};

use futures::future::join_all;
use prost::Message;
use tokio::{net::TcpStream, time::timeout};
use waxseal_api_types::docker;
use waxseal_cluster::{State, hostname};

/// A running host accepts or rejects a connection immediately.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A manager, as last seen while Docker or Waxseal could list them.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Peer {
    #[prost(string, tag = "1")]
    pub(super) node_id: String,
    #[prost(string, tag = "2")]
    pub(super) hostname: String,
    /// The manager's advertised address, as `host:port`.
    #[prost(string, tag = "3")]
    pub(super) addr: String,
    /// True for Docker's leader during a takeover.
    #[prost(bool, tag = "4")]
    is_leader: bool,
}

impl Peer {
    /// Returns true if the host itself doesn't respond, as opposed to only its manager.
    pub(super) async fn is_silent(&self) -> bool {
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(&self.addr)).await {
            Ok(result) => {
                result.is_err_and(|error| error.kind() != io::ErrorKind::ConnectionRefused)
            }
            Err(_) => true,
        }
    }
}

/// Returns Docker's managers. A manager that was removed from the Raft group has no status, so it
/// keeps its entry from `known`.
pub(super) fn from_stock(nodes: &[docker::Node], known: &[Peer]) -> Vec<Peer> {
    let peer = |node: &docker::Node| match &node.manager_status {
        Some(status) => Some(Peer {
            node_id: node.id.clone(),
            hostname: node.description.hostname.clone(),
            addr: status.addr.clone(),
            is_leader: status.leader,
        }),
        None => known.iter().find(|peer| peer.node_id == node.id).cloned(),
    };
    let managers = nodes.iter().filter(|node| node.is_manager());
    managers.filter_map(peer).collect()
}

/// Returns Waxseal's managers, and the entries from `known` that aren't in its Raft group.
pub(super) fn from_state(state: &State, known: &[Peer]) -> Vec<Peer> {
    let voters = state.nodes().filter_map(|node| {
        Some(Peer {
            node_id: node.id.clone(),
            hostname: hostname(node).to_owned(),
            addr: node.manager_status.as_ref()?.addr.clone(),
            is_leader: false,
        })
    });
    let voters: Vec<_> = voters.collect();
    let missing = without(known, &voters);
    [voters, missing].concat()
}

/// Returns the entries of `peers` whose node IDs aren't in `others`.
pub(super) fn without<'a>(peers: impl IntoIterator<Item = &'a Peer>, others: &[Peer]) -> Vec<Peer> {
    let is_missing = |peer: &&Peer| others.iter().all(|other| other.node_id != peer.node_id);
    peers.into_iter().filter(is_missing).cloned().collect()
}

/// Returns the manager whose Docker log is the most recent. A takeover removes the followers in
/// the order of their node IDs, and then the leader.
pub(super) fn last_removed(peers: &[Peer]) -> Option<&Peer> {
    peers
        .iter()
        .max_by_key(|peer| (peer.is_leader, &peer.node_id))
}

/// Splits `peers` into those that `names` identifies by hostname or node ID, and the others. A
/// name can also identify one of the `former` managers, which another host may have just removed.
pub(super) fn split(
    mut peers: Vec<Peer>,
    former: &[Peer],
    names: &[String],
) -> Result<(Vec<Peer>, Vec<Peer>), String> {
    let has_name = |peer: &Peer, name| [&peer.node_id, &peer.hostname].contains(&name);
    for name in names {
        if !peers.iter().any(|peer| has_name(peer, name)) {
            peers.extend(former.iter().filter(|peer| has_name(peer, name)).cloned());
        }
        let count = peers.iter().filter(|peer| has_name(peer, name)).count();
        if count != 1 {
            let list = peers
                .iter()
                .map(|peer| format!("{} ({})", peer.hostname, peer.node_id));
            return Err(format!(
                "{name:?} doesn't identify one manager; use a hostname or node ID from this list: {}",
                list.collect::<Vec<_>>().join(", ")
            ));
        }
    }
    let is_named = |peer: &Peer| names.iter().any(|name| has_name(peer, name));
    Ok(peers.into_iter().partition(is_named))
}

/// Describes the hosts that don't respond, and how to continue without them.
pub(super) async fn describe_silent(peers: &[Peer]) -> Option<String> {
    let found = join_all(peers.iter().map(Peer::is_silent)).await;
    let silent = peers.iter().zip(found).filter(|peer| peer.1);
    let (hosts, flags): (Vec<_>, String) = silent
        .map(|(it, _)| {
            (
                format!("{} ({})", it.hostname, it.addr),
                format!(" --lost {}", it.node_id),
            )
        })
        .unzip();
    (!hosts.is_empty()).then(|| {
        format!(
            "no response from {}. Start each of those hosts, or if they are permanently lost, run \
             `waxseal takeover recover{flags}`",
            hosts.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peers() -> Vec<Peer> {
        let peer = |(id, hostname): (&str, &str)| Peer {
            node_id: id.to_owned(),
            hostname: hostname.to_owned(),
            is_leader: id == "a",
            ..Peer::default()
        };
        [("c", "twin"), ("a", "one"), ("b", "twin")]
            .map(peer)
            .into()
    }

    #[test]
    fn a_name_must_identify_exactly_one_manager() {
        for name in ["twin", "", "d"] {
            let error = split(peers(), &[], &[name.to_owned()]).unwrap_err();
            assert!(error.ends_with("twin (c), one (a), twin (b)"), "{error}");
        }
    }

    #[test]
    fn a_removed_manager_can_be_named_but_is_never_a_survivor() {
        let mut current = peers();
        let former = current.split_off(1);
        let (lost, survivors) = split(current.clone(), &former, &["one".to_owned()]).unwrap();
        assert_eq!((&lost[..], survivors), (&former[..1], current));
    }

    #[test]
    fn the_survivor_that_docker_removed_last_continues() {
        for (lost, expected) in [(&["b"][..], "a"), (&["one"], "c"), (&["a", "c"], "b")] {
            let names: Vec<_> = lost.iter().map(|&name| name.to_owned()).collect();
            let (gone, survivors) = split(peers(), &[], &names).unwrap();
            assert_eq!(gone.len(), lost.len());
            assert_eq!(last_removed(&survivors).unwrap().node_id, expected);
        }
    }
}
