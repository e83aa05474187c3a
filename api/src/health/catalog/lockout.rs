//! The steps for an offline node whose certificate is invalid or may have been copied.

use prost_types::Timestamp;
use waxseal_cluster::{
    State, date_time,
    objects::{Node, NodeRole},
    trust::{
        absence::{Lockout, WayBack, lockout},
        rejoin::{may_rejoin_with, pending_rejoin, possible_clone},
    },
};

/// Returns what the operator must do, or `None` if the node will rejoin automatically.
pub(crate) fn lockout_step(node: &Node, way_back: WayBack) -> Option<String> {
    let id = &node.id;
    let replace_engine = |start: &str| {
        format!(
            "{start} run `docker swarm leave` on it, join it again with the command from `docker \
             swarm join-token worker`, then remove this record with `docker node rm {id}`"
        )
    };
    Some(match way_back {
        WayBack::Automatic => return None,
        WayBack::Reconnect => replace_engine("start it, and if it doesn't reconnect,"),
        WayBack::NewEngine => replace_engine("a Docker Engine cannot rejoin automatically, so"),
        WayBack::Approval => {
            format!("when it is back online, run `waxseal node approve {id}` to let it rejoin")
        }
        WayBack::Token => "the managers no longer trust its certificate, so save the output of \
                           `waxseal swarm join-token -q worker`, and run `waxseal node rejoin \
                           --token-file FILE HOST:PORT` on it"
            .to_owned(),
        WayBack::NewNode => {
            let demote = match node.role() {
                NodeRole::Manager => format!("`waxseal node demote {id}` and "),
                NodeRole::Worker => String::new(),
            };
            format!(
                "the managers no longer trust its certificate, so run {demote}`waxseal node rm \
                 --force {id}`, then run `waxseal swarm leave --force` on it and join it again"
            )
        }
    })
}

/// Returns the message that `node inspect` shows for such a node, or `None` if the node is healthy.
pub(crate) fn status_message(state: &State, node: &Node, now: &Timestamp) -> Option<String> {
    let copied = possible_clone(node, now).map(|clone| {
        let addr = &clone.addr;
        let what = if may_rejoin_with(node, &clone.serial) {
            "its current certificate was presented by another host at"
        } else {
            "one of its previous certificates was presented from"
        };
        format!("{what} {addr}, so the node may have been cloned; see `waxseal node returns`")
    });
    match (copied, certificate_problem(state, node, now)) {
        (Some(copied), Some(problem)) => Some(format!("{copied}; {problem}")),
        (copied, problem) => copied.or(problem),
    }
}

fn certificate_problem(state: &State, node: &Node, now: &Timestamp) -> Option<String> {
    if let Some(pending) = pending_rejoin(node, now) {
        let (id, addr, reason) = (&node.id, &pending.addr, &pending.reason);
        let key = if pending.is_unverified {
            " --key KEY"
        } else {
            ""
        };
        return Some(format!(
            "waiting for approval to rejoin from {addr} ({reason}); run `waxseal node approve \
             {id}{key}`"
        ));
    }
    let Lockout { reason, way_back } = lockout(state, node, date_time(now)?)?;
    let automatic = "it will rejoin with its existing key when it is back online";
    let step = lockout_step(node, way_back);
    Some(format!(
        "{reason}; {}",
        step.as_deref().unwrap_or(automatic)
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use waxseal_cluster::{
        PlainCipher,
        objects::{PendingReturn, PossibleClone},
    };

    use super::*;

    #[test]
    fn a_possible_clone_is_named_first_and_expires() {
        let at = |seconds| Timestamp { seconds, nanos: 0 };
        let state = State::new(Arc::new(PlainCipher));
        let message = |node: &Node| status_message(&state, node, &at(1_000)).unwrap();
        let mut noted = Node {
            id: "n1".into(),
            pending_return: Some(PendingReturn {
                addr: "192.0.2.1".into(),
                asked_at: Some(at(1_000)),
                ..PendingReturn::default()
            }),
            ..Node::default()
        };
        assert!(message(&noted).contains("waxseal node approve n1"));
        noted.possible_clone = Some(PossibleClone {
            addr: "192.0.2.2".into(),
            at: Some(at(1_000)),
            ..PossibleClone::default()
        });
        let both = message(&noted);
        let (clone, pending) = (both.find("192.0.2.2"), both.find("192.0.2.1"));
        assert!(clone.is_some() && clone < pending, "{both}");
        noted.possible_clone.as_mut().unwrap().at = Some(at(1_000 - 30 * 86_400));
        assert!(!message(&noted).contains("192.0.2.2"));
    }
}
