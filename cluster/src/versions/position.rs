//! Finds out whether a node has seen a state that the managers have lost, even if nobody declared a
//! recovery. That happens when the only manager is reverted to a snapshot of its virtual machine.
//!
//! State versions repeat after such a revert, so each leadership also has a random ID.

use prost_types::Timestamp;

use crate::{
    Refusal, State,
    objects::{Cluster, Leadership, Node, StatePosition},
};

/// Maximum number of recorded leaderships. A node that last connected before all of them can't be
/// checked.
const MAX_LEADERSHIPS: usize = 256;

impl State {
    /// Returns the position of this state, or `None` if no leadership has been recorded.
    pub fn position(&self) -> Option<StatePosition> {
        Some(StatePosition {
            leadership: self.cluster()?.leaderships.last()?.id,
            version: self.version(),
            unix_seconds: self.last_time?.seconds,
        })
    }

    /// Returns the current leadership's start time if a node's values must be checked. That is the
    /// case if this state doesn't descend from the state that the node has `seen`.
    pub fn unchecked_since(&self, node: &Node, seen: &StatePosition) -> Option<Timestamp> {
        let leaderships = &self.cluster()?.leaderships;
        let is_lost = match leaderships.iter().position(|it| it.id == seen.leadership) {
            Some(index) => {
                let next = leaderships.get(index + 1);
                seen.version > next.map_or(self.version(), |leadership| leadership.since)
            }
            None => leaderships.len() < MAX_LEADERSHIPS || seen.version > leaderships[0].since,
        };
        // A declared recovery has required a check of every node.
        let is_checked = node.checked_position.as_ref() == Some(seen)
            || (self.recovered_at()).is_some_and(|at| at.seconds > seen.unix_seconds);
        leaderships.last()?.at.filter(|_| is_lost && !is_checked)
    }

    /// Adds a leadership. Clients can't see the list, so the cluster object keeps its version.
    pub(crate) fn record_leadership(&mut self, new: Leadership) -> Result<(), Refusal> {
        let mut cluster = Cluster::clone(self.cluster().ok_or(Refusal::Stale)?);
        let leaderships = &mut cluster.leaderships;
        if leaderships.iter().all(|leadership| leadership.id != new.id) {
            leaderships.push(new);
            leaderships.drain(..leaderships.len().saturating_sub(MAX_LEADERSHIPS));
            self.set_cluster(cluster);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::{
        collection::vec,
        prelude::*,
        test_runner::{Config, RngSeed},
    };

    use super::*;
    use crate::{
        objects::{RequireValueCheck, command::Op},
        testing::{at, bootstrapped, create_worker, run},
    };

    fn elect(state: &mut State, id: u64) {
        let (since, at) = (state.version(), Some(at(1000)));
        run(state, Op::RecordLeadership(Leadership { id, since, at })).unwrap();
    }

    fn must_check(state: &State, seen: &StatePosition) -> bool {
        let node = state.node("w1").unwrap();
        state.unchecked_since(node, seen).is_some()
    }

    fn started() -> State {
        let mut state = bootstrapped();
        run(&mut state, create_worker("w1")).unwrap();
        elect(&mut state, 0);
        state
    }

    #[test]
    fn each_lost_position_is_checked_once() {
        let mut state = started();
        let mut lost = state.clone();
        elect(&mut lost, 1);
        let seen = lost.position();
        assert!(must_check(&state, &seen.unwrap()));
        let (node_id, since) = ("w1".into(), None);
        let op = RequireValueCheck {
            node_id,
            seen,
            since,
        };
        run(&mut state, Op::RequireValueCheck(op)).unwrap();
        assert!(state.node("w1").unwrap().unsaved_values.is_some());
        assert!(!must_check(&state, &seen.unwrap()));
    }

    #[test]
    fn a_node_that_was_offline_for_many_elections_is_not_blocked() {
        let mut state = started();
        let seen = state.position().unwrap();
        for id in 1..=MAX_LEADERSHIPS as u64 {
            elect(&mut state, id);
        }
        assert!(!must_check(&state, &seen));
    }

    proptest! {
        #![proptest_config(Config {
            rng_seed: RngSeed::Fixed(0x5eed),
            failure_persistence: None,
            ..Config::default()
        })]

        /// The model lists the steps that led to each state. A revert restarts the manager.
        #[test]
        fn a_position_is_lost_if_its_steps_are(steps in vec((0..4u8, any::<usize>()), 1..24)) {
            let mut states = vec![(started(), Vec::new())];
            for (id, (kind, pick)) in (1..).zip(steps) {
                let from = if kind == 0 { pick % states.len() } else { states.len() - 1 };
                let (mut state, mut path) = states[from].clone();
                if kind < 2 {
                    elect(&mut state, id);
                } else {
                    run(&mut state, create_worker(&format!("node{id}"))).unwrap();
                }
                path.push(id);
                for (earlier, earlier_path) in &states {
                    let is_lost = !path.starts_with(earlier_path);
                    prop_assert_eq!(must_check(&state, &earlier.position().unwrap()), is_lost);
                }
                states.push((state, path));
            }
        }
    }
}
