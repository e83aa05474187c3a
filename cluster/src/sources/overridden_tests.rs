//! Tests the retention of values that replaced a stack's data. `model.rs` covers random sequences.

use waxseal_secrets::Kind;

use super::{RETENTION_SECS, tests::*};
use crate::{
    Applied, PayloadId, Refusal, State,
    backup::protection,
    objects::{
        Annotations, Cluster, Config, ConfigSpec, ConfineStack, Confinement, CreateConfig,
        CreateSecret, Driver, HeldValue, PurgeSecret, RemoveConfig, Secret, SecretSpec,
        SetUsePolicy, UpdateConfigObject, UpdateSecret, UsePolicy, VersionHistory, command::Op,
        version_change::Change,
    },
    state::feature_level::RELEASE_0_6_LEVEL,
    testing::{annotations, command, create_service, run, service_spec},
    versions::STACK_LABEL,
};

const KINDS: [Kind; 2] = [Kind::Secret, Kind::Config];

/// A name that a stack deploys. An empty stack stands for an object without the label.
#[derive(Clone, Copy)]
struct File {
    kind: Kind,
    name: &'static str,
    stack: &'static str,
}

fn file(kind: Kind) -> File {
    File {
        kind,
        name: "web_pw",
        stack: "web",
    }
}

impl File {
    fn id(self, state: &State) -> String {
        state.payload_id(self.kind, self.name).unwrap().to_owned()
    }

    fn annotations(self) -> Option<Annotations> {
        let mut annotations = annotations(self.name)?;
        let label = (STACK_LABEL.into(), self.stack.into());
        annotations
            .labels
            .extend((!self.stack.is_empty()).then_some(label));
        Some(annotations)
    }

    /// Returns the command that `docker stack deploy` causes.
    fn op(self, state: &State, data: &str) -> Op {
        let secret = Some(SecretSpec {
            annotations: self.annotations(),
            data: data.into(),
            ..SecretSpec::default()
        });
        let config = Some(ConfigSpec {
            annotations: self.annotations(),
            data: data.into(),
            ..ConfigSpec::default()
        });
        let (id, digest_key) = (format!("id{}", state.version()), vec![3; 32]);
        let existing = state.payload_id(self.kind, self.name).map(str::to_owned);
        let object = existing.as_ref().map(|id| PayloadId::new(self.kind, id));
        let expected_version = crate::version_of(object.and_then(|it| state.payload_meta(it)));
        let mut op = match (self.kind, existing) {
            (Kind::Secret, None) => Op::CreateSecret(CreateSecret {
                secret: Some(Secret {
                    id,
                    spec: secret,
                    ..Secret::default()
                }),
            }),
            (Kind::Config, None) => Op::CreateConfig(CreateConfig {
                config: Some(Config {
                    id,
                    spec: config,
                    ..Config::default()
                }),
            }),
            (Kind::Secret, Some(secret_id)) => Op::UpdateSecret(UpdateSecret {
                secret_id,
                expected_version,
                spec: secret,
                digest_key,
                origin_change: None,
            }),
            (Kind::Config, Some(config_id)) => Op::UpdateConfig(UpdateConfigObject {
                config_id,
                expected_version,
                spec: config,
                digest_key,
            }),
        };
        state.prepare_deployment(&mut op).unwrap();
        op
    }

    fn deploy(self, state: &mut State, data: &str) -> Applied {
        let op = self.op(state, data);
        run(state, op).unwrap()
    }

    fn change(self, state: &mut State, change: Change, problem: &str) {
        let mut op = versions(&self.id(state), change);
        op.changes[0].is_config = self.kind == Kind::Config;
        op.changes[0].problem = problem.into();
        run(state, Op::ChangeVersions(op)).unwrap();
    }

    fn update(self, state: &mut State, data: &str) {
        self.change(state, Change::Data(data.into()), "");
    }

    fn try_remove(self, state: &mut State) -> Result<Applied, Refusal> {
        let id = self.id(state);
        let op = match self.kind {
            Kind::Secret => remove(&id),
            Kind::Config => Op::RemoveConfig(RemoveConfig { config_id: id }),
        };
        run(state, op)
    }

    /// Also passes the state through a snapshot.
    fn remove(self, state: &mut State) -> Applied {
        let applied = self.try_remove(state).unwrap();
        *state = reloaded(state);
        applied
    }

    fn rotate_and_remove(self, state: &mut State, data: &str) -> Applied {
        self.deploy(state, "file");
        self.update(state, data);
        self.remove(state)
    }

    fn purge(self, only_if_expired: bool) -> Op {
        Op::PurgeSecret(PurgeSecret {
            name: self.name.to_uppercase(),
            secret_id: String::new(),
            only_if_expired,
            is_config: self.kind == Kind::Config,
        })
    }

    fn history(self, state: &State) -> VersionHistory {
        state
            .full_history(PayloadId::new(self.kind, &self.id(state)))
            .unwrap()
    }

    /// Returns the current version and its data.
    fn current(self, state: &State) -> (u64, String) {
        let (id, number) = (self.id(state), self.history(state).current);
        let data = state.version_data(PayloadId::new(self.kind, &id), number);
        (number, String::from_utf8(data.unwrap().to_vec()).unwrap())
    }
}

fn count(state: &State) -> usize {
    state.retained_values().count()
}

#[test]
fn an_unchanged_file_continues_with_the_updated_value() {
    for (kind, is_pruned) in KINDS.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let (mut state, file) = (cluster(), file(kind));
        file.deploy(&mut state, "file");
        file.update(&mut state, "rotated");
        if is_pruned {
            file.change(&mut state, Change::Keep(1), "");
        }
        for _ in 0..2 {
            file.remove(&mut state);
            assert_eq!(count(&state), 1);
            assert_eq!(protection(&state).unsaved, [""; 0]);
            // The second deploy is an update.
            for _ in 0..2 {
                assert_eq!(file.deploy(&mut state, "file").changes.len(), 1);
                assert_eq!(file.current(&state), (2, "rotated".into()));
                assert_eq!(count(&state), 0);
            }
        }
        file.deploy(&mut state, "changed");
        assert_eq!(file.current(&state), (3, "changed".into()));
    }
}

#[test]
fn a_changed_file_wins_and_a_rollback_reaches_the_retained_value() {
    for file in KINDS.map(file) {
        let mut state = cluster();
        file.rotate_and_remove(&mut state, "rotated");
        let applied = file.deploy(&mut state, "changed");
        assert!(matches!(
            applied.changes[..],
            [crate::Change::Secret { old: None, .. } | crate::Change::Config { old: None, .. }]
        ));
        assert_eq!(file.current(&state), (3, "changed".into()));
        assert_eq!(file.history(&state).deployed_in, 0);
        file.change(&mut state, Change::Rollback(0), "");
        file.deploy(&mut state, "changed");
        assert_eq!(file.current(&state), (2, "rotated".into()));
    }
}

#[test]
fn repeated_changes_of_the_file_erase_the_oldest_versions() {
    let (mut state, file) = (cluster(), file(Kind::Secret));
    file.rotate_and_remove(&mut state, "rotated");
    for round in 0..30 {
        let applied = file.deploy(&mut state, &format!("changed {round}"));
        let erases = applied.changes.iter().any(crate::Change::erases_versions);
        assert_eq!(erases, round + 3 > waxseal_secrets::KEPT_VERSIONS);
        file.change(&mut state, Change::Rollback(0), "");
        assert_eq!(file.current(&state), (2, "rotated".into()));
        file.remove(&mut state);
    }
}

#[test]
fn nothing_is_retained_if_the_file_has_the_value() {
    for file in KINDS.map(file) {
        let mut state = cluster();
        file.rotate_and_remove(&mut state, "rotated");
        file.deploy(&mut state, "rotated");
        assert_eq!(file.current(&state), (2, "rotated".into()));
        file.remove(&mut state);
        assert_eq!(count(&state), 0);

        file.deploy(&mut state, "file");
        file.update(&mut state, "bad");
        file.change(&mut state, Change::Rollback(0), "task failed");
        file.remove(&mut state);
        assert_eq!(count(&state), 0);
    }
}

#[test]
fn nothing_is_retained_outside_a_stack_or_at_an_earlier_level() {
    for file in KINDS.map(file) {
        let mut state = cluster();
        File { stack: "", ..file }.rotate_and_remove(&mut state, "rotated");
        let mut old = Cluster::clone(state.cluster().unwrap());
        old.feature_level = RELEASE_0_6_LEVEL - 1;
        state.set_cluster(old);
        let applied = file.rotate_and_remove(&mut state, "rotated");
        assert!(!format!("{:?}", applied.audit).contains("retained_value"));
        assert_eq!(count(&state), 0);
    }
}

#[test]
fn a_rejected_file_does_not_come_back_without_a_trial() {
    for rejection in [Change::Rollback(0), Change::Pause(true)] {
        for file in KINDS.map(file) {
            let mut state = cluster();
            file.deploy(&mut state, "good");
            let id = file.id(&state);
            let used = [(id.as_str(), file.name)];
            let spec = match file.kind {
                Kind::Secret => service_spec("web_app", &used, &[]),
                Kind::Config => service_spec("web_app", &[], &used),
            };
            run(&mut state, create_service("app", spec)).unwrap();
            file.deploy(&mut state, "bad");
            assert_eq!(file.history(&state).current().unwrap().trials, ["app"]);
            file.change(&mut state, rejection.clone(), "task failed");
            let service_id = "app".into();
            run(
                &mut state,
                Op::RemoveService(crate::objects::RemoveService {
                    service_id,
                    ..Default::default()
                }),
            )
            .unwrap();
            file.remove(&mut state);
            for _ in 0..2 {
                file.deploy(&mut state, "bad");
                assert_eq!(file.current(&state), (1, "good".into()));
                let history = file.history(&state);
                // The leader gives the file a new trial once the deploy has created a service.
                assert!(history.is_rejected(2) && history.deployed_in != 0);
                assert!(history.versions.iter().all(|it| it.trials.is_empty()));
            }
        }
    }
}

#[test]
fn a_rejected_file_is_retried_only_once_the_service_that_it_broke_exists_again() {
    use crate::objects::{Rejection, RemoveService, rejection::Cause};
    let (mut state, file) = (cluster(), file(Kind::Secret));
    let create = |state: &mut State, name: &str| {
        let mut spec = service_spec(name, &[(file.id(state).as_str(), file.name)], &[]);
        let labels = &mut spec.annotations.as_mut().unwrap().labels;
        labels.insert(STACK_LABEL.into(), file.stack.into());
        run(state, create_service(name, spec)).unwrap();
        let now = time::OffsetDateTime::UNIX_EPOCH;
        for op in crate::plan::plan_versions(state, &|_| None, now).ops {
            run(state, op).unwrap();
        }
    };
    file.deploy(&mut state, "good");
    create(&mut state, "b");
    file.deploy(&mut state, "bad");
    let mut op = versions(&file.id(&state), Change::Rollback(0));
    op.changes[0].problem = "task failed".into();
    op.changes[0].rejection = Some(Rejection {
        cause: Cause::TaskFailed.into(),
        service_name: "b".into(),
        task_id: "t1".into(),
    });
    run(&mut state, Op::ChangeVersions(op)).unwrap();
    let service_id = "b".into();
    run(
        &mut state,
        Op::RemoveService(RemoveService {
            service_id,
            ..Default::default()
        }),
    )
    .unwrap();
    file.remove(&mut state);
    let deploy = command(2000, file.op(&state, "bad"));
    state.apply(deploy).unwrap();
    create(&mut state, "a");
    assert_eq!(file.current(&state), (1, "good".into()));
    create(&mut state, "b");
    assert_eq!(file.current(&state), (2, "bad".into()));
}

#[test]
fn an_updated_value_is_retained_if_the_file_that_follows_it_never_passed_its_trial() {
    let (mut state, file) = (cluster(), file(Kind::Secret));
    file.deploy(&mut state, "first");
    let spec = service_spec("web_app", &[(file.id(&state).as_str(), file.name)], &[]);
    run(&mut state, create_service("app", spec)).unwrap();
    file.update(&mut state, "rotated");
    file.deploy(&mut state, "a draft");
    file.deploy(&mut state, "second");
    let service_id = "app".into();
    let remove = crate::objects::RemoveService {
        service_id,
        ..Default::default()
    };
    run(&mut state, Op::RemoveService(remove)).unwrap();
    let now = time::OffsetDateTime::UNIX_EPOCH;
    for op in crate::plan::plan_versions(&state, &|_| None, now).ops {
        run(&mut state, op).unwrap();
    }
    file.remove(&mut state);
    file.deploy(&mut state, "second");
    assert_eq!(file.current(&state), (4, "second".into()));
    file.change(&mut state, Change::Rollback(2), "");
    assert_eq!(file.current(&state), (2, "rotated".into()));
}

#[test]
fn a_rejected_value_without_an_alternative_is_tried_again() {
    let (mut state, file) = (cluster(), file(Kind::Secret));
    file.deploy(&mut state, "file");
    file.update(&mut state, "rotated");
    file.change(&mut state, Change::Keep(1), "");
    file.change(&mut state, Change::Pause(true), "task failed");
    file.remove(&mut state);
    file.deploy(&mut state, "file");
    assert_eq!(file.current(&state), (2, "rotated".into()));
    assert!(!file.history(&state).is_rejected(2));
}

#[test]
fn only_the_same_stack_and_kind_get_a_value_back() {
    let mut state = cluster();
    let owners = KINDS.map(file).map(|it| {
        [
            it,
            File {
                stack: "other",
                ..it
            },
        ]
    });
    let value = |file: &File| format!("{} of {}", file.kind, file.stack);
    for file in owners.as_flattened() {
        file.deploy(&mut state, "file");
        assert_eq!(file.current(&state), (1, "file".into()));
        file.update(&mut state, &value(file));
        file.remove(&mut state);
    }
    File {
        stack: "",
        ..file(Kind::Secret)
    }
    .rotate_and_remove(&mut state, "by hand");
    run(
        &mut state,
        create("g", "web_pw", b"random", Some(generated())),
    )
    .unwrap();
    assert_eq!(file(Kind::Secret).current(&state), (1, "random".into()));
    run(&mut state, remove("g")).unwrap();
    for file in owners.as_flattened() {
        file.deploy(&mut state, "file");
        assert_eq!(file.current(&state), (2, value(file)));
        file.remove(&mut state);
    }
    assert_eq!(count(&state), 5);
    run(&mut state, file(Kind::Config).purge(false)).unwrap();
    assert!(
        state
            .retained_values()
            .map(|it| it.kind)
            .eq([Kind::Secret; 3])
    );
    run(&mut state, file(Kind::Secret).purge(false)).unwrap();
    assert_eq!(count(&state), 0);
}

#[test]
fn a_plain_value_does_not_become_a_template() {
    let (mut state, file) = (cluster(), file(Kind::Config));
    file.rotate_and_remove(&mut state, "{{");
    let Op::CreateConfig(mut op) = file.op(&state, "file") else {
        unreachable!()
    };
    let driver = Driver {
        name: "golang".into(),
        options: [].into(),
    };
    op.config
        .as_mut()
        .unwrap()
        .spec
        .as_mut()
        .unwrap()
        .templating = Some(Box::new(driver));
    run(&mut state, Op::CreateConfig(op)).unwrap();
    assert_eq!(
        (file.current(&state), count(&state)),
        ((1, "file".into()), 1)
    );
}

#[test]
fn a_value_keeps_its_policy_and_is_audited() {
    for file in KINDS.map(file) {
        let mut state = cluster();
        file.deploy(&mut state, "file");
        let policy = Some(UsePolicy {
            stacks: vec!["web".into()],
            services: Vec::new(),
        });
        let op = SetUsePolicy {
            object_id: file.id(&state),
            is_config: file.kind == Kind::Config,
            policy: policy.clone(),
            expected_version: 0,
        };
        run(&mut state, Op::SetUsePolicy(op)).unwrap();
        let audited = |applied: Applied| format!("{:?}", applied.audit);
        assert!(audited(file.rotate_and_remove(&mut state, "rotated")).contains("kept"));
        assert!(audited(file.deploy(&mut state, "file")).contains("reused"));
        let id = file.id(&state);
        assert_eq!(
            state.use_policy(PayloadId::new(file.kind, &id)),
            policy.as_ref()
        );
        file.remove(&mut state);
        let purged = run(&mut state, file.purge(false)).unwrap();
        assert!(audited(purged).contains(&format!("{}.purge", file.kind)));
    }
}

#[test]
fn each_value_expires_separately() {
    for file in KINDS.map(file) {
        let mut state = cluster();
        file.rotate_and_remove(&mut state, "first");
        let other = File {
            stack: "other",
            ..file
        };
        other.rotate_and_remove(&mut state, "second");
        let until = state.retained_values().next().unwrap().until;
        let newer = state.sources.retained.edit(..).next_back().unwrap();
        newer.removed_at.seconds = until - RETENTION_SECS + 1;
        let mut expire = |time| state.apply(command(time, file.purge(true))).map(drop);
        assert_eq!(expire(until - 1), Err(Refusal::Stale));
        assert_eq!(expire(until), Ok(()));
        assert!(state.retained_values().map(|it| it.stack).eq(["other"]));
    }
}

#[test]
fn a_confined_stack_has_a_limit_for_each_kind() {
    let mut state = cluster();
    for kind in KINDS {
        let [a, b, c] = ["shop_a", "shop_b", "shop_c"].map(|name| File {
            kind,
            name,
            stack: "shop",
        });
        a.rotate_and_remove(&mut state, "rotated");
        b.rotate_and_remove(&mut state, "rotated");
        c.deploy(&mut state, "file");
        c.update(&mut state, "rotated");
        let refusal = c.try_remove(&mut state).unwrap_err().to_string();
        assert!(refusal.contains("limit of 2 retained values"), "{refusal}");
        run(&mut state, a.purge(false)).unwrap();
        c.remove(&mut state);
    }
}

#[test]
fn a_stack_cannot_be_confined_with_another_stacks_value() {
    for kind in KINDS {
        let mut state = cluster();
        let file = File {
            kind,
            name: "web_eu_pw",
            stack: "web_eu",
        };
        file.rotate_and_remove(&mut state, "rotated");
        let confinement = Some(Confinement {
            stack: "web".into(),
            ..Confinement::default()
        });
        let op = Op::ConfineStack(ConfineStack {
            confinement,
            expected_version: 0,
        });
        let refusal = run(&mut state, op).unwrap_err().to_string();
        assert!(
            refusal.contains(&format!("{kind} rm --retained web_eu_pw")),
            "{refusal}"
        );
        run(&mut state, file.purge(false)).unwrap();
        confine(&mut state, "web", "2");
    }
}

#[test]
fn a_retained_value_counts_as_saved_after_a_recovery() {
    let mut state = cluster();
    file(Kind::Config).rotate_and_remove(&mut state, "rotated");
    for (is_config, data, is_saved) in [
        (true, "rotated", true),
        (true, "other", false),
        (false, "rotated", false),
    ] {
        let mut held = HeldValue::default();
        (held.name, held.is_config) = ("web_pw".into(), is_config);
        held.digest = HeldValue::digest_of(data.as_bytes());
        assert_eq!(state.unsaved().has_saved("w1", &held), is_saved);
    }
}
