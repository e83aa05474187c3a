//! Predicts whether an offline node can return, and how.
//!
//! The prediction comes from the decisions that the managers would make about the node's certificate.

use prost_types::Timestamp;
use time::OffsetDateTime;
use waxseal_ca::{
    CaKind, CaValidity, chain_from_pem,
    node::reclaim::{ReclaimRefusal, foresee_reclaim},
    peer_identity,
};

use super::{
    admission::{Admission, Call, Rejection, admit, certificate_statuses},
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
    /// How the node can come back.
    pub way_back: WayBack,
}

/// How a node with an invalid certificate can come back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WayBack {
    /// It rejoins with its existing key.
    Automatic,
    /// It rejoins once an operator approves it.
    Approval,
    /// It's a worker that must rejoin with a token.
    Token,
    /// It must join as a new node.
    NewNode,
    /// It's a stock engine, which must join as a new node.
    NewEngine,
    /// It's a stock engine that has renewed, so it can still learn the new root for a while.
    Reconnect,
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
    let way_back = match chain.first().and_then(foresee) {
        _ if !is_waxseal_node(node) && status == Some(CertificateStatus::Valid) => {
            WayBack::Reconnect
        }
        _ if !is_waxseal_node(node) => WayBack::NewEngine,
        Some(Ok(None)) => WayBack::Automatic,
        Some(Ok(Some(_))) => WayBack::Approval,
        Some(Err(ReclaimRefusal::CompromisedIssuer | ReclaimRefusal::UnknownIssuer))
            if node.role() == NodeRole::Worker =>
        {
            WayBack::Token
        }
        Some(Err(_)) => WayBack::NewNode,
        // Without the certificate, the managers' decision is unknown.
        None => return None,
    };
    Some(Lockout { reason, way_back })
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
        objects::{Certificate, NodeDescription, NodeStatus, NodeTlsInfo, RootCa, RootRotation},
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
        lockout(&state(cluster()), node, date_time(&NOW).unwrap())
            .map_or_else(String::new, |it| format!("{it:?}"))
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
        assert_eq!(
            lockout(&state(rotating), &before, date_time(&NOW).unwrap()),
            None
        );
    }

    #[test]
    fn engines_have_to_join_again_and_an_unknown_certificate_gets_no_message() {
        for (trust, not_after, why) in [
            (&b"present"[..], 10, "expired on 1970-01-01"),
            (b"former", 2_000, "offline when the root was rotated"),
        ] {
            let engine = message(&down(&[("Network", "host")], trust, not_after));
            assert!(engine.contains(why), "{engine}");
            assert!(engine.contains("NewEngine"), "{engine}");
            let ours = message(&down(&[("Waxseal", "host")], trust, not_after));
            assert_eq!(ours, "");
        }
    }
}
