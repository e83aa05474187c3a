//! Authorizes callers with [`admit`], and converts its decisions to gRPC errors.

use tonic::{Request, Status};
use waxseal_ca::{NodeIdentity, Role};
use waxseal_cluster::{
    State,
    objects::NodeRole,
    trust::admission::{self, Admission, Blocker, Call, Rejection, admit, is_moving_engine},
};
use waxseal_wire::{Peer, Reason, Retain, unknown_node_status, with_advice};

use crate::context::Core;

/// Returns the caller's identity if it is a member with the role in its certificate.
///
/// # Errors
/// See [`caller`].
pub(crate) fn member<T>(core: &Core, request: &Request<T>) -> Result<NodeIdentity, Status> {
    caller(core, Peer::from_request(request)?, Call::Member)
}

/// Returns the caller's identity if it may make this call.
///
/// # Errors
/// Returns `Unauthenticated` if there is no certificate, or else the error from [`to_result`].
pub(crate) fn caller(core: &Core, peer: &Peer, call: Call) -> Result<NodeIdentity, Status> {
    let decided = decide_on_caller(core, peer, call)?;
    let identity = peer.member()?;
    to_result(decided, identity).map(|()| identity.clone())
}

/// Decides whether to admit a call from the peer that sent a request.
///
/// # Errors
/// Returns `Unauthenticated` if there is no certificate.
pub(crate) fn decide_on_caller(
    core: &Core,
    caller: &Peer,
    call: Call,
) -> Result<Admission, Status> {
    let mut peer = admission::Peer::from(caller.member()?);
    Ok(core.read(|state| {
        if state.certificate(peer.identity.serial.as_bytes()).is_none() {
            let own = core.tls.upgrade().and_then(|tls| tls.presented());
            peer.key = caller.key();
            peer.is_vouched_for = own
                .is_some_and(|credentials| Some(credentials.key().public_key_digest()) == peer.key);
        }
        decide(core, state, peer, call)
    }))
}

/// Decides whether to admit a call at the current time.
pub(crate) fn decide(
    core: &Core,
    state: &State,
    peer: admission::Peer<'_>,
    call: Call,
) -> Admission {
    admit(state, &core.cluster_id, peer, call, core.clock.now())
}

/// Checks that another manager has the same cluster incarnation, or 0 if it has none yet.
pub(crate) fn check_incarnation(state: &State, incarnation: u64) -> Result<(), Status> {
    let own = state.cluster().map_or(0, |cluster| cluster.incarnation);
    if incarnation == 0 || incarnation == own {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "this manager belongs to cluster incarnation {own}, but the caller belongs to incarnation \
         {incarnation}: the cluster was re-created from one manager's data; leave the cluster and \
         join again"
    )))
}

/// Decides whether a connection with this identity stays open. When a manager renews its
/// certificate, its old connection is drained because it may still be relaying calls from nodes.
pub(crate) fn retain(core: &Core, state: &State, identity: &NodeIdentity) -> Retain {
    let is_manager = || {
        let node = state.node(&identity.node_id);
        identity.role == Role::Manager && node.is_some_and(|node| node.role() == NodeRole::Manager)
    };
    match decide(core, state, identity.into(), Call::Member) {
        Admission::Accept => Retain::Keep,
        _ if is_moving_engine(state, identity) => Retain::Keep,
        Admission::Reject(Rejection::Superseded) if is_manager() => Retain::Drain,
        _ => Retain::Close,
    }
}

/// Converts a decision to the response that the peer gets. Older releases recognize some of these
/// errors by their text; see [`Reason`].
pub(crate) fn to_result(decided: Admission, peer: &NodeIdentity) -> Result<(), Status> {
    match decided {
        Admission::Accept => Ok(()),
        Admission::Wait(blocker) => Err(blocker_status(blocker, &peer.node_id)),
        Admission::Reject(rejection) => Err(rejection_status(rejection, peer)),
    }
}

pub(crate) fn blocker_status(blocker: Blocker, node_id: &str) -> Status {
    let approve = format!("run `waxseal node approve {node_id}` on a manager");
    match blocker {
        Blocker::KeyApproval => with_advice(
            awaits_approval("the cluster has no record of this node's certificate".to_owned()),
            &approve,
        ),
        Blocker::Restored => with_advice(
            awaits_approval(
                "the cluster was restored from a backup and this node is waiting for approval"
                    .to_owned(),
            ),
            &approve,
        ),
        Blocker::UnsavedValues => with_advice(
            Reason::UnsavedValues.attach(Status::unavailable(
                "a task on this node has a secret or config value that the managers have lost",
            )),
            "run `waxseal node returns` on a manager to see how to save it",
        ),
        Blocker::MovingEngine => Reason::TryAgain.attach(moving_engine(node_id)),
    }
}

pub(crate) fn awaits_approval(message: String) -> Status {
    Reason::AwaitsApproval.attach(Status::unavailable(message))
}

fn rejection_status(rejection: Rejection, peer: &NodeIdentity) -> Status {
    let (node_id, serial) = (&peer.node_id, peer.serial);
    let retired = |text: &str, advice: &str| {
        let text = format!("certificate {serial} for node {node_id} was {text}");
        with_advice(Reason::CertificateRetired.attach(denied(&text)), advice)
    };
    match rejection {
        Rejection::OtherCluster => denied("remote certificate not part of organization"),
        Rejection::Removed => {
            Reason::Removed.attach(denied(&format!("node {node_id} was removed from swarm")))
        }
        Rejection::UnknownNode => unknown_node_status(node_id),
        Rejection::RetiredIssuer => retired(
            "signed by a previous issuer that is no longer accepted",
            "run `docker swarm leave --force` on that node, then join it again",
        ),
        Rejection::ForeignSerial => denied(&format!(
            "the certificate for node {node_id} has a serial number that belongs to another node"
        )),
        Rejection::Revoked => retired(
            "revoked",
            "run `docker swarm leave --force` on that node, then use a token to join it as a new \
             node",
        ),
        Rejection::Superseded => retired(
            "superseded by a newer one, so this host may be a copy or may have been restored from \
             a backup",
            "run `docker swarm leave --force` on it, then join it again",
        ),
        Rejection::Expired => Status::unauthenticated(
            "the node certificate has expired; the node must renew it, or leave and join again",
        ),
        Rejection::MovingEngine => moving_engine(node_id),
        Rejection::RoleChanged => {
            let recorded = match peer.role {
                Role::Manager => Role::Worker,
                Role::Worker => Role::Manager,
            };
            let status = Reason::RoleChanged.attach(denied(&format!(
                "the certificate has the role {}, but the node's record has the role {}",
                peer.role.ou(),
                recorded.ou(),
            )));
            with_advice(status, "renew the certificate")
        }
        Rejection::NotAManager => denied("only managers may make this call"),
    }
}

fn moving_engine(node_id: &str) -> Status {
    denied(&format!(
        "node {node_id} now belongs to the Waxseal daemon on its host"
    ))
}

pub(crate) fn denied(reason: &str) -> Status {
    Status::permission_denied(format!("Permission denied: {reason}"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use time::{Duration, OffsetDateTime};
    use tonic::Code;
    use waxseal_ca::{
        PublicKeyDigest, RootAuthority, authority::rotation::NewRoot, x509::serial::Serial,
    };
    use waxseal_cluster::{
        PlainCipher, RotationOptions, abort_rotation,
        objects::{
            Certificate, Cluster, IssuanceState, IssuanceStatus, RemoveNode, RequestCertificate,
            StoreCertificate, UpdateCluster, command::Op,
        },
        start_rotation, timestamp,
    };

    use super::*;
    use crate::{
        Leader,
        replica::trust::may_have_missed_certificate,
        testing::{CLUSTER, NOW, World},
    };

    fn now() -> OffsetDateTime {
        OffsetDateTime::from_unix_timestamp(NOW).unwrap()
    }

    fn identity(node_id: &str) -> NodeIdentity {
        NodeIdentity {
            cluster_id: CLUSTER.into(),
            role: Role::Worker,
            node_id: node_id.into(),
            serial: Serial::from_random([7; 20]).unwrap(),
            not_before: now() - Duration::HOUR,
            not_after: now() + Duration::HOUR,
            chain_keys: [].into(),
        }
    }

    fn check(state: &State, identity: &NodeIdentity, call: Call) -> Result<(), Status> {
        to_result(
            admit(state, CLUSTER, identity.into(), call, now()),
            identity,
        )
    }

    fn code(state: &State, identity: &NodeIdentity) -> Code {
        match check(state, identity, Call::Member) {
            Ok(()) => Code::Ok,
            Err(status) => status.code(),
        }
    }

    #[test]
    fn only_a_valid_certificate_with_the_recorded_role_is_accepted() {
        let mut world = World::new();
        let known = identity("w1");
        let foreign = NodeIdentity {
            cluster_id: "another".into(),
            ..known.clone()
        };
        let expired = NodeIdentity {
            not_after: now() - Duration::SECOND,
            ..known.clone()
        };
        let forged = NodeIdentity {
            role: Role::Manager,
            ..known.clone()
        };
        let state = &world.state;
        assert_eq!(code(state, &foreign), Code::PermissionDenied);
        assert_eq!(code(state, &expired), Code::Unauthenticated);
        assert_eq!(code(state, &identity("nobody")), Code::NotFound);
        assert_eq!(code(state, &forged), Code::PermissionDenied);
        assert_eq!(code(state, &known), Code::Ok);
        // A renewal accepts any role, because the role is about to change.
        assert!(check(state, &forged, Call::Certificate).is_ok());
        world.run(Op::RemoveNode(RemoveNode {
            node_id: "w1".into(),
            force: true,
            ..RemoveNode::default()
        }));
        assert_ne!(code(&world.state, &known), Code::Ok);
    }

    #[test]
    fn the_engine_of_a_manager_that_was_taken_over_is_only_redirected() {
        let mut world = World::new();
        let engine = identity("w1");
        assert!(!is_moving_engine(&world.state, &engine));
        let mut snapshot = world.state.snapshot();
        let node = snapshot.nodes.iter_mut().find(|node| node.id == "w1");
        node.unwrap().takes_engine = "w1".into();
        world.state = State::restore(snapshot, Arc::new(PlainCipher)).unwrap();
        assert_eq!(code(&world.state, &engine), Code::PermissionDenied);
        assert!(is_moving_engine(&world.state, &engine));
        // A lagging manager has no record of the daemon's renewed certificate either. The manager
        // must still accept it for Raft calls.
        check(&world.state, &engine, Call::Connect).unwrap();
        assert!(may_have_missed_certificate(
            &world.state,
            &Leader::None,
            &engine
        ));
    }

    #[test]
    fn a_missed_certificate_must_be_unrecorded_and_new_with_no_other_leader() {
        let mut world = World::new();
        let caller = NodeIdentity {
            role: Role::Manager,
            ..identity("w1")
        };
        let other = |node_id: &str| Leader::Other {
            raft_id: 1,
            node_id: node_id.into(),
            addr: String::new(),
        };
        let leaders = [
            Leader::Me { term: 1 },
            other("m1"),
            other("w1"),
            Leader::None,
        ];
        let results = |state: &State, caller: &NodeIdentity| {
            leaders
                .each_ref()
                .map(|leader| may_have_missed_certificate(state, leader, caller))
        };
        assert_eq!(results(&world.state, &caller), [false, false, true, true]);
        world.run(Op::RequestCertificate(RequestCertificate {
            node_id: "w1".into(),
            certificate: Some(Certificate {
                csr: b"request".into(),
                serial: caller.serial.as_bytes().to_vec(),
                public_key_digest: vec![1; 32],
                status: Some(IssuanceStatus {
                    state: IssuanceState::Renew.into(),
                    ..IssuanceStatus::default()
                }),
                ..Certificate::default()
            }),
        }));
        assert_eq!(results(&world.state, &caller), [false; 4]);
        world.run(Op::StoreCertificate(StoreCertificate {
            node_id: "w1".into(),
            certificate: Some(Certificate {
                certificate: b"signed".into(),
                serial: caller.serial.as_bytes().to_vec(),
                not_before: Some(timestamp(caller.not_before)),
                not_after: Some(timestamp(caller.not_after)),
                status: Some(IssuanceStatus {
                    state: IssuanceState::Issued.into(),
                    ..IssuanceStatus::default()
                }),
                ..Certificate::default()
            }),
        }));
        for (offset, is_new) in [(-Duration::HOUR, false), (Duration::ZERO, true)] {
            let unrecorded = NodeIdentity {
                serial: Serial::from_random([9; 20]).unwrap(),
                not_before: caller.not_before + offset,
                ..caller.clone()
            };
            assert_eq!(
                results(&world.state, &unrecorded),
                [false, false, is_new, is_new]
            );
        }
    }

    #[test]
    fn only_recorded_certificates_of_an_aborted_root_stay_valid_for_a_while() {
        let mut world = World::new();
        let root = || RootAuthority::generate(now()).unwrap();
        let target = root();
        let key = PublicKeyDigest::of_spki(&target.issuer_info().public_key_der);
        let mut cluster = Cluster::clone(world.state.cluster().unwrap());
        cluster.root_ca.get_or_insert_default().ca_cert = root().cert_pem().into();
        let new = NewRoot::from(&target);
        let at = timestamp(now());
        start_rotation(&mut cluster, &new, RotationOptions::default(), at);
        let update = |cluster: &Cluster| {
            Op::UpdateCluster(Box::new(UpdateCluster {
                cluster: Some(cluster.clone()),
                ..UpdateCluster::default()
            }))
        };
        world.run(update(&cluster));
        // A certificate for an existing node, forged by someone who has the issuer's key.
        let forged = NodeIdentity {
            serial: Serial::from_random([9; 20]).unwrap(),
            chain_keys: [key].into(),
            ..identity("w1")
        };
        assert_eq!(
            code(&world.state, &forged),
            Code::Ok,
            "it is the root to be"
        );
        abort_rotation(&mut cluster, at);
        world.run(update(&cluster));
        assert_eq!(code(&world.state, &forged), Code::PermissionDenied);
        assert!(check(&world.state, &forged, Call::Certificate).is_err());
        // Other certificates stay valid, whether or not they are recorded.
        assert_eq!(code(&world.state, &identity("w1")), Code::Ok);
    }
}
