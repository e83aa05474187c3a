//! Records when each unused secret or config was last in use.

use std::collections::BTreeMap;

use prost_types::Timestamp;
use waxseal_secrets::Kind;

use crate::{
    PayloadId,
    objects::{LastUse, Service, Task, names, references},
    state::{State, change::Change, replay_levels::VERSIONS_LEVEL},
};

/// Last-use records, by object kind and ID.
pub(crate) type LastUses = BTreeMap<(Kind, String), LastUse>;

impl State {
    /// Returns the last use of an unused secret or config, or `None` if none was recorded.
    pub fn last_use(&self, object: PayloadId<'_>) -> Option<&LastUse> {
        self.last_uses.get(&(object.kind, object.id.to_owned()))
    }

    /// Returns true if a service or a live task refers to a secret or config.
    pub fn is_in_use(&self, object: PayloadId<'_>) -> bool {
        self.users_of(object).next().is_some()
    }

    /// Returns when a secret or config became unused, or its creation time if it was never used.
    /// Returns `None` if it is in use or doesn't exist.
    pub fn unused_since(&self, object: PayloadId<'_>) -> Option<Timestamp> {
        let meta = self.payload(object)?.meta;
        if self.is_in_use(object) {
            return None;
        }
        let last = self.last_use(object).and_then(|last| last.at);
        let created = meta.and_then(|meta| meta.created_at);
        Some(last.or(created).unwrap_or_default())
    }

    /// Records the last use of each secret or config that lost its last user in these changes.
    pub(crate) fn record_last_uses(&mut self, changes: &[Change], at: Timestamp) {
        if self.feature_level() < VERSIONS_LEVEL {
            return;
        }
        for change in changes {
            match change {
                Change::Task { old: Some(old), .. } => {
                    self.record_last_user(&user_from_task(old), at)
                }
                Change::Service { old: Some(old), .. } => {
                    self.record_last_user(&user_from_service(old), at)
                }
                _ => {}
            }
        }
    }

    fn record_last_user(&mut self, user: &PreviousUser<'_>, at: Timestamp) {
        for &object in &user.objects {
            if self.payload(object).is_none() || self.is_in_use(object) {
                continue;
            }
            let last = LastUse {
                object_id: object.id.to_owned(),
                is_config: object.kind == Kind::Config,
                at: Some(at),
                service: user.service.to_owned(),
                task_id: user.task_id.to_owned(),
            };
            self.last_uses
                .insert((object.kind, object.id.to_owned()), last);
        }
    }
}

/// A service or task as it was before a change.
struct PreviousUser<'a> {
    service: &'a str,
    task_id: &'a str,
    objects: Vec<PayloadId<'a>>,
}

fn user_from_task(task: &Task) -> PreviousUser<'_> {
    // A task that had already terminated wasn't using any secrets or configs.
    let spec = task.spec.as_deref().filter(|_| !references::is_final(task));
    PreviousUser {
        service: &task.service_annotations().name,
        task_id: &task.id,
        objects: spec.into_iter().flat_map(references::payloads_of).collect(),
    }
}

fn user_from_service(service: &Service) -> PreviousUser<'_> {
    PreviousUser {
        service: names::service_name(service),
        task_id: "",
        objects: references::task_specs(service)
            .flat_map(references::payloads_of)
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        objects::{RemoveSecret, RemoveService, TaskState, command::Op},
        testing::{command, report, run, with_running_service},
    };

    #[test]
    fn the_last_user_of_a_secret_is_on_record() {
        let mut state = with_running_service();
        run(&mut state, report("w1", "t1", TaskState::Failed)).unwrap();
        assert_eq!(
            state.last_use(PayloadId::secret("s1")),
            None,
            "the service uses it"
        );
        assert_eq!(state.unused_since(PayloadId::secret("s1")), None);
        let service_id = "svc1".to_owned();
        let removed = Op::RemoveService(RemoveService {
            service_id,
            ..Default::default()
        });
        state.apply(command(3000, removed)).unwrap();
        for object in [PayloadId::secret("s1"), PayloadId::config("c1")] {
            let last = state.last_use(object).unwrap();
            assert_eq!(
                (last.at.unwrap().seconds, last.service.as_str()),
                (3000, "web")
            );
            assert!(!state.is_in_use(object));
            assert_eq!(state.unused_since(object), last.at);
        }
        let restored =
            State::restore(state.snapshot(), std::sync::Arc::clone(&state.cipher)).unwrap();
        assert_eq!(restored.last_uses, state.last_uses);
        let secret_id = "s1".to_owned();
        run(&mut state, Op::RemoveSecret(RemoveSecret { secret_id })).unwrap();
        assert_eq!(state.last_use(PayloadId::secret("s1")), None);
    }
}
