//! Runs random events against a model of a cluster, and checks the invariants after each event.
//!
//! Roots are represented by numbers. A chain consists of the root that signed the leaf and the
//! cross-signed roots that follow it. The model's leader executes the plan, and may fail between
//! any two actions.

use std::collections::BTreeMap;

use proptest::{collection::vec, prelude::*};
use time::macros::datetime;

use super::*;

const START: OffsetDateTime = datetime!(2026-11-20 13:00 UTC);
/// Number of cross-signed certificates from past rotations that follow a leaf.
const PAST_CROSSES: usize = 2;

#[derive(Clone, Debug)]
enum Event {
    Join(bool),
    Remove(usize),
    Fail(usize),
    Return(usize),
    Rotate(Laggards, Option<u16>),
    Abort,
    /// The leader checks whether certificates from aborted roots can be rejected.
    RefuseAborted,
    /// The leader plans, and executes this many actions before another leader takes over.
    Lead(usize),
    /// A member takes its next step.
    Act(usize),
    /// The leader signs a member's request and stores the certificate.
    Sign(usize),
    /// The leader stores a certificate that it signed earlier, possibly under a different root.
    StoreLate(usize),
    Wait(i16),
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let laggards = prop_oneof![
        Just(Laggards::Wait),
        Just(Laggards::Quarantine),
        Just(Laggards::Evict)
    ];
    let who = || 0..8usize;
    vec(
        prop_oneof![
            2 => any::<bool>().prop_map(Event::Join),
            1 => who().prop_map(Event::Remove),
            1 => who().prop_map(Event::Fail),
            2 => who().prop_map(Event::Return),
            2 => (laggards, proptest::option::of(0..120u16))
                .prop_map(|(laggards, deadline)| Event::Rotate(laggards, deadline)),
            1 => Just(Event::Abort),
            4 => Just(Event::RefuseAborted),
            12 => (0..4usize).prop_map(Event::Lead),
            24 => who().prop_map(Event::Act),
            12 => who().prop_map(Event::Sign),
            4 => who().prop_map(Event::StoreLate),
            3 => (-30..90i16).prop_map(Event::Wait),
        ],
        0..400,
    )
}

type Root = u8;

#[derive(Clone, Debug, PartialEq)]
struct Chain {
    issuer: Root,
    /// Subject and issuer of each cross-signed root.
    crosses: Vec<(Root, Root)>,
}

impl Chain {
    fn is_accepted_by(&self, trust: Root) -> bool {
        let mut at = self.issuer;
        for (subject, issuer) in &self.crosses {
            if at == trust {
                return true;
            }
            if *subject != at {
                return false;
            }
            at = *issuer;
        }
        at == trust
    }
}

#[derive(Clone, Debug)]
struct Node {
    manager: bool,
    alive: bool,
    /// The chain and the trusted root on the node's disk.
    chain: Chain,
    trust: Root,
    /// The issuer that the node last reported.
    reported: Option<Root>,
    on_record: CertificateState,
    stored: Option<Chain>,
    asked_at: Option<OffsetDateTime>,
    quarantined_at: Option<OffsetDateTime>,
    /// A chain that the leader has signed but not stored.
    unstored: Option<Chain>,
}

#[derive(Debug)]
struct World {
    now: OffsetDateTime,
    root: Root,
    rotation: Option<(Root, Options)>,
    newest: Root,
    past: Vec<(Root, Root)>,
    /// Targets of aborted rotations, and whether their certificates are now rejected.
    aborted: BTreeMap<Root, bool>,
    nodes: BTreeMap<String, Node>,
    joined: usize,
}

fn info(root: Root) -> IssuerInfo {
    IssuerInfo {
        subject_der: b"swarm-ca".to_vec(),
        public_key_der: vec![root],
    }
}

impl World {
    fn new() -> World {
        let mut world = World {
            now: START,
            root: 1,
            rotation: None,
            newest: 1,
            past: Vec::new(),
            aborted: BTreeMap::new(),
            nodes: BTreeMap::new(),
            joined: 0,
        };
        for manager in [true, true, true, false, false] {
            world.join(manager);
        }
        world
    }

    fn signing_root(&self) -> Root {
        self.rotation.as_ref().map_or(self.root, |(root, _)| *root)
    }

    fn sign(&self) -> Chain {
        let rotation = self.rotation.as_ref().map(|(root, _)| (*root, self.root));
        let past = self.past.iter().rev().take(PAST_CROSSES).copied();
        Chain {
            issuer: self.signing_root(),
            crosses: rotation.into_iter().chain(past).collect(),
        }
    }

    fn join(&mut self, manager: bool) {
        let chain = self.sign();
        self.joined += 1;
        let node = Node {
            manager,
            alive: true,
            trust: self.root,
            reported: Some(chain.issuer),
            on_record: CertificateState::Issued,
            stored: Some(chain.clone()),
            chain,
            asked_at: None,
            quarantined_at: None,
            unstored: None,
        };
        self.nodes.insert(format!("n{}", self.joined), node);
    }

    fn id(&self, nth: usize) -> String {
        let ids = self.nodes.keys();
        ids.cycle().nth(nth).cloned().unwrap_or_default()
    }

    /// Returns true if a majority of managers is alive. Nothing happens without one.
    fn has_leader(&self) -> bool {
        let managers = || self.nodes.values().filter(|node| node.manager);
        managers().filter(|node| node.alive).count() > managers().count() / 2
    }

    fn plan(&self) -> Plan {
        let target = info(self.signing_root());
        let reported: BTreeMap<&String, IssuerInfo> = self
            .nodes
            .iter()
            .filter_map(|(id, node)| Some((id, info(node.reported?))))
            .collect();
        let members = self.nodes.iter().map(|(id, node)| Member {
            node_id: id,
            role: if node.manager {
                Role::Manager
            } else {
                Role::Worker
            },
            votes: node.manager,
            kind: Kind::Waxseal,
            contact: if node.alive {
                Contact::Here
            } else {
                Contact::Away(None)
            },
            holds: reported
                .get(id)
                .map(|info| (info.subject_der.as_slice(), info.public_key_der.as_slice())),
            on_record: node.on_record,
            issued_by_target: node
                .stored
                .as_ref()
                .map(|chain| chain.issuer == self.signing_root()),
            asked_at: node.asked_at,
            quarantined_at: node.quarantined_at,
            clock_ahead: None,
        });
        plan(&View {
            target: &target,
            rotation: self.rotation.as_ref().map(|(_, options)| *options),
            members: members.collect(),
            window: 3,
            now: self.now,
        })
    }

    fn lead(&mut self, actions: usize) {
        if !self.has_leader() {
            return;
        }
        for action in self.plan().actions.into_iter().take(actions) {
            match action {
                Action::RequestRenewal(ids) => ids.iter().for_each(|id| {
                    let now = self.now;
                    let node = self.nodes.get_mut(id).unwrap();
                    assert!(node.alive, "asked while away");
                    node.on_record = CertificateState::RenewalRequested;
                    node.asked_at = Some(now);
                }),
                Action::Quarantine(ids) => ids.iter().for_each(|id| {
                    let now = self.now;
                    self.nodes.get_mut(id).unwrap().quarantined_at = Some(now);
                }),
                Action::Evict(ids) => ids.iter().for_each(|id| {
                    let gone = self.nodes.remove(id).unwrap();
                    assert!(!gone.manager, "a manager was removed");
                }),
                Action::Finish => self.finish(),
            }
        }
    }

    /// Returns true if members that trust this root accept a leaf with this chain.
    fn is_accepted(&self, chain: &Chain, trust: Root) -> bool {
        let is_refused = self.aborted.get(&chain.issuer) == Some(&true);
        chain.is_accepted_by(trust) && !is_refused
    }

    /// Aborts the running rotation, if any.
    fn abort(&mut self) {
        if let Some((target, _)) = self.rotation.take() {
            self.aborted.insert(target, false);
        }
    }

    /// Rejects certificates from aborted roots, but only once all members have renewed.
    fn refuse_aborted(&mut self) {
        let progress = self.plan().progress;
        if progress.iter().all(|is| *is == Progress::Done) {
            self.refuse_all_aborted();
        }
    }

    fn refuse_all_aborted(&mut self) {
        let refused = self.aborted.values_mut();
        refused.for_each(|refused| *refused = true);
    }

    fn finish(&mut self) {
        let (new, options) = self.rotation.take().unwrap();
        for (id, node) in &self.nodes {
            let must_have_renewed =
                options.laggards == Laggards::Wait || (node.quarantined_at.is_none() && node.alive);
            assert!(
                !must_have_renewed || node.chain.issuer == new,
                "trust switched before {id} had renewed"
            );
        }
        self.past.push((new, self.root));
        self.root = new;
        // The aborted roots were cross-signed only by the old root.
        self.refuse_all_aborted();
    }

    fn rotate(&mut self, laggards: Laggards, deadline: Option<u16>) {
        self.abort();
        self.newest += 1;
        let options = Options {
            started_at: self.now,
            deadline: deadline.map(|secs| self.now + Duration::seconds(secs.into())),
            laggards,
        };
        self.rotation = Some((self.newest, options));
    }

    /// Requests a renewal if one is due, or installs an issued certificate, reports it, and adopts
    /// the trust bundle that the session sends.
    fn act(&mut self, id: &str) {
        let (root, led) = (self.root, self.has_leader());
        let Some(node) = self.nodes.get_mut(id) else {
            return;
        };
        // A member whose chain doesn't lead to the root can't open a session.
        if !node.alive || !led || !node.chain.is_accepted_by(root) {
            return;
        }
        match node.on_record {
            CertificateState::RenewalRequested => node.on_record = CertificateState::Requested,
            CertificateState::Issued => {
                if let Some(chain) = &node.stored {
                    node.chain = chain.clone();
                }
                node.reported = Some(node.chain.issuer);
                if node.chain.is_accepted_by(root) {
                    node.trust = root;
                }
            }
            CertificateState::Requested | CertificateState::Nothing | CertificateState::Failed => {}
        }
    }

    fn store(&mut self, id: &str, chain: Chain) {
        let (signing_root, now) = (self.signing_root(), self.now);
        let Some(node) = self.nodes.get_mut(id) else {
            return;
        };
        if node.on_record != CertificateState::Requested || chain.issuer != signing_root {
            return;
        }
        node.on_record = CertificateState::Issued;
        node.stored = Some(chain);
        (node.asked_at, node.quarantined_at) = (Some(now), None);
    }

    fn happen(&mut self, event: &Event) {
        match *event {
            Event::Join(manager) if self.nodes.len() < 12 && self.has_leader() => {
                self.join(manager);
            }
            Event::Remove(nth) => {
                let id = self.id(nth);
                if self.nodes.get(&id).is_some_and(|node| !node.manager) {
                    self.nodes.remove(&id);
                }
            }
            Event::Fail(nth) | Event::Return(nth) => {
                let (id, root) = (self.id(nth), self.root);
                if let Some(node) = self.nodes.get_mut(&id) {
                    // A node that a rotation left behind has to rejoin with its old key instead.
                    node.alive =
                        matches!(event, Event::Return(_)) && node.chain.is_accepted_by(root);
                }
            }
            Event::Rotate(laggards, deadline) if self.has_leader() => {
                self.rotate(laggards, deadline);
            }
            Event::Abort if self.has_leader() => self.abort(),
            Event::RefuseAborted if self.has_leader() => self.refuse_aborted(),
            Event::Lead(actions) => self.lead(actions),
            Event::Act(nth) => self.act(&self.id(nth)),
            Event::Sign(nth) if self.has_leader() => {
                let (id, chain) = (self.id(nth), self.sign());
                let node = self.nodes.get_mut(&id).unwrap();
                if node.on_record == CertificateState::Requested {
                    node.unstored = Some(chain.clone());
                    self.store(&id, chain);
                }
            }
            Event::StoreLate(nth) if self.has_leader() => {
                let id = self.id(nth);
                let unstored = self.nodes.get_mut(&id).unwrap().unstored.take();
                if let Some(chain) = unstored {
                    self.store(&id, chain);
                }
            }
            Event::Wait(seconds) => self.now += Duration::seconds(seconds.into()),
            _ => {}
        }
    }

    /// Checks the invariants: managers accept the chain of every healthy member, members accept the
    /// managers' chains, and a root whose rotation was aborted never signs.
    fn check(&self) {
        assert!(
            !self.aborted.contains_key(&self.signing_root()),
            "an aborted root signs"
        );
        let healthy = || {
            self.nodes.iter().filter(|(_, node)| {
                node.alive && node.quarantined_at.is_none() && node.chain.is_accepted_by(self.root)
            })
        };
        for (id, node) in healthy() {
            for (peer, other) in healthy().filter(|(_, other)| other.manager) {
                assert!(
                    self.is_accepted(&node.chain, other.trust),
                    "{peer} refuses {id}: {node:?} {other:?}"
                );
                assert!(
                    self.is_accepted(&other.chain, node.trust),
                    "{id} refuses {peer}: {other:?} {node:?}"
                );
            }
        }
        for (id, node) in &self.nodes {
            // A member that was always alive can be left behind only by quarantine.
            let left_behind = !node.chain.is_accepted_by(self.root);
            let excused = node.quarantined_at.is_some() || !node.alive;
            assert!(!left_behind || excused, "{id} is left behind: {node:?}");
        }
    }

    /// Lets the leader and all live members act until nothing is left to do.
    fn settle(&mut self) {
        for _ in 0..200 {
            self.lead(usize::MAX);
            if self.has_leader() {
                self.refuse_aborted();
            }
            for id in self.nodes.keys().cloned().collect::<Vec<_>>() {
                self.act(&id);
                let chain = self.sign();
                self.store(&id, chain);
                self.act(&id);
            }
            self.now += Duration::seconds(5);
            self.check();
        }
    }
}

fn returns(world: &mut World) {
    let root = world.root;
    for node in world.nodes.values_mut() {
        node.alive |= node.chain.is_accepted_by(root);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    #[ignore = "slow; run tests/run"]
    fn members_stay_connected_and_rotations_end(events in events()) {
        let mut world = World::new();
        for event in &events {
            world.happen(event);
            world.check();
        }
        // Once every member that can reconnect is back online, the rotation finishes under every
        // option.
        let mut whole = world;
        let left_out = whole.nodes.values().filter(|node| !node.chain.is_accepted_by(whole.root));
        let blocked = left_out.count() > 0;
        returns(&mut whole);
        let rule = whole.rotation.as_ref().map(|(_, options)| *options);
        whole.settle();
        let ends_anyway = rule.is_some_and(|options| {
            options.laggards != Laggards::Wait && options.deadline.is_some()
        });
        if whole.has_leader() && (!blocked || ends_anyway) {
            prop_assert!(whole.rotation.is_none(), "{:?} {whole:#?}", whole.plan());
        }
        // All of those members then hold a certificate from the current root.
        if whole.rotation.is_none() && whole.has_leader() {
            for (id, node) in &whole.nodes {
                let out = !node.alive || node.quarantined_at.is_some();
                prop_assert!(out || node.chain.issuer == whole.root, "{id} {node:?}");
            }
            // After that, certificates from aborted roots are rejected.
            let all_renewed = whole.nodes.values().all(|node| node.chain.issuer == whole.root);
            let accepted = whole.aborted.values().any(|refused| !refused);
            prop_assert!(!(all_renewed && accepted), "{:?}", whole.aborted);
        }
    }
}
