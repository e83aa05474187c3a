//! Authorizes callers using their verified certificate and the current node table.

use tonic::{Request, Status};
use waxseal_ca::{NodeIdentity, PublicKeyDigest, Role};
use waxseal_cluster::{
    CertificateStatus, Record, State, awaits_approval, awaits_own_engine, is_closed_issuer,
    objects::{CertificateOrigin, Node, NodeRole},
    requires_certificate_record,
    trust::history,
};
use waxseal_wire::{Peer, Reason, Retain, unknown_node_status};

use crate::{context::Core, election::Leader};

/// Allows for clock skew and rounding when comparing the start times of two certificates.
const ISSUER_CLOCK_MARGIN_SECS: i64 = 5 * 60;

/// Returns the caller's identity if it is a member with the role in its certificate.
///
/// # Errors
/// Returns `Unauthenticated` if there is no certificate, or `PermissionDenied` if the node belongs
/// to a different cluster, was removed, or has a different role in its record.
pub(crate) fn member<T>(core: &Core, request: &Request<T>) -> Result<NodeIdentity, Status> {
    let identity = Peer::from_request(request)?.member()?.clone();
    core.read(|state| check_member(state, &core.cluster_id, core.clock.now(), &identity))?;
    Ok(identity)
}

/// Returns the caller's identity if both its certificate and its record have the manager role.
///
/// # Errors
/// See [`member`]. Also returns `PermissionDenied` for a worker.
pub(crate) fn manager<T>(core: &Core, request: &Request<T>) -> Result<NodeIdentity, Status> {
    let identity = Peer::from_request(request)?.member()?.clone();
    let now = core.clock.now();
    core.read(|state| check_manager(state, &core.cluster_id, now, &identity))?;
    Ok(identity)
}

/// Checks that a verified identity is currently a manager.
pub(crate) fn check_manager(
    state: &State,
    cluster_id: &str,
    now: time::OffsetDateTime,
    identity: &NodeIdentity,
) -> Result<(), Status> {
    check_member(state, cluster_id, now, identity)?;
    match identity.role {
        Role::Manager => Ok(()),
        Role::Worker => Err(denied("only managers may make this call".to_owned())),
    }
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

/// Checks that a verified identity is currently a member with the role in its certificate.
pub(crate) fn check_member(
    state: &State,
    cluster_id: &str,
    now: time::OffsetDateTime,
    identity: &NodeIdentity,
) -> Result<(), Status> {
    let node = check_identity(state, cluster_id, now, identity)?;
    // The record determines the role, so role changes take effect immediately.
    let recorded = role_of(node.role());
    if recorded != identity.role {
        return Err(Reason::RoleChanged.attach(denied(format!(
            "the certificate has the role {}, but the node's record has the role {}; renew the \
             certificate",
            identity.role.ou(),
            recorded.ou(),
        ))));
    }
    Ok(())
}

/// Decides whether a connection with this identity stays open. When a manager renews its
/// certificate, its old connection is drained because it may still be relaying calls from nodes.
pub(crate) fn retain(
    state: &State,
    cluster_id: &str,
    now: time::OffsetDateTime,
    identity: &NodeIdentity,
) -> Retain {
    if check_member(state, cluster_id, now, identity).is_ok() || is_moving_engine(state, identity) {
        return Retain::Keep;
    }
    let record = state.certificate(identity.serial.as_bytes());
    let is_replaced = record.is_some_and(|record| {
        *record.node_id == *identity.node_id
            && record.status_at(now.unix_timestamp()) == CertificateStatus::Superseded
            && !has_retired_issuer(state, record)
    });
    let is_manager = |node: &Node| node.role() == NodeRole::Manager;
    let still_relays = is_replaced
        && identity.role == Role::Manager
        && identity.not_after >= now
        && !state.is_banned(&identity.node_id)
        && state
            .node(&identity.node_id)
            .is_some_and(|node| is_manager(node));
    if still_relays {
        Retain::Drain
    } else {
        Retain::Close
    }
}

/// Returns the record for a verified identity if it is currently a member, in any role.
pub(crate) fn check_identity<'a>(
    state: &'a State,
    cluster_id: &str,
    now: time::OffsetDateTime,
    identity: &NodeIdentity,
) -> Result<&'a Node, Status> {
    let node_id = &identity.node_id;
    // 1. A certificate from another cluster can pass verification if the clusters share a root.
    if identity.cluster_id != cluster_id {
        return Err(denied(format!(
            "remote certificate not part of organization: {cluster_id}"
        )));
    }
    // 2. Reject removed nodes even though their certificates are still valid.
    if state.is_banned(node_id) {
        return Err(
            Reason::Removed.attach(denied(format!("node {node_id} was removed from swarm")))
        );
    }
    check_certificate(state, now, identity)?;
    check_not_moving_engine(state, identity)?;
    // 3. A connection may outlive the certificate that it was opened with.
    if now > identity.not_after {
        return Err(Status::unauthenticated(
            "the node certificate has expired; the node must renew it, or leave and join again",
        ));
    }
    // 4. The node must have a record.
    let node = state.node(node_id);
    let node = node.ok_or_else(|| unknown_node_status(node_id))?;
    // 5. After a restore from a backup, the record may be outdated, so the node may need approval.
    if awaits_approval(node) {
        return Err(Status::unavailable(format!(
            "the cluster was restored from a backup and this node is waiting for approval; run \
             `waxseal node approve {node_id}` on a manager"
        )));
    }
    Ok(node)
}

/// Checks that the certificate hasn't been revoked or superseded and that its issuer isn't retired.
/// A certificate with no record passes unless a compromised previous issuer may have signed it.
pub(crate) fn check_certificate(
    state: &State,
    now: time::OffsetDateTime,
    identity: &NodeIdentity,
) -> Result<(), Status> {
    let node_id = &identity.node_id;
    let Some(cluster) = state.cluster() else {
        return Ok(());
    };
    let over = || {
        Err(retired(format!(
            "certificate {} for node {node_id} was signed by a previous issuer that is no longer \
             accepted; run `docker swarm leave --force` on that node, then join it with a token",
            identity.serial
        )))
    };
    let Some(record) = state.certificate(identity.serial.as_bytes()) else {
        let doubtful = |key| requires_certificate_record(cluster, key);
        return if identity.chain_keys.iter().any(doubtful) {
            over()
        } else {
            Ok(())
        };
    };
    // The quorum may need a manager that hasn't renewed yet, unless its issuer is compromised.
    let is_manager_key = || {
        history::manager_keys(state, node_id, now)
            .iter()
            .any(|it| it.key.serial == record.serial)
    };
    if has_retired_issuer(state, record) && !is_manager_key() {
        return over();
    }
    match record.status_at(now.unix_timestamp()) {
        _ if *record.node_id != **node_id => Err(denied(format!(
            "the certificate for node {node_id} has a serial number that belongs to another node"
        ))),
        CertificateStatus::Revoked => Err(retired(format!(
            "certificate {} for node {node_id} was revoked; run `docker swarm leave --force` on \
             that node, then use a token to join it as a new node",
            identity.serial
        ))),
        CertificateStatus::Superseded => Err(retired(format!(
            "certificate {} for node {node_id} was superseded by a newer one, so this host may be \
             a copy or may have been restored from a backup; run `docker swarm leave --force` on \
             it, then join it again",
            identity.serial
        ))),
        CertificateStatus::Requested | CertificateStatus::Valid | CertificateStatus::Expired => {
            Ok(())
        }
    }
}

/// Rejects an unrecorded certificate for a node whose Docker Engine hasn't yet switched to the
/// local gate after a takeover.
pub(crate) fn check_not_moving_engine(
    state: &State,
    identity: &NodeIdentity,
) -> Result<(), Status> {
    if is_moving_engine(state, identity) && state.certificate(identity.serial.as_bytes()).is_none()
    {
        return Err(denied(format!(
            "node {} now belongs to the Waxseal daemon on its host",
            identity.node_id
        )));
    }
    Ok(())
}

/// Returns true if the caller's certificate may have been issued in a log entry that this manager
/// hasn't applied and can't get from another leader. The caller's node record may then be outdated.
///
/// This is a guess, for managers that have no trust history to verify the caller with.
pub(crate) fn may_have_missed_certificate(
    state: &State,
    leader: &Leader,
    identity: &NodeIdentity,
) -> bool {
    let has_other_leader = match leader {
        Leader::Me { .. } => true,
        Leader::Other { node_id, .. } => *node_id != identity.node_id,
        Leader::None => false,
    };
    let start = identity.not_before.unix_timestamp();
    let newest = state
        .certificates_of(&identity.node_id)
        .rfind(|it| it.not_before != 0);
    let is_older = newest.is_some_and(|it| start + ISSUER_CLOCK_MARGIN_SECS < it.not_before);
    !has_other_leader && !is_older && state.certificate(identity.serial.as_bytes()).is_none()
}

/// Returns true for the Docker Engine of a stock manager that was taken over, until it has moved to
/// the gate on its host. It shares its node ID with the daemon there, whose certificates are always
/// recorded with their origin. It may connect, but only to be redirected.
pub(crate) fn is_moving_engine(state: &State, identity: &NodeIdentity) -> bool {
    let node = state.node(&identity.node_id);
    let is_stock = || {
        let record = state.certificate(identity.serial.as_bytes());
        record.is_none_or(|record| record.origin == CertificateOrigin::Unknown)
    };
    node.is_some_and(|node| awaits_own_engine(node)) && is_stock()
}

fn has_retired_issuer(state: &State, record: &Record) -> bool {
    let issuer = record.issuer.as_deref().and_then(|key| key.try_into().ok());
    let issuer = issuer.map(PublicKeyDigest::from_bytes);
    let is_closed = |key: PublicKeyDigest| {
        let cluster = state.cluster();
        cluster.is_some_and(|cluster| is_closed_issuer(cluster, &key))
    };
    issuer.is_some_and(is_closed)
}

fn retired(message: String) -> Status {
    Reason::CertificateRetired.attach(denied(message))
}

fn denied(reason: String) -> Status {
    Status::permission_denied(format!("Permission denied: {reason}"))
}

pub(crate) fn role_of(role: NodeRole) -> Role {
    match role {
        NodeRole::Worker => Role::Worker,
        NodeRole::Manager => Role::Manager,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use time::{Duration, OffsetDateTime};
    use tonic::Code;
    use waxseal_ca::{RootAuthority, rotation::NewRoot, serial::Serial};
    use waxseal_cluster::{
        PlainCipher, RotationOptions, abort_rotation,
        objects::{
            Certificate, Cluster, IssuanceState, IssuanceStatus, RemoveNode, RequestCertificate,
            StoreCertificate, UpdateCluster, command::Op,
        },
        start_rotation, timestamp,
    };

    use super::*;
    use crate::testing::{CLUSTER, NOW, World};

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

    fn code(state: &State, identity: &NodeIdentity) -> Code {
        match check_member(state, CLUSTER, now(), identity) {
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
        // `check_identity` accepts any role, for use where the role is about to change.
        assert!(check_identity(state, CLUSTER, now(), &forged).is_ok());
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
        check_certificate(&world.state, now(), &engine).unwrap();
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
                .map(|it| may_have_missed_certificate(state, it, caller))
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
        let new = NewRoot {
            cert_pem: target.cert_pem().to_owned(),
            key_pem: String::new().into(),
            cross_signed_pem: String::new(),
        };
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
        assert!(check_identity(&world.state, CLUSTER, now(), &forged).is_err());
        // Other certificates stay valid, whether or not they are recorded.
        assert_eq!(code(&world.state, &identity("w1")), Code::Ok);
    }
}
