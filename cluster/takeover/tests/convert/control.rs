//! How control passes from Docker's managers to Waxseal's, and back.

use std::{collections::BTreeSet, sync::Arc};

use proptest::{
    collection::vec,
    prelude::*,
    test_runner::{Config, RngSeed},
};
use time::Duration;
use waxseal_cluster::{
    CertificateStatus, PlainCipher, State, Successor, awaits_own_engine,
    objects::{
        Actor, Certificate, Command, EngineMove, FinishTakeover, GiveBack, Node, NodeRole,
        NodeState, TakeEngine, UpdateNode, command::Op, give_back::Step,
    },
    plan::check_nodes,
    timestamp,
};
use waxseal_takeover::{convert::certificate, stock::Kind};

use super::Swarm;

/// Returns a swarm with two more managers, and the IDs of all three.
fn three_managers() -> (Swarm, [String; 3]) {
    let mut swarm = Swarm::new();
    let mut node = swarm.all::<Node>(Kind::Node).remove(0);
    node.attachments.clear();
    node.certificate = None;
    for id in ["second", "third"] {
        node.id = id.to_owned();
        swarm.put(Kind::Node, id, &node);
    }
    let ids = [&swarm.own.node_id, "second", "third"].map(str::to_owned);
    (swarm, ids)
}

fn successor(swarm: &Swarm, node_id: &str) -> Successor {
    let stock = certificate(&swarm.certificate).unwrap();
    Successor {
        node_id: node_id.to_owned(),
        certificate: Certificate {
            serial: format!("{node_id:.16}").into_bytes(),
            ..stock
        },
        manager_status: None,
        gate: Some(EngineMove {
            host_node_id: node_id.to_owned(),
            ..EngineMove::default()
        }),
        engine_certificate: None,
    }
}

fn taken(swarm: &Swarm, ids: &[String]) -> State {
    let mut state = swarm.import().state.unwrap();
    let successors = ids.iter().map(|id| successor(swarm, id)).collect();
    state.take_over(successors, timestamp(swarm.now)).unwrap();
    state
}

#[test]
fn only_a_manager_can_have_a_successor() {
    let (mut swarm, ids) = three_managers();
    swarm.edit(Kind::Node, |node: &mut Node| {
        if node.id == "third" {
            node.set_role(NodeRole::Worker);
            let spec = node.spec.as_mut().unwrap();
            spec.set_desired_role(NodeRole::Worker);
        }
    });
    let mut state = swarm.import().state.unwrap();
    let before = state.snapshot();
    for id in ["third", "unknown"] {
        let successors = vec![successor(&swarm, &ids[0]), successor(&swarm, id)];
        assert!(state.take_over(successors, timestamp(swarm.now)).is_err());
        assert!(state.snapshot() == before);
    }
}

#[test]
fn stock_managers_lose_their_certificates_and_keep_their_role_only_with_a_successor() {
    let (swarm, ids) = three_managers();
    let state = taken(&swarm, &ids[..2]);
    let roles = ids.each_ref().map(|id| state.node(id).unwrap().role());
    let expected = [NodeRole::Manager, NodeRole::Manager, NodeRole::Worker];
    assert_eq!(roles, expected);
    let status = |cert: Certificate| {
        let record = state.certificate(&cert.serial).unwrap();
        record.status_at(swarm.now.unix_timestamp())
    };
    let stock = certificate(&swarm.certificate).unwrap();
    assert_eq!(status(stock), CertificateStatus::Superseded);
    let daemon = successor(&swarm, &ids[0]).certificate;
    assert_eq!(status(daemon), CertificateStatus::Valid);
}

#[test]
fn a_manager_that_is_still_moving_is_marked_down_only_after_15_minutes() {
    let (swarm, ids) = three_managers();
    let mut state = taken(&swarm, &ids);
    let arrived = TakeEngine {
        node_id: ids[1].clone(),
        host_node_id: ids[1].clone(),
    };
    let tasks = state.tasks().count();
    swarm.apply(&mut state, Op::TakeEngine(arrived));
    assert!(!awaits_own_engine(state.node(&ids[1]).unwrap()));
    assert_eq!(state.tasks().count(), tasks);
    let down_after = |minutes| -> BTreeSet<String> {
        let elapsed = Duration::minutes(minutes);
        let plan = check_nodes(&state, &|_| None, elapsed, swarm.now + elapsed);
        let observed = plan.observations.into_iter();
        let down = observed
            .filter(|observation| observation.status.as_ref().unwrap().state() == NodeState::Down);
        down.map(|observation| observation.node_id).collect()
    };
    assert_eq!(down_after(14), [ids[1].clone()].into());
    assert_eq!(down_after(15), ids.clone().into());
}

/// What the way back must do, for three managers of which only the second can start alone.
#[derive(Default)]
struct Model {
    confirmed: BTreeSet<usize>,
    is_frozen: bool,
    is_finished: bool,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Back(Step, usize),
    Finish,
    Write,
    Restart,
}

impl Model {
    /// Returns true if the action is accepted.
    fn accepts(&mut self, action: Action) -> bool {
        match action {
            Action::Restart => {}
            Action::Write => return !self.is_frozen,
            Action::Finish if !self.confirmed.is_empty() => return false,
            Action::Finish => self.is_finished = true,
            Action::Back(..) if self.is_finished => return false,
            Action::Back(Step::Confirm, host) => drop(self.confirmed.insert(host)),
            Action::Back(Step::Freeze, _) if self.confirmed.len() < 3 => return false,
            Action::Back(Step::Freeze, _) => self.is_frozen = true,
            Action::Back(Step::Cancel, _) if self.is_frozen => return false,
            Action::Back(Step::Cancel | Step::ForceCancel, _) => *self = Model::default(),
        }
        true
    }
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        30 => (0..3_usize).prop_map(|host| Action::Back(Step::Confirm, host)),
        10 => Just(Action::Back(Step::Freeze, 0)),
        3 => Just(Action::Back(Step::Cancel, 0)),
        3 => Just(Action::Back(Step::ForceCancel, 0)),
        4 => Just(Action::Finish),
        6 => Just(Action::Write),
        4 => Just(Action::Restart),
    ]
}

proptest! {
    #![proptest_config(Config { cases: 64, rng_seed: RngSeed::Fixed(0x5eed), ..Config::default() })]

    #[test]
    fn the_state_freezes_only_after_every_manager_confirms(actions in vec(action(), 1..60)) {
        let (swarm, ids) = three_managers();
        let (mut state, mut model) = (taken(&swarm, &ids), Model::default());
        for action in actions {
            let op = match action {
                Action::Back(step, host) => Op::GiveBack(GiveBack {
                    step: step.into(),
                    node_id: ids[host].clone(),
                    can_start_alone: host == 1,
                }),
                Action::Finish => Op::FinishTakeover(FinishTakeover {}),
                Action::Write => Op::UpdateNode(UpdateNode {
                    node_id: ids[0].clone(),
                    spec: state.node(&ids[0]).unwrap().spec.clone(),
                    ..UpdateNode::default()
                }),
                Action::Restart => {
                    state = State::restore(state.snapshot(), Arc::new(PlainCipher)).unwrap();
                    continue;
                }
            };
            let applied = state.apply(Command::new(Actor::default(), timestamp(swarm.now), op));
            prop_assert_eq!(applied.is_ok(), model.accepts(action), "{:?}", action);
            // The leader adds the link that releases the workers, which the state needs to freeze.
            if let Some(op) = waxseal_cluster::trust::history::next_link(&state, &ids[0]).unwrap() {
                let op = Op::ExtendTrustHistory(op);
                state.apply(Command::new(Actor::default(), timestamp(swarm.now), op)).unwrap();
            }
            prop_assert_eq!(state.takeover().is_none(), model.is_finished);
            let first = state.takeover().map_or("", |takeover| &takeover.first_to_return);
            prop_assert_eq!(first, if model.is_frozen { &ids[1] } else { "" });
            prop_assert_eq!(state.unconfirmed_managers().count(), 3 - model.confirmed.len());
        }
    }
}
