//! Tests how identities affect scheduling and updates, and checks rotations against a model.

use std::collections::BTreeMap;

use proptest::prelude::*;
use time::{Duration, OffsetDateTime};

use super::testing::{World, engine, native_node, replicated};
use crate::{
    identity::{Reports, SettingsChange, uses_identity},
    objects::{
        HeldIdentity, IdentityAuthority, Node, NodeState, PluginDescription, ServiceSpec,
        TaskState,
        nodes::{PLUGIN_IDENTITY, PLUGIN_TYPE},
    },
    observed_state, timestamp,
};

fn identity_node(id: &str) -> Node {
    let mut node = native_node(id);
    engine(&mut node).plugins.push(PluginDescription {
        r#type: PLUGIN_TYPE.to_owned(),
        name: PLUGIN_IDENTITY.to_owned(),
    });
    node
}

fn label(spec: &mut ServiceSpec, key: &str, value: &str) {
    let labels = &mut spec.annotations.get_or_insert_default().labels;
    labels.insert(key.to_owned(), value.to_owned());
}

fn identified(name: &str, replicas: u64) -> ServiceSpec {
    let mut spec = replicated(name, replicas);
    label(&mut spec, "waxseal.identity", "true");
    spec
}

#[test]
fn a_task_waits_for_a_node_that_can_deliver_its_identity() {
    let mut world = World::with_nodes(2);
    let service = world.add_service(identified("web", 1));
    world.run();
    let status = world.only(&service).status.unwrap();
    assert_eq!(status.state(), TaskState::Pending);
    assert!(
        status.err.contains("identities not supported on 2 nodes"),
        "{}",
        status.err
    );
    assert!(
        status.err.contains("waxseal engine adopt"),
        "{}",
        status.err
    );
    world.add_node(identity_node("n3"));
    world.run();
    assert_eq!(world.only(&service).node_id, "n3");
}

#[test]
fn only_a_change_of_identity_settings_replaces_tasks() {
    let mut world = World::new();
    world.add_node(identity_node("n1"));
    let service = world.add_service(replicated("web", 1));
    world.run();
    for (key, value, is_replaced) in [
        ("waxseal.identity", "false", false),
        ("waxseal.identity", "true", true),
        ("team", "shop", false),
        ("waxseal.identity.lifetime", "1h", true),
        ("waxseal.identity.lifetime", "60m", false),
        ("waxseal.identity.jwt.vault", "vault", true),
        ("waxseal.identity", "false", true),
    ] {
        let before = world.only(&service).id;
        world.change_service(&service, |spec| label(spec, key, value));
        world.run_for(Duration::MINUTE);
        assert_eq!(
            world.only(&service).id != before,
            is_replaced,
            "{key}={value}"
        );
    }
    assert_eq!(world.only(&service).identity, None);
}

#[derive(Clone, Debug)]
enum Event {
    Rotate,
    /// The leader takes the next step if no task blocks it.
    Step,
    Lifetime(u64),
    ReceiveBundle(usize),
    Renew(usize),
    Report(usize),
    NewLeader,
    NodeState(usize, bool),
    Scale(u64),
    Pass(i64),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        2 => Just(Event::Rotate),
        8 => Just(Event::Step),
        1 => (1..5_u64).prop_map(|hours| Event::Lifetime(hours * 3600)),
        3 => (0..8_usize).prop_map(Event::ReceiveBundle),
        6 => (0..8_usize).prop_map(Event::Renew),
        6 => (0..8_usize).prop_map(Event::Report),
        1 => Just(Event::NewLeader),
        1 => (1..3_usize, any::<bool>()).prop_map(|(node, is_up)| Event::NodeState(node, is_up)),
        1 => (1..4_u64).prop_map(Event::Scale),
        3 => (1..90_i64).prop_map(Event::Pass),
    ]
}

/// What one task has in its files. Roots are represented by their certificates.
struct Files {
    bundle: Vec<Vec<u8>>,
    /// The roots that the task's chain leads to.
    chains_to: [Vec<u8>; 2],
    held: HeldIdentity,
}

struct Model {
    world: World,
    service: String,
    files: BTreeMap<String, Files>,
    reports: Reports,
}

impl Model {
    fn new() -> Model {
        let mut world = World::new();
        world.add_node(identity_node("n1"));
        world.add_node(identity_node("n2"));
        let mut model = Model {
            service: world.add_service(identified("web", 2)),
            world,
            files: BTreeMap::new(),
            reports: Reports::new(),
        };
        model.handle(&Event::Lifetime(3 * 3600));
        model
    }

    fn change(&mut self, edit: impl FnOnce(&mut IdentityAuthority, OffsetDateTime)) {
        let now = self.world.now;
        let mut authority = self.world.state.identity_authority_or_new(now).unwrap();
        edit(&mut authority, now);
        self.world.apply(authority.into_op());
    }

    fn renew(&mut self, task_id: &str) {
        let (state, now) = (&self.world.state, self.world.now);
        let (authority, task) = (state.identity_settings(), state.task(task_id).unwrap());
        if state.identity_subject(&task.node_id, task_id).is_err() {
            return;
        }
        let root = authority.root.as_ref().unwrap();
        let lifetime = std::time::Duration::from_secs(authority.lifetime_secs_of(task));
        let files = Files {
            bundle: Vec::new(),
            chains_to: [root.cert.clone(), root.cross_signer.clone()],
            held: HeldIdentity {
                not_after: Some(timestamp(now + lifetime)),
                certificate_generation: authority.generations().certificate,
                ..HeldIdentity::default()
            },
        };
        self.files.insert(task_id.to_owned(), files);
        self.receive_bundle(task_id);
    }

    fn receive_bundle(&mut self, task_id: &str) {
        let authority = self.world.state.identity_settings();
        let files = self.files.get_mut(task_id).unwrap();
        files.bundle = authority.roots().map(|(pem, _)| pem.to_vec()).collect();
        files.held.bundle_generation = authority.generations().bundle;
    }

    fn report(&mut self, task_id: String) {
        let held = self.files[&task_id].held.clone();
        self.reports.insert(task_id, held);
    }

    fn handle(&mut self, event: &Event) {
        let ids: Vec<String> = self.files.keys().cloned().collect();
        let pick = |index: usize| ids.get(index % ids.len().max(1)).cloned();
        let is_rotating = self
            .world
            .state
            .identity_settings()
            .rotation_step()
            .is_some();
        match *event {
            Event::Rotate => self.change(|it, now| {
                assert_eq!(it.rotate_root(None, false, now).is_err(), is_rotating);
            }),
            Event::Step => {
                let (state, now) = (&self.world.state, self.world.now);
                if is_rotating
                    && state
                        .identity_rotation_blockers(&self.reports, now)
                        .is_empty()
                {
                    self.change(|it, now| *it = it.advanced(now));
                }
            }
            Event::Lifetime(secs) => self.change(|it, now| {
                let change = SettingsChange {
                    lifetime_secs: Some(secs),
                    ..SettingsChange::default()
                };
                it.change(&change, now).unwrap();
            }),
            Event::ReceiveBundle(index) => {
                pick(index).iter().for_each(|id| self.receive_bundle(id))
            }
            Event::Renew(index) => pick(index).iter().for_each(|id| self.renew(id)),
            Event::Report(index) => pick(index).into_iter().for_each(|id| self.report(id)),
            Event::NewLeader => self.reports.clear(),
            Event::NodeState(node, is_up) => {
                let state = if is_up {
                    NodeState::Ready
                } else {
                    NodeState::Down
                };
                self.world.set_node_state(&format!("n{node}"), state);
            }
            Event::Scale(replicas) => self.world.scale(&self.service, replicas),
            Event::Pass(minutes) => self.world.pass(Duration::minutes(minutes)),
        }
        // Tasks get their first files before they start, and lose them when they end.
        self.world.run();
        let state = &self.world.state;
        (self.files).retain(|id, _| state.task(id).is_some_and(|task| uses_identity(task)));
        let running = state
            .identity_tasks()
            .filter(|task| observed_state(task) == TaskState::Running);
        let new = running.filter(|task| !self.files.contains_key(&task.id));
        for id in new.map(|task| task.id.clone()).collect::<Vec<_>>() {
            self.renew(&id);
        }
    }

    /// Returns true if any two tasks with unexpired certificates can verify each other.
    fn every_handshake_succeeds(&self) -> bool {
        let now = self.world.now.unix_timestamp();
        let valid =
            || (self.files.values()).filter(|files| files.held.not_after.unwrap().seconds >= now);
        let verifies = |one: &Files, other: &Files| {
            other.chains_to.iter().any(|root| one.bundle.contains(root))
        };
        valid().all(|one| valid().all(|other| verifies(one, other)))
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn a_rotation_never_breaks_a_handshake_and_always_ends(events in prop::collection::vec(event(), 0..80)) {
        let mut model = Model::new();
        for event in &events {
            model.handle(event);
            prop_assert!(model.every_handshake_succeeds(), "after {event:?}");
        }
        // Even if no node ever reports again, the deadlines end the rotation.
        for event in [Event::Pass(11), Event::Step, Event::Pass(72 * 60 + 1), Event::Step] {
            model.handle(&event);
        }
        prop_assert_eq!(model.world.state.identity_settings().rotation_step(), None);
    }
}

#[test]
fn a_rotation_ends_without_delay_once_every_task_has_confirmed() {
    let mut model = Model::new();
    let step = |model: &mut Model| {
        model.handle(&Event::Step);
        model
            .world
            .state
            .identity_settings()
            .roots()
            .map(|(_, state)| state)
            .collect::<Vec<_>>()
    };
    model.handle(&Event::Rotate);
    for (confirm, before, after) in [
        (
            Event::ReceiveBundle as fn(usize) -> Event,
            &["signing", "next"][..],
            &["signing", "previous"][..],
        ),
        (Event::Renew, &["signing", "previous"], &["signing"]),
    ] {
        for task in 0..2 {
            model.handle(&confirm(task));
            assert_eq!(step(&mut model), before, "task {task} hasn't reported");
            model.handle(&Event::Report(task));
        }
        assert_eq!(step(&mut model), after);
    }
}
