//! Tests replacing all network keys with one command.

use time::OffsetDateTime;

use super::*;
use crate::{
    objects::{Node, NodeState, RetireNetworkKeys},
    plan::{
        is_key_rotation_due, key_rotation, nodes_without_newest_keys, offline_nodes_with_old_keys,
    },
};

const RETIRE: Op = Op::RetireNetworkKeys(RetireNetworkKeys {});

fn keys(state: &State) -> &NetworkKeys {
    state.cluster().unwrap().network_keys.as_ref().unwrap()
}

fn change_node(state: &mut State, id: &str, change: impl FnOnce(&mut Node)) {
    let mut node = Node::clone(state.node(id).unwrap());
    change(&mut node);
    state.set_node(id, Some(node));
}

fn confirm(state: &mut State, id: &str) {
    let time = keys(state).current().unwrap().time;
    change_node(state, id, |node| node.network_keys_seen = time);
}

/// Rotates the keys if that is due, as the leader does. Returns true if it rotated them.
fn lead(state: &mut State) -> bool {
    let is_due = is_key_rotation_due(state, OffsetDateTime::from_unix_timestamp(1000).unwrap());
    if is_due {
        let op = key_rotation(state, [vec![2; 16], vec![2; 16]]).unwrap();
        run(state, op).unwrap();
    }
    is_due
}

fn confirmed() -> State {
    let mut state = started();
    confirm(&mut state, "w1");
    confirm(&mut state, "w2");
    state
}

#[test]
fn any_leader_rotates_one_confirmed_step_at_a_time_until_no_retired_key_is_left() {
    let mut state = confirmed();
    assert!(!lead(&mut state));
    run(&mut state, RETIRE).unwrap();
    for left in [3, 2, 1] {
        assert_eq!(keys(&state).rotations_left(), left);
        assert!(lead(&mut state));
        state = restored(&state);
        confirm(&mut state, "w1");
        assert!(!lead(&mut state), "w2 has not confirmed");
        confirm(&mut state, "w2");
    }
    assert!(!lead(&mut state));
    let current = keys(&state).current().unwrap();
    let mut current = current.gossip.iter().chain(current.ipsec);
    assert!(current.all(|key| key.key == [2; 16]));
}

#[test]
fn rotations_wait_for_a_node_that_is_looking_for_the_leader_but_not_for_one_that_is_down() {
    let mut state = confirmed();
    run(&mut state, RETIRE).unwrap();
    assert!(lead(&mut state));
    confirm(&mut state, "w1");
    let set_state = |state: &mut State, to: NodeState| {
        change_node(state, "w2", |node| {
            node.status.get_or_insert_default().set_state(to);
        });
    };
    set_state(&mut state, NodeState::Unknown);
    assert_eq!(nodes_without_newest_keys(&state).len(), 1);
    assert!(offline_nodes_with_old_keys(&state).is_empty());
    assert!(!lead(&mut state));
    set_state(&mut state, NodeState::Down);
    assert!(lead(&mut state));
    assert_eq!(offline_nodes_with_old_keys(&state).len(), 1);
}

#[test]
fn retiring_again_also_retires_the_keys_that_were_added_since() {
    let mut state = confirmed();
    run(&mut state, RETIRE).unwrap();
    assert!(lead(&mut state));
    run(&mut state, RETIRE).unwrap();
    assert_eq!(keys(&state).rotations_left(), 3);
    set_level(&mut state, 9);
    run(&mut state, RETIRE).unwrap_err();
}
