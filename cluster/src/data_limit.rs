//! Limits the data in secrets and configs, because every manager keeps all of it in memory.
//!
//! The API checks a client's command before proposing it. `apply` never checks the limit, so the
//! leader's own renewals and rollbacks are exempt, and so is the state in a backup.

use std::fmt;

use waxseal_secrets::Kind;

use crate::{
    PayloadId, Refusal, State, config_name,
    objects::{ChangeVersions, Node, Secret, command::Op, names::name_of, version_change::Change},
    secret_name,
    trust::unlock_key::name_or_id,
};

/// The data may use `1 / MEMORY_SHARE` of a manager's memory. The rest is for the other objects,
/// the Raft log, and the second copy of the state that a manager holds while it loads a snapshot.
const MEMORY_SHARE: u64 = 4;
/// A new version up to this size is always accepted, so that you can replace a leaked password, or
/// a key with its certificate chain. An object keeps only a limited number of versions.
const SMALL_VERSION_BYTES: usize = 16 * 1024;

/// The total size of the data in secrets and configs, and its limit.
#[derive(Clone, Copy)]
pub struct DataUsage<'a> {
    /// See [`State::data_bytes`].
    pub used_bytes: u64,
    /// The limit for `used_bytes`.
    pub limit_bytes: u64,
    /// The manager with the least memory, which determines the limit.
    pub manager: &'a Node,
}

impl fmt::Display for DataUsage<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mebibytes = |bytes| bytes as f64 / f64::from(1 << 20);
        write!(
            f,
            "secrets and configs use {:.1} MiB, and the limit is {:.1} MiB, a quarter of the \
             memory that the daemon on manager {} may use",
            mebibytes(self.used_bytes),
            mebibytes(self.limit_bytes),
            name_or_id(self.manager)
        )
    }
}

/// A value that a command would store.
struct Addition<'a> {
    kind: Kind,
    name: &'a str,
    data: &'a [u8],
    target: Target<'a>,
}

enum Target<'a> {
    NewObject,
    /// A recreated object that reuses the value that was retained when the original was removed.
    Retained,
    /// A new version of the object with this ID.
    Version(&'a str),
}

impl Op {
    /// Returns true for the commands that [`State::check_data_limit`] can reject.
    pub fn may_add_data(&self) -> bool {
        matches!(
            self,
            Op::CreateSecret(_)
                | Op::CreateConfig(_)
                | Op::UpdateSecret(_)
                | Op::UpdateConfig(_)
                | Op::ChangeVersions(_)
                | Op::ImportSecrets(_)
        )
    }
}

impl State {
    /// Returns the usage and the limit, or `None` if no manager has reported its memory yet.
    pub fn data_usage(&self) -> Option<DataUsage<'_>> {
        let managers = self.usage.manager_memory.iter();
        let (id, memory) = managers.min_by_key(|(_, memory)| **memory)?;
        Some(DataUsage {
            used_bytes: self.data_bytes(),
            limit_bytes: memory / MEMORY_SHARE,
            manager: self.node(id)?,
        })
    }

    /// Checks that the data in these commands fits, along with the `pending_bytes` of commands
    /// that are still being committed. Returns the size of the data that counts toward the limit.
    ///
    /// # Errors
    /// Returns [`Refusal::Precondition`].
    pub fn check_data_limit<'a>(
        &'a self,
        ops: impl IntoIterator<Item = &'a Op>,
        pending_bytes: u64,
    ) -> Result<u64, Refusal> {
        let mut additions = Vec::from_iter(ops.into_iter().flat_map(|op| self.additions(op)));
        let total = |all: &[Addition<'_>]| all.iter().map(|it| it.data.len() as u64).sum::<u64>();
        let Some(mut usage) = self.data_usage() else {
            return Ok(total(&additions));
        };
        usage.used_bytes += pending_bytes;
        let free = usage.limit_bytes.saturating_sub(usage.used_bytes);
        // The exemptions cost more to check, and they only matter at the limit.
        if total(&additions) > free {
            additions.retain(|addition| !self.is_exempt(addition));
        }
        match total(&additions) {
            bytes if bytes <= free => Ok(bytes),
            bytes => Err(Refusal::precondition(format!(
                "there is no space for {} KiB of new data: {usage}",
                bytes.div_ceil(1024)
            ))
            .hint(
                "remove unused secrets and configs, erase old versions with `waxseal config \
                 prune` or `waxseal secret prune`, or give that manager more memory",
            )),
        }
    }

    fn is_exempt(&self, addition: &Addition<'_>) -> bool {
        let Addition {
            kind, name, data, ..
        } = *addition;
        let is_exempt = match addition.target {
            // `apply` rejects a name that is taken, with a more useful error.
            Target::NewObject => self.payload_id(kind, name).is_some(),
            Target::Retained => true,
            Target::Version(id) => {
                data.len() <= SMALL_VERSION_BYTES
                    || self.is_current_data(PayloadId::new(kind, id), data)
            }
        };
        // After a recovery, a task may have the only copy of a value.
        is_exempt || self.unsaved().has_reported(kind, name)
    }

    fn additions<'a>(&'a self, op: &'a Op) -> Vec<Addition<'a>> {
        match op {
            Op::CreateSecret(op) => op.secret.iter().map(|it| self.new_secret(it)).collect(),
            Op::CreateConfig(op) => Vec::from_iter(op.config.iter().map(|config| Addition {
                kind: Kind::Config,
                name: config_name(config),
                data: &config.spec().data,
                target: new_target(self.retained_for_config(config).is_some()),
            })),
            Op::UpdateSecret(op) => {
                Vec::from_iter(op.spec.iter().filter_map(|spec| {
                    self.new_version(PayloadId::secret(&op.secret_id), &spec.data)
                }))
            }
            Op::UpdateConfig(op) => {
                Vec::from_iter(op.spec.iter().filter_map(|spec| {
                    self.new_version(PayloadId::config(&op.config_id), &spec.data)
                }))
            }
            Op::ChangeVersions(op) => self.new_versions(op).collect(),
            Op::ImportSecrets(op) => {
                let created = op.created.iter().map(|secret| self.new_secret(secret));
                let updated = op.updated.iter().flat_map(|op| self.new_versions(op));
                created.chain(updated).collect()
            }
            _ => Vec::new(),
        }
    }

    fn new_secret<'a>(&self, secret: &'a Secret) -> Addition<'a> {
        Addition {
            kind: Kind::Secret,
            name: secret_name(secret),
            data: &secret.spec().data,
            target: new_target(self.retained_for_secret(secret).is_some()),
        }
    }

    fn new_versions<'a>(&'a self, op: &'a ChangeVersions) -> impl Iterator<Item = Addition<'a>> {
        op.changes.iter().filter_map(|change| match &change.change {
            Some(Change::Data(data)) => {
                self.new_version(PayloadId::new(change.kind(), &change.object_id), data)
            }
            _ => None,
        })
    }

    fn new_version<'a>(&'a self, object: PayloadId<'a>, data: &'a [u8]) -> Option<Addition<'a>> {
        Some(Addition {
            kind: object.kind,
            name: name_of(self.payload(object)?.annotations),
            data,
            target: Target::Version(object.id),
        })
    }
}

fn new_target<'a>(is_retained: bool) -> Target<'a> {
    if is_retained {
        Target::Retained
    } else {
        Target::NewObject
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        memory_limit_plugin,
        objects::{
            HeldValue, HeldValues, ImportSecrets, NodeRole, RemoveConfig, VersionChange,
            nodes::PLUGIN_TYPE,
        },
        testing::{bootstrapped, create_config, create_secret, describe, node, run},
        versions::STACK_LABEL,
    };

    const LIMIT: usize = 300_000;
    const LARGE: usize = LIMIT / 3;

    fn add_node(state: &mut State, id: &str, role: NodeRole, host: usize, daemon: Option<usize>) {
        let mut node = node(id, role);
        let plugin = daemon.map(|bytes| memory_limit_plugin(bytes as u64));
        let plugins = Vec::from_iter(plugin.iter().map(|name| (PLUGIN_TYPE, name.as_str())));
        describe(&mut node, &plugins);
        let resources = &mut node.description.as_mut().unwrap().resources;
        resources.get_or_insert_default().memory_bytes = host as i64;
        state.set_node(id, Some(node));
    }

    fn version(id: &str, change: Change) -> Op {
        let change = VersionChange {
            object_id: id.into(),
            is_config: id.starts_with('c'),
            change: Some(change),
            ..VersionChange::default()
        };
        Op::ChangeVersions(ChangeVersions {
            changes: vec![change],
            digest_key: vec![7; 32],
        })
    }

    fn submit(state: &mut State, op: Op) -> Result<(), Refusal> {
        assert!(op.may_add_data());
        state.check_data_limit([&op], 0)?;
        run(state, op).unwrap();
        assert_eq!(state.data_bytes(), state.counted_data_bytes());
        Ok(())
    }

    /// Returns a state that is exactly at the limit, with a secret and two versions of a config.
    fn full() -> State {
        let mut state = bootstrapped();
        add_node(&mut state, "m", NodeRole::Manager, 4 * LIMIT, None);
        submit(&mut state, create_secret("s1", "db", &vec![1; LARGE])).unwrap();
        submit(&mut state, create_config("c1", "app", &vec![1; LARGE])).unwrap();
        submit(&mut state, version("c1", Change::Data(vec![2; LARGE]))).unwrap();
        state
    }

    #[test]
    fn new_data_is_rejected_until_something_is_erased() {
        let mut state = full();
        let Op::CreateSecret(created) = create_secret("s2", "new", b"x") else {
            unreachable!()
        };
        let import = Op::ImportSecrets(ImportSecrets {
            created: created.secret.into_iter().collect(),
            updated: None,
        });
        for op in [
            create_secret("s2", "new", b"x"),
            create_config("c2", "new", b"x"),
            import,
            version("s1", Change::Data(vec![3; SMALL_VERSION_BYTES + 1])),
            version("c1", Change::Data(vec![3; SMALL_VERSION_BYTES + 1])),
        ] {
            let text = submit(&mut state, op).unwrap_err().to_string();
            assert!(text.contains("the limit is 0.3 MiB"), "{text}");
        }
        submit(&mut state, version("c1", Change::Keep(1))).unwrap();
        submit(&mut state, create_config("c2", "new", &vec![1; LARGE])).unwrap();
    }

    #[test]
    fn pending_data_and_the_commands_of_one_request_count_together() {
        let mut state = full();
        submit(&mut state, version("c1", Change::Keep(1))).unwrap();
        let op = create_config("c2", "new", &vec![1; LARGE]);
        assert_eq!(state.check_data_limit([&op], 0), Ok(LARGE as u64));
        assert!(state.check_data_limit([&op], 1).is_err());
        assert!(state.check_data_limit([&op, &op], 0).is_err());
    }

    #[test]
    fn rollbacks_small_versions_and_unchanged_data_work_above_the_limit() {
        let mut state = full();
        add_node(&mut state, "m", NodeRole::Manager, LIMIT, None);
        for op in [
            version("c1", Change::Data(vec![2; LARGE])),
            version("c1", Change::Rollback(0)),
            version("s1", Change::Data(vec![3; SMALL_VERSION_BYTES])),
        ] {
            submit(&mut state, op).unwrap();
        }
    }

    #[test]
    fn a_retained_value_counts_and_can_be_restored_at_the_limit() {
        let mut state = full();
        let Op::CreateConfig(mut op) = create_config("c2", "shop_app", &vec![1; LARGE]) else {
            unreachable!()
        };
        let spec = op.config.as_mut().unwrap().spec.as_mut().unwrap();
        let labels = &mut spec.annotations.as_mut().unwrap().labels;
        labels.insert(STACK_LABEL.into(), "shop".into());
        run(&mut state, Op::CreateConfig(op.clone())).unwrap();
        submit(&mut state, version("c2", Change::Data(vec![2]))).unwrap();
        let config_id = "c2".to_owned();
        run(&mut state, Op::RemoveConfig(RemoveConfig { config_id })).unwrap();
        assert!(state.data_bytes() > LIMIT as u64);
        assert_eq!(state.data_bytes(), state.counted_data_bytes());
        submit(&mut state, Op::CreateConfig(op)).unwrap();
    }

    #[test]
    fn a_value_that_a_recovery_lost_can_be_saved_at_the_limit() {
        let mut state = full();
        let mut worker = node("w", NodeRole::Worker);
        let held: &mut HeldValues = worker.unsaved_values.get_or_insert_default();
        held.values.push(HeldValue {
            name: "lost".into(),
            ..HeldValue::default()
        });
        state.set_node("w", Some(worker));
        assert!(submit(&mut state, create_config("c2", "lost", b"x")).is_err());
        submit(&mut state, create_secret("s2", "lost", b"x")).unwrap();
    }

    #[test]
    fn the_manager_with_the_least_memory_sets_the_limit() {
        let mut state = bootstrapped();
        let limit = |state: &State| {
            let usage = state.data_usage()?;
            Some((usage.manager.id.clone(), usage.limit_bytes))
        };
        add_node(&mut state, "worker", NodeRole::Worker, 40, None);
        add_node(&mut state, "unknown", NodeRole::Manager, 0, None);
        assert_eq!(limit(&state), None);
        add_node(&mut state, "a", NodeRole::Manager, 4000, Some(8000));
        assert_eq!(limit(&state), Some(("a".into(), 1000)));
        add_node(&mut state, "b", NodeRole::Manager, 8000, Some(400));
        assert_eq!(limit(&state), Some(("b".into(), 100)));
        add_node(&mut state, "b", NodeRole::Worker, 8000, Some(400));
        assert_eq!(limit(&state), Some(("a".into(), 1000)));
        state.set_node("a", None);
        assert_eq!(limit(&state), None);
    }
}
