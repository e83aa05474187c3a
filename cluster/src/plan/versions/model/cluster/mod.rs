//! Applies the model's events to a simulated cluster.

mod invariants;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use prost::Message;
use time::Duration;
use waxseal_secrets::Kind;

use super::{
    Event, OBJECTS, Rules, SERVICES,
    hosts::{Ability, Files, Host, Process, Written},
    record::Record,
};
use crate::{
    Applied, Change as StateChange, FirstManager, PayloadId, PlainCipher, Refusal, RestoredRoot,
    State, held_version, is_final,
    objects::{
        Annotations, ApproveRestored, ChangeTasks, ChangeVersions, ConfigSpec, JoinTokens,
        NodeRole, NodeState, OriginChange, PluginDescription, ReportTasks, RestartPolicy,
        SecretSpec, ServiceSpec, SetSecretRollout, StateSnapshot, Task, TaskState, UpdateConfig,
        UpdateConfigObject, UpdateSecret, VersionChange,
        command::Op,
        nodes::{PLUGIN_TYPE, PLUGIN_VARIABLES, PLUGIN_VERSIONS},
        restart_policy::Condition,
        tasks::is_wanted,
        update_config::{FailureAction, Order},
        version_change::Change,
    },
    observed_state,
    plan::{
        Contact, DeliveryState, VersionPlan, delivery_state,
        task::{running_since, status_time},
        testing::{World, container, engine, native_node, task_spec},
    },
    testing::{create_config, create_secret, node, service_spec},
    timestamp, version_of,
    versions::{STACK_LABEL, UNKNOWN_VERSION, objects_of},
    wanted_version,
};

/// Number of rounds after which an unsettled cluster is assumed to be looping.
const MAX_ROUNDS: usize = 400;
/// Maximum number of crashes per bad value, so that crash loops terminate.
const CRASHES_PER_VALUE: usize = 2;

const VARIABLE_LABEL: &str = "waxseal.env.PASSWORD";

type Records = BTreeMap<&'static str, Record>;
/// A service's name and a slot number.
type Slot = (String, u64);

pub(super) struct Simulation {
    world: World,
    hosts: Vec<Host>,
    rules: BTreeMap<&'static str, Rules>,
    records: Records,
    truth: Truth,
    backup: Option<(StateSnapshot, Records)>,
    /// False from a restore until the nodes are approved.
    is_connected: bool,
    /// The number of values that have been generated.
    values: usize,
    /// True once any version may have had a safe rollout.
    has_trials: bool,
}

/// The ground truth of the simulation. A restore doesn't undo any of it.
#[derive(Default)]
struct Truth {
    /// The data that each version number has referred to.
    versions: BTreeMap<(&'static str, u64), String>,
    /// The remaining crashes for each bad value.
    bad: BTreeMap<String, usize>,
    /// All data that has been in each task's files.
    seen: BTreeMap<String, BTreeSet<String>>,
    /// The files of the running task that each new task was created to replace.
    replaced: BTreeMap<String, Files>,
    /// All data that the tasks in each slot have held or were created with, by object.
    slots: BTreeMap<(Slot, String), BTreeSet<String>>,
    /// Slots of one-off services whose task the managers have recorded as complete.
    completed: BTreeSet<Slot>,
    /// The tasks that were created in a slot whose earlier tasks had failed soon after starting.
    failing: BTreeSet<String>,
}

fn slot_of(task: &Task) -> Slot {
    (task.service_id.clone(), task.slot)
}

fn stack_annotations(name: &str) -> Option<Annotations> {
    Some(Annotations {
        name: name.to_owned(),
        labels: BTreeMap::from([(STACK_LABEL.to_owned(), "stack".to_owned())]),
    })
}

pub(super) fn spec_for(name: &str, rules: &Rules) -> ServiceSpec {
    let mut spec = service_spec(name, &[("pw", "pw")], &[("conf", "conf")]);
    let labels = [
        ("waxseal.secrets", rules.mode),
        ("waxseal.secrets.failure-action", rules.on_failure),
        ("waxseal.secrets.signal", rules.signal),
        ("waxseal.secrets.parallelism", rules.parallelism),
        (VARIABLE_LABEL, if rules.has_variable { "pw" } else { "" }),
    ];
    let labels = labels.into_iter().filter(|(_, value)| !value.is_empty());
    spec.annotations.as_mut().unwrap().labels = labels
        .map(|(key, value)| (key.into(), value.into()))
        .collect();
    spec.update = Some(UpdateConfig {
        parallelism: 1,
        order: if rules.starts_first {
            Order::StartFirst
        } else {
            Order::StopFirst
        }
        .into(),
        failure_action: FailureAction::Pause.into(),
        ..UpdateConfig::default()
    });
    task_spec(&mut spec).restart = rules.is_one_off.then(|| RestartPolicy {
        condition: Condition::OnFailure.into(),
        ..RestartPolicy::default()
    });
    spec
}

impl Simulation {
    /// Starts two services with three tasks each, on three kinds of nodes.
    pub(super) fn new(rules: [Rules; 2], task_history: i64) -> Simulation {
        let mut world = World::new();
        world.keep_history(task_history);
        let hosts = add_hosts(&mut world);
        world.apply(Op::SetSecretRollout(SetSecretRollout { safe: false }));
        world.apply(create_secret("pw", "pw", b"<pw>"));
        world.apply(create_config("conf", "conf", b"<conf>"));
        for (name, rules) in SERVICES.iter().zip(&rules) {
            world.add_service(spec_for(name, rules));
            world.scale(name, 3);
        }
        let mut simulation = Simulation {
            world,
            hosts: hosts.into(),
            rules: SERVICES.into_iter().zip(rules).collect(),
            records: OBJECTS
                .map(|PayloadId { id, .. }| (id, Record::new(&format!("<{id}>"))))
                .into(),
            truth: Truth::default(),
            backup: None,
            is_connected: true,
            values: 0,
            has_trials: false,
        };
        for object in 0..OBJECTS.len() {
            simulation.run(&Event::Deploy {
                object,
                changed: false,
                bad: false,
            });
        }
        simulation.run(&Event::Settle);
        simulation
    }

    pub(super) fn run(&mut self, event: &Event) {
        match *event {
            Event::Update { object, safe, bad } => self.update(OBJECTS[object], safe, bad),
            Event::SafeByDefault(safe) => {
                self.has_trials |= safe;
                self.world
                    .apply(Op::SetSecretRollout(SetSecretRollout { safe }));
            }
            Event::RemoveSecret => self.check_removal(),
            Event::Deploy {
                object,
                changed,
                bad,
            } => self.deploy(OBJECTS[object], changed, bad),
            Event::Rollback { object } => self.roll_back(OBJECTS[object], None),
            Event::RollbackTo { object, version } => self.roll_back(OBJECTS[object], Some(version)),
            Event::Prune { object, keep } => self.prune(OBJECTS[object], keep),
            Event::UpdateService {
                service,
                toggles_secret,
            } => self.update_service(SERVICES[service], toggles_secret),
            Event::Fail { task } => {
                self.with_running(task, |process| process.state = TaskState::Failed)
            }
            Event::Complete { task } => {
                self.with_running(task, |process| process.state = TaskState::Complete)
            }
            Event::SlowStop { task } => {
                let until = self.world.now + Process::SLOW_STOP;
                self.with_running(task, |process| process.stops_at = Some(until));
            }
            Event::Host {
                host,
                receives,
                works,
                reports,
            } => drop(self.run_host(host, receives, works, reports)),
            Event::Plan => drop(self.plan()),
            Event::LeaderChange { commits } => self.change_leader(commits),
            Event::Wait { seconds } => self.world.pass(Duration::seconds(seconds)),
            Event::Snapshot => self.world.state = load(self.world.state.snapshot()),
            Event::Backup => {
                self.backup = Some((self.world.state.snapshot(), self.records.clone()))
            }
            Event::Restore => self.restore(),
            Event::Approve => self.approve(),
            Event::Settle => self.settle(),
        }
        self.check_history();
        self.check_status();
    }

    fn version_plan(&self) -> VersionPlan {
        let contact = self.is_connected.then_some(Contact {
            length: Duration::MINUTE,
            silence: Duration::ZERO,
        });
        self.world.plan_versions(&|_| contact)
    }

    fn new_value(&mut self, bad: bool) -> String {
        self.values += 1;
        let value = format!("<value {}>", self.values);
        self.truth
            .bad
            .insert(value.clone(), if bad { CRASHES_PER_VALUE } else { 0 });
        value
    }

    pub(super) fn record(&mut self, id: &str) -> &mut Record {
        self.records.get_mut(id).unwrap()
    }

    fn change(
        &mut self,
        object: PayloadId<'_>,
        change: Change,
        safe: bool,
    ) -> Result<Applied, Refusal> {
        let before = self.world.state.version();
        let outcome = self.world.try_apply(Op::ChangeVersions(ChangeVersions {
            changes: vec![VersionChange {
                object_id: object.id.to_owned(),
                is_config: object.kind == Kind::Config,
                change: Some(change),
                safe,
                ..VersionChange::default()
            }],
            digest_key: vec![1; 32],
        }));
        match &outcome {
            Ok(applied) => assert_eq!(
                applied.current_versions,
                [self.world.state.current_version(object)],
                "8"
            ),
            Err(_) => assert_eq!(self.world.state.version(), before, "8"),
        }
        outcome
    }

    fn update(&mut self, object: PayloadId<'_>, safe: bool, bad: bool) {
        self.has_trials |= safe;
        let data = self.new_value(bad);
        let applied = self
            .change(object, Change::Data(data.clone().into()), safe)
            .unwrap();
        self.record(object.id)
            .add(applied.current_versions[0], &data);
        self.record(object.id).is_decided = true;
        self.forget_pruned(object);
    }

    fn deploy(&mut self, object: PayloadId<'_>, changed: bool, bad: bool) {
        let file = if changed {
            self.new_value(bad)
        } else {
            self.record(object.id).deployed.clone()
        };
        deploy_file(&mut self.world, object, &file);
        if changed {
            let version = self.world.state.current_version(object);
            assert!(!self.record(object.id).kept.contains_key(&version), "10");
            self.record(object.id).add(version, &file);
            self.record(object.id).deployed = file;
            self.forget_pruned(object);
        }
    }

    fn roll_back(&mut self, object: PayloadId<'_>, index: Option<usize>) {
        let record = self.record(object.id).clone();
        let chosen = index.map(|index| *record.kept.keys().nth(index % record.kept.len()).unwrap());
        let outcome = self.change(object, Change::Rollback(chosen.unwrap_or(0)), false);
        let target = chosen.or(record.rollback_target());
        assert_eq!(
            outcome.ok().map(|applied| applied.current_versions[0]),
            target,
            "1"
        );
        if let Some(target) = target {
            self.record(object.id)
                .choose(target, chosen.is_none() || target < record.current());
        }
    }

    fn prune(&mut self, object: PayloadId<'_>, keep: u32) {
        let before = self.record(object.id).clone();
        let applied = self.change(object, Change::Keep(keep), false).unwrap();
        self.forget_pruned(object);
        let (state, after) = (&self.world.state, &self.records[object.id]);
        let tasks = state.tasks_with(object);
        let used = tasks.flat_map(|task| {
            [
                held_version(task, object.id),
                wanted_version(task, object.id),
            ]
        });
        let used: BTreeSet<u64> = used
            .filter(|version| before.kept.contains_key(version))
            .collect();
        let keep = usize::try_from(keep.max(1)).unwrap();
        assert!(
            used.iter().all(|version| after.kept.contains_key(version)),
            "7"
        );
        assert!(after.kept.len() >= keep.min(before.kept.len()), "7");
        let unused = after
            .kept
            .keys()
            .filter(|version| !used.contains(version) && **version != after.current());
        assert!(unused.count() < keep, "7: too many versions remain");
        assert!(
            keep == 1 || after.rollback_target() == before.rollback_target(),
            "7"
        );
        let erases = applied.changes.iter().any(StateChange::erases_versions);
        assert_eq!(
            erases,
            after.kept.len() < before.kept.len(),
            "7: the log must be rewritten"
        );
        let snapshot = String::from_utf8_lossy(&state.snapshot().encode_to_vec()).into_owned();
        for (version, data) in &before.kept {
            assert_eq!(
                snapshot.contains(data),
                after.kept.contains_key(version),
                "7"
            );
        }
    }

    /// Drops the versions that the state has pruned. [`Simulation::prune`] checks the state's
    /// choice.
    fn forget_pruned(&mut self, object: PayloadId<'_>) {
        let history = self.world.state.full_history(object).unwrap();
        self.record(object.id)
            .kept
            .retain(|version, _| history.version(*version).is_some());
    }

    fn update_service(&mut self, name: &str, toggles_secret: bool) {
        // The leader plans after every report, long before an operator can react to it.
        while !self.version_plan().ops.is_empty() {
            self.plan();
        }
        self.truth.completed.retain(|(service, _)| service != name);
        let mut with_secret = service_spec(name, &[("pw", "pw")], &[]);
        let revision = self.new_value(false).replace("value", "spec");
        let has_variable = self.rules[name].has_variable;
        self.world.change_service(name, |spec| {
            let labels = &mut spec.annotations.as_mut().unwrap().labels;
            if toggles_secret && has_variable && labels.remove(VARIABLE_LABEL).is_none() {
                labels.insert(VARIABLE_LABEL.into(), "pw".into());
            }
            let spec = container(spec);
            spec.args = vec![revision];
            if toggles_secret && std::mem::take(&mut spec.secrets).is_empty() {
                spec.secrets
                    .clone_from(&container(&mut with_secret).secrets);
            }
        });
    }

    fn with_running(&mut self, index: usize, change: impl FnOnce(&mut Process)) {
        let all = self
            .hosts
            .iter_mut()
            .flat_map(|host| host.processes.values_mut());
        let mut running: Vec<_> = all
            .filter(|process| process.state == TaskState::Running)
            .collect();
        let index = index % running.len().max(1);
        if let Some(process) = running.get_mut(index) {
            change(process);
        }
    }

    /// Returns true if anything happened.
    fn run_host(&mut self, index: usize, receives: bool, works: bool, reports: bool) -> bool {
        let Simulation {
            world,
            hosts,
            truth,
            records,
            rules,
            ..
        } = self;
        let host = &mut hosts[index];
        if receives && self.is_connected {
            host.receive(&world.state);
        }
        let is_connected = self.is_connected;
        let mut has_changed = works
            && host.work(world.now, &mut |written| {
                let rules = &rules[written.task.service_id.as_str()];
                truth.observe(written, rules, records, is_connected)
            });
        if reports && self.is_connected {
            let op = ReportTasks {
                node_id: host.id.to_owned(),
                reports: host.reports(),
            };
            for change in world.apply(Op::ReportTasks(op)).changes {
                has_changed = true;
                if let StateChange::Task {
                    new: Some(task), ..
                } = change
                    && observed_state(&task) == TaskState::Failed
                {
                    for (id, record) in records.iter_mut() {
                        record.accepted.remove(&held_version(&task, id));
                    }
                }
            }
        }
        has_changed
    }

    /// Runs one round of the leader's plans. Returns true if the leader proposed anything.
    fn plan(&mut self) -> bool {
        let ops = self.version_plan().ops;
        let mut has_proposed = !ops.is_empty();
        self.commit(ops);
        let is_over =
            |task: &&Arc<Task>| observed_state(task) == TaskState::Complete && is_wanted(task);
        for task in self.world.state.tasks().filter(is_over) {
            let service = self.world.service(&task.service_id);
            let is_alone = self
                .world
                .wanted(&task.service_id)
                .iter()
                .all(|other| other.slot != task.slot || other.id == task.id);
            let slot = self
                .world
                .state
                .tasks_of_service(&task.service_id)
                .filter(|other| other.slot == task.slot);
            let is_newest = slot.last().is_some_and(|last| last.id == task.id);
            if self.rules[task.service_id.as_str()].is_one_off
                && task.spec_version == service.spec_version
                && is_alone
                && is_newest
            {
                self.truth.completed.insert(slot_of(task));
            }
        }
        for task in self.world.state.tasks() {
            if self.has_left_its_trial(task) {
                self.truth.completed.remove(&slot_of(task));
            }
        }
        let known: BTreeSet<String> = self
            .world
            .state
            .tasks()
            .map(|task| task.id.clone())
            .collect();
        let running = self.running_files();
        let planned = self.world.plan();
        has_proposed |= !planned.changes.is_empty() || !planned.service_updates.is_empty();
        self.world.carry_out(planned);
        for task in self
            .world
            .state
            .tasks()
            .filter(|task| !known.contains(&task.id))
        {
            assert!(
                !self.truth.completed.contains(&slot_of(task)),
                "5: {} runs again",
                task.id
            );
            if task
                .contents
                .as_ref()
                .is_some_and(|versions| versions.failures.is_some())
            {
                self.truth.failing.insert(task.id.clone());
            }
            let replaced = running.get(&slot_of(task)).cloned();
            self.truth
                .replaced
                .extend(replaced.map(|files| (task.id.clone(), files)));
        }
        let changes = self.world.schedule();
        has_proposed |= !changes.is_empty();
        self.world.apply(Op::ChangeTasks(ChangeTasks { changes }));
        has_proposed
    }

    /// Returns true if a task exited with code 0 during a trial, the version was rejected, and
    /// another replica kept running.
    fn has_left_its_trial(&self, task: &Task) -> bool {
        let state = &self.world.state;
        let mut versions = objects_of(task).filter_map(|object| {
            state
                .history(object)?
                .version(held_version(task, object.id))
        });
        let mut replicas = state.tasks_of_service(&task.service_id);
        versions
            .any(|version| !version.problem.is_empty() && version.trials.contains(&task.service_id))
            && observed_state(task) == TaskState::Complete
            && replicas.any(|other| {
                observed_state(other) == TaskState::Running
                    && running_since(other) < status_time(task)
            })
    }

    /// Returns the files of each slot's running task, if the managers' view of them is up to date.
    fn running_files(&self) -> BTreeMap<Slot, Files> {
        let tasks = self
            .world
            .state
            .tasks()
            .filter(|task| is_wanted(task) && observed_state(task) == TaskState::Running);
        let files = tasks.filter_map(|task| {
            let files = &self.process(task)?.files;
            let is_known = |(id, data): (&String, &String)| {
                self.records[id.as_str()].kept.get(&held_version(task, id)) == Some(data)
            };
            files
                .iter()
                .all(is_known)
                .then(|| (slot_of(task), files.clone()))
        });
        files.collect()
    }

    /// Commits the plan's commands, and checks each rejection that takes effect.
    fn commit(&mut self, ops: Vec<Op>) {
        for op in ops {
            let changes = match &op {
                Op::ChangeVersions(op) => op.changes.clone(),
                _ => Vec::new(),
            };
            match self.world.try_apply(op) {
                Ok(_) => changes
                    .iter()
                    .for_each(|change| self.check_rejection(change)),
                Err(refusal) => assert_eq!(refusal, Refusal::Stale, "6"),
            }
        }
    }

    fn change_leader(&mut self, commits: bool) {
        let ops = self.version_plan().ops;
        if commits {
            self.commit(ops);
        }
        self.world.state = load(self.world.state.snapshot());
        // Nodes start new sessions and resend all their statuses.
        for host in 0..self.hosts.len() {
            self.run_host(host, true, false, true);
        }
    }

    fn restore(&mut self) {
        let Some((snapshot, records)) = self.backup.clone() else {
            return;
        };
        self.world.pass(Duration::seconds(1));
        let mut state = load(snapshot);
        let mut manager = node(
            &self.new_value(false).replace("value", "manager"),
            NodeRole::Manager,
        );
        manager.spec.as_mut().unwrap().availability = 2;
        let first = FirstManager {
            node: manager,
            now: timestamp(self.world.now),
            backup_at: None,
            has_recipients: true,
            tokens: JoinTokens::default(),
            unlock_key: None,
            root: RestoredRoot::Kept,
            approves_nodes: false,
        };
        state.restart_with(first).unwrap();
        (self.world.state, self.records, self.is_connected) = (state, records, false);
        for record in self.records.values_mut() {
            record.is_decided = false;
            record.failed.clear();
        }
        self.truth.completed.clear();
        self.truth.replaced.clear();
    }

    fn approve(&mut self) {
        if std::mem::replace(&mut self.is_connected, true) {
            return;
        }
        let node_ids: Vec<String> = self.hosts.iter().map(|host| host.id.to_owned()).collect();
        self.world
            .apply(Op::ApproveRestored(ApproveRestored { node_ids }));
        for host in &mut self.hosts {
            self.world.set_node_state(host.id, NodeState::Ready);
            host.receive(&self.world.state);
        }
    }

    fn settle(&mut self) {
        self.approve();
        let mut idle_rounds = 0;
        for _ in 0..MAX_ROUNDS {
            let mut is_busy = self.plan();
            for host in 0..self.hosts.len() {
                is_busy |= self.run_host(host, true, true, true);
            }
            idle_rounds = if is_busy { 0 } else { idle_rounds + 1 };
            if idle_rounds > 2 {
                return self.check_settled();
            }
            // Now only the passage of time can cause changes. Wait briefly first, so that tasks can
            // still fail within their monitoring period.
            self.world.pass(Duration::seconds([0, 2, 120][idle_rounds]));
        }
        panic!("6: the cluster doesn't settle: {:?}", self.version_plan());
    }

    fn process(&self, task: &Task) -> Option<&Process> {
        let host = self.hosts.iter().find(|host| host.id == task.node_id)?;
        host.processes.get(&task.id)
    }
}

pub(super) fn load(snapshot: StateSnapshot) -> State {
    State::restore(snapshot, Arc::new(PlainCipher)).unwrap()
}

/// Adds one node of each kind.
pub(super) fn add_hosts(world: &mut World) -> [Host; 3] {
    let abilities = [
        ("n1", Ability::ChangesFiles),
        ("n2", Ability::AlwaysFails),
        ("n3", Ability::StockEngine),
    ];
    abilities.map(|(id, ability)| {
        let mut node = native_node(id);
        if ability != Ability::StockEngine {
            engine(&mut node).plugins.push(PluginDescription {
                r#type: PLUGIN_TYPE.to_owned(),
                name: crate::feature_level_plugin(crate::FEATURE_LEVEL),
            });
            for name in [PLUGIN_VERSIONS, PLUGIN_VARIABLES] {
                engine(&mut node).plugins.push(PluginDescription {
                    r#type: PLUGIN_TYPE.to_owned(),
                    name: name.to_owned(),
                });
            }
        }
        node.certified_until = Some(timestamp(world.now + Duration::days(90)));
        world.add_node(node);
        Host {
            id,
            ability,
            programs: BTreeMap::new(),
            processes: BTreeMap::new(),
        }
    })
}

pub(super) fn deploy_file(world: &mut World, object: PayloadId<'_>, file: &str) {
    let (annotations, data, digest_key) = (stack_annotations(object.id), file.into(), vec![2; 32]);
    let expected_version = version_of(world.state.payload_meta(object));
    let mut op = match object.kind {
        Kind::Secret => Op::UpdateSecret(UpdateSecret {
            origin_change: world
                .state
                .secret(object.id)
                .unwrap()
                .origin
                .as_ref()
                .map(|_| OriginChange::default()),
            secret_id: object.id.to_owned(),
            spec: Some(SecretSpec {
                annotations,
                data,
                ..SecretSpec::default()
            }),
            expected_version,
            digest_key,
        }),
        Kind::Config => Op::UpdateConfig(UpdateConfigObject {
            config_id: object.id.to_owned(),
            spec: Some(ConfigSpec {
                annotations,
                data,
                ..ConfigSpec::default()
            }),
            expected_version,
            digest_key,
        }),
    };
    world.state.prepare_deployment(&mut op).unwrap();
    world.try_apply(op).expect("10: a deploy succeeds");
}
