//! A model of nodes that follow a CA change with real certificates. Like stock engines, they learn
//! roots only from their sessions, so a single rejected handshake would strand one.

use proptest::prelude::Rng;
use proptest::test_runner::{RngAlgorithm, TestRng};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
};
use time::Duration;
use waxseal_ca::{
    BundleDigest, CertificateExpiry, Csr, IssuerInfo, JoinToken, JoinTokens, LiveTls, NodeCa,
    NodeKey, NodeProfile, Purpose, Role, RootAuthority, Serial,
    authority::rotation::{self, Action},
    chain_from_pem,
    test_util::ManualClock,
    verify_chain,
};

use super::*;
use crate::RELEASE_0_5_LEVEL;
use crate::{
    FEATURE_LEVEL, State, feature_level_plugin, finish_rotation, issuer_rules,
    objects::{
        self, IssuanceState, Laggards, ManagerStatus, NodeRole, NodeStatus, NodeTlsInfo,
        nodes::{PLUGIN_HOST, PLUGIN_TYPE},
    },
    plan::rotation_view,
    signing_certificate, signing_issuer,
    testing::{bootstrapped, certificate, describe, node},
};

const NOW: OffsetDateTime = time::macros::datetime!(2027-01-01 00:00 UTC);
const SECRETS: TokenSecrets = [[3; 16], [4; 16]];
const NODES: [&str; 3] = ["m1", "m2", "w1"];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Generated,
    OwnRoot,
    PathLengthZero,
    /// Under the company's root, so two of these share a root.
    CompanyIntermediate,
    /// Under a root of its own.
    OtherIntermediate,
    DeepIntermediate,
    External,
    /// An external CA that doesn't cross-sign.
    UnwillingExternal,
}

const KINDS: [Kind; 8] = [
    Kind::Generated,
    Kind::OwnRoot,
    Kind::PathLengthZero,
    Kind::CompanyIntermediate,
    Kind::OtherIntermediate,
    Kind::DeepIntermediate,
    Kind::External,
    Kind::UnwillingExternal,
];

struct Ca {
    issuer: Issuer<'static, KeyPair>,
    chain: String,
}

impl Ca {
    fn new(name: &str, parent: Option<&Ca>) -> Ca {
        Ca::with(
            name,
            parent,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
            |_| {},
        )
    }

    fn with(name: &str, parent: Option<&Ca>, key: KeyPair, edit: fn(&mut CertificateParams)) -> Ca {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        edit(&mut params);
        let chain = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer).unwrap().pem() + &parent.chain,
            None => params.self_signed(&key).unwrap().pem(),
        };
        let issuer = Issuer::new(params, key);
        Ca { issuer, chain }
    }

    fn key(&self) -> KeyPair {
        KeyPair::from_pem(&self.issuer.key().serialize_pem()).unwrap()
    }

    fn authority(&self) -> RootAuthority {
        let key = self.issuer.key().serialize_pem();
        RootAuthority::import(self.chain.as_bytes(), key.as_bytes(), NOW).unwrap()
    }
}

fn create(kind: Kind, name: &str, company: &Ca) -> RootAuthority {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let ca = match kind {
        Kind::Generated => return RootAuthority::generate(NOW).unwrap(),
        Kind::OwnRoot | Kind::External | Kind::UnwillingExternal => Ca::new(name, None),
        Kind::PathLengthZero => Ca::with(name, None, key, |params| {
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        }),
        Kind::CompanyIntermediate => Ca::new(name, Some(company)),
        Kind::OtherIntermediate => Ca::new(name, Some(&Ca::new("offline", None))),
        Kind::DeepIntermediate => {
            Ca::new(name, Some(&Ca::new("policy", Some(&Ca::new("top", None)))))
        }
    };
    ca.authority()
}

fn is_external(kind: Kind) -> bool {
    matches!(kind, Kind::External | Kind::UnwillingExternal)
}

struct Host {
    tls: Arc<LiveTls>,
    chain: String,
}

struct World {
    state: State,
    hosts: Vec<Host>,
    /// Every CA that was ever installed, with its key.
    cas: Vec<(Kind, RootAuthority)>,
    rng: TestRng,
}

impl World {
    fn new(kind: Kind, ca: RootAuthority, seed: u8) -> World {
        let mut state = bootstrapped();
        let mut cluster = Cluster::clone(state.cluster().unwrap());
        cluster.feature_level = FEATURE_LEVEL;
        cluster.issuer_chain = ca.issuer_chain_pem().into();
        let tokens = JoinTokens::generate(ca.trust().digest(), &[1; 16], &[2; 16]);
        let root = cluster.root_ca.as_mut().unwrap();
        root.ca_cert = ca.cert_pem().into();
        root.ca_key = Vec::from_iter(ca.key_pem().bytes().filter(|_| !is_external(kind)));
        root.join_tokens = Some(objects::JoinTokens {
            worker: tokens.token(Role::Worker).expose_text().to_owned(),
            manager: tokens.token(Role::Manager).expose_text().to_owned(),
        });
        state.set_cluster(cluster);
        let host = |_| Host {
            tls: LiveTls::new(
                Arc::new(ca.trust().clone()),
                None,
                Arc::new(ManualClock::at(NOW)),
            ),
            chain: String::new(),
        };
        let mut world = World {
            state,
            hosts: NODES.map(host).into(),
            cas: vec![(kind, ca)],
            rng: TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]),
        };
        for (index, id) in NODES.into_iter().enumerate() {
            let is_manager = id.starts_with('m');
            let mut node = node(
                id,
                if is_manager {
                    NodeRole::Manager
                } else {
                    NodeRole::Worker
                },
            );
            (node.certified_until, node.first_session_at) =
                (Some(timestamp(NOW)), Some(timestamp(NOW)));
            node.manager_status = is_manager.then(ManagerStatus::default);
            node.status = Some(NodeStatus {
                state: NodeState::Ready.into(),
                ..NodeStatus::default()
            });
            world.state.set_node(id, Some(node));
            world.renew(index);
            world.deliver(index);
        }
        world
    }

    fn cluster(&self) -> Cluster {
        Cluster::clone(self.state.cluster().unwrap())
    }

    fn ca_of(&self, pem: &[u8]) -> &(Kind, RootAuthority) {
        let wanted = IssuerInfo::all_from_pem(pem).unwrap().remove(0);
        let is_it = |ca: &RootAuthority| {
            *ca.issuer_info() == wanted && {
                pem == ca.issuer_chain_pem().as_bytes() || pem == ca.cert_pem().as_bytes()
            }
        };
        self.cas.iter().find(|(_, ca)| is_it(ca)).unwrap()
    }

    fn edit(&mut self, index: usize, edit: impl FnOnce(&mut Node)) {
        let mut node = Node::clone(self.state.node(NODES[index]).unwrap());
        edit(&mut node);
        self.state.set_node(NODES[index], Some(node));
    }

    fn plan(
        &self,
        kind: Kind,
        ca: &RootAuthority,
        request: Request,
    ) -> Result<CaChange, ChangeRefusal> {
        let (cluster, new) = (self.cluster(), NodeCa::from(ca));
        let key = if is_external(kind) {
            &[]
        } else {
            new.signer.stored_key()
        };
        let wanted = RequestedCa::read(new.chain.pem().as_bytes(), key, 0)?;
        let change = match decide(&cluster, &wanted, NOW)? {
            Change::RotateOnceSigned(new) => Change::Rotate(new.signed(
                match self.ca_of(SigningCa::current(&cluster).root) {
                    (Kind::External, old) => {
                        CrossSignature::Signed(old.cross_sign(ca.trust(), NOW).unwrap())
                    }
                    _ => CrossSignature::Unavailable(unwilling()),
                },
            )),
            other => other,
        };
        let nodes = Vec::from_iter(self.state.nodes().cloned());
        Ok(Context::new(&cluster, &nodes, None, NOW)?.plan(change, request, &SECRETS))
    }

    fn start(&mut self, kind: Kind, ca: RootAuthority, request: Request) -> Method {
        let change = self.plan(kind, &ca, request).unwrap();
        assert_eq!(change.must_rejoin, [""; 0]);
        self.cas.push((kind, ca));
        self.set_cluster(change.outcome.unwrap());
        change.method
    }

    fn set_cluster(&mut self, cluster: Cluster) {
        // Managers read the rules from their own state.
        for host in &self.hosts[..2] {
            host.tls.set_issuer_rules(issuer_rules(&cluster));
        }
        self.state.set_cluster(cluster);
        self.check();
    }

    fn issue(&self, ca: &RootAuthority, index: usize) -> String {
        let profile = NodeProfile {
            cluster_id: "cluster".to_owned(),
            node_id: NODES[index].to_owned(),
            role: if index < 2 {
                Role::Manager
            } else {
                Role::Worker
            },
            expiry: CertificateExpiry::DEFAULT,
        };
        let csr = NodeKey::generate().unwrap().csr_pem().unwrap();
        let (csr, serial) = (
            Csr::parse(csr.as_bytes()).unwrap(),
            Serial::from_bytes(&[1]).unwrap(),
        );
        let cluster = self.cluster();
        let cross = cluster
            .rotation()
            .map_or(&[][..], |rotation| &rotation.cross_signed_ca_cert);
        let leaf = ca.issue(&profile, &csr, serial, NOW).unwrap();
        leaf.pem + ca.issuer_chain_pem() + str::from_utf8(cross).unwrap()
    }

    fn renew(&mut self, index: usize) {
        let ca = &self.ca_of(signing_certificate(&self.cluster())).1;
        let (chain, issuer) = (self.issue(ca, index), ca.issuer_info().clone());
        self.edit(index, |node| {
            node.certificate = Some(objects::Certificate {
                certificate: chain.clone().into(),
                issuer: PublicKeyDigest::of_spki(&issuer.public_key_der)
                    .as_bytes()
                    .into(),
                ..certificate(IssuanceState::Issued, 10 + index as u8)
            });
            let held = node
                .description
                .get_or_insert_default()
                .tls_info
                .get_or_insert_default();
            held.cert_issuer_subject = issuer.subject_der;
            held.cert_issuer_public_key = issuer.public_key_der;
        });
        self.hosts[index].chain = chain;
    }

    /// Sends a session message. A node takes only roots that its own certificate chains to.
    fn deliver(&mut self, index: usize) {
        let (cluster, host) = (self.cluster(), &self.hosts[index]);
        let trust = TrustBundle::from_pem(&cluster.trusted_roots(), NOW).unwrap();
        let chain = chain_from_pem(host.chain.as_bytes()).unwrap();
        verify_chain(&chain, &trust, NOW, Purpose::Client).unwrap();
        host.tls.swap_trust(Arc::new(trust));
        // The worker stands for a stock engine, which has no issuer rules.
        if index < 2 {
            host.tls.set_issuer_rules(issuer_rules(&cluster));
        }
        self.edit(index, |node| {
            let held: &mut NodeTlsInfo = node
                .description
                .as_mut()
                .unwrap()
                .tls_info
                .as_mut()
                .unwrap();
            held.trust_root = cluster.trusted_roots();
        });
    }

    fn accepts(&self, index: usize, chain: &str) -> bool {
        let chain = chain_from_pem(chain.as_bytes()).unwrap();
        self.hosts[index]
            .tls
            .verify_peer(&chain, Purpose::Server)
            .is_ok()
    }

    /// Every node accepts every other, and the join tokens lead to a bundle that does too.
    fn check(&self) {
        let cluster = self.cluster();
        let roots = cluster.trusted_roots();
        let trust = TrustBundle::from_pem(&roots, NOW).unwrap();
        for (from, host) in self.hosts.iter().enumerate() {
            let chain = chain_from_pem(host.chain.as_bytes()).unwrap();
            verify_chain(&chain, &trust, NOW, Purpose::Server).unwrap();
            for to in (0..NODES.len()).filter(|to| *to != from) {
                assert!(self.accepts(to, &host.chain), "{to} rejects {from}");
            }
        }
        let tokens = cluster.root_ca.unwrap().join_tokens.unwrap();
        let token = JoinToken::parse(&tokens.worker).unwrap();
        assert_eq!(token.digest(), BundleDigest::of(&roots));
    }

    /// Takes one random step: a session message, a requested renewal, or the leader's next actions.
    fn step(&mut self) {
        let index = self.rng.next_u32() as usize % NODES.len();
        match self.rng.next_u32() % 3 {
            0 => self.deliver(index),
            1 if self.is_asked(index) => {
                self.deliver(index);
                self.renew(index);
                self.check();
            }
            _ => self.lead(),
        }
    }

    fn is_asked(&self, index: usize) -> bool {
        let record = self.state.node(NODES[index]).unwrap().certificate.as_ref();
        record.unwrap().status.as_ref().unwrap().state() == IssuanceState::Rotate
    }

    fn lead(&mut self) {
        let cluster = self.cluster();
        let target = signing_issuer(&cluster, NOW).unwrap();
        let plan = rotation::plan(&rotation_view(&self.state, &cluster, &target, 2, NOW));
        for action in plan.actions {
            match action {
                Action::RequestRenewal(ids) => {
                    for index in
                        (0..NODES.len()).filter(|index| ids.iter().any(|id| id == NODES[*index]))
                    {
                        self.edit(index, |node| {
                            let status = node.certificate.as_mut().unwrap().status.as_mut();
                            status.unwrap().set_state(IssuanceState::Rotate);
                        });
                    }
                }
                Action::Finish => {
                    return self
                        .set_cluster(finish_rotation(&cluster, &SECRETS, timestamp(NOW)).unwrap());
                }
                other => panic!("{other:?}"),
            }
        }
    }

    fn take_some_steps(&mut self) {
        (0..self.rng.next_u32() % 30).for_each(|_| self.step());
    }

    /// Runs until one root is left. Then only the signing CA's certificates are accepted.
    fn settle(&mut self) {
        for steps in 0.. {
            let cluster = self.cluster();
            if cluster.rotation().is_none()
                && cluster.past_issuers.iter().all(|issuer| issuer.closed)
            {
                break;
            }
            assert!(steps < 2000, "the rotation doesn't finish");
            self.step();
        }
        (0..NODES.len()).for_each(|index| self.deliver(index));
        self.check();
        let cluster = self.cluster();
        assert_eq!(cluster.trusted_roots(), SigningCa::current(&cluster).root);
        let signer = self.ca_of(signing_certificate(&cluster)).1.issuer_info();
        for (kind, ca) in self.cas.iter().filter(|(_, ca)| ca.issuer_info() != signer) {
            assert!(
                !self.accepts(0, &self.issue(ca, 1)),
                "{kind:?} is still accepted"
            );
        }
    }
}

fn request(compromised: bool) -> Request {
    Request {
        compromised,
        ..Request::default()
    }
}

fn expected_method(from: Kind, to: Kind) -> Method {
    let is_root = !matches!(
        to,
        Kind::CompanyIntermediate | Kind::OtherIntermediate | Kind::DeepIntermediate
    );
    match from {
        Kind::CompanyIntermediate if to == from => Method::SameRoot,
        Kind::Generated | Kind::OwnRoot => Method::CrossSigned,
        Kind::PathLengthZero => Method::Announced(NoCrossSignature::PathLength),
        Kind::CompanyIntermediate | Kind::OtherIntermediate | Kind::DeepIntermediate => {
            Method::Announced(NoCrossSignature::OfflineKey)
        }
        _ if !is_root || is_external(to) => Method::Announced(NoCrossSignature::NoRequest),
        Kind::External => Method::CrossSigned,
        Kind::UnwillingExternal => Method::Announced(unwilling()),
    }
}

fn unwilling() -> NoCrossSignature {
    NoCrossSignature::ExternalCa("unknown profile".to_owned())
}

fn for_every_pair(test: impl Fn(&mut World, Kind, &Ca, bool)) {
    let company = Ca::new("company", None);
    let pairs = KINDS
        .into_iter()
        .flat_map(|from| KINDS.map(|to| (from, to)));
    for (seed, (from, to)) in (0..).zip(pairs) {
        for compromised in [false, true] {
            println!("seed {seed}: {from:?} to {to:?}, compromised: {compromised}");
            let mut world = World::new(from, create(from, "first", &company), seed);
            test(&mut world, to, &company, compromised);
        }
    }
}

#[test]
#[ignore = "slow; run tests/run"]
fn every_kind_of_ca_replaces_every_other_and_back_without_a_rejected_handshake() {
    for_every_pair(|world, to, company, compromised| {
        let from = world.cas[0].0;
        for (from, to, name) in [(from, to, "second"), (to, from, "third")] {
            let method = world.start(to, create(to, name, company), request(compromised));
            assert_eq!(method, expected_method(from, to));
            world.settle();
            let signer = signing_issuer(&world.cluster(), NOW);
            assert_eq!(
                signer.as_ref(),
                Some(world.cas.last().unwrap().1.issuer_info())
            );
        }
    });
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_rotation_can_be_aborted_or_replaced_at_any_step() {
    for_every_pair(|world, to, company, is_replaced| {
        world.start(to, create(to, "second", company), request(false));
        world.take_some_steps();
        let mut cluster = world.cluster();
        if is_replaced {
            // A renewal that is under way doesn't wait for the next announcement.
            while (0..NODES.len()).any(|index| world.is_asked(index)) {
                world.step();
            }
            let kind = KINDS[world.rng.next_u32() as usize % KINDS.len()];
            world.start(kind, create(kind, "third", company), request(false));
        } else {
            abort_rotation(&mut cluster, timestamp(NOW));
            world.set_cluster(cluster);
        }
        world.settle();
    });
}

#[test]
fn an_intermediate_can_keep_its_key_under_another_root() {
    for aborts in [false, true] {
        let first = Ca::new("issuing", Some(&Ca::new("old", None)));
        let again = Ca::with("issuing", Some(&Ca::new("new", None)), first.key(), |_| {});
        let mut world = World::new(Kind::OtherIntermediate, first.authority(), 1);
        world.start(Kind::OtherIntermediate, again.authority(), request(false));
        if aborts {
            (0..NODES.len()).for_each(|index| world.deliver(index));
            world.renew(0);
            let mut cluster = world.cluster();
            abort_rotation(&mut cluster, timestamp(NOW));
            world.set_cluster(cluster);
        }
        world.settle();
    }
}

#[test]
fn other_cas_under_the_root_of_an_aborted_rotation_are_rejected() {
    let company = Ca::new("company", None);
    for from in [Kind::Generated, Kind::PathLengthZero] {
        let mut world = World::new(from, create(from, "first", &company), 1);
        let kind = Kind::CompanyIntermediate;
        world.start(kind, create(kind, "ours", &company), request(false));
        world.deliver(0);
        let stranger = world.issue(&create(kind, "theirs", &company), 1);
        assert!(!world.accepts(0, &stranger));
        let mut cluster = world.cluster();
        abort_rotation(&mut cluster, timestamp(NOW));
        world.set_cluster(cluster);
        assert!(!world.accepts(0, &stranger));
        world.settle();
        assert!(!world.accepts(0, &stranger));
    }
}

#[test]
fn an_offline_engine_needs_the_flag_and_is_awaited_only_if_it_left_after_the_start() {
    let (company, kind) = (Ca::new("company", None), Kind::PathLengthZero);
    let mut world = World::new(kind, create(kind, "first", &company), 1);
    world.edit(2, |node| {
        node.status.as_mut().unwrap().set_state(NodeState::Down)
    });
    let next = RootAuthority::generate(NOW).unwrap();
    let change = world.plan(Kind::Generated, &next, request(false)).unwrap();
    assert!(change.must_rejoin.len() == 1 && change.must_rejoin[0].starts_with("w1"));
    assert!(
        change
            .outcome
            .unwrap_err()
            .to_string()
            .contains("--leave-behind")
    );

    let mut asked = request(false);
    let deadline = NOW + Duration::MINUTE;
    asked.leaves_behind = true;
    asked.deadline = Some(timestamp(deadline));
    let cluster = world
        .plan(Kind::Generated, &next, asked)
        .unwrap()
        .outcome
        .unwrap();
    world.set_cluster(cluster.clone());
    (0..2).for_each(|index| world.deliver(index));
    for (since, windows) in [(NOW - Duration::SECOND, [2, 2]), (NOW, [0, 2])] {
        world.edit(2, |node| node.state_since = Some(timestamp(since)));
        let window = |now| rotation_view(&world.state, &cluster, next.issuer_info(), 2, now).window;
        assert_eq!([NOW, deadline].map(window), windows);
    }
}

#[test]
fn a_new_intermediate_under_the_old_root_inherits_a_reported_leak() {
    let (company, kind) = (Ca::new("company", None), Kind::CompanyIntermediate);
    let mut world = World::new(kind, create(kind, "leaked", &company), 1);
    let leaked = signer_key(&world.cluster()).unwrap();
    world.start(
        Kind::Generated,
        create(Kind::Generated, "", &company),
        request(true),
    );
    world.start(kind, create(kind, "next", &company), request(false));
    assert!(compromised_in_the_past(&world.cluster()).any(|key| key == leaked));
}

#[test]
fn a_leaked_key_is_never_installed() {
    let (root, kind) = (Ca::new("root", None), Kind::OwnRoot);
    let is_rejected = |world: &World, ca: &Ca, compromised| {
        let outcome = world
            .plan(kind, &ca.authority(), request(compromised))
            .unwrap()
            .outcome;
        outcome.is_err_and(|refusal| refusal.to_string().contains("marked as compromised"))
    };
    let mut world = World::new(kind, root.authority(), 1);
    let (below, extended) = (
        Ca::new("below", Some(&root)),
        Ca::with("root", None, root.key(), |_| {}),
    );
    assert!(is_rejected(&world, &below, true) && is_rejected(&world, &extended, true));
    assert!(!is_rejected(&world, &below, false) && !is_rejected(&world, &extended, false));
    // A second target doesn't make the cluster forget the leak.
    let mut urgent = request(true);
    urgent.deadline = Some(timestamp(NOW + Duration::MINUTE));
    world.start(kind, Ca::new("second", None).authority(), urgent);
    world.start(kind, Ca::new("third", None).authority(), request(false));
    assert!(world.cluster().rotation().unwrap().deadline.is_some());
    world.settle();
    assert!(is_rejected(&world, &root, false) && is_rejected(&world, &below, false));
}

#[test]
fn a_ca_that_only_engines_reject_is_rejected_while_the_cluster_has_one() {
    let mut world = World::new(Kind::Generated, RootAuthority::generate(NOW).unwrap(), 1);
    let ca = Ca::with(
        "clients",
        None,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        |params| {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        },
    );
    let outcome = |world: &World| {
        world
            .plan(Kind::OwnRoot, &ca.authority(), request(false))
            .unwrap()
            .outcome
    };
    let error = outcome(&world).unwrap_err().to_string();
    assert!(
        error.contains("w1") && error.contains("extended key usage"),
        "{error}"
    );
    (0..NODES.len()).for_each(|index| world.edit(index, |node| node.description = None));
    let installed = outcome(&world).unwrap();
    assert!(warnings(SigningCa::of(&installed), NOW)[0].contains("stock Docker Engines"));
}

#[test]
fn an_outdated_worker_blocks_every_new_ca_except_a_routine_cross_signed_root() {
    let company = Ca::new("company", None);
    for (seed, from) in (0..).zip(KINDS) {
        let mut world = World::new(from, create(from, "first", &company), seed);
        let level = 1 + world.rng.next_u32() % (RELEASE_0_5_LEVEL - 1);
        let report = |world: &mut World, level| {
            let level = feature_level_plugin(level);
            let plugins = [(PLUGIN_TYPE, PLUGIN_HOST), (PLUGIN_TYPE, level.as_str())];
            world.edit(2, |node| describe(node, &plugins));
        };
        for to in KINDS {
            println!("seed {seed}: {from:?} to {to:?} with a worker at level {level}");
            let next = create(to, "second", &company);
            let asked = Request {
                is_routine: to == Kind::Generated,
                ..Request::default()
            };
            report(&mut world, level);
            let change = world.plan(to, &next, asked).unwrap();
            let error = change.outcome.err().map(|refusal| refusal.to_string());
            let is_safe = asked.is_routine && change.method == Method::CrossSigned;
            assert_eq!(error.is_none(), is_safe, "{error:?}");
            assert!(
                error.is_none_or(|it| it.contains("before 0.5.0: w1") && it.contains("upgrade"))
            );
            let forced = Request {
                leaves_behind: true,
                ..asked
            };
            world.plan(to, &next, forced).unwrap().outcome.unwrap();
            // Sending the current CA again changes nothing for the worker.
            let again = world.plan(from, &world.cas[0].1, request(false));
            again.unwrap().outcome.unwrap();
            report(&mut world, RELEASE_0_5_LEVEL);
            world.plan(to, &next, asked).unwrap().outcome.unwrap();
        }
    }
}

/// Applies a command only to the cluster object. The nodes in [`World`] aren't updated.
fn command(world: &mut World, ca: Option<(Kind, RootAuthority)>, request: Request) {
    let cluster = world.cluster();
    let outcome = match ca {
        Some((kind, ca)) => {
            let outcome = world.plan(kind, &ca, request).unwrap().outcome;
            world.cas.push((kind, ca));
            outcome
        }
        None => Context::new(&cluster, &[], None, NOW)
            .unwrap()
            .adjust(request),
    };
    world.state.set_cluster(outcome.unwrap());
}

/// Lets the managers renew, and returns what the leader does about the offline worker at `now`.
fn ending(world: &mut World, now: OffsetDateTime) -> Vec<Action> {
    for index in 0..2 {
        world.renew(index);
    }
    let cluster = world.cluster();
    let target = signing_issuer(&cluster, NOW).unwrap();
    rotation::plan(&rotation_view(&world.state, &cluster, &target, 2, now)).actions
}

#[test]
#[ignore = "slow; run tests/run"]
fn any_two_commands_end_by_the_same_rule_for_every_kind_of_ca() {
    const DAY: Duration = Duration::DAY;
    let company = Ca::new("company", None);
    for seed in 0..=255 {
        let from = KINDS[usize::from(seed) % KINDS.len()];
        let mut world = World::new(from, create(from, "first", &company), seed);
        let first_key = signer_key(&world.cluster()).unwrap();
        world.edit(2, |node| {
            node.status.as_mut().unwrap().set_state(NodeState::Down);
        });
        // The model: an option keeps its last value, and only a new leak shortens the deadline.
        let (mut deadline, mut evicts, mut pace) = (None, false, 0);
        let mut is_first_key_leaked = false;
        for name in ["second", "third"] {
            let mut pick = |count: usize| world.rng.next_u32() as usize % count;
            let request = Request {
                deadline: [None, Some(timestamp(NOW + DAY))][pick(2)],
                laggards: [None, None, Some(Laggards::Evict)][pick(3)],
                pace: [None, Some(1 + pick(9) as u32)][pick(2)],
                compromised: pick(2) == 1,
                ..Request::default()
            };
            // Half of the CAs are of the same kind, so that intermediates often keep their root.
            let kind = [from, KINDS[pick(KINDS.len())]][pick(2)];
            let ca =
                (name == "second" || pick(2) == 1).then(|| (kind, create(kind, name, &company)));
            let is_other_key = ca.is_some() && signer_key(&world.cluster()) != Some(first_key);
            let is_new_leak = request.compromised && (is_other_key || !is_first_key_leaked);
            is_first_key_leaked |= request.compromised && !is_other_key;
            let is_shortened = is_new_leak && deadline.is_none_or(|it| it == DAY);
            (deadline, evicts) = match request.deadline {
                Some(_) => (Some(DAY), evicts),
                None if is_shortened => (Some(10 * Duration::MINUTE), false),
                None => (deadline, evicts),
            };
            evicts |= request.laggards.is_some();
            pace = request.pace.unwrap_or(pace);
            // An offline engine needs this flag for an announced root, and it implies a deadline.
            let request = Request {
                leaves_behind: ca.is_some(),
                ..request
            };
            deadline = deadline.or(Some(10 * Duration::MINUTE));
            println!("seed {seed}: {from:?} to {kind:?}: {request:?}");
            command(&mut world, ca, request);
        }
        let options = change_policy::running(&world.cluster()).unwrap().options;
        let end = NOW + deadline.unwrap();
        assert_eq!(
            (options.deadline, options.pace),
            (Some(timestamp(end)), pace)
        );
        assert_eq!(ending(&mut world, end - Duration::SECOND), []);
        let late = vec!["w1".to_owned()];
        let expected = [Action::Quarantine, Action::Evict][usize::from(evicts)](late);
        assert_eq!(ending(&mut world, end), [expected]);
        world.edit(2, |node| node.quarantined_at = Some(timestamp(end)));
        assert_eq!(ending(&mut world, end), [Action::Finish]);
        let finished = finish_rotation(&world.cluster(), &SECRETS, timestamp(end)).unwrap();
        assert_eq!(change_policy::running(&finished), None);
        let is_marked = compromised_in_the_past(&finished).any(|key| key == first_key);
        assert!(is_marked || !is_first_key_leaked, "the leak was forgotten");
    }
}

#[test]
fn a_running_change_is_not_marked_as_compromised_while_the_ca_is_unusable() {
    let company = Ca::new("company", None);
    // The test CAs expire in 4096, and generated roots before that.
    let expired = time::macros::datetime!(5000-01-01 00:00 UTC);
    for (seed, kind) in (0..).zip(KINDS) {
        let mut world = World::new(kind, create(kind, "first", &company), seed);
        world.start(kind, create(kind, "second", &company), request(false));
        let cluster = world.cluster();
        let error = |own_expiry, now, request| {
            let context = Context::new(&cluster, &[], Some(own_expiry), now).unwrap();
            context.adjust(request).err().map(|it| it.to_string())
        };
        let rejected = Some(REPLACE_FIRST.to_owned());
        assert_eq!(error(expired, expired, request(true)), rejected, "{kind:?}");
        let locked_out = error(NOW - Duration::SECOND, NOW, request(true));
        assert_eq!(
            locked_out,
            rejected.filter(|_| is_external(kind)),
            "{kind:?}"
        );
        assert_eq!(error(expired, expired, request(false)), None, "{kind:?}");
        assert_eq!(error(NOW, NOW, request(true)), None, "{kind:?}");
    }
}

#[test]
fn an_unreadable_chain_is_not_treated_as_a_chain_without_keys() {
    let (company, kind) = (Ca::new("company", None), Kind::CompanyIntermediate);
    let mut world = World::new(kind, create(kind, "first", &company), 1);
    let mut cluster = world.cluster();
    cluster.issuer_chain.drain(100..110);
    world.state.set_cluster(cluster.clone());
    let next = create(kind, "second", &company);
    for refusal in [
        world.plan(kind, &next, request(true)).err(),
        Context::new(&cluster, &[], None, NOW).err(),
    ] {
        std::assert_matches!(refusal, Some(ChangeRefusal::UnreadableCurrent(_)));
    }
}

#[test]
fn a_preview_without_the_key_is_not_mistaken_for_an_external_ca() {
    let world = World::new(Kind::Generated, RootAuthority::generate(NOW).unwrap(), 1);
    let (cluster, expired) = (world.cluster(), NOW + 8000 * Duration::DAY);
    let next = Ca::new("next", None).chain;
    let external = || RequestedCa::read(next.as_bytes(), b"", 0).unwrap();
    for (wanted, is_possible) in [(external(), false), (external().assume_key(), true)] {
        let change = decide(&cluster, &wanted, expired).unwrap();
        let context = Context::new(&cluster, &[], None, expired).unwrap();
        let change = context.plan(change, request(false), &SECRETS);
        assert_eq!(change.method, Method::Immediate(ImmediateCause::Expired));
        assert_eq!(change.outcome.is_ok(), is_possible);
    }
}

#[test]
fn a_leak_is_remembered_after_its_rotation_is_canceled() {
    let (root, kind) = (Ca::new("root", None), Kind::OwnRoot);
    let mut world = World::new(kind, root.authority(), 1);
    world.start(kind, Ca::new("second", None).authority(), request(true));
    world.set_cluster(cancel(&world.cluster(), NOW).unwrap());
    let options = change_policy::running(&world.cluster()).unwrap().options;
    assert_eq!(options, RotationOptions::default());
    world.settle();
    assert!(is_signer_leaked(&world.cluster()));
    let again = world.plan(kind, &root.authority(), request(true));
    assert!(again.unwrap().outcome.is_err());
    world.start(kind, Ca::new("third", None).authority(), request(false));
    let options = change_policy::running(&world.cluster()).unwrap().options;
    assert!(options.compromised && options.deadline.is_some());
    world.settle();
    assert!(!is_signer_leaked(&world.cluster()));
}

#[test]
fn an_option_that_would_have_no_effect_is_rejected() {
    let (company, kind) = (Ca::new("company", None), Kind::CompanyIntermediate);
    let current = create(kind, "first", &company);
    let pace = Request {
        pace: Some(1),
        ..Request::default()
    };
    let world = World::new(kind, current, 1);
    let error = |world: &World, ca: &RootAuthority, request| {
        let outcome = world.plan(kind, ca, request).unwrap().outcome;
        outcome.unwrap_err().to_string()
    };
    for request in [pace, request(true)] {
        assert!(error(&world, &world.cas[0].1, request).contains("no effect"));
    }
}

#[test]
fn options_are_not_inherited_where_they_would_cut_off_nodes_unexpectedly() {
    let (root, kind) = (Ca::new("root", None), Kind::OwnRoot);
    let options = |world: &World| change_policy::running(&world.cluster()).unwrap().options;
    let overdue = Request {
        deadline: Some(timestamp(NOW - Duration::DAY)),
        laggards: Some(Laggards::Evict),
        ..Request::default()
    };
    let mut world = World::new(kind, root.authority(), 1);
    world.start(kind, Ca::new("second", None).authority(), overdue);
    let third = Ca::new("third", None).authority();
    command(&mut world, Some((kind, third)), request(false));
    assert_eq!(options(&world).deadline, Some(default_deadline(NOW)));
    // Passing the current root cancels the rotation.
    command(&mut world, Some((kind, root.authority())), request(false));
    assert_eq!(options(&world), RotationOptions::default());
}
