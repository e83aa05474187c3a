//! Tests how variables from secrets affect validation, scheduling, and new versions.

use time::Duration;
use waxseal_secrets::{TEMPLATE_DRIVER, variables::MAX_VALUE_BYTES};

use super::{
    DeliveryState, delivery_state, plan_versions,
    testing::{World, container, engine, native_node, replicated_job},
};
use crate::{
    FEATURE_LEVEL, PayloadId,
    access::Scope,
    objects::{command::Op, nodes::*, version_change::Change, *},
    testing::{create_config, create_secret, service_spec},
    wanted_version,
};

const LABEL: &str = "waxseal.env.PASSWORD";

fn capable_node(id: &str) -> Node {
    let mut node = native_node(id);
    let level = crate::feature_level_plugin(FEATURE_LEVEL);
    let plugins = [PLUGIN_VARIABLES, PLUGIN_VERSIONS, &level].map(|name| PluginDescription {
        r#type: PLUGIN_TYPE.to_owned(),
        name: name.to_owned(),
    });
    engine(&mut node).plugins.extend(plugins);
    node
}

fn world() -> World {
    let mut world = World::new();
    world.add_node(capable_node("n1"));
    world.apply(Op::SetSecretRollout(crate::objects::SetSecretRollout {
        safe: false,
    }));
    world.apply(create_secret("pw", "pw", b"hunter2"));
    world.apply(create_secret("key", "key", b"key"));
    world.apply(create_config("conf", "conf", b"conf"));
    world
}

fn label(spec: &mut ServiceSpec, key: &str, value: &str) {
    let labels = &mut spec.annotations.get_or_insert_default().labels;
    labels.insert(key.to_owned(), value.to_owned());
}

fn spec(change: impl FnOnce(&mut ServiceSpec)) -> ServiceSpec {
    let mut spec = service_spec("web", &[("pw", "pw"), ("key", "key")], &[("conf", "conf")]);
    label(&mut spec, LABEL, "pw");
    change(&mut spec);
    spec
}

fn update(world: &mut World, id: &str, data: &[u8]) {
    world.apply(Op::ChangeVersions(ChangeVersions {
        changes: vec![VersionChange {
            object_id: id.to_owned(),
            is_config: id == "conf",
            change: Some(Change::Data(data.into())),
            ..VersionChange::default()
        }],
        digest_key: vec![1; 32],
    }));
}

fn delivery(world: &World, object: PayloadId<'_>) -> DeliveryState {
    delivery_state(&world.state, &world.only("web"), object)
}

fn rejection(world: &World, spec: &ServiceSpec) -> String {
    let checked = world.state.check_variable_labels(&Scope::All, spec, None);
    let error = checked.unwrap_err().to_string();
    assert!(!error.contains("hunter2"), "{error}");
    error
}

#[test]
fn an_invalid_label_is_explained_without_any_value() {
    let world = world();
    for (key, value, expected) in [
        ("waxseal.env", "pw", "is malformed"),
        ("waxseal.env.1A", "pw", "invalid variable name"),
        ("waxseal.env.A-B", "pw", "waxseal.env.A-B has an invalid"),
        ("waxseal.env.A=hunter2", "", "is malformed"),
        ("waxseal.env.WAXSEAL_SECRET_ENV", "pw", "is reserved"),
        (
            "waxseal.env.A",
            "hunter2",
            "the targets are \"key\", \"pw\"",
        ),
        ("waxseal.env.A", "conf", "the targets are"),
        ("waxseal.env.A", "", "the targets are"),
    ] {
        let error = rejection(&world, &spec(|spec| label(spec, key, value)));
        assert!(error.contains(expected), "{key}: {error}");
    }
    let many = spec(|spec| (0..256).for_each(|n| label(spec, &format!("{LABEL}{n}"), "pw")));
    assert!(rejection(&world, &many).contains("at most 256"));
}

#[test]
fn settings_that_would_defeat_a_variable_are_rejected() {
    let world = world();
    let rejected = |change: &dyn Fn(&mut ContainerSpec), expected: &str| {
        let error = rejection(&world, &spec(|spec| change(container(spec))));
        assert!(error.contains(expected), "{error}");
    };
    for entry in ["PASSWORD=hunter2", "PASSWORD"] {
        rejected(
            &|container| container.env = vec![entry.into()],
            "--env-rm PASSWORD",
        );
    }
    rejected(
        &|container| container.env = vec!["WAXSEAL_SECRET_ENV=".into()],
        "is reserved",
    );
    let file = |container: &mut ContainerSpec| {
        container.image = "app".into();
        container.secrets[1].file.as_mut().unwrap().name = "/usr/sbin".into();
    };
    rejected(&file, "could hide /sbin/docker-init");
    rejected(
        &|container| container.secrets.clear(),
        "the service has no secrets",
    );
    rejected(
        &|container| container.labels = [(LABEL.into(), "hunter2".into())].into(),
        "deploy.labels",
    );
    for target in [
        "/sbin/docker-init",
        "/usr/sbin/",
        "/usr/lib/../bin",
        "/sbin",
        "/usr",
        "/usr/sbin/docker-{{.Service.Name}}",
        "/{{.Task.ID}}",
        "/run/secrets/pw",
        "/var/run/secrets/pw",
        "/var/run/secrets",
        "/usr/sbin/docker-init/.",
    ] {
        let mount = |container: &mut ContainerSpec| {
            container.image = "app".into();
            container.mounts = vec![Mount {
                target: target.into(),
                ..Mount::default()
            }];
        };
        rejected(&mount, "could hide /sbin/docker-init");
    }
    for target in [
        "/run",
        "/run/secrets",
        "/usr/local/bin",
        "/data-{{.Task.Slot}}",
    ] {
        let spec = spec(|spec| {
            container(spec).image = "app".into();
            container(spec).mounts = vec![Mount {
                target: target.into(),
                ..Mount::default()
            }];
        });
        assert_eq!(
            world.state.check_variable_labels(&Scope::All, &spec, None),
            Ok(())
        );
    }
    for target in ["a,b", "{{a"] {
        let odd = spec(|spec| {
            label(spec, LABEL, target);
            container(spec).secrets[0].file.as_mut().unwrap().name = target.into();
        });
        assert!(rejection(&world, &odd).contains("choose another target"));
    }
}

#[test]
fn an_unusable_value_blocks_only_a_new_variable_of_a_client_that_sees_the_secret() {
    let (mut world, spec) = (world(), spec(|spec| label(spec, LABEL, "/run/secrets/pw")));
    let too_large = b"hunter2 ".repeat(MAX_VALUE_BYTES / 8 + 1);
    for (data, expected) in [(&b"hunter2\0"[..], "a NUL byte"), (&too_large, "127 KiB")] {
        update(&mut world, "pw", data);
        assert!(rejection(&world, &spec).contains(expected));
        let check = |scope, old| world.state.check_variable_labels(&scope, &spec, old);
        check(Scope::All, Some(&spec)).unwrap();
        check(Scope::Stacks(Default::default()), None).unwrap();
    }
}

#[test]
fn a_new_version_must_be_usable_only_if_a_service_has_it_as_a_variable() {
    let mut world = world();
    let check = |world: &World, id| {
        world
            .state
            .check_new_data(PayloadId::secret(id), b"hunter2\0")
    };
    check(&world, "pw").unwrap();
    world.add_service(spec(|_| {}));
    check(&world, "key").unwrap();
    let error = check(&world, "pw").unwrap_err().to_string();
    assert!(
        error.contains("secret pw") && error.contains("a NUL byte"),
        "{error}"
    );
    assert!(
        !error.contains("hunter2") && !error.contains("web"),
        "{error}"
    );
}

#[test]
fn a_rollback_must_be_usable_too() {
    let mut world = world();
    update(&mut world, "pw", b"hunter2\0");
    update(&mut world, "pw", b"hunter2");
    world.add_service(spec(|_| {}));
    for (number, is_allowed) in [(0, false), (2, false), (1, true)] {
        let op = ChangeVersions {
            changes: vec![VersionChange {
                object_id: "pw".into(),
                change: Some(Change::Rollback(number)),
                ..VersionChange::default()
            }],
            digest_key: Vec::new(),
        };
        assert_eq!(world.state.check_new_versions(&op).is_ok(), is_allowed);
    }
}

#[test]
fn an_upgrade_does_not_replace_tasks_whose_labels_were_ignored() {
    for (first, later) in [("pw", "pw"), ("other", "other"), ("pw", "other")] {
        let mut world = world();
        world.add_service(spec(|spec| {
            spec.annotations.as_mut().unwrap().labels.remove(LABEL);
        }));
        world.run();
        // Before feature level 16, a task got its service's labels but no variables.
        let mut task = Task::clone(&world.only("web"));
        let labels = &mut task.service_annotations.get_or_insert_default().labels;
        labels.insert(LABEL.to_owned(), first.to_owned());
        assert!(task.variables.is_empty());
        world.state.set_task(&task.id, Some(task.clone()));
        world.change_service("web", |spec| label(spec, LABEL, later));
        world.run_for(Duration::MINUTE);
        assert_eq!(world.only("web").id, task.id);
    }
}

#[test]
fn a_task_does_not_start_if_its_label_was_never_checked() {
    let mut world = world();
    world.add_service(spec(|spec| label(spec, LABEL, "other")));
    world.run();
    let mut statuses = world
        .state
        .tasks()
        .map(|task| task.status.as_ref().unwrap());
    assert!(
        statuses.any(|status| status.state() == TaskState::Rejected && status.err.contains(LABEL))
    );
    assert_eq!(world.running("web"), 0);
}

#[test]
fn a_task_waits_for_a_node_that_can_set_variables() {
    let mut world = world();
    world.set_node_state("n1", NodeState::Down);
    world.add_node(native_node("old"));
    world.add_service(spec(|_| {}));
    world.run();
    let error = world.only("web").status.unwrap().err;
    assert!(
        error.contains("environment variables not supported on 1 node"),
        "{error}"
    );
    world.set_node_state("n1", NodeState::Ready);
    world.run();
    assert_eq!(world.only("web").node_id, "n1");
}

#[test]
fn a_downgraded_node_is_told_not_to_start_the_task() {
    let mut world = world();
    world.add_service(spec(|_| {}));
    world.settle();
    let desired = |world: &World| {
        world
            .state
            .task_for_node(&world.only("web"))
            .desired_state()
    };
    assert_eq!(desired(&world), TaskState::Running);
    world.state.set_node("n1", Some(native_node("n1")));
    assert_eq!(desired(&world), TaskState::Shutdown);
    world.report(&world.only("web").id, TaskState::Running);
    assert_eq!(desired(&world), TaskState::Running);
}

#[test]
fn only_a_change_of_variables_replaces_tasks() {
    let mut world = world();
    world.add_service(spec(|_| {}));
    world.run();
    for (key, value, is_replaced) in [
        ("team", "shop", false),
        ("waxseal.environment", "test", false),
        (LABEL, "key", true),
        ("waxseal.env.OTHER", "pw", true),
    ] {
        let before = world.only("web").id;
        world.change_service("web", |spec| label(spec, key, value));
        world.run_for(Duration::MINUTE);
        assert_eq!(world.only("web").id != before, is_replaced, "{key}");
    }
}

#[test]
fn other_files_change_in_place_until_a_variable_is_outdated() {
    for (mode, is_job, expected) in [
        ("", false, DeliveryState::Replaced),
        ("inplace", false, DeliveryState::Unable),
        ("", true, DeliveryState::Unable),
    ] {
        let mut world = world();
        world.add_service(spec(|spec| {
            if !mode.is_empty() {
                label(spec, "waxseal.secrets", mode);
            }
            if is_job {
                spec.mode = replicated_job("web", 1, 1).mode;
            }
        }));
        world.settle();
        world.report(&world.only("web").id, TaskState::Running);
        update(&mut world, "key", b"new");
        assert_eq!(
            delivery(&world, PayloadId::secret("key")),
            DeliveryState::InPlace
        );
        update(&mut world, "pw", b"new");
        assert_eq!(delivery(&world, PayloadId::secret("pw")), expected);
        assert_eq!(plan_versions(&world.state, &|_| None, world.now).ops, []);
    }
}

#[test]
fn a_templated_variable_depends_on_every_file() {
    for object in [PayloadId::secret("key"), PayloadId::config("conf")] {
        let mut world = world();
        let Op::CreateSecret(mut op) = create_secret("url", "url", b"{{secret \"key\"}}") else {
            unreachable!()
        };
        let secret = op.secret.as_mut().unwrap().spec.as_mut().unwrap();
        secret.templating.get_or_insert_default().name = TEMPLATE_DRIVER.into();
        world.apply(Op::CreateSecret(op));
        let mut spec = service_spec(
            "web",
            &[("url", "url"), ("key", "key")],
            &[("conf", "conf")],
        );
        label(&mut spec, LABEL, "url");
        world.add_service(spec);
        world.run();
        update(&mut world, object.id, b"new");
        assert_eq!(delivery(&world, object), DeliveryState::Replaced);
    }
}

#[test]
fn an_update_that_was_planned_before_a_variable_changed_is_skipped() {
    let mut world = world();
    world.add_service(spec(|_| {}));
    world.run();
    update(&mut world, "key", b"new");
    let [op] = &plan_versions(&world.state, &|_| None, world.now).ops[..] else {
        panic!("expected one in-place update");
    };
    update(&mut world, "pw", b"new");
    assert_eq!(world.apply(op.clone()).skipped, 1);
    assert_eq!(wanted_version(&world.only("web"), "pw"), 1);
}
