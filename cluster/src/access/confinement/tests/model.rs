//! Checks against a model that no sequence of calls leaves a secret or config attached to a service
//! or a live task that wasn't granted it.
//!
//! The model only records what administrators granted. It shares no code with the rules.
//! `removals.rs` checks the rest of the model.

use std::collections::{BTreeMap, BTreeSet};

use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

use super::*;
use crate::{
    PayloadId,
    objects::{
        ApiClient, RemoveConfig, RemoveSecret, RemoveService, Role, SocketCredential, TaskState,
        UsePolicy, api_client::Credential, references,
    },
    testing::{command, report},
};

const STACKS: [&str; 2] = ["shop", "bank"];
const SERVICES: [&str; 5] = ["shop_web", "shop_db", "SHOP_api", "bank_web", "agent"];
const OBJECTS: [&str; 4] = ["shop_pw", "shop_new", "bank_pw", "global"];

/// A secret or config. Its name is also its ID.
type Object = (Kind, &'static str);

#[derive(Clone, Debug)]
enum Step {
    /// Creates or updates a service. Each reference has an object and the name that it claims.
    Deploy(&'static str, Vec<(Object, Option<&'static str>)>),
    Rollback(&'static str, bool),
    RemoveService(&'static str),
    CreateObject(Object),
    RemoveObject(Object),
    /// Sets a policy with these stacks and services, or the default policy.
    SetPolicy(Object, Option<(Vec<&'static str>, Vec<&'static str>)>),
    Confine(&'static str),
    Release(&'static str),
    /// The leader plans a task. Its command is applied later, by `StartTask`.
    PlanTask(&'static str),
    StartTask,
    StopTask(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let service = || select(&SERVICES[..]);
    let kinds = select(&[Kind::Secret, Kind::Secret, Kind::Config][..]);
    let object = || (kinds.clone(), select(&OBJECTS[..]));
    let claimed = proptest::option::weighted(0.1, select(&OBJECTS[..]));
    let policy = (vec(select(&STACKS[..]), 0..3), vec(service(), 0..2));
    prop_oneof![
        12 => (service(), vec((object(), claimed), 0..2)).prop_map(|(a, b)| Step::Deploy(a, b)),
        4 => (service(), any::<bool>()).prop_map(|(a, b)| Step::Rollback(a, b)),
        1 => service().prop_map(Step::RemoveService),
        2 => object().prop_map(Step::CreateObject),
        1 => object().prop_map(Step::RemoveObject),
        12 => (object(), proptest::option::of(policy)).prop_map(|(a, b)| Step::SetPolicy(a, b)),
        2 => select(&STACKS[..]).prop_map(Step::Confine),
        1 => select(&STACKS[..]).prop_map(Step::Release),
        4 => service().prop_map(Step::PlanTask),
        3 => Just(Step::StartTask),
        2 => any::<usize>().prop_map(Step::StopTask),
    ]
}

#[derive(Default)]
struct Model {
    confined: BTreeSet<String>,
    /// The stacks and services that each object was granted to.
    granted: BTreeMap<Object, BTreeSet<String>>,
}

fn stack_of(name: &str) -> String {
    let (stack, _) = name.split_once('_').unwrap_or_default();
    stack.to_lowercase()
}

impl Model {
    fn allows(&self, object: Object, service: &str) -> bool {
        let confined = |name| self.confined.get(&stack_of(name));
        match self.granted.get(&object) {
            Some(names) => {
                names.contains(&stack_of(service)) || names.contains(&service.to_lowercase())
            }
            None => confined(object.1) == confined(service),
        }
    }

    /// Records a step that succeeded.
    fn record(&mut self, step: &Step, state: &State) {
        match *step {
            Step::RemoveObject(object) | Step::SetPolicy(object, None) => {
                self.granted.remove(&object);
            }
            Step::SetPolicy(object, Some((ref stacks, ref services))) => {
                let names = stacks
                    .iter()
                    .chain(services)
                    .map(|name| name.to_lowercase());
                self.granted.insert(object, names.collect());
            }
            Step::Confine(stack) => _ = self.confined.insert(stack.into()),
            Step::Release(stack) => {
                self.confined.remove(stack);
                for object in existing(state).filter(|(_, name)| stack_of(name) == stack) {
                    self.granted.entry(object).or_insert([stack.into()].into());
                }
            }
            _ => {}
        }
    }

    fn check(&self, state: &State) -> Result<(), TestCaseError> {
        let services = state.services().flat_map(|service| {
            references::task_specs(service).map(|spec| (service.id.as_str(), spec))
        });
        let live = state.tasks().filter(|task| !references::is_final(task));
        let tasks = live.map(|task| (task.service_id.as_str(), &**task.spec.as_ref().unwrap()));
        for (service, spec) in services.chain(tasks) {
            let is_used = |object: &Object| {
                references::payloads_of(spec).any(|other| (other.kind, other.id) == *object)
            };
            for object in existing(state).filter(is_used) {
                prop_assert!(self.allows(object, service), "{service} has {object:?}");
            }
        }
        Ok(())
    }
}

fn existing(state: &State) -> impl Iterator<Item = Object> {
    let all = OBJECTS
        .iter()
        .flat_map(|name| [(Kind::Secret, *name), (Kind::Config, *name)]);
    all.filter(|(kind, id)| state.payload(PayloadId::new(*kind, id)).is_some())
}

/// Returns the command for a step, or `None` if the step has nothing to do.
fn op(step: &Step, state: &State, planned: &mut Vec<Op>) -> Option<Op> {
    Some(match *step {
        Step::Deploy(name, ref used) => {
            let mut spec = spec(name, |_| ());
            for ((kind, id), claimed) in used {
                attach(&mut spec, PayloadId::new(*kind, id), claimed.unwrap_or(id));
            }
            state.service(name).map_or(create as fn(_) -> _, |_| update)(spec)
        }
        Step::Rollback(name, is_automatic) => rollback(name, is_automatic),
        Step::RemoveService(id) => Op::RemoveService(RemoveService {
            service_id: id.into(),
            ..Default::default()
        }),
        // Real IDs are never reused, so wait until no task refers to the removed object.
        Step::CreateObject(object) if is_referenced(state, object) || !planned.is_empty() => None?,
        Step::CreateObject((Kind::Secret, name)) => create_secret(name, name, b"x"),
        Step::CreateObject((Kind::Config, name)) => create_config(name, name, b"x"),
        Step::RemoveObject((Kind::Secret, id)) => Op::RemoveSecret(RemoveSecret {
            secret_id: id.into(),
        }),
        Step::RemoveObject((Kind::Config, id)) => Op::RemoveConfig(RemoveConfig {
            config_id: id.into(),
        }),
        Step::SetPolicy((kind, id), ref names) => Op::SetUsePolicy(SetUsePolicy {
            object_id: id.into(),
            is_config: kind == Kind::Config,
            policy: names.as_ref().map(|(stacks, services)| UsePolicy {
                stacks: stacks.iter().map(|stack| (*stack).into()).collect(),
                services: services.iter().map(|service| (*service).into()).collect(),
            }),
            expected_version: 0,
        }),
        Step::Confine(stack) => confine(state, stack, std::iter::empty(), false).unwrap(),
        Step::Release(stack) => release(stack),
        Step::PlanTask(name) => {
            state.service(name)?;
            planned.push(start_task(state, name, &format!("t{}", state.version())));
            None?
        }
        Step::StartTask => (!planned.is_empty()).then(|| planned.remove(0))?,
        Step::StopTask(index) => {
            let task = state
                .tasks()
                .nth(index.checked_rem(state.tasks().count())?)?;
            report("w1", &task.id, TaskState::Shutdown)
        }
    })
}

fn is_referenced(state: &State, object: Object) -> bool {
    let mut specs = state.tasks().filter_map(|task| task.spec.as_deref());
    specs.any(|spec| references::payloads_of(spec).any(|other| (other.kind, other.id) == object))
}

fn play(steps: &[(Step, bool)]) -> Result<(), TestCaseError> {
    let (mut state, mut model, mut planned) = (confined(), Model::default(), Vec::new());
    model.confined.extend(STACKS.map(String::from));
    let deployer = ApiClient {
        credential: Some(Credential::Socket(SocketCredential {
            role: Role::Deployer.into(),
            stacks: vec!["shop".into()],
            ..SocketCredential::default()
        })),
        ..ApiClient::default()
    };
    for (step, is_deployer) in steps {
        let Some(op) = op(step, &state, &mut planned) else {
            continue;
        };
        let mut command = command(1000, op);
        command.actor.as_mut().unwrap().client = is_deployer.then(|| deployer.clone().into());
        let outcome = state.apply(command);
        let owns = |name| model.confined.contains("shop") && stack_of(name) == "shop";
        let is_permitted = !is_deployer
            || match *step {
                Step::Deploy(name, _)
                | Step::Rollback(name, _)
                | Step::RemoveService(name)
                | Step::CreateObject((_, name))
                | Step::RemoveObject((_, name)) => owns(name),
                _ => false,
            };
        prop_assert!(is_permitted || outcome.is_err(), "a deployer ran {step:?}");
        // The rules must also accept everything that was granted.
        if let Step::Deploy(service, used) = step {
            let is_granted = used.iter().all(|(object, claimed)| {
                claimed.is_none_or(|name| name == object.1)
                    && existing(&state).any(|other| other == *object)
                    && model.allows(*object, service)
            });
            prop_assert_eq!(outcome.is_ok(), is_permitted && is_granted, "{:?}", step);
        }
        if outcome.is_ok() {
            model.record(step, &state);
        }
        model.check(&state)?;
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 200,
        rng_seed: RngSeed::Fixed(30),
        ..ProptestConfig::default()
    })]

    #[test]
    fn no_sequence_of_calls_attaches_what_was_not_granted(
        steps in vec((step(), proptest::bool::weighted(0.4)), 150..300),
    ) {
        play(&steps)?;
    }
}
