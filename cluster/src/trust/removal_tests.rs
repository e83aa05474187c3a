use std::{assert_matches, sync::Arc};

use waxseal_ca::{BundleDigest, JoinToken};

use crate::{
    RELEASE_0_5_LEVEL, Refusal, State,
    access::user_actor_name,
    audit::start_command,
    objects::{actor::Who, command::Op, *},
    testing::{FlippingCipher, at, bootstrapped, certificate, command, node, run},
    version_of,
};

/// Returns a cluster with the worker `w1`, the demoted manager `m2`, and the administrator `ann`,
/// who has the certificates 1 and 2.
fn cluster() -> State {
    let mut state = bootstrapped();
    let Ok(start) = start_command("cluster1", |_| Ok::<_, !>(()));
    run(&mut state, Op::StartAudit(start)).unwrap();
    let mut snapshot = state.snapshot();
    let root = snapshot.cluster.as_mut().unwrap().root_ca.as_mut().unwrap();
    root.join_tokens = Some(JoinTokens {
        worker: "worker token".into(),
        manager: "manager token".into(),
    });
    for (id, serial, ever_manager) in [("w1", 1, false), ("m2", 2, true)] {
        snapshot.nodes.push(Node {
            ever_manager,
            certificate: Some(Certificate {
                public_key_digest: vec![serial; 32],
                issuer: vec![1; 32],
                ..certificate(IssuanceState::Issued, serial)
            }),
            ..node(id, NodeRole::Worker)
        });
    }
    let certificates = [1, 2].map(|serial| UserCertificate {
        serial: vec![serial; 20],
        not_after: Some(at(9000)),
        ..UserCertificate::default()
    });
    snapshot.users.push(User {
        id: "u1".into(),
        name: "ann".into(),
        role: Role::Admin.into(),
        certificates: certificates.into(),
        ..User::default()
    });
    let mut state = State::restore(snapshot, Arc::new(FlippingCipher)).unwrap();
    for (id, role, creator, spent) in [
        ("ann-manager", NodeRole::Manager, "ann", 0),
        ("ann-worker", NodeRole::Worker, "ann", 1),
        ("bob-unused", NodeRole::Manager, "bob", 0),
        ("bob-used", NodeRole::Manager, "bob", 1),
    ] {
        let token = Some(LimitedToken {
            id: id.into(),
            role: role.into(),
            secret_digest: vec![1; 32],
            expires_at: Some(at(5000)),
            uses: 5,
            ..LimitedToken::default()
        });
        let mut create = command(1000, Op::CreateJoinToken(CreateJoinToken { token }));
        create.actor.as_mut().unwrap().who = Some(Who::Component(user_actor_name(creator)));
        state.apply(create).unwrap();
        Arc::make_mut(state.join_tokens.get_mut(id).unwrap()).spent = spent;
    }
    state
}

fn tokens(state: &State) -> JoinTokens {
    state.cluster().unwrap().root_ca().join_tokens().clone()
}

fn revoked(state: &State) -> Vec<&str> {
    let tokens = state.join_tokens().filter(|it| it.revoked_at.is_some());
    tokens.map(|token| token.id.as_str()).collect()
}

fn remove(id: &str, is_failed_join: bool) -> Op {
    Op::RemoveNode(RemoveNode {
        node_id: id.into(),
        is_failed_join,
        ..RemoveNode::default()
    })
}

fn revoke(id: &str, serials: &[u8]) -> Op {
    Op::RevokeCertificates(RevokeCertificates {
        node_id: id.into(),
        serials: serials.iter().map(|serial| vec![*serial]).collect(),
        ..RevokeCertificates::default()
    })
}

fn set_role(role: Role) -> Op {
    Op::UpdateUser(UpdateUser {
        user_id: "u1".into(),
        role: role.into(),
        ..UpdateUser::default()
    })
}

fn revoke_user(serial: &[u8]) -> Op {
    Op::RevokeUserCertificates(RevokeUserCertificates {
        user_id: "u1".into(),
        serial: serial.to_vec(),
    })
}

fn remove_user() -> Op {
    let user_id = "u1".into();
    Op::RemoveUser(RemoveUser { user_id })
}

/// Applies an operation, and returns its audit records.
fn records(state: &mut State, op: Op) -> String {
    let runs = run(state, op).unwrap().audit;
    runs.into_iter().map(|run| run.lines).collect()
}

#[test]
fn a_former_manager_is_not_removed_without_a_new_token() {
    let mut state = cluster();
    let before = state.snapshot();
    let mut removal = command(1000, remove("m2", false));
    removal.manager_token_secret.clear();
    assert_matches!(state.apply(removal), Err(Refusal::Invalid { .. }));
    assert_eq!(state.snapshot(), before);
}

#[test]
fn other_changes_and_earlier_levels_keep_all_tokens() {
    let harmless = [
        remove("w1", false),
        remove("m2", true),
        revoke("w1", &[]),
        revoke("", &[1]),
        set_role(Role::Admin),
        revoke_user(&[1; 20]),
    ];
    let gated = [remove("m2", false), revoke("m2", &[]), remove_user()];
    let cases = harmless.map(|op| (op, None)).into_iter();
    for (op, level) in cases.chain(gated.map(|op| (op, Some(RELEASE_0_5_LEVEL)))) {
        let mut state = cluster();
        let mut cluster = Cluster::clone(state.cluster().unwrap());
        cluster.feature_level = level.unwrap_or(cluster.feature_level);
        state.set_cluster(cluster);
        let before = tokens(&state);
        let records = records(&mut state, op);
        assert!(!records.contains("token"), "{records}");
        assert!(tokens(&state) == before && revoked(&state).is_empty());
    }
}

#[test]
fn a_former_manager_loses_the_manager_token_and_the_used_limited_tokens() {
    for op in [remove("m2", false), revoke("m2", &[]), revoke("", &[1, 2])] {
        let mut state = cluster();
        let read = Cluster::clone(state.cluster().unwrap());
        let records = records(&mut state, op);
        let fields = r#""manager_token":"replaced","revoked_tokens":["bob-used"]"#;
        assert!(records.contains(fields), "{records}");
        assert_eq!(tokens(&state).worker, "worker token");
        let new = JoinToken::parse(&tokens(&state).manager).unwrap();
        assert_eq!(new.digest(), BundleDigest::of(&read.trusted_roots()));
        assert_eq!(revoked(&state), ["bob-used"]);
        // An update that was prepared earlier must not bring the old token back.
        let update = UpdateCluster {
            expected_version: version_of(read.meta.as_ref()),
            cluster: Some(read),
        };
        let outcome = run(&mut state, Op::UpdateCluster(Box::new(update)));
        assert_eq!(outcome.unwrap_err(), Refusal::Stale);
    }
}

#[test]
fn a_token_that_is_replaced_during_a_rotation_pins_the_announced_root() {
    let mut state = cluster();
    let mut cluster = Cluster::clone(state.cluster().unwrap());
    let root = cluster.root_ca.as_mut().unwrap();
    root.ca_cert = b"old root\n".to_vec();
    root.root_rotation = Some(RootRotation {
        ca_cert: b"new root\n".to_vec(),
        ..RootRotation::default()
    });
    state.set_cluster(cluster);
    run(&mut state, remove("m2", false)).unwrap();
    let new = JoinToken::parse(&tokens(&state).manager).unwrap();
    assert_ne!(new.digest(), BundleDigest::of(b"old root\n"));
    (new.check_bundle(&state.cluster().unwrap().trusted_roots())).unwrap();
}

#[test]
fn an_administrator_loses_only_their_own_manager_tokens() {
    for ops in [
        vec![remove_user()],
        vec![set_role(Role::Auditor)],
        vec![revoke_user(&[])],
        vec![revoke_user(&[1; 20]), revoke_user(&[2; 20])],
    ] {
        let mut state = cluster();
        let before = tokens(&state);
        let records = String::from_iter(ops.into_iter().map(|op| records(&mut state, op)));
        assert!(records.contains(r#""revoked_tokens":["ann-manager"]"#));
        assert_eq!(revoked(&state), ["ann-manager"]);
        assert!(tokens(&state) == before);
    }
}
