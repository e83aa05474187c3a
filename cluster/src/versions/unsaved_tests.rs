//! Model-based tests for the rules that keep a node waiting after a recovery.

use std::collections::{BTreeMap, BTreeSet};

use proptest::{collection, prelude::*, test_runner::RngSeed};

use crate::{
    State,
    objects::{
        ApproveRestored, ChangeVersions, HeldValue, HeldValues, Node, RemoveNode, RemoveSecret,
        SetUnsavedValues, TaskState, VersionChange, command::Op, version_change::Change,
    },
    testing::*,
};

type Name = u8;
type Data = u8;

#[derive(Clone, Debug)]
enum Event {
    /// The node's tasks change, or the node claims that they did.
    Change(BTreeMap<Name, Data>),
    Connect {
        has_digests: bool,
        is_partial: bool,
    },
    /// The operator creates a secret, replacing any other with this name.
    Save(Name, Data),
    SaveAll,
    Remove(Name),
    Approve,
}

fn event() -> impl Strategy<Value = Event> {
    let connect = (prop::bool::weighted(0.8), prop::bool::weighted(0.1));
    prop_oneof![
        1 => collection::btree_map(0..3u8, 0..2u8, 1..3).prop_map(Event::Change),
        4 => connect.prop_map(|(has_digests, is_partial)| {
            Event::Connect { has_digests, is_partial }
        }),
        1 => (0..3u8, 0..2u8).prop_map(|(name, data)| Event::Save(name, data)),
        2 => Just(Event::SaveAll),
        1 => (0..3u8).prop_map(Event::Remove),
        3 => Just(Event::Approve),
    ]
}

fn recovered() -> State {
    let mut state = with_running_service();
    let mut node = Node::clone(state.node("w1").unwrap());
    node.require_value_check(at(1000));
    state.set_node("w1", Some(node));
    state
}

fn held(name: &str, data: &[u8]) -> HeldValue {
    HeldValue {
        object_id: format!("lost-{name}"),
        name: name.to_owned(),
        task_id: "unknown".to_owned(),
        digest: HeldValue::digest_of(data),
        is_supplied: true,
        ..HeldValue::default()
    }
}

/// Does what the leader does, and returns the list that it records.
fn connect(state: &mut State, values: Vec<HeldValue>, is_partial: bool) -> HeldValues {
    let report = HeldValues {
        values,
        is_partial,
        ..HeldValues::default()
    };
    let op = state
        .unsaved()
        .unsaved_values(state.node("w1").unwrap(), report);
    let unsaved = HeldValues {
        values: op.values.clone(),
        is_partial: op.is_partial,
        ..HeldValues::default()
    };
    run(state, Op::SetUnsavedValues(op)).unwrap();
    unsaved
}

fn approve(state: &mut State) {
    let node_ids = vec!["w1".to_owned()];
    run(state, Op::ApproveRestored(ApproveRestored { node_ids })).unwrap();
}

fn store(state: &mut State, saved: &mut BTreeMap<Name, Data>, name: Name, data: Option<Data>) {
    let id = format!("n{name}");
    if saved.remove(&name).is_some() {
        let op = RemoveSecret {
            secret_id: id.clone(),
        };
        run(state, Op::RemoveSecret(op)).unwrap();
    }
    if let Some(data) = data {
        run(state, create_secret(&id, &id, &[data])).unwrap();
        saved.insert(name, data);
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 2000,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn a_node_rejoins_exactly_when_its_saved_values_are_approved(
        events in collection::vec(event(), 1..40),
    ) {
        let mut state = recovered();
        let (mut tasks, mut saved) = (BTreeMap::from([(0, 0)]), BTreeMap::new());
        // What the operator sees: each value if it's known, and whether the list is complete.
        let mut listed = BTreeMap::<Name, Option<Data>>::new();
        let (mut is_complete, mut is_approved) = (false, false);
        for event in events {
            let is_saved = is_complete && listed.iter().all(|(name, data)| {
                data.is_some() && saved.get(name) == data.as_ref()
            });
            prop_assert_eq!(state.unsaved().has_saved_all(state.node("w1").unwrap()), is_saved);
            match event {
                Event::Change(changed) => tasks = changed,
                Event::Save(name, data) => store(&mut state, &mut saved, name, Some(data)),
                Event::Remove(name) => store(&mut state, &mut saved, name, None),
                Event::SaveAll => for (&name, &data) in &tasks {
                    store(&mut state, &mut saved, name, Some(data));
                },
                Event::Approve => {
                    approve(&mut state);
                    is_approved |= is_saved;
                }
                Event::Connect { has_digests, is_partial } => {
                    let mut values = Vec::new();
                    let mut reported = BTreeSet::new();
                    for (&name, &data) in &tasks {
                        let mut value = held(&format!("n{name}"), &[data]);
                        value.task_id = format!("with-{data}");
                        value.digest.retain(|_| has_digests);
                        values.push(value);
                        let is_known = has_digests || listed.get(&name) == Some(&Some(data));
                        reported.insert((name, is_known.then_some(data)));
                    }
                    let unsaved = connect(&mut state, values, is_partial);
                    let is_listed = reported.is_subset(&listed.clone().into_iter().collect());
                    let rejoins = is_approved && is_saved && is_listed && !is_partial;
                    prop_assert_eq!(unsaved.is_clear(), rejoins);
                    if rejoins {
                        prop_assert!(tasks.iter().all(|(name, it)| saved.get(name) == Some(it)));
                        break;
                    }
                    listed.extend(reported);
                    // Whether a digest matches doesn't even affect what the leader writes.
                    prop_assert_eq!(unsaved.values.len(), listed.len());
                    (is_complete, is_approved) = (!is_partial, false);
                }
            }
        }
    }
}

#[test]
fn a_list_that_is_too_long_holds_the_node_after_its_listed_values_are_saved() {
    let mut state = recovered();
    let values = (0..100).map(|number| HeldValue {
        path: "/long".repeat(800),
        ..held(&format!("n{number}"), b"x")
    });
    let values: Vec<_> = values.collect();
    let recorded = connect(&mut state, values.clone(), false);
    assert!(recorded.is_partial && (1..100).contains(&recorded.values.len()));
    for it in &recorded.values {
        assert_eq!(it.path, values[0].path);
        run(&mut state, create_secret(&it.name, &it.name, b"x")).unwrap();
    }
    approve(&mut state);
    assert_eq!(connect(&mut state, values, false), recorded);
}

#[test]
fn a_partial_report_holds_the_node_even_if_it_lists_nothing() {
    let mut state = recovered();
    for is_partial in [true, true, false] {
        approve(&mut state);
        connect(&mut state, Vec::new(), is_partial);
        assert_eq!(state.node("w1").unwrap().is_blocked(), is_partial);
    }
}

#[test]
fn saving_many_versions_does_not_erase_the_first_ones() {
    let mut state = recovered();
    let values = (2..20).map(|byte| HeldValue {
        version: byte.into(),
        ..held("db", &[byte])
    });
    connect(&mut state, values.collect(), false);
    for data in 2..20 {
        let changes = vec![VersionChange {
            object_id: "s1".to_owned(),
            change: Some(Change::Data(vec![data])),
            ..VersionChange::default()
        }];
        let digest_key = vec![1; 32];
        run(
            &mut state,
            Op::ChangeVersions(ChangeVersions {
                changes,
                digest_key,
            }),
        )
        .unwrap();
    }
    assert!(state.unsaved().has_saved_all(state.node("w1").unwrap()));
}

#[test]
fn a_node_waits_whether_or_not_a_name_exists() {
    for name in ["existing", "missing"] {
        let mut state = recovered();
        run(&mut state, create_secret("s2", "existing", b"x")).unwrap();
        let values = vec![HeldValue {
            is_from_source: true,
            ..held(name, b"y")
        }];
        assert_eq!(connect(&mut state, values.clone(), false).values, values);
        // A deploy reads a missing secret from its source again, so it needs only an approval.
        approve(&mut state);
        assert_eq!(
            connect(&mut state, values, false).is_clear(),
            name == "missing"
        );
    }
}

/// Returns a newer value of the secret that the task on `w1` uses.
fn newer() -> HeldValue {
    HeldValue {
        object_id: "s1".to_owned(),
        version: 2,
        task_id: "t1".to_owned(),
        ..held("db", b"newer")
    }
}

fn change(state: &mut State, object_id: &str, change: Change, keep_newer: bool) {
    let changes = vec![VersionChange {
        object_id: object_id.to_owned(),
        change: Some(change),
        keep_newer,
        ..VersionChange::default()
    }];
    let digest_key = vec![1; 32];
    let op = ChangeVersions {
        changes,
        digest_key,
    };
    run(state, Op::ChangeVersions(op)).unwrap();
}

/// Returns whether each of the kept values of `w1` is gone.
fn kept(state: &State) -> Vec<bool> {
    let kept = state.unsaved().kept_by("w1").iter();
    kept.map(|value| value.is_gone).collect()
}

#[test]
fn a_kept_value_stays_until_it_is_saved() {
    let mut state = recovered();
    assert!(connect(&mut state, vec![newer()], false).is_clear());
    // This version reuses the lost value's number.
    change(&mut state, "s1", Change::Data(b"wrong".to_vec()), true);
    run(&mut state, create_secret("s2", "other", b"x")).unwrap();
    change(&mut state, "s2", Change::Data(b"newer".to_vec()), false);
    approve(&mut state);
    assert_eq!(kept(&state), [false]);
    change(&mut state, "s1", Change::Data(b"newer".to_vec()), true);
    assert!(state.unsaved().kept().is_empty());
}

#[test]
fn changing_a_secret_does_not_discard_the_value_of_a_task_that_ended() {
    let mut state = recovered();
    // An update from before the node rejoined doesn't discard the value either.
    change(&mut state, "s1", Change::Data(b"early".to_vec()), false);
    let value = HeldValue {
        version: 9,
        ..newer()
    };
    assert!(connect(&mut state, vec![value], false).is_clear());
    run(&mut state, report("w1", "t1", TaskState::Failed)).unwrap();
    let [same, other] = ["early", "other"].map(|data| Change::Data(data.into()));
    for one in [same, other, Change::Rollback(1)] {
        change(&mut state, "s1", one, false);
        assert_eq!(kept(&state), [false]);
    }
}

#[test]
fn a_node_learns_about_a_match_with_another_secret_only_through_an_approval() {
    let mut state = recovered();
    run(&mut state, create_secret("s2", "other", b"x")).unwrap();
    let guess = HeldValue {
        is_detached: true,
        ..held("other", b"guess")
    };
    assert!(connect(&mut state, vec![guess], false).is_clear());
    change(&mut state, "s2", Change::Data(b"guess".to_vec()), false);
    assert_eq!(kept(&state), [false]);
    approve(&mut state);
    assert!(state.unsaved().kept().is_empty());
}

#[test]
fn a_lost_value_stays_recorded_until_it_is_discarded() {
    for is_removed in [false, true] {
        let mut state = recovered();
        assert!(!connect(&mut state, vec![held("lost", b"x")], false).is_clear());
        if is_removed {
            let op = RemoveNode {
                node_id: "w1".to_owned(),
                force: true,
                ..RemoveNode::default()
            };
            run(&mut state, Op::RemoveNode(op)).unwrap();
        } else {
            assert!(connect(&mut state, Vec::new(), false).is_clear());
        }
        approve(&mut state);
        assert_eq!(kept(&state), [true]);
        let discard = SetUnsavedValues {
            node_ids: vec!["w1".to_owned()],
            discards_kept: true,
            ..SetUnsavedValues::default()
        };
        run(&mut state, Op::SetUnsavedValues(discard)).unwrap();
        assert!(state.unsaved().kept().is_empty());
    }
}

#[test]
fn a_node_with_too_many_values_to_keep_waits() {
    let values = (0..100).map(|number| HeldValue {
        path: "/long".repeat(800),
        is_detached: true,
        ..held(&format!("n{number}"), b"x")
    });
    let mut state = recovered();
    assert!(connect(&mut state, values.collect(), false).is_partial);
    assert!(state.unsaved().kept().is_empty());
}
