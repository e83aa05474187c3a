//! Runs rollouts second by second, with programs that take time to fail and nodes that lose
//! contact.
//!
//! 1. During safe rollouts, at most one replica of a service is exposed to any bad value.
//! 2. Bad values end up rolled back, and good ones reach every task that may get them.
//! 3. A store's rotated password reaches every task that may get it, whatever else fails or is
//!    paused. It is never rejected.
//! 4. A task that is going to fail is reported as pending or monitored, so `--wait` can't succeed.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use time::{Duration, OffsetDateTime};
use waxseal_secrets::Kind;

use super::{
    OBJECTS, Rules, SERVICES,
    cluster::{add_hosts, load, spec_for},
    hosts::{Ability, Host, Process},
    images::{Registry, check},
    rules,
};
use crate::{
    PayloadId, is_final,
    objects::{command::Op, tasks::is_wanted, version_change::Change, *},
    plan::{
        Contact, delivery_state, monitoring_left,
        testing::{World, container, engine, engine_node},
    },
    sources::StoredValue,
    testing::{create_config, create_secret},
};

#[derive(Clone, Debug)]
pub(super) enum Event {
    /// Programs fail this many seconds after they get a bad value.
    Update {
        object: usize,
        fails_after: Option<i64>,
    },
    Rotate,
    Crash(usize),
    CutOff {
        host: usize,
        seconds: i64,
    },
    LeaderChange,
    Wait(i64),
}

pub(super) struct Simulation {
    pub(super) world: World,
    pub(super) hosts: [Host; 3],
    rules: [Rules; 2],
    /// When each node's session started or, for a disconnected node, when it will start.
    connected_at: [OffsetDateTime; 3],
    /// How long programs survive each bad value.
    pub(super) bad: BTreeMap<String, i64>,
    /// When each task first had each bad value.
    exposed: BTreeMap<(String, String), OffsetDateTime>,
    /// The slots that have had each bad value, by value and service.
    pub(super) slots: BTreeMap<(String, String), BTreeSet<u64>>,
    password: String,
    /// If present, the services run an image that defines their health check.
    pub(super) registry: Option<Registry>,
    /// When the current leader began its first lookup.
    asked_at: Option<OffsetDateTime>,
}

impl Simulation {
    pub(super) fn new(rules: [Rules; 2]) -> Simulation {
        Simulation::with_registry(rules, None)
    }

    pub(super) fn with_registry(rules: [Rules; 2], registry: Option<Registry>) -> Simulation {
        let mut world = World::new();
        let hosts = add_hosts(&mut world);
        for host in hosts.iter().filter(|_| registry.is_some()) {
            let mut node = Node::clone(world.state.node(host.id).unwrap());
            if host.ability == Ability::StockEngine {
                node.description = engine_node(host.id).description;
            } else {
                engine(&mut node).plugins.push(PluginDescription {
                    r#type: nodes::PLUGIN_TYPE.into(),
                    name: nodes::PLUGIN_ENGINE.into(),
                });
            }
            world.state.set_node(host.id, Some(node));
        }
        let source = SecretSource {
            name: "db".into(),
            refresh_secs: 60,
            ..SecretSource::default()
        };
        world.apply(Op::SetSource(SetSource {
            source: Some(source),
            expected_version: 0,
        }));
        let Op::CreateSecret(mut op) = create_secret("pw", "pw", b"first") else {
            unreachable!()
        };
        let from = SourcedValue {
            source: "db".into(),
            reference: "app".into(),
            field: String::new(),
        };
        op.secret
            .as_mut()
            .unwrap()
            .origin
            .get_or_insert_default()
            .from = Some(secret_origin::From::Sourced(from));
        world.apply(Op::CreateSecret(op));
        world.apply(create_config("conf", "conf", b"first"));
        for (name, rules) in SERVICES.iter().zip(&rules) {
            let mut spec = spec_for(name, rules);
            match registry {
                Some(_) => container(&mut spec).image = format!("app@sha256:{:064}", 0),
                None => container(&mut spec).healthcheck = Some(check("", 2, 2, 0)),
            }
            world.add_service(spec);
            world.scale(name, 3);
        }
        let mut simulation = Simulation {
            connected_at: [world.now; 3],
            world,
            hosts,
            rules,
            bad: BTreeMap::new(),
            exposed: BTreeMap::new(),
            slots: BTreeMap::new(),
            password: "first".into(),
            registry,
            asked_at: None,
        };
        simulation.run(&Event::Wait(5), false);
        simulation
    }

    pub(super) fn run(&mut self, event: &Event, safe: bool) {
        let (now, value) = (
            self.world.now,
            format!("value {}", self.world.state.version()),
        );
        match *event {
            Event::Update {
                object,
                fails_after,
            } => {
                let PayloadId { kind, id } = OBJECTS[object];
                self.bad
                    .extend(fails_after.map(|secs| (value.clone(), secs)));
                self.change(VersionChange {
                    object_id: id.into(),
                    is_config: kind == Kind::Config,
                    change: Some(Change::Data(value.into())),
                    safe,
                    ..VersionChange::default()
                });
            }
            Event::Rotate => {
                let stored = StoredValue {
                    data: value.clone().into_bytes().into(),
                    revision: None,
                    invalidates_earlier: true,
                    certificate: None,
                };
                let state = &self.world.state;
                self.change(
                    state
                        .supply(state.secret("pw").unwrap(), &stored, false)
                        .unwrap(),
                );
                self.password = value;
            }
            Event::Crash(index) => {
                let all = self
                    .hosts
                    .iter_mut()
                    .flat_map(|host| host.processes.values_mut());
                if let Some(process) = all
                    .filter(|process| process.state == TaskState::Running)
                    .nth(index)
                {
                    process.state = TaskState::Failed;
                }
            }
            Event::CutOff { host, seconds } => {
                self.connected_at[host] = now + Duration::seconds(seconds)
            }
            Event::LeaderChange => {
                self.world.state = load(self.world.state.snapshot());
                self.asked_at = None;
                self.connected_at = self
                    .connected_at
                    .map(|at| at.max(now + Duration::seconds(3)));
            }
            Event::Wait(seconds) => {
                // To save time, an idle cluster runs only every ten seconds.
                let mut idle = 0;
                for _ in 0..seconds {
                    let before = self
                        .world
                        .state
                        .tasks()
                        .map(|task| crate::version_of(task.meta.as_ref()))
                        .max();
                    if idle < 45 || idle % 10 == 0 {
                        self.tick(safe);
                    } else {
                        self.world.pass(Duration::SECOND);
                    }
                    let after = self
                        .world
                        .state
                        .tasks()
                        .map(|task| crate::version_of(task.meta.as_ref()))
                        .max();
                    idle = if before == after { idle + 1 } else { 0 };
                }
            }
        }
    }

    pub(super) fn change(&mut self, change: VersionChange) {
        self.world.apply(Op::ChangeVersions(ChangeVersions {
            changes: vec![change],
            digest_key: vec![1; 32],
        }));
    }

    fn tick(&mut self, safe: bool) {
        self.world.pass(Duration::SECOND);
        let now = self.world.now;
        let contacts = |id: &str| {
            let length =
                now - self.connected_at[self.hosts.iter().position(|host| host.id == id)?];
            length.is_positive().then_some(Contact {
                length,
                silence: Duration::ZERO,
            })
        };
        let plan = self.world.plan_versions(&contacts);
        for op in plan.ops {
            self.world.apply(op);
        }
        if !plan.lookups.is_empty() {
            let Registry { checks, delay } = self.registry.as_ref().unwrap();
            if (now - *self.asked_at.get_or_insert(now)).whole_seconds() >= *delay {
                let tasks = plan
                    .lookups
                    .iter()
                    .filter_map(|lookup| lookup.record(checks))
                    .collect();
                self.world
                    .apply(Op::RecordImageChecks(RecordImageChecks { tasks }));
            }
        }
        let planned = self.world.plan();
        self.world.carry_out(planned);
        let changes = self.world.schedule();
        self.world.apply(Op::ChangeTasks(ChangeTasks { changes }));
        for (host, connected_at) in self.hosts.iter_mut().zip(self.connected_at) {
            if connected_at <= now {
                host.receive(&self.world.state);
            }
            host.work(now, &mut |_| false);
            for (id, process) in host
                .processes
                .iter_mut()
                .filter(|(_, it)| it.state == TaskState::Running)
            {
                if self.registry.is_some() && host.ability != Ability::StockEngine {
                    process.report.health_check_millis = 12_000;
                }
                self.exposed.retain(|(task, value), _| {
                    let stays = task != id || process.loaded.values().any(|other| other == value);
                    // The trial was superseded before it did harm. A rollback may start another one.
                    let key = (value.clone(), process.task.service_id.clone());
                    if !stays && self.slots.get(&key).is_some_and(|slots| slots.len() == 1) {
                        self.slots.remove(&key);
                    }
                    stays
                });
                for (value, seconds) in process
                    .loaded
                    .values()
                    .filter_map(|value| self.bad.get_key_value(value))
                {
                    self.slots
                        .entry((value.clone(), process.task.service_id.clone()))
                        .or_default()
                        .insert(process.task.slot);
                    let since = *self
                        .exposed
                        .entry((id.clone(), value.clone()))
                        .or_insert(now);
                    if (now - since).whole_seconds() >= *seconds {
                        // Some programs exit with 0 when they give up.
                        process.state = if seconds % 3 == 0 {
                            // Other programs exit with 0 when their unhealthy container stops.
                            if seconds % 6 == 0 && host.ability != Ability::StockEngine {
                                process.exit_health = ExitHealth::Unhealthy;
                            }
                            TaskState::Complete
                        } else {
                            TaskState::Failed
                        };
                    }
                }
            }
            if connected_at <= now {
                self.world.apply(Op::ReportTasks(ReportTasks {
                    node_id: host.id.into(),
                    reports: host.reports(),
                }));
            }
        }
        let state = &self.world.state;
        for object in OBJECTS
            .into_iter()
            .filter(|object| safe && self.bad.contains_key(&self.current(*object)))
        {
            for task in state
                .tasks_with(object)
                .filter(|task| is_wanted(task) && self.may_follow(task))
            {
                let is_current =
                    delivery_state(state, task, object) == crate::plan::DeliveryState::Current;
                assert!(
                    !is_current || monitoring_left(state, task, object, now).is_some(),
                    "4: {}",
                    task.id
                );
            }
        }
    }

    pub(super) fn process_mut(&mut self, task_id: &str) -> &mut Process {
        let mut hosts = self.hosts.iter_mut();
        hosts
            .find_map(|host| host.processes.get_mut(task_id))
            .unwrap()
    }

    pub(super) fn current(&self, object: PayloadId<'_>) -> String {
        let state = &self.world.state;
        String::from_utf8(
            state
                .version_data(object, state.current_version(object))
                .unwrap()
                .to_vec(),
        )
        .unwrap()
    }

    fn may_follow(&self, task: &Task) -> bool {
        match self.rules[usize::from(task.service_id == "b")].mode {
            "pin" => false,
            "inplace" => {
                let files = || &self.hosts[0].processes[&task.id].files;
                task.node_id == "n1"
                    && (task.variables.is_empty() || files()["pw"] == self.current(OBJECTS[0]))
            }
            _ => true,
        }
    }

    pub(super) fn check_delivered(&self, object: PayloadId<'_>) {
        for process in self.hosts.iter().flat_map(|host| host.processes.values()) {
            let task = &process.task;
            if process.state == TaskState::Running && !is_final(task) && self.may_follow(task) {
                let delivery = delivery_state(&self.world.state, task, object);
                // With start-first, a task stays for as long as no replacement can start.
                let cannot_start = self.bad.get(&self.current(OBJECTS[1])) == Some(&0);
                if cannot_start
                    && self.rules[usize::from(task.service_id == "b")].starts_first
                    && delivery == crate::plan::DeliveryState::Replaced
                {
                    continue;
                }
                assert_eq!(
                    process.files[object.id],
                    self.current(object),
                    "2, 3: {} is {delivery:?}",
                    task.id
                );
            }
        }
    }
}

fn update(objects: std::ops::Range<usize>) -> impl Strategy<Value = Event> {
    // The health check needs up to 12 seconds, and stopping the container takes up to 10 more.
    (objects, prop::option::of(0..22_i64)).prop_map(|(object, fails_after)| Event::Update {
        object,
        fails_after,
    })
}

fn disturbance() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => (1..4_i64).prop_map(Event::Wait),
        2 => (4..40_i64).prop_map(Event::Wait),
        1 => (0..3_usize, 1..40_i64).prop_map(|(host, seconds)| Event::CutOff { host, seconds }),
        1 => Just(Event::LeaderChange),
    ]
}

pub(super) fn plain(mode: &'static str) -> Rules {
    Rules {
        mode,
        on_failure: "",
        signal: "",
        parallelism: "",
        starts_first: false,
        is_one_off: false,
        has_variable: false,
    }
}

#[test]
fn rolling_back_a_config_doesnt_let_a_failed_deploy_continue() {
    let mut simulation = Simulation::new([plain("rolling"), plain("pin")]);
    let before: Vec<_> = simulation
        .world
        .wanted("a")
        .iter()
        .map(|task| task.id.clone())
        .collect();
    simulation
        .world
        .change_service("a", |spec| container(spec).args = vec!["new".into()]);
    simulation.run(
        &Event::Update {
            object: 1,
            fails_after: Some(1),
        },
        true,
    );
    simulation.run(&Event::Wait(60), true);
    assert_eq!(
        simulation
            .world
            .wanted("a")
            .iter()
            .filter(|task| before.contains(&task.id))
            .count(),
        2
    );
}

#[test]
fn a_replica_without_a_node_doesnt_block_other_services() {
    let mut simulation = Simulation::new([plain("rolling"), plain("")]);
    simulation.world.change_service("a", |spec| {
        spec.task
            .as_mut()
            .unwrap()
            .placement
            .get_or_insert_default()
            .max_replicas = 1
    });
    simulation.run(&Event::Wait(30), true);
    simulation.world.scale("a", 4);
    for event in [
        Event::Wait(5),
        Event::Update {
            object: 1,
            fails_after: None,
        },
        Event::Wait(200),
    ] {
        simulation.run(&event, true);
    }
    assert!(
        simulation
            .world
            .wanted("b")
            .iter()
            .all(|task| crate::held_version(task, "conf") == 2)
    );
}

#[test]
fn an_invalid_password_is_restored_only_by_its_number() {
    let mut simulation = Simulation::new([plain(""), plain("")]);
    simulation.run(&Event::Rotate, false);
    for version in [0, 1] {
        let change = VersionChange {
            object_id: "pw".into(),
            change: Some(Change::Rollback(version)),
            ..VersionChange::default()
        };
        let op = Op::ChangeVersions(ChangeVersions {
            changes: vec![change],
            digest_key: Vec::new(),
        });
        assert_eq!(simulation.world.try_apply(op).is_ok(), version == 1);
    }
}

#[test]
fn a_restart_loop_that_began_earlier_doesnt_reject_a_version() {
    for (exit, later_exits) in [(TaskState::Failed, 1), (TaskState::Complete, 8)] {
        let mut simulation = Simulation::new([plain(""), plain("pin")]);
        simulation.world.change_service("a", |spec| {
            spec.task
                .as_mut()
                .unwrap()
                .placement
                .get_or_insert_default()
                .constraints = vec!["node.id==n1".into()];
            container(spec).args = vec!["moved".into()];
            // With a health check, an exit with 0 can mean that the task was unhealthy.
            let is_loop = exit == TaskState::Complete;
            container(spec).healthcheck.take_if(|_| is_loop);
        });
        simulation.run(&Event::Wait(30), true);
        for round in 0..=later_exits {
            let processes = simulation.hosts[0].processes.values_mut();
            processes
                .filter(|process| {
                    process.state == TaskState::Running && process.task.service_id == "a"
                })
                .for_each(|process| process.state = exit);
            simulation.run(&Event::Wait(10), true);
            if round == 0 {
                simulation.run(
                    &Event::Update {
                        object: 0,
                        fails_after: None,
                    },
                    true,
                );
                simulation.run(&Event::Wait(3), true);
            }
        }
        simulation.run(&Event::Wait(60), true);
        assert_ne!(simulation.current(OBJECTS[0]), "first", "{exit:?}");
        simulation.check_delivered(OBJECTS[0]);
    }
}

#[test]
fn a_quick_correction_isnt_blamed_for_the_value_before_it() {
    let mut simulation = Simulation::new([plain("inplace"), plain("pin")]);
    for fails_after in [Some(20), None] {
        simulation.run(
            &Event::Update {
                object: 0,
                fails_after,
            },
            true,
        );
        simulation.run(&Event::Wait(3), true);
    }
    simulation.hosts[0]
        .processes
        .values_mut()
        .for_each(|process| process.state = TaskState::Failed);
    simulation.run(&Event::Wait(60), true);
    assert_eq!(
        simulation
            .world
            .state
            .current_version(PayloadId::secret("pw")),
        3
    );
}

#[test]
fn a_failure_rolls_back_a_secret_of_the_same_update_that_no_task_uses() {
    let mut simulation = Simulation::new([plain(""), plain("pin")]);
    simulation
        .world
        .apply(create_secret("spare", "spare", b"first"));
    simulation.bad.insert("bad".into(), 1);
    let changes = ["pw", "spare"].map(|id| VersionChange {
        object_id: id.into(),
        change: Some(Change::Data("bad".into())),
        safe: true,
        ..VersionChange::default()
    });
    simulation.world.apply(Op::ChangeVersions(ChangeVersions {
        changes: changes.into(),
        digest_key: vec![1; 32],
    }));
    simulation.run(&Event::Wait(30), true);
    assert_eq!(simulation.current(PayloadId::secret("spare")), "first");
}

#[test]
fn a_restart_that_waits_for_a_node_stays_the_only_trial() {
    let mut simulation = Simulation::new([plain(""), plain("pin")]);
    for host in &simulation.hosts {
        simulation.world.set_node_state(host.id, NodeState::Unknown);
    }
    let first = simulation.world.wanted("a")[0].id.clone();
    simulation.world.report(&first, TaskState::Failed);
    simulation.run(
        &Event::Update {
            object: 0,
            fails_after: Some(10),
        },
        true,
    );
    simulation.run(&Event::Wait(10), true);
    for host in &simulation.hosts {
        simulation.world.set_node_state(host.id, NodeState::Ready);
    }
    simulation.run(&Event::Wait(60), true);
    assert_eq!(simulation.slots.values().map(BTreeSet::len).max(), Some(1));
}

#[test]
fn a_rollback_to_an_untested_version_starts_another_trial() {
    let mut simulation = Simulation::new([plain(""), plain("")]);
    for (object, fails_after, wait) in [(0, Some(1), 1), (0, None, 28), (1, Some(0), 240)] {
        simulation.run(
            &Event::Update {
                object,
                fails_after,
            },
            true,
        );
        simulation.run(&Event::Wait(wait), true);
    }
    let tasks = simulation.world.state.tasks_of_service("a");
    let failed = tasks.filter(|task| crate::observed_state(task) == TaskState::Failed);
    assert_eq!(
        failed.map(|task| task.slot).collect::<BTreeSet<_>>().len(),
        1
    );
    assert!(simulation.slots.values().all(|slots| slots.len() == 1));
    assert_eq!(simulation.current(OBJECTS[0]), "first");
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        cases: ProptestConfig::default().cases / 2,
        ..ProptestConfig::default()
    })]

    #[test]
    #[ignore = "slow; run tests/run"]
    fn a_safe_rollout_risks_one_replica(
        mut rules in [rules(), rules()],
        registry_delay in prop::option::of(0..45_i64),
        events in prop::collection::vec(prop_oneof![1 => update(0..2), 2 => disturbance()], 1..12),
    ) {
        // At least one service must be able to try a new version.
        if rules[0].mode == "pin" || rules[0].mode == "inplace" && rules[0].has_variable {
            rules[0].mode = "";
        }
        let checks = Ok(vec![check("CMD", 2, 2, 0)]);
        let registry = registry_delay.map(|delay| Registry { checks, delay });
        let mut simulation = Simulation::with_registry(rules, registry);
        for event in events.iter().chain([&Event::Wait(240 + registry_delay.unwrap_or(0))]) {
            simulation.run(event, true);
        }
        assert!(simulation.slots.values().all(|slots| slots.len() == 1), "1: {:?}", simulation.slots);
        for object in OBJECTS {
            simulation.check_delivered(object);
            // After repeated failures, the scheduler moves an `inplace` replica to another node,
            // where it can't try new versions.
            let mut tasks = simulation.world.state.tasks_with(object);
            let can_try = tasks.any(|task| is_wanted(task) && simulation.may_follow(task));
            assert!(!can_try || !simulation.bad.contains_key(&simulation.current(object)), "2");
        }
        assert_eq!(SERVICES.map(|name| simulation.world.running(name)), [3, 3], "2");
    }

    #[test]
    #[ignore = "slow; run tests/run"]
    fn a_rotated_password_always_arrives(
        rules in [rules(), rules()],
        safe in any::<bool>(),
        events in prop::collection::vec(prop_oneof![
            2 => Just(Event::Rotate),
            2 => (0..6_usize).prop_map(Event::Crash),
            1 => update(1..2),
            5 => disturbance(),
        ], 1..20),
    ) {
        let mut simulation = Simulation::new(rules);
        simulation.world.apply(Op::SetSecretRollout(SetSecretRollout { safe }));
        for event in events.iter().chain([&Event::Wait(100)]) {
            simulation.run(event, false);
            assert_eq!(simulation.current(OBJECTS[0]), simulation.password, "3");
        }
        simulation.check_delivered(OBJECTS[0]);
        let history = simulation.world.state.full_history(PayloadId::secret("pw")).unwrap();
        assert!(history.numbers().all(|version| !history.is_rejected(version)), "3");
    }
}
