//! Determines the outcome of a command whose proposer never got a response.

use waxseal_cluster::{State, decode_command, objects::command::Op, version_of};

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

/// Infers the outcome of an encoded command. A create is recognized by the object's unique ID, and
/// an update by its expected version.
pub(crate) fn resolve(state: &State, command: &[u8]) -> WriteOutcome {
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
    let created = |found: Option<u64>| found.map_or(WriteOutcome::NotYet, |_| done);
    let removed = |found: Option<u64>| found.map_or(done, |_| WriteOutcome::NotYet);
    let updated = |found: Option<u64>, expected: u64| match found {
        // Only one of several identical updates is applied. The others are out of sequence.
        Some(version) if expected != 0 && version == expected => WriteOutcome::NotYet,
        _ => WriteOutcome::Unclear,
    };
    match op {
        Op::CreateSecret(create) => created(secret(&create.secret.unwrap_or_default().id)),
        Op::CreateConfig(create) => created(config(&create.config.unwrap_or_default().id)),
        Op::CreateService(create) => created(service(&create.service.unwrap_or_default().id)),
        Op::CreateNode(create) => created(node(&create.node.unwrap_or_default().id)),
        Op::CreateJoinToken(create) => {
            let id = create.token.unwrap_or_default().id;
            created(state.join_token(&id).map(|_| 0))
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
        _ => WriteOutcome::Unclear,
    }
}

#[cfg(test)]
mod tests {
    use waxseal_cluster::{
        encode_command,
        objects::{
            Command, CreateSecret, ObserveNodes, RemoveSecret, Secret, SecretSpec, UpdateSecret,
        },
        timestamp,
    };

    use super::*;
    use crate::testing::{NOW, World};

    fn outcome(world: &World, op: Op) -> WriteOutcome {
        let now = time::OffsetDateTime::from_unix_timestamp(NOW).unwrap();
        let command = Command::new(crate::component("test"), timestamp(now), op);
        resolve(&world.state, &encode_command(&command).unwrap())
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
        assert_eq!(resolve(&world.state, b"no command"), WriteOutcome::Unclear);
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
        let present = version_of(world.state.secret("s1").unwrap().meta.as_ref());
        assert_eq!(outcome(&world, update("s1", present)), WriteOutcome::NotYet);
    }
}
