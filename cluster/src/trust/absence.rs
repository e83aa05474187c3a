//! Tells the operator whether an offline node can return, and how.
//!
//! The advice comes from the decisions that the managers would make about the node's certificate.

use prost_types::Timestamp;
use time::OffsetDateTime;
use waxseal_ca::{
    CaKind, CaValidity, chain_from_pem, peer_identity,
    reclaim::{ReclaimRefusal, foresee_reclaim},
};

use super::{
    admission::{Admission, Call, Rejection, admit, certificate_statuses},
    rejoin::{may_rejoin_with, pending_rejoin, possible_clone},
    rejoin_view::with_view,
    signing_ca::{SigningCa, lists_root},
};
use crate::{
    CertificateStatus, State, is_waxseal_node,
    objects::{
        Cluster, Node, NodeRole, NodeState,
        nodes::node_state,
        timestamps::{date_time, instant},
    },
    timestamp,
};

/// A node that can't connect with its certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lockout {
    /// Why the certificate is no longer valid.
    pub reason: String,
    /// What the operator must do, or `None` if the node will rejoin automatically.
    pub step: Option<String>,
}

/// Returns `None` if the node is connected, or if nothing is known to be wrong with its
/// certificate.
pub fn lockout(state: &State, node: &Node, now: OffsetDateTime) -> Option<Lockout> {
    let cluster = state
        .cluster()
        .filter(|_| node_state(node) != NodeState::Ready)?;
    let chain = chain_from_pem(&node.certificate().certificate).unwrap_or_default();
    let record = state.certificate(&node.certificate().serial);
    let status = record.map(|record| certificate_statuses(state, now)(record));
    // A certificate from a previous root is rejected in the handshake, before `admit` sees it.
    let is_retired = status == Some(CertificateStatus::Superseded)
        || peer_identity(&chain).is_ok_and(|identity| {
            let admission = admit(
                state,
                &cluster.id,
                (&identity).into(),
                Call::Certificate,
                now,
            );
            admission == Admission::Reject(Rejection::RetiredIssuer)
        });
    let reason = invalidity_reason(node, cluster, &timestamp(now))
        .or(is_retired.then(|| "it was offline when its issuer was replaced".to_owned()))?;
    let foresee = |leaf| with_view(state, None, now, |view| foresee_reclaim(leaf, view, now));
    let id = &node.id;
    let step = match chain.first().and_then(foresee) {
        _ if !is_waxseal_node(node) => {
            // An engine that has renewed can still learn the new root for a while.
            let start = match status {
                Some(CertificateStatus::Valid) => "start it, and if it doesn't reconnect,",
                _ => "a Docker Engine cannot rejoin automatically, so",
            };
            Some(format!(
                "{start} run `docker swarm leave` on it, join it again with the command from \
                 `docker swarm join-token worker`, then remove this record with `docker node rm {id}`"
            ))
        }
        Some(Ok(None)) => None,
        Some(Ok(Some(_))) => Some(format!(
            "when it is back online, run `waxseal node approve {id}` to let it rejoin"
        )),
        Some(Err(ReclaimRefusal::CompromisedIssuer | ReclaimRefusal::UnknownIssuer))
            if node.role() == NodeRole::Worker =>
        {
            Some(
                "the managers no longer trust its certificate, so save the output of `waxseal swarm \
                 join-token -q worker`, and run `waxseal node rejoin --token-file FILE HOST:PORT` \
                 on it"
                    .to_owned(),
            )
        }
        Some(Err(_)) => {
            let demote = match node.role() {
                NodeRole::Manager => format!("`waxseal node demote {id}` and "),
                NodeRole::Worker => String::new(),
            };
            Some(format!(
                "the managers no longer trust its certificate, so run {demote}`waxseal node rm \
                 --force {id}`, then run `waxseal swarm leave --force` on it and join it again"
            ))
        }
        // Without the certificate, the managers' decision is unknown.
        None => return None,
    };
    Some(Lockout { reason, step })
}

/// Tells the operator what to run if a node's certificate is invalid or may have been copied.
/// Returns `None` if the node is healthy.
pub fn status_message(state: &State, node: &Node, now: &Timestamp) -> Option<String> {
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
    let id = &node.id;
    if let Some(pending) = pending_rejoin(node, now) {
        let (addr, reason) = (&pending.addr, &pending.reason);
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
    let Lockout { reason, step } = lockout(state, node, date_time(now)?)?;
    let automatic = "it will rejoin with its existing key when it is back online";
    Some(format!(
        "{reason}; {}",
        step.as_deref().unwrap_or(automatic)
    ))
}

fn invalidity_reason(node: &Node, cluster: &Cluster, now: &Timestamp) -> Option<String> {
    let certificate = node.certificate.as_ref();
    let ended = certificate.and_then(|certificate| certificate.not_after.as_ref());
    if let Some(ended) = ended.filter(|ended| instant(ended) < instant(now)) {
        let day = date_time(ended).map_or_else(String::new, |at| format!(" on {}", at.date()));
        return Some(format!("its certificate expired{day}"));
    }
    let chain =
        certificate.map(|cert| CaValidity::all_from_pem(CaKind::Intermediate, &cert.certificate));
    if let Some(ca) = chain
        .iter()
        .flatten()
        .find(|ca| ca.not_after.unix_timestamp() < now.seconds)
    {
        return Some(format!(
            "a CA certificate in its chain expired on {}",
            ca.not_after.date()
        ));
    }
    let held = node.description().tls_info.as_ref()?;
    let missed = !held.trust_root.is_empty()
        && !lists_root(&held.trust_root, SigningCa::current(cluster).root)
        && cluster.rotation().is_none();
    missed
        .then(|| "it was offline when the root was rotated, or it couldn't switch roots".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        objects::{
            Certificate, NodeDescription, NodeStatus, NodeTlsInfo, PendingReturn, PossibleClone,
            RootCa, RootRotation,
        },
        testing::{at, bootstrapped, describe, node},
    };

    const NOW: Timestamp = Timestamp {
        seconds: 1_000,
        nanos: 0,
    };

    fn cluster() -> Cluster {
        Cluster {
            root_ca: Some(RootCa {
                ca_cert: b"present".to_vec(),
                ..RootCa::default()
            }),
            ..Cluster::default()
        }
    }

    fn down(plugins: &[(&str, &str)], trust: &[u8], not_after: i64) -> Node {
        let mut down = node("n1", NodeRole::Worker);
        down.description = Some(
            NodeDescription {
                tls_info: Some(NodeTlsInfo {
                    trust_root: trust.to_vec(),
                    ..NodeTlsInfo::default()
                }),
                ..NodeDescription::default()
            }
            .into(),
        );
        describe(&mut down, plugins);
        down.status = Some(NodeStatus {
            state: NodeState::Down.into(),
            ..NodeStatus::default()
        });
        down.certificate = Some(Certificate {
            not_after: Some(at(not_after)),
            ..Certificate::default()
        });
        down
    }

    fn state(cluster: Cluster) -> State {
        let mut state = bootstrapped();
        state.set_cluster(cluster);
        state
    }

    fn message(node: &Node) -> String {
        status_message(&state(cluster()), node, &NOW).unwrap_or_default()
    }

    #[test]
    fn nodes_with_a_valid_certificate_have_no_message() {
        assert_eq!(message(&down(&[], b"present", 2_000)), "");
        assert_eq!(message(&down(&[], b"", 2_000)), "");
        let mut ready = down(&[], b"former", 10);
        ready.status.as_mut().unwrap().set_state(NodeState::Ready);
        assert_eq!(message(&ready), "");
        let mut rotating = cluster();
        let root = rotating.root_ca.as_mut().unwrap();
        root.root_rotation = Some(RootRotation::default());
        let before = down(&[], b"former", 2_000);
        assert_eq!(status_message(&state(rotating), &before, &NOW), None);
    }

    #[test]
    fn engines_have_to_join_again_and_an_unknown_certificate_gets_no_message() {
        for (trust, not_after, why) in [
            (&b"present"[..], 10, "expired on 1970-01-01"),
            (b"former", 2_000, "offline when the root was rotated"),
        ] {
            let engine = message(&down(&[("Network", "host")], trust, not_after));
            assert!(engine.contains(why), "{engine}");
            assert!(engine.contains("docker swarm leave"), "{engine}");
            let ours = message(&down(&[("Waxseal", "host")], trust, not_after));
            assert_eq!(ours, "");
        }
    }

    #[test]
    fn a_possible_clone_is_named_first_and_expires() {
        let mut noted = down(&[("Waxseal", "host")], b"former", 10);
        noted.pending_return = Some(PendingReturn {
            addr: "192.0.2.1".into(),
            asked_at: Some(NOW),
            ..PendingReturn::default()
        });
        assert!(message(&noted).contains("waxseal node approve n1"));
        noted.possible_clone = Some(PossibleClone {
            addr: "192.0.2.2".into(),
            at: Some(NOW),
            ..PossibleClone::default()
        });
        let both = message(&noted);
        let (clone, pending) = (both.find("192.0.2.2"), both.find("192.0.2.1"));
        assert!(clone.is_some() && clone < pending, "{both}");
        noted.possible_clone.as_mut().unwrap().at = Some(at(1_000 - 30 * 86_400));
        assert!(!message(&noted).contains("192.0.2.2"));
    }
}
