//! Determines the outcome of a command whose proposer never got a response.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tokio::time::Instant;
use waxseal_cluster::{
    Change, State, decode_command,
    objects::{command::Op, give_back::Step},
    version_of,
};

/// Number of removed objects to remember. If more are removed while a request waits for a new
/// leader, the request reports an unknown outcome.
const MAX_REMOVALS: usize = 1024;

/// A command's outcome, inferred from a state that includes every acknowledged command and anything
/// that a previous leader left behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteOutcome {
    /// The command took effect.
    Done {
        /// Version of the state at that time.
        version: u64,
    },
    /// The command had no effect and can be proposed again.
    NotYet,
    /// The outcome can't be determined from the state.
    Unclear,
}

/// The objects that this manager has recently removed from its state. The state alone doesn't show
/// whether a missing object was never created, or was created and then removed by another client.
#[derive(Debug, Default)]
pub(crate) struct RecentRemovals(Mutex<Removals>);

#[derive(Debug, Default)]
struct Removals {
    /// The ID of each object and when its removal was applied, oldest first.
    ids: VecDeque<(String, Instant)>,
    /// The last time at which a removal may have been applied that isn't in `ids`.
    incomplete_until: Option<Instant>,
}

impl RecentRemovals {
    /// Records the removals among a command's changes.
    pub(crate) fn record(&self, changes: &[Change]) {
        for change in changes {
            let (Change::Secret { new: None, .. }
            | Change::Config { new: None, .. }
            | Change::Service { new: None, .. }
            | Change::Node { new: None, .. }) = change
            else {
                continue;
            };
            let mut removals = self.0.lock();
            if removals.ids.len() == MAX_REMOVALS {
                let forgotten = removals.ids.pop_front().map(|(_, time)| time);
                removals.incomplete_until = removals.incomplete_until.max(forgotten);
            }
            removals
                .ids
                .push_back((change.id().to_owned(), Instant::now()));
        }
    }

    /// Records that a snapshot replaced the state, which hides the removals that preceded it.
    pub(crate) fn record_gap(&self) {
        self.0.lock().incomplete_until = Some(Instant::now());
    }

    /// Returns whether an object that can't have existed before `since` was removed, if that is
    /// known.
    fn was_removed(&self, id: &str, since: Instant) -> Option<bool> {
        let is_removed = self.contains(id);
        (is_removed || self.0.lock().incomplete_until < Some(since)).then_some(is_removed)
    }

    fn contains(&self, id: &str) -> bool {
        self.0.lock().ids.iter().any(|(removed, _)| removed == id)
    }
}

/// Returns true if `op` creates an object that exists or was recently removed. A forwarded request
/// can arrive after its own retry, and it must not bring back an object that was removed since.
pub(crate) fn repeats_create(state: &State, removals: &RecentRemovals, op: &Op) -> bool {
    let is_repeated = |id: &str| {
        let exists =
            state.secret(id).is_some() || state.config(id).is_some() || state.service(id).is_some();
        exists || removals.contains(id)
    };
    match op {
        Op::CreateSecret(create) => create.secret.as_ref().is_some_and(|it| is_repeated(&it.id)),
        Op::CreateConfig(create) => create.config.as_ref().is_some_and(|it| is_repeated(&it.id)),
        Op::CreateService(create) => {
            (create.service.as_ref()).is_some_and(|service| is_repeated(&service.id))
        }
        _ => false,
    }
}

/// Infers the outcome of an encoded command that was first proposed after `begun`. A create is
/// recognized by the object's unique ID, and an update by its expected version.
pub(crate) fn resolve(
    state: &State,
    removals: &RecentRemovals,
    command: &[u8],
    begun: Instant,
) -> WriteOutcome {
    let Ok(Some(op)) = decode_command(command).map(|command| command.op) else {
        return WriteOutcome::Unclear;
    };
    let done = WriteOutcome::Done {
        version: state.version(),
    };
    // Look up an object's version, if the object still exists.
    let secret = |id: &str| Some(version_of(state.secret(id)?.meta.as_ref()));
    let config = |id: &str| Some(version_of(state.config(id)?.meta.as_ref()));
    let service = |id: &str| Some(version_of(state.service(id)?.meta.as_ref()));
    let node = |id: &str| Some(version_of(state.node(id)?.meta.as_ref()));
    let created = |id: &str, find: &dyn Fn(&str) -> Option<u64>| match find(id)
        .map(|_| true)
        .or_else(|| removals.was_removed(id, begun))
    {
        Some(true) => done,
        Some(false) => WriteOutcome::NotYet,
        None => WriteOutcome::Unclear,
    };
    let removed = |found: Option<u64>| found.map_or(done, |_| WriteOutcome::NotYet);
    let updated = |found: Option<u64>, expected: u64| match found {
        // Only one of several identical updates is applied. The others are out of sequence.
        Some(version) if expected != 0 && version == expected => WriteOutcome::NotYet,
        _ => WriteOutcome::Unclear,
    };
    match op {
        Op::CreateSecret(create) => created(&create.secret.unwrap_or_default().id, &secret),
        Op::CreateConfig(create) => created(&create.config.unwrap_or_default().id, &config),
        Op::CreateService(create) => created(&create.service.unwrap_or_default().id, &service),
        Op::CreateNode(create) => created(&create.node.unwrap_or_default().id, &node),
        Op::CreateJoinToken(create) => {
            let id = create.token.unwrap_or_default().id;
            state.join_token(&id).map_or(WriteOutcome::NotYet, |_| done)
        }
        Op::RemoveSecret(remove) => removed(secret(&remove.secret_id)),
        Op::RemoveConfig(remove) => removed(config(&remove.config_id)),
        Op::RemoveService(remove) => removed(service(&remove.service_id)),
        Op::RemoveNode(remove) => removed(node(&remove.node_id)),
        Op::UpdateCluster(update) => {
            let cluster = state.cluster();
            let found = cluster.map(|cluster| version_of(cluster.meta.as_ref()));
            updated(found, update.expected_version)
        }
        Op::UpdateSecret(update) => updated(secret(&update.secret_id), update.expected_version),
        Op::UpdateConfig(update) => updated(config(&update.config_id), update.expected_version),
        Op::UpdateService(update) => updated(service(&update.service_id), update.expected_version),
        Op::UpdateNode(update) => updated(node(&update.node_id), update.expected_version),
        // A missing confirmation proves nothing, because someone may have canceled it.
        Op::GiveBack(op)
            if op.step() == Step::Confirm
                && state
                    .takeover()
                    .is_some_and(|it| it.is_returning(&op.node_id)) =>
        {
            done
        }
        _ => WriteOutcome::Unclear,
    }
}

#[cfg(test)]
mod tests {
    use waxseal_cluster::{
        encode_command,
        objects::{
            Command, CreateSecret, GiveBack, ObserveNodes, RemoveSecret, Secret, SecretSpec,
            UpdateSecret,
        },
        timestamp,
    };

    use super::*;
    use crate::testing::{NOW, World};

    fn outcome(world: &World, op: Op) -> WriteOutcome {
        outcome_with(world, &RecentRemovals::default(), op, Instant::now())
    }

    fn outcome_with(
        world: &World,
        removals: &RecentRemovals,
        op: Op,
        begun: Instant,
    ) -> WriteOutcome {
        let now = time::OffsetDateTime::from_unix_timestamp(NOW).unwrap();
        let command = Command::new(crate::component("test"), timestamp(now), op);
        resolve(
            &world.state,
            removals,
            &encode_command(&command).unwrap(),
            begun,
        )
    }

    fn create(id: &str) -> Op {
        Op::CreateSecret(CreateSecret {
            secret: Some(Secret {
                id: id.into(),
                spec: Some(SecretSpec::default()),
                ..Secret::default()
            }),
        })
    }

    fn update(id: &str, expected_version: u64) -> Op {
        Op::UpdateSecret(UpdateSecret {
            secret_id: id.into(),
            expected_version,
            ..UpdateSecret::default()
        })
    }

    fn remove(id: &str) -> Op {
        Op::RemoveSecret(RemoveSecret {
            secret_id: id.into(),
        })
    }

    #[test]
    fn an_outcome_that_the_state_does_not_show_is_unclear() {
        let world = World::new();
        let version = version_of(world.state.secret("s1").unwrap().meta.as_ref());
        assert_eq!(
            outcome(&world, update("s1", version + 1)),
            WriteOutcome::Unclear
        );
        assert_eq!(outcome(&world, update("s1", 0)), WriteOutcome::Unclear);
        assert_eq!(outcome(&world, update("gone", 1)), WriteOutcome::Unclear);
        let observed = Op::ObserveNodes(ObserveNodes::default());
        assert_eq!(outcome(&world, observed), WriteOutcome::Unclear);
        let removals = RecentRemovals::default();
        let malformed = resolve(&world.state, &removals, b"no command", Instant::now());
        assert_eq!(malformed, WriteOutcome::Unclear);
    }

    #[test]
    fn an_object_that_another_client_removed_is_not_created_again() {
        let (mut world, removals, begun) =
            (World::new(), RecentRemovals::default(), Instant::now());
        world.create_secret("s2", b"x");
        let changes = world.run(remove("s2"));
        removals.record(&changes);
        let version = world.state.version();
        let outcome = |id, begun| outcome_with(&world, &removals, create(id), begun);
        assert_eq!(outcome("s2", begun), WriteOutcome::Done { version });
        assert_eq!(outcome("s3", begun), WriteOutcome::NotYet);
        let repeats = |id| repeats_create(&world.state, &removals, &create(id));
        assert_eq!(["s1", "s2", "s3"].map(repeats), [true, true, false]);
        // Once the list overflows, it can't prove that a missing object was never created.
        (0..MAX_REMOVALS).for_each(|_| removals.record(&changes));
        assert_eq!(removals.0.lock().ids.len(), MAX_REMOVALS);
        assert_eq!(outcome("s3", begun), WriteOutcome::Unclear);
        let later = Instant::now() + std::time::Duration::from_secs(1);
        assert_eq!(outcome("s3", later), WriteOutcome::NotYet);
    }

    #[test]
    fn a_snapshot_hides_whether_a_missing_object_was_created() {
        let (world, removals, begun) = (World::new(), RecentRemovals::default(), Instant::now());
        removals.record_gap();
        let version = world.state.version();
        let outcome = |id| outcome_with(&world, &removals, create(id), begun);
        assert_eq!(outcome("s1"), WriteOutcome::Done { version });
        assert_eq!(outcome("s2"), WriteOutcome::Unclear);
    }

    #[test]
    fn the_state_shows_whether_a_host_confirmed_the_way_back() {
        let mut world = World::new();
        let now = time::OffsetDateTime::from_unix_timestamp(NOW).unwrap();
        world.state.take_over(Vec::new(), timestamp(now)).unwrap();
        let give_back = |step: Step, node_id: &str| {
            Op::GiveBack(GiveBack {
                step: step.into(),
                node_id: node_id.into(),
                can_start_alone: false,
            })
        };
        let confirm = |node_id| give_back(Step::Confirm, node_id);
        assert_eq!(outcome(&world, confirm("m1")), WriteOutcome::Unclear);
        world.run(confirm("m1"));
        assert_eq!(outcome(&world, confirm("w1")), WriteOutcome::Unclear);
        let cancel = give_back(Step::Cancel, "m1");
        assert_eq!(outcome(&world, cancel.clone()), WriteOutcome::Unclear);
        let version = world.state.version();
        assert_eq!(
            outcome(&world, confirm("m1")),
            WriteOutcome::Done { version }
        );
        world.run(cancel);
        assert_eq!(outcome(&world, confirm("m1")), WriteOutcome::Unclear);
    }

    #[test]
    fn ids_and_versions_show_the_outcome() {
        let world = World::new();
        let version = world.state.version();
        assert_eq!(
            outcome(&world, create("s1")),
            WriteOutcome::Done { version }
        );
        assert_eq!(outcome(&world, create("s2")), WriteOutcome::NotYet);
        assert_eq!(
            outcome(&world, remove("s2")),
            WriteOutcome::Done { version }
        );
        assert_eq!(outcome(&world, remove("s1")), WriteOutcome::NotYet);
        let current = version_of(world.state.secret("s1").unwrap().meta.as_ref());
        assert_eq!(outcome(&world, update("s1", current)), WriteOutcome::NotYet);
    }
}
