use proptest::{
    collection::vec,
    prelude::*,
    test_runner::{Config, RngSeed},
};
use waxseal_ca::{RootAuthority, authority::rotation::NewRoot};

use super::*;
use crate::{
    Refusal, RotationOptions, TokenSecrets, finish_rotation,
    objects::{UpdateCluster, command::Op},
    start_rotation,
    testing::{MANAGER, at, bootstrapped, node, run},
};

const NOW: OffsetDateTime = OffsetDateTime::UNIX_EPOCH.saturating_add(time::Duration::days(20_000));

#[derive(Clone, Copy, Debug)]
enum Event {
    SetRole {
        node: u8,
        is_manager: bool,
    },
    Rotate {
        compromised: bool,
    },
    /// Writes the cluster object back without its history, as an outdated caller would.
    Overwrite,
}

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
    if let Some(op) = next_link(state, MANAGER).unwrap() {
        run(state, Op::ExtendTrustHistory(op.clone())).unwrap();
        assert_eq!(
            run(state, Op::ExtendTrustHistory(op)).err(),
            Some(Refusal::Stale)
        );
    }
    assert!(next_link(state, MANAGER).unwrap().is_none());
}

fn started() -> State {
    started_at(crate::FEATURE_LEVEL)
}

fn started_at(level: u32) -> State {
    let mut state = bootstrapped();
    let mut cluster = Cluster::clone(state.cluster().unwrap());
    cluster.feature_level = level;
    state.set_cluster(cluster);
    extend(&mut state);
    state
}

/// Returns true if the event changed what the cluster trusts.
fn happen(state: &mut State, event: Event) -> bool {
    let mut has_changed = true;
    match event {
        Event::SetRole {
            node: index,
            is_manager,
        } => {
            let id = format!("node{index}");
            has_changed = state
                .node(&id)
                .is_some_and(|node| node.role() == NodeRole::Manager)
                != is_manager;
            let role = if is_manager {
                NodeRole::Manager
            } else {
                NodeRole::Worker
            };
            state.set_node(&id, Some(node(&id, role)));
        }
        Event::Rotate { compromised } => update(state, |cluster| {
            let root = RootAuthority::generate(NOW).unwrap();
            let new = NewRoot::from(&root);
            start_rotation(
                cluster,
                &new,
                RotationOptions {
                    compromised,
                    ..RotationOptions::default()
                },
                at(1),
            );
            *cluster = finish_rotation(cluster, &TokenSecrets::default(), at(2)).unwrap();
        }),
        Event::Overwrite => {
            update(state, |cluster| cluster.trust_history = None);
            has_changed = false;
        }
    }
    extend(state);
    has_changed
}

fn held(state: &State) -> Checkpoint {
    checkpoint(state.cluster().unwrap()).unwrap()
}

/// Returns what a manager with this state could sign to claim that it is far ahead, with and
/// without a link of its own.
fn forgeries(state: &State) -> [SignedTrust; 2] {
    let mut cluster = Cluster::clone(state.cluster().unwrap());
    cluster.trust_history.as_mut().unwrap().number += 1000;
    let mut forged = bootstrapped();
    forged.set_cluster(cluster);
    let without_link = sign(&forged, &[], None, 0, NOW).unwrap();
    extend(&mut forged);
    [without_link, sign(&forged, &[], None, 0, NOW).unwrap()]
}

#[test]
fn a_changed_or_incomplete_history_is_rejected() {
    let mut state = started();
    let old = held(&state);
    for node in 0..2 {
        happen(
            &mut state,
            Event::SetRole {
                node,
                is_manager: true,
            },
        );
    }
    let signed = sign(&state, &[], None, old.number, NOW).unwrap();
    let changes: [fn(&mut SignedTrust); 7] = [
        |signed| drop(signed.links.remove(0)),
        |signed| drop(signed.links.pop()),
        |signed| signed.links.reverse(),
        |signed| signed.links[0].number += 1,
        |signed| signed.links[1].signature.clear(),
        |signed| signed.summary[1] += 1,
        |signed| signed.signature.clone_from(&signed.links[1].signature),
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut changed = signed.clone();
        change(&mut changed);
        assert_eq!(verify(&old, &changed), None, "change {index}");
    }
    assert_eq!(verify(&held(&started()), &signed), None, "another cluster");
    assert_eq!(verify(&old, &signed).unwrap().checkpoint, held(&state));
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        4 => (0..3u8, any::<bool>()).prop_map(|(node, is_manager)| Event::SetRole { node, is_manager }),
        2 => proptest::bool::weighted(0.3).prop_map(|compromised| Event::Rotate { compromised }),
        1 => Just(Event::Overwrite),
    ];
    vec(event, 1..12)
}

proptest! {
    #![proptest_config(Config {
        cases: 48,
        rng_seed: RngSeed::Fixed(0x5eed),
        failure_persistence: None,
        ..Config::default()
    })]

    #[test]
    fn nodes_move_only_forward_and_never_across_a_compromise(events in events()) {
        check_against_model(RELEASE_0_4_LEVEL - 1, &events);
    }

    #[test]
    fn with_a_floor_nodes_move_only_forward_even_across_a_compromise(events in events()) {
        check_against_model(RELEASE_0_4_LEVEL, &events);
    }
}

/// The model counts changes and compromises. A node and a manager go offline before each event.
fn check_against_model(level: u32, events: &[Event]) {
    let mut state = started_at(level);
    let (mut changes, mut compromises, mut offline) = (0, 0, Vec::new());
    for event in events {
        let replay = sign(&state, &[], None, 0, NOW).unwrap();
        offline.push((
            changes,
            compromises,
            held(&state),
            replay,
            forgeries(&state),
        ));
        changes += u32::from(happen(&mut state, *event));
        let is_compromise = matches!(event, Event::Rotate { compromised: true });
        compromises += u32::from(is_compromise && level < RELEASE_0_4_LEVEL);
        let current = held(&state);
        for (seen_changes, seen_compromises, old, replay, forged) in &offline {
            for signed in forged.iter().chain([replay]) {
                assert_eq!(verify(&current, signed).is_some(), *seen_changes == changes);
            }
            let followed = verify(old, &sign(&state, &[], None, old.number, NOW).unwrap());
            let expected = (*seen_compromises == compromises).then(|| current.clone());
            assert_eq!(followed.map(|trust| trust.checkpoint), expected);
        }
    }
}
