use proptest::{
    collection::vec,
    prelude::*,
    test_runner::{Config, RngSeed},
};
use time::OffsetDateTime;
use waxseal_ca::{
    NodeIdentity, Role, RootAuthority, Serial,
    authority::rotation::{CrossSignature, NewRoot},
};

use super::*;
use crate::{
    CertificateStatus, Refusal, RotationOptions, TokenSecrets, finish_rotation,
    objects::{
        ApproveReturn, Certificate, GiveBack, IssuanceState, ManagerStatus, NodeObservation,
        NoteReturn, ObserveNodes, PendingReturn, Reachability, RemoveNode, RevokeCertificates,
        SignedTrust, Takeover, UpdateCluster, UpdateNode, command::Op, give_back::Step,
    },
    start_rotation,
    state::meta::Stamp,
    testing::{MANAGER, at, bootstrapped, certificate, describe, node, run},
    trust::admission::{
        Admission, Blocker, Call, Distrust, Peer, Rejection, admit, admit_manager, blockers,
        certificate_statuses,
    },
};

const NOW: OffsetDateTime = OffsetDateTime::UNIX_EPOCH.saturating_add(time::Duration::days(20_000));

fn update(state: &mut State, change: impl FnOnce(&mut Cluster)) {
    let mut cluster = Cluster::clone(state.cluster().unwrap());
    change(&mut cluster);
    let update = UpdateCluster {
        cluster: Some(cluster),
        expected_version: 0,
    };
    run(state, Op::UpdateCluster(Box::new(update))).unwrap();
}

fn extend(state: &mut State) {
    if let Some(op) = history::next_link(state, MANAGER).unwrap() {
        run(state, Op::ExtendTrustHistory(op)).unwrap();
    }
}

fn started_at(level: u32) -> State {
    let mut state = bootstrapped();
    let mut cluster = Cluster::clone(state.cluster().unwrap());
    cluster.feature_level = level;
    let root = RootAuthority::generate(NOW).unwrap();
    cluster.root_ca.as_mut().unwrap().ca_cert = root.cert_pem().into();
    state.set_cluster(cluster);
    let mut first = Node::clone(state.node(MANAGER).unwrap());
    first.manager_status = Some(ManagerStatus {
        reachability: Reachability::Reachable.into(),
        ..ManagerStatus::default()
    });
    state.set_node(MANAGER, Some(first));
    extend(&mut state);
    state
}

fn key(number: u8) -> PublicKeyDigest {
    PublicKeyDigest::from_bytes([number; 32])
}

/// Adds the node `n{number}`, whose certificate has that serial number and key.
fn add(state: &mut State, number: u8, role: NodeRole) {
    let root = &state.cluster().unwrap().root_ca.as_ref().unwrap().ca_cert;
    let issuer = PublicKeyDigest::of_certificate_pem(root).unwrap();
    let mut added = node(&format!("n{number}"), role);
    describe(&mut added, &[("Waxseal", "host"), ("Waxseal", "level-17")]);
    added.certificate = Some(Certificate {
        role: role.into(),
        public_key_digest: key(number).as_bytes().to_vec(),
        issuer: issuer.as_bytes().to_vec(),
        not_after: Some(at(i64::from(u32::MAX))),
        ..certificate(IssuanceState::Issued, number)
    });
    let stamp = Stamp {
        version: state.version(),
        time: at(1000),
    };
    state.record_first_certificate(&added, &stamp);
    state.set_node(&added.id.clone(), Some(added));
}

fn demote(state: &mut State, number: u8) {
    let op = UpdateNode {
        node_id: format!("n{number}"),
        spec: node("", NodeRole::Worker).spec,
        role: Some(NodeRole::Worker.into()),
        expected_version: 0,
    };
    run(state, Op::UpdateNode(op)).unwrap();
}

fn revoke(state: &mut State, number: u8) {
    let op = RevokeCertificates {
        serials: vec![vec![number]],
        force: true,
        ..RevokeCertificates::default()
    };
    run(state, Op::RevokeCertificates(op)).unwrap();
}

fn start(state: &mut State, compromised: bool, is_announced: bool) {
    let root = RootAuthority::generate(NOW).unwrap();
    let mut new = NewRoot::from(&root);
    if !is_announced {
        // Nothing here verifies the cross-signature.
        new.cross_signature = CrossSignature::Signed(root.cert_pem().to_owned());
    }
    let options = RotationOptions {
        compromised,
        ..RotationOptions::default()
    };
    update(state, |cluster| {
        start_rotation(cluster, &new, options, at(1))
    });
}

fn signed(state: &State) -> SignedTrust {
    history::sign(state, &[], None, 0, NOW).unwrap()
}

/// Returns the floor of a node that has just had a session.
fn after_session(held: &TrustFloor, state: &State) -> TrustFloor {
    let latest = history::checkpoint(state.cluster().unwrap());
    let anchor = held.link.clone().or(latest).unwrap();
    raise(held, &history::verify(&anchor, &signed(state)).unwrap())
}

fn decide(floor: &TrustFloor, number: u8, signed: &SignedTrust) -> Result<(), Distrust> {
    let proof = (floor.link.as_ref()).and_then(|checkpoint| history::verify(checkpoint, signed));
    admit_manager(floor, Some(&key(number)), proof.as_ref())
}

/// Returns what a host with a copy of this state could sign for its own key `number`, after moving
/// its own history far ahead.
fn forged(state: &State, number: u8) -> SignedTrust {
    let mut copy = state.clone();
    add(&mut copy, number, NodeRole::Manager);
    for _ in 0..3 {
        copy.record_former_manager();
        extend(&mut copy);
    }
    signed(&copy)
}

#[test]
fn a_former_manager_gains_nothing_by_replaying_a_current_summary() {
    let mut state = started_at(RELEASE_0_4_LEVEL);
    add(&mut state, 2, NodeRole::Manager);
    add(&mut state, 3, NodeRole::Manager);
    extend(&mut state);
    let (copy, before) = (state.clone(), after_session(&TrustFloor::default(), &state));
    assert_eq!(decide(&before, 2, &signed(&state)), Ok(()));
    demote(&mut state, 2);
    extend(&mut state);
    let floor = after_session(&before, &state);
    assert_eq!(decide(&floor, 2, &signed(&state)), Err(Distrust::Unlisted));
    assert_eq!(decide(&floor, 2, &signed(&copy)), Err(Distrust::Outdated));
    assert_eq!(
        decide(&floor, 2, &forged(&copy, 2)),
        Err(Distrust::Outdated)
    );
    assert_eq!(decide(&floor, 3, &signed(&state)), Ok(()));
}

#[test]
fn a_leader_that_was_revoked_does_not_generate_the_next_key() {
    let mut state = started_at(RELEASE_0_4_LEVEL);
    add(&mut state, 2, NodeRole::Manager);
    extend(&mut state);
    revoke(&mut state, 2);
    assert!(history::next_link(&state, "n2").unwrap().is_none());
    assert!(history::next_link(&state, MANAGER).unwrap().is_some());
}

#[test]
fn an_upgrade_makes_the_latest_link_the_floor() {
    let mut state = started_at(RELEASE_0_4_LEVEL - 1);
    add(&mut state, 2, NodeRole::Manager);
    extend(&mut state);
    let with_former_manager = state.clone();
    demote(&mut state, 2);
    extend(&mut state);
    assert_eq!(published(&state), None);
    let mut backup = state.clone();
    update(&mut state, |cluster| {
        cluster.feature_level = RELEASE_0_4_LEVEL
    });
    extend(&mut state);
    assert!(has_former_manager(&state));
    let floor = after_session(&TrustFloor::default(), &state);
    let outdated = decide(&floor, 2, &signed(&with_former_manager));
    assert_eq!(outdated, Err(Distrust::Outdated));
    add(&mut backup, 3, NodeRole::Manager);
    assert_eq!(decide(&floor, 3, &signed(&backup)), Ok(()));
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Promote,
    Demote,
    /// Promotes and demotes a node before the leader adds a link.
    Visit,
    Revoke,
    RevokeWorker,
    StartRotation {
        compromised: bool,
        is_announced: bool,
    },
    FinishRotation,
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        3 => Just(Event::Promote),
        1 => Just(Event::Demote),
        1 => Just(Event::Visit),
        1 => Just(Event::Revoke),
        1 => Just(Event::RevokeWorker),
        1 => any::<(bool, bool)>().prop_map(|(compromised, is_announced)| {
            Event::StartRotation { compromised, is_announced }
        }),
        1 => Just(Event::FinishRotation),
    ];
    vec(event, 1..9)
}

/// Returns true if the event took trust away.
fn happen(state: &mut State, managers: &mut Vec<u8>, number: u8, event: Event) -> bool {
    let root = state.cluster().unwrap().root_ca.as_ref().unwrap();
    let is_rotating = root.root_rotation.is_some();
    match event {
        Event::Promote => {
            add(state, number, NodeRole::Manager);
            managers.push(number);
            false
        }
        Event::Demote => managers.pop().map(|byte| demote(state, byte)).is_some(),
        Event::Revoke => managers.pop().map(|byte| revoke(state, byte)).is_some(),
        Event::Visit => {
            add(state, number, NodeRole::Manager);
            demote(state, number);
            true
        }
        Event::RevokeWorker => {
            add(state, number, NodeRole::Worker);
            revoke(state, number);
            false
        }
        Event::StartRotation {
            compromised,
            is_announced,
        } if !is_rotating => {
            start(state, compromised, is_announced);
            // An announcement changes the trusted roots, which counts as a CA change.
            compromised || is_announced
        }
        Event::FinishRotation if is_rotating => {
            let finish =
                |cluster: &_| finish_rotation(cluster, &TokenSecrets::default(), at(2)).unwrap();
            update(state, |cluster| *cluster = finish(cluster));
            true
        }
        Event::StartRotation { .. } | Event::FinishRotation => false,
    }
}

proptest! {
    #![proptest_config(Config {
        cases: 32,
        rng_seed: RngSeed::Fixed(0x5eed),
        failure_persistence: None,
        ..Config::default()
    })]

    /// The model counts the events that took trust away. A copy of the state is made before each
    /// event, and a node goes offline.
    #[test]
    fn a_copy_of_the_state_is_accepted_until_trust_is_taken_away(events in events()) {
        let mut state = started_at(RELEASE_0_4_LEVEL);
        let mut floor = after_session(&TrustFloor::default(), &state);
        let (mut managers, mut losses, mut copies) = (Vec::new(), 0, Vec::new());
        for (number, event) in (2..).zip(events) {
            copies.push((losses, forged(&state, 99), floor.clone()));
            losses += u32::from(happen(&mut state, &mut managers, number, event));
            extend(&mut state);
            floor = after_session(&floor, &state);
            for (seen, forged, offline) in &copies {
                // A compromised root's certificates aren't listed, which also rejects the copy.
                let decided = decide(&floor, 99, forged);
                prop_assert_eq!(decided == Err(Distrust::Outdated), *seen < losses);
                prop_assert_eq!(&after_session(offline, &state), &floor);
            }
        }
    }
}

fn give_back(state: &mut State, step: Step) -> Result<(), Refusal> {
    let op = GiveBack {
        step: step.into(),
        node_id: MANAGER.into(),
        can_start_alone: true,
    };
    run(state, Op::GiveBack(op)).map(drop)
}

fn taken_over() -> State {
    let mut state = started_at(RELEASE_0_4_LEVEL);
    let mut cluster = Cluster::clone(state.cluster().unwrap());
    cluster.takeover = Some(Takeover::default());
    state.set_cluster(cluster);
    add(&mut state, 2, NodeRole::Worker);
    state
}

fn confirm_release(state: &mut State) {
    let nodes = vec![NodeObservation {
        node_id: "n2".into(),
        released_at: history::of(state).unwrap().floor,
        ..NodeObservation::default()
    }];
    run(state, Op::ObserveNodes(ObserveNodes { nodes })).unwrap();
}

#[test]
fn the_way_back_releases_workers_before_the_state_freezes() {
    let mut state = taken_over();
    let floor = after_session(&TrustFloor::default(), &state);
    assert_eq!(admit_manager(&floor, None, None), Err(Distrust::Outdated));
    give_back(&mut state, Step::Confirm).unwrap();
    assert_eq!(give_back(&mut state, Step::Freeze), Err(Refusal::Stale));
    extend(&mut state);
    let released = after_session(&floor, &state);
    assert_eq!(admit_manager(&released, None, None), Ok(()));
    assert_eq!(unreleased_workers(&state).count(), 1);
    confirm_release(&mut state);
    assert_eq!(unreleased_workers(&state).count(), 0);
    give_back(&mut state, Step::Freeze).unwrap();
    // A second takeover starts an unrelated history.
    let second = taken_over();
    assert_eq!(
        after_session(&released, &second).link,
        published(&second).as_ref().map(Checkpoint::from)
    );
}

#[test]
fn a_release_cannot_be_replayed_after_the_way_back_is_canceled() {
    let mut state = taken_over();
    let mut floor = after_session(&TrustFloor::default(), &state);
    give_back(&mut state, Step::Confirm).unwrap();
    extend(&mut state);
    let release = signed(&state);
    let verified = history::verify(floor.link.as_ref().unwrap(), &release).unwrap();
    floor = raise(&floor, &verified);
    confirm_release(&mut state);
    give_back(&mut state, Step::Freeze).unwrap();
    give_back(&mut state, Step::ForceCancel).unwrap();
    extend(&mut state);
    floor = after_session(&floor, &state);
    assert_eq!(
        history::verify(floor.link.as_ref().unwrap(), &release),
        None
    );
    assert_eq!(raise(&floor, &verified), floor);
    // The next way back needs a new confirmation.
    give_back(&mut state, Step::Confirm).unwrap();
    extend(&mut state);
    assert_eq!(unreleased_workers(&state).count(), 1);
}

const CALLS: [Call; 6] = [
    Call::Connect,
    Call::Certificate,
    Call::Member,
    Call::Manager,
    Call::Raft,
    Call::Serve,
];

fn identity(node: u8, serial: u8, role: Role) -> NodeIdentity {
    NodeIdentity {
        cluster_id: "cluster1".into(),
        role,
        node_id: format!("n{node}"),
        serial: Serial::from_bytes(&[serial]).unwrap(),
        not_before: OffsetDateTime::UNIX_EPOCH,
        not_after: NOW + time::Duration::DAY,
        chain_keys: [].into(),
    }
}

fn decisions(state: &State, peer: Peer<'_>) -> [Admission; 6] {
    CALLS.map(|call| admit(state, "cluster1", peer, call, NOW))
}

#[test]
fn every_call_has_a_decision_for_every_kind_of_peer() {
    use Admission::{Accept, Reject, Wait};
    use Rejection::{ForeignSerial, NotAManager, Revoked, RoleChanged, UnknownNode};
    let mut state = started_at(RELEASE_0_4_LEVEL);
    for number in 2..5 {
        add(&mut state, number, NodeRole::Manager);
    }
    add(&mut state, 5, NodeRole::Worker);
    let forged = identity(2, 9, Role::Manager);
    assert_eq!(decisions(&state, (&forged).into()), [Accept; 6]);
    demote(&mut state, 3);
    revoke(&mut state, 4);
    let (held, worker) = (Wait(Blocker::KeyApproval), Reject(NotAManager));
    let (demoted, unknown) = (Reject(RoleChanged), Reject(UnknownNode));
    #[rustfmt::skip]
    let table = [
        (identity(2, 2, Role::Manager), [Accept; 6]),
        (identity(3, 3, Role::Manager), [Accept, Accept, demoted, demoted, demoted, Accept]),
        (identity(4, 4, Role::Manager), [Reject(Revoked); 6]),
        (identity(5, 5, Role::Worker), [Accept, Accept, Accept, worker, worker, worker]),
        (identity(2, 5, Role::Manager), [Reject(ForeignSerial); 6]),
        (forged.clone(), [Accept, held, held, held, held, held]),
        (identity(5, 9, Role::Worker), [Accept, held, held, held, worker, worker]),
        (identity(8, 9, Role::Manager), [unknown, unknown, unknown, unknown, held, held]),
    ];
    for (identity, expected) in &table {
        assert_eq!(
            decisions(&state, identity.into()),
            *expected,
            "{identity:?}"
        );
        // No evidence overrides what the state has recorded about a certificate.
        let vouched = Peer {
            is_vouched_for: true,
            ..identity.into()
        };
        if state.certificate(identity.serial.as_bytes()).is_some() {
            assert_eq!(decisions(&state, vouched), *expected, "{identity:?}");
        }
    }
    let vouched = Peer {
        is_vouched_for: true,
        ..(&forged).into()
    };
    assert_eq!(decisions(&state, vouched), [Accept; 6]);
}

#[test]
fn a_ban_rejects_a_manager_until_it_expires() {
    let leader = identity(2, 9, Role::Manager);
    let peer = Peer {
        may_be_missed: true,
        ..(&leader).into()
    };
    let removed = Admission::Reject(Rejection::Removed);
    let ends_in = |seconds| Some(crate::timestamp(NOW + time::Duration::seconds(seconds)));
    for (expires_at, expected) in [
        (None, removed),
        (ends_in(1), removed),
        (ends_in(0), Admission::Accept),
    ] {
        let mut state = started_at(RELEASE_0_4_LEVEL);
        state.bans.insert(crate::objects::Ban {
            node_id: leader.node_id.clone(),
            expires_at,
        });
        for call in [Call::Connect, Call::Raft] {
            assert_eq!(admit(&state, "cluster1", peer, call, NOW), expected);
        }
    }
}

#[test]
fn an_approval_admits_only_the_approved_key() {
    let mut state = started_at(RELEASE_0_4_LEVEL);
    add(&mut state, 2, NodeRole::Manager);
    add(&mut state, 5, NodeRole::Worker);
    demote(&mut state, 2);
    let (unrecorded, now) = (
        identity(5, 9, Role::Worker),
        crate::date_time(&at(1000)).unwrap(),
    );
    let decide = |state: &State, number| {
        let peer = Peer {
            key: Some(key(number)),
            ..(&unrecorded).into()
        };
        admit(state, "cluster1", peer, Call::Member, now)
    };
    let listed = |state: &State| blockers(state, state.node("n5").unwrap(), now);
    let public_key_digest = key(9).as_bytes().to_vec();
    let pending = PendingReturn {
        public_key_digest: public_key_digest.clone(),
        serial: vec![9],
        ..PendingReturn::default()
    };
    let op = NoteReturn {
        node_id: "n5".into(),
        pending: Some(pending),
        clone: None,
        adds_node: false,
    };
    run(&mut state, Op::NoteReturn(op)).unwrap();
    assert_eq!(decide(&state, 9), Admission::Wait(Blocker::KeyApproval));
    assert_eq!(listed(&state), [Blocker::KeyApproval]);
    let op = ApproveReturn {
        node_id: "n5".into(),
        public_key_digest,
        until: Some(at(2000)),
    };
    run(&mut state, Op::ApproveReturn(op)).unwrap();
    assert_eq!(
        (decide(&state, 9), listed(&state)),
        (Admission::Accept, vec![])
    );
    assert_eq!(decide(&state, 8), Admission::Wait(Blocker::KeyApproval));
}

#[test]
fn a_certificate_that_docker_signed_twice_is_recognized_by_its_key() {
    let mut state = started_at(RELEASE_0_4_LEVEL);
    add(&mut state, 2, NodeRole::Manager);
    add(&mut state, 5, NodeRole::Worker);
    demote(&mut state, 2);
    // The node's record has the certificate 6, but the node received the certificate 9.
    let mut imported = Node::clone(state.node("n5").unwrap());
    let stored = imported.certificate.as_mut().unwrap();
    (stored.serial, stored.certificate) = (vec![6], b"certificate".to_vec());
    stored.public_key_digest = key(6).as_bytes().to_vec();
    state.adopt_certificate(&imported);
    let decide = |state: &State, role, number| {
        let received = identity(5, 9, role);
        let peer = Peer {
            key: Some(key(number)),
            ..(&received).into()
        };
        admit(state, "cluster1", peer, Call::Certificate, NOW)
    };
    let held = Admission::Wait(Blocker::KeyApproval);
    assert_eq!(decide(&state, Role::Worker, 9), held);
    assert_eq!(decide(&state, Role::Worker, 5), held);
    assert_eq!(decide(&state, Role::Manager, 6), held);
    assert_eq!(decide(&state, Role::Worker, 6), Admission::Accept);
    revoke(&mut state, 6);
    assert_eq!(decide(&state, Role::Worker, 6), held);
}

#[test]
fn a_certificate_that_would_be_rejected_is_not_listed_as_valid() {
    use CertificateStatus::{NotYetValid, Revoked, Superseded, Valid};
    let mut state = started_at(RELEASE_0_4_LEVEL);
    add(&mut state, 2, NodeRole::Manager);
    add(&mut state, 3, NodeRole::Worker);
    add(&mut state, 4, NodeRole::Worker);
    let statuses = |state: &State| {
        let status = certificate_statuses(state, NOW);
        [2, 3, 4].map(|byte| status(state.certificate(&[byte]).unwrap()))
    };
    assert_eq!(statuses(&state), [Valid; 3]);
    let mut early = crate::Record::clone(state.certificate(&[3]).unwrap());
    early.not_before = NOW.unix_timestamp() + 1;
    assert_eq!(certificate_statuses(&state, NOW)(&early), NotYetValid);
    let op = RemoveNode {
        node_id: "n4".into(),
        force: true,
        ban_expires_at: None,
        is_failed_join: false,
    };
    run(&mut state, Op::RemoveNode(op)).unwrap();
    start(&mut state, false, false);
    assert_eq!(statuses(&state), [Valid, Valid, Revoked]);
    happen(&mut state, &mut Vec::new(), 0, Event::FinishRotation);
    // The other managers still recognize a manager by its key.
    assert_eq!(statuses(&state), [Valid, Superseded, Revoked]);
}
