use std::collections::HashMap;
use std::{assert_matches, cell::RefCell};

use super::*;
use crate::node::chain::chain_from_pem;
use crate::test_roots::{CLUSTER, NOW, csr, profile, serial};
use crate::{IssuedCertificate, RootAuthority};

const ADDR: &str = "192.0.2.7";
const WINDOW: std::time::Duration = std::time::Duration::from_hours(30 * 24);
const BINDING: ChannelBinding = ChannelBinding([7; 32]);

/// A cluster with a node `n1`, whose certificate has serial number 1.
struct World {
    root: RootAuthority,
    issuers: Vec<KnownIssuer>,
    table: Table,
    window: std::time::Duration,
    old: IssuedCertificate,
    old_key: NodeKey,
    new_key: NodeKey,
    now: OffsetDateTime,
}

#[derive(Default)]
struct Table {
    nodes: HashMap<String, ReclaimRecord>,
    keys: HashMap<PublicKeyDigest, String>,
    removed: RefCell<Vec<String>>,
    revoked: Vec<Serial>,
    managed_since: Option<OffsetDateTime>,
    recorded: Vec<Serial>,
    is_node_revoked: bool,
    is_online: bool,
}

impl ReclaimTable for Table {
    fn node(&self, node_id: &str) -> Option<ReclaimRecord> {
        self.nodes.get(node_id).cloned()
    }

    fn is_removed(&self, node_id: &str) -> bool {
        self.removed
            .borrow()
            .iter()
            .any(|removed| removed == node_id)
    }

    fn node_of_key(&self, key: &PublicKeyDigest) -> Option<String> {
        self.keys.get(key).cloned()
    }

    fn is_revoked(&self, serial: &Serial) -> bool {
        self.revoked.contains(serial)
    }

    fn managed_since(&self) -> Option<OffsetDateTime> {
        self.managed_since
    }

    fn has_record(&self, serial: &Serial) -> bool {
        self.recorded.contains(serial)
    }

    fn is_node_revoked(&self, _: &str) -> bool {
        self.is_node_revoked
    }

    fn is_online(&self, _: &str) -> bool {
        self.is_online
    }
}

fn known(number: u8, key: &NodeKey) -> KnownCertificate {
    KnownCertificate {
        serial: serial(number),
        public_key: key.public_key_digest(),
    }
}

fn issuer(root: &RootAuthority) -> KnownIssuer {
    KnownIssuer {
        issuer: root.trust().issuer_info().clone(),
        retired_at: None,
        compromised: false,
    }
}

impl World {
    /// Creates a cluster in which the node's certificate expired a day ago.
    fn new() -> World {
        let root = RootAuthority::generate(NOW).unwrap();
        let old_key = NodeKey::generate().unwrap();
        let old = root
            .issue(&profile("n1", Role::Worker), &csr(&old_key), serial(1), NOW)
            .unwrap();
        let record = ReclaimRecord {
            role: Role::Worker,
            accepted: true,
            newest: Some(known(1, &old_key)),
            in_use: Some(known(1, &old_key)),
            last_reclaim: None,
            approved: None,
        };
        let mut table = Table::default();
        table.nodes.insert("n1".to_owned(), record);
        table
            .keys
            .insert(old_key.public_key_digest(), "n1".to_owned());
        World {
            issuers: vec![issuer(&root)],
            root,
            table,
            window: WINDOW,
            now: old.identity.not_after + Duration::DAY,
            old,
            old_key,
            new_key: NodeKey::generate().unwrap(),
        }
    }

    fn record(&mut self) -> &mut ReclaimRecord {
        self.table.nodes.get_mut("n1").unwrap()
    }

    /// Applies `change` to a valid request and returns the decision.
    fn decide_with(&self, change: impl FnOnce(&mut Sent)) -> ReclaimDecision {
        self.ask(change, decide_reclaim)
    }

    fn decide_with_token(&self) -> Option<ReclaimDecision> {
        self.ask(|_| {}, decide_reclaim_with_token)
    }

    fn ask<T>(
        &self,
        change: impl FnOnce(&mut Sent),
        decide: fn(&ReclaimRequest<'_>, &ReclaimView<'_>, OffsetDateTime) -> T,
    ) -> T {
        let csr_pem = self.new_key.csr_pem().unwrap();
        let mut sent = Sent {
            certificate: self.old.der.to_vec(),
            csr_pem: csr_pem.clone(),
            signed_csr: csr_pem,
            cluster_id: CLUSTER.to_owned(),
            node_id: "n1".to_owned(),
            unix_seconds: self.now.unix_timestamp(),
            signed_seconds: self.now.unix_timestamp(),
            signed_binding: BINDING,
            binding: Some(BINDING),
            signature: None,
            addr: ADDR.to_owned(),
        };
        change(&mut sent);
        let statement = ReclaimStatement {
            binding: &sent.signed_binding,
            csr_pem: sent.signed_csr.as_bytes(),
            cluster_id: &sent.cluster_id,
            node_id: &sent.node_id,
            unix_seconds: sent.signed_seconds,
        };
        let signature = match sent.signature {
            Some(signature) => signature,
            None => statement.sign(&self.old_key).unwrap(),
        };
        let request = ReclaimRequest {
            certificate: &sent.certificate,
            csr_pem: sent.csr_pem.as_bytes(),
            unix_seconds: sent.unix_seconds,
            signature: &signature,
            addr: &sent.addr,
        };
        let view = ReclaimView {
            cluster_id: CLUSTER,
            issuers: &self.issuers,
            nodes: &self.table,
            window: self.window,
            binding: sent.binding.as_ref(),
        };
        decide(&request, &view, self.now)
    }

    fn decide(&self) -> ReclaimDecision {
        self.decide_with(|_| {})
    }
}

struct Sent {
    certificate: Vec<u8>,
    csr_pem: String,
    signed_csr: String,
    cluster_id: String,
    node_id: String,
    unix_seconds: i64,
    signed_seconds: i64,
    signed_binding: ChannelBinding,
    binding: Option<ChannelBinding>,
    signature: Option<Vec<u8>>,
    addr: String,
}

fn refused(decision: ReclaimDecision) -> ReclaimRefusal {
    match decision {
        ReclaimDecision::Refuse(refusal) => refusal,
        other => panic!("not refused: {other:?}"),
    }
}

fn granted(decision: &ReclaimDecision) -> bool {
    matches!(decision, ReclaimDecision::Grant { .. })
}

fn waits(decision: ReclaimDecision) -> ReclaimWait {
    match decision {
        ReclaimDecision::Wait { reason, .. } => reason,
        other => panic!("does not wait: {other:?}"),
    }
}

#[test]
fn a_proof_for_another_connection_request_node_cluster_or_time_is_refused() {
    let world = World::new();
    let other = || ChannelBinding([8; 32]);
    let bad = |change: fn(&mut Sent)| refused(world.decide_with(change));
    assert_eq!(bad(|sent| sent.binding = None), ReclaimRefusal::NoBinding);
    for change in [
        (|sent| sent.signed_binding = ChannelBinding([8; 32])) as fn(&mut Sent),
        |sent| sent.signed_csr = NodeKey::generate().unwrap().csr_pem().unwrap(),
        |sent| sent.csr_pem = NodeKey::generate().unwrap().csr_pem().unwrap(),
        |sent| sent.node_id = "n2".to_owned(),
        |sent| sent.cluster_id = "another".to_owned(),
        |sent| sent.signed_seconds += 1,
        |sent| sent.signature = Some(Vec::new()),
        |sent| sent.signature = Some(vec![0x30; 70]),
    ] {
        assert_eq!(refused(world.decide_with(change)), ReclaimRefusal::BadProof);
    }
    // A man in the middle has its own connection to the manager.
    let relayed = refused(world.decide_with(|sent| sent.binding = Some(other())));
    assert_eq!(relayed, ReclaimRefusal::BadProof);
}

#[test]
fn a_signature_by_another_key_is_refused() {
    let mut world = World::new();
    world.old_key = NodeKey::generate().unwrap();
    assert_eq!(refused(world.decide()), ReclaimRefusal::BadProof);
}

#[test]
fn a_clock_difference_is_refused_with_its_direction() {
    let world = World::new();
    for (seconds, direction) in [(301, "ahead of"), (-301, "behind")] {
        let refusal = refused(world.decide_with(|sent| {
            sent.unix_seconds += seconds;
            sent.signed_seconds += seconds;
        }));
        let text = refusal.to_string();
        assert!(text.contains("5 min") && text.contains(direction), "{text}");
    }
    assert!(granted(&world.decide_with(|sent| {
        sent.unix_seconds += 300;
        sent.signed_seconds += 300;
    })));
    let never = refused(world.decide_with(|sent| sent.unix_seconds = i64::MAX));
    assert_eq!(never, ReclaimRefusal::BadProof);
}

#[test]
fn foreign_and_malformed_certificates_are_refused() {
    let mut world = World::new();
    let bytes = refused(world.decide_with(|sent| sent.certificate = vec![0x30; 100]));
    assert_matches!(bytes, ReclaimRefusal::Certificate(_));
    let large =
        refused(world.decide_with(|sent| sent.certificate = vec![0; MAX_CERTIFICATE_BYTES + 1]));
    assert_matches!(large, ReclaimRefusal::Certificate(_));
    // A certificate from a root that has the same name but never belonged to this cluster.
    let thief = RootAuthority::generate(NOW).unwrap();
    let forged = thief.issue(
        &profile("n1", Role::Worker),
        &csr(&world.old_key),
        serial(1),
        NOW,
    );
    let forged = forged.unwrap().der.to_vec();
    let refusal = refused(world.decide_with(|sent| sent.certificate = forged));
    assert_eq!(refusal, ReclaimRefusal::UnknownIssuer);
    // A certificate that the same root issued for a different cluster.
    let mut elsewhere = profile("n1", Role::Worker);
    elsewhere.cluster_id = "another".to_owned();
    let issued = world
        .root
        .issue(&elsewhere, &csr(&world.old_key), serial(1), NOW);
    world.old = issued.unwrap();
    let refusal = refused(world.decide_with(|sent| sent.cluster_id = "another".to_owned()));
    assert_eq!(refusal, ReclaimRefusal::OtherCluster);
}

#[test]
fn a_compromised_issuer_is_refused_even_if_another_record_trusts_it() {
    let mut world = World::new();
    let mut compromised = world.issuers[0].clone();
    compromised.compromised = true;
    world.issuers.push(compromised);
    assert_eq!(refused(world.decide()), ReclaimRefusal::CompromisedIssuer);
}

#[test]
fn removed_revoked_and_unknown_nodes_are_refused() {
    let mut world = World::new();
    world.table.removed.borrow_mut().push("n1".to_owned());
    assert_matches!(refused(world.decide()), ReclaimRefusal::Removed { .. });
    world.table.removed.borrow_mut().clear();
    world.record().accepted = false;
    assert_matches!(refused(world.decide()), ReclaimRefusal::NotAccepted { .. });
    world.record().accepted = true;
    world.table.revoked.push(serial(1));
    assert_matches!(refused(world.decide()), ReclaimRefusal::Revoked { .. });
    world.table.revoked.clear();
    world.table.nodes.clear();
    assert_matches!(refused(world.decide()), ReclaimRefusal::Removed { .. });
}

#[test]
fn an_older_certificate_may_be_a_clones_and_is_refused() {
    let mut world = World::new();
    let newer = NodeKey::generate().unwrap();
    world.record().newest = Some(known(2, &newer));
    world.record().in_use = Some(known(2, &newer));
    let clone = ReclaimRefusal::PossibleClone {
        node_id: "n1".to_owned(),
        serial: serial(1),
    };
    assert_eq!(refused(world.decide()), clone);
    // An operator's approval applies only to a node that is waiting for one.
    world.record().approved = Some(world.old_key.public_key_digest());
    assert_eq!(refused(world.decide()), clone);
    // The serial number is right, but the key differs from the recorded one.
    world.record().newest = Some(known(1, &newer));
    assert_eq!(refused(world.decide()), clone);
    world.record().newest = None;
    assert_eq!(refused(world.decide()), clone);
}

#[test]
fn the_certificate_in_use_is_accepted_if_a_newer_one_was_lost() {
    let mut world = World::new();
    let lost = NodeKey::generate().unwrap();
    world.record().newest = Some(known(2, &lost));
    let ReclaimDecision::Grant {
        presented,
        expected,
        ..
    } = world.decide()
    else {
        panic!()
    };
    assert_eq!((presented, expected), (serial(1), serial(2)));
}

#[test]
fn the_new_key_must_not_be_in_use() {
    let mut world = World::new();
    let new_key = world.new_key.public_key_digest();
    world.table.keys.insert(new_key, "n2".to_owned());
    assert_eq!(refused(world.decide()), ReclaimRefusal::KeyInUse);
    world.table.keys.clear();
    world.new_key = NodeKey::from_pkcs8_pem(world.old_key.pkcs8_pem().as_bytes()).unwrap();
    assert_eq!(refused(world.decide()), ReclaimRefusal::KeyInUse);
    world.new_key = NodeKey::generate().unwrap();
    let garbage = refused(world.decide_with(|sent| {
        sent.csr_pem = "garbage".to_owned();
        sent.signed_csr = "garbage".to_owned();
    }));
    assert_matches!(garbage, ReclaimRefusal::Csr(_));
}

#[test]
fn a_node_outside_the_window_waits_for_an_operator() {
    let mut world = World::new();
    let expired = world.old.identity.not_after;
    world.now = expired + WINDOW;
    assert!(granted(&world.decide()));
    world.now += Duration::SECOND;
    let outside = ReclaimWait::OutsideWindow { since: expired };
    assert_eq!(waits(world.decide()), outside);
    world.window = std::time::Duration::ZERO;
    world.now = expired + Duration::SECOND;
    assert_eq!(waits(world.decide()), outside);
    world.record().approved = Some(world.new_key.public_key_digest());
    assert_eq!(waits(world.decide()), outside, "another key was approved");
    world.record().approved = Some(world.old_key.public_key_digest());
    assert!(granted(&world.decide()));
}

#[test]
fn the_window_begins_when_managers_are_back() {
    let mut world = World::new();
    let expired = world.old.identity.not_after;
    let again = expired + Duration::days(200);
    world.now = again + WINDOW;
    assert!(!granted(&world.decide()), "nothing is known of a pause");
    world.table.managed_since = Some(again);
    assert!(granted(&world.decide()));
    world.now += Duration::SECOND;
    let outside = ReclaimWait::OutsideWindow { since: expired };
    assert_eq!(waits(world.decide()), outside);
    world.table.managed_since = Some(expired - Duration::DAY);
    world.now = expired + WINDOW + Duration::SECOND;
    assert_eq!(waits(world.decide()), outside, "it was there before");
}

#[test]
fn the_window_begins_when_the_issuer_was_replaced() {
    let mut world = World::new();
    let replaced = NOW + Duration::DAY;
    world.issuers[0].retired_at = Some(replaced);
    world.now = replaced + WINDOW;
    assert!(granted(&world.decide()), "the certificate is still valid");
    world.now += Duration::SECOND;
    let outside = ReclaimWait::OutsideWindow { since: replaced };
    assert_eq!(waits(world.decide()), outside);
}

#[test]
fn a_valid_certificate_needs_no_window() {
    let mut world = World::new();
    world.now = NOW;
    world.window = std::time::Duration::ZERO;
    assert!(granted(&world.decide()));
}

#[test]
fn a_certificate_reclaims_a_node_only_once() {
    let mut world = World::new();
    let granted_key = NodeKey::generate().unwrap();
    let at = world.now;
    world.record().newest = Some(known(2, &granted_key));
    world.record().last_reclaim = Some(LastReclaim {
        presented: serial(1),
        granted: serial(2),
        addr: ADDR.to_owned(),
        at,
    });
    // The same host may retry shortly afterward.
    assert!(granted(&world.decide()));
    let elsewhere = world.decide_with(|sent| sent.addr = "192.0.2.8".to_owned());
    let taken = ReclaimWait::TakenBefore {
        addr: ADDR.to_owned(),
        at,
    };
    assert_eq!(waits(elsewhere), taken);
    world.now += RECLAIM_RETRY + Duration::SECOND;
    assert_eq!(waits(world.decide()), taken);
    // A request for the same key is granted again, from any address and at any time.
    world.new_key = granted_key;
    let again = world.decide_with(|sent| sent.addr = "192.0.2.8".to_owned());
    assert_matches!(again, ReclaimDecision::Again { .. });
}

#[test]
fn the_signed_message_is_unambiguous() {
    let message = |cluster_id: &str, node_id: &str| {
        let statement = ReclaimStatement {
            binding: &BINDING,
            csr_pem: b"csr",
            cluster_id,
            node_id,
            unix_seconds: 1,
        };
        statement.message()
    };
    assert_ne!(message("ab", "c"), message("a", "bc"));
    assert!(message("a", "b")[4..].starts_with(CONTEXT));
    assert_eq!(format!("{BINDING:?}"), "ChannelBinding(..)");
}

#[test]
fn a_p384_key_can_sign_the_proof() {
    let p384 = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
    let mut world = World::new();
    world.old_key = NodeKey::from_pkcs8_pem(p384.serialize_pem().as_bytes()).unwrap();
    let issued = world.root.issue(
        &profile("n1", Role::Worker),
        &csr(&world.old_key),
        serial(1),
        NOW,
    );
    world.old = issued.unwrap();
    let known = known(1, &world.old_key);
    world.record().newest = Some(known);
    assert!(granted(&world.decide()));
    assert_eq!(chain_from_pem(world.old.pem.as_bytes()).unwrap().len(), 1);
}

type Change = fn(&mut World);

/// Each way in which a cluster can be unable to verify the old key.
const UNVERIFIABLE: [Change; 4] = [
    |world| world.issuers.clear(),
    |world| world.issuers[0].compromised = true,
    |world| {
        let other = Some(known(2, &NodeKey::generate().unwrap()));
        (world.record().newest, world.record().in_use) = (other, other);
    },
    |world| (world.record().newest, world.record().in_use) = (None, None),
];

fn changed(changes: &[Change]) -> World {
    let mut world = World::new();
    changes.iter().for_each(|change| change(&mut world));
    world
}

fn approve(world: &mut World) {
    world.record().approved = Some(world.old_key.public_key_digest());
}

#[test]
fn neither_a_token_nor_an_approval_admits_a_removed_or_revoked_node_or_a_manager() {
    let node_id = || "n1".to_owned();
    let cases: [(Change, _); 6] = [
        (
            |world| world.table.removed.borrow_mut().push("n1".to_owned()),
            ReclaimRefusal::Removed { node_id: node_id() },
        ),
        (
            |world| world.table.revoked.push(serial(1)),
            ReclaimRefusal::Revoked { node_id: node_id() },
        ),
        (
            |world| world.table.is_node_revoked = true,
            ReclaimRefusal::Revoked { node_id: node_id() },
        ),
        (
            |world| world.record().role = Role::Manager,
            ReclaimRefusal::Manager { node_id: node_id() },
        ),
        (
            |world| {
                let (manager, csr) = (profile("n1", Role::Manager), csr(&world.old_key));
                world.old = world.root.issue(&manager, &csr, serial(1), NOW).unwrap();
            },
            ReclaimRefusal::Manager { node_id: node_id() },
        ),
        (
            |world| world.old_key = NodeKey::generate().unwrap(),
            ReclaimRefusal::BadProof,
        ),
    ];
    for (change, expected) in cases {
        for state in UNVERIFIABLE.into_iter().chain([(|_| {}) as Change]) {
            let decision = changed(&[state, change, approve]).decide_with_token();
            assert_eq!(refused(decision.unwrap()), expected);
        }
    }
}

#[test]
fn a_token_does_not_revive_a_replaced_certificate() {
    let mut world = changed(&[UNVERIFIABLE[2], approve]);
    world.table.recorded.push(serial(1));
    let refusal = refused(world.decide_with_token().unwrap());
    assert_matches!(refusal, ReclaimRefusal::PossibleClone { .. });
}

#[test]
fn a_token_never_replaces_the_certificate_of_a_node_that_is_online() {
    for change in &UNVERIFIABLE[..3] {
        let mut world = changed(&[*change, |world| world.table.is_online = true]);
        let refusal = refused(world.decide_with_token().unwrap());
        assert_matches!(refusal, ReclaimRefusal::Online { .. });
        approve(&mut world);
        assert_eq!(world.decide_with_token(), None);
    }
}

#[test]
fn a_key_that_cannot_be_verified_needs_its_own_approval() {
    let unknown = changed(&[|world| world.table.nodes.clear()]).decide_with_token();
    assert_eq!(waits(unknown.unwrap()), ReclaimWait::Unverified);
    for change in UNVERIFIABLE {
        let mut world = changed(&[change]);
        world.record().approved = Some(world.new_key.public_key_digest());
        let decision = world.decide_with_token().unwrap();
        assert_eq!(waits(decision), ReclaimWait::Unverified);
        approve(&mut world);
        assert!(granted(&world.decide_with_token().unwrap()));
        // The grant uses up the approval, but the node can ask again if the response is lost.
        world.record().approved = None;
        world.record().newest = Some(known(3, &world.new_key));
        let decision = world.decide_with_token();
        assert_matches!(decision, Some(ReclaimDecision::Again { .. }));
    }
}

#[test]
fn a_recorded_key_with_a_token_needs_no_approval_and_keeps_its_certificate() {
    assert_eq!(World::new().decide_with_token(), None);
}
