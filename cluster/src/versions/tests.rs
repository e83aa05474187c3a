//! Tests cases that the model test doesn't reach: data and managers from before feature level 10,
//! gaps without a restore, and files from other stacks.

use super::*;
use crate::{
    PayloadId, Refusal, State,
    objects::{
        ChangeVersions, Cluster, CreateNode, Node, NodeRole, NodeState, OrderVersions,
        PluginDescription, ReadState, ReportTasks, SecretSpec, Task, TaskReport, TaskState,
        TaskStatus, UpdateCluster, UpdateSecret, ValueRead, VersionChange, VersionReport,
        command::Op,
        nodes::{PLUGIN_HOST, PLUGIN_TYPE},
        version_change::Change,
    },
    state::{
        feature_level::feature_level_plugin,
        replay_levels::{RELEASE_0_4_LEVEL, VERSION_HISTORY_LEVEL, VERSIONS_LEVEL},
        versions::DIGEST_SLOT,
    },
    testing::{annotations, at, command, node, report, run, status, with_running_service},
    version_of,
};

fn set_level(state: &mut State, level: u32) {
    let mut cluster = Cluster::clone(state.cluster().unwrap());
    cluster.feature_level = level;
    state.set_cluster(cluster);
}

/// Applies a command one second after the previous one.
fn run_next(state: &mut State, op: Op) -> Result<crate::Applied, Refusal> {
    state.apply(command(1000 + i64::try_from(state.version()).unwrap(), op))
}

/// Changes the secret `s1`, and returns its current version.
fn change(state: &mut State, change: Change) -> Result<u64, Refusal> {
    let change = VersionChange {
        object_id: "s1".into(),
        change: Some(change),
        ..VersionChange::default()
    };
    let op = ChangeVersions {
        changes: vec![change],
        digest_key: vec![1; 32],
    };
    run_next(state, Op::ChangeVersions(op)).map(|applied| applied.current_versions[0])
}

fn update(state: &mut State, data: &str) -> u64 {
    change(state, Change::Data(data.into())).unwrap()
}

/// Deploys a file for the secret `s1`, and returns its current version.
fn deploy(state: &mut State, stack: &str, data: &str) -> Result<u64, Refusal> {
    let mut annotations = annotations("db");
    annotations
        .as_mut()
        .unwrap()
        .labels
        .insert(STACK_LABEL.into(), stack.into());
    let op = UpdateSecret {
        origin_change: None,
        secret_id: "s1".into(),
        expected_version: version_of(state.payload_meta(PayloadId::secret("s1"))),
        spec: Some(SecretSpec {
            annotations,
            data: data.into(),
            ..SecretSpec::default()
        }),
        digest_key: vec![2; 32],
    };
    let mut op = Op::UpdateSecret(op);
    state.prepare_deployment(&mut op)?;
    let applied = run(state, op)?;
    assert_eq!(applied.changes.len(), 1, "one event");
    Ok(state.current_version(PayloadId::secret("s1")))
}

fn order(state: &mut State) {
    let op = OrderVersions {
        only_invalid: false,
        task_ids: vec!["t1".into()],
        signal: String::new(),
    };
    run_next(state, Op::OrderVersions(op)).unwrap();
}

fn send(state: &mut State, report: &VersionReport) {
    let status = TaskStatus {
        contents: Some(Box::new(report.clone())),
        ..status(TaskState::Running)
    };
    let reports = vec![TaskReport {
        task_id: "t1".into(),
        status: Some(status),
    }];
    run_next(
        state,
        Op::ReportTasks(ReportTasks {
            node_id: "w1".into(),
            reports,
        }),
    )
    .unwrap();
}

/// Gives the running task `t1` the current versions, and returns its node's report.
fn deliver(state: &mut State) -> VersionReport {
    run(state, report("w1", "t1", TaskState::Running)).unwrap();
    order(state);
    let mut report = VersionReport::default();
    report.confirm(state.task("t1").unwrap(), at(1000), String::new());
    send(state, &report);
    report
}

#[test]
fn only_a_secrets_own_stack_can_change_it() {
    let mut state = with_running_service();
    let only_labels = |outcome: Result<u64, Refusal>| {
        outcome
            .unwrap_err()
            .to_string()
            .contains("only updates to Labels")
    };
    assert!(
        only_labels(deploy(&mut state, "shop", "other")),
        "it belongs to no stack"
    );
    assert_eq!(deploy(&mut state, "shop", "payload"), Ok(1));
    assert!(only_labels(deploy(&mut state, "blog", "other")));
    assert_eq!(deploy(&mut state, "shop", "other"), Ok(2));
    // A second stack can share the name as long as it supplies the same file.
    update(&mut state, "rotated");
    assert_eq!(deploy(&mut state, "blog", "other"), Ok(3));
    assert!(only_labels(deploy(&mut state, "blog", "mine")));
    assert_eq!(deploy(&mut state, "shop", "next"), Ok(4));
}

#[test]
fn a_file_that_catches_up_with_a_rotation_is_remembered() {
    let mut state = with_running_service();
    deploy(&mut state, "shop", "payload").unwrap();
    update(&mut state, "two");
    assert_eq!(deploy(&mut state, "shop", "two"), Ok(2));
    update(&mut state, "three");
    assert_eq!(deploy(&mut state, "shop", "two"), Ok(3));
}

#[test]
fn below_level_10_nothing_is_stored_that_earlier_releases_would_drop() {
    let mut state = with_running_service();
    set_level(&mut state, VERSIONS_LEVEL);
    deploy(&mut state, "shop", "payload").unwrap();
    update(&mut state, "two");
    update(&mut state, "three");
    assert_eq!(change(&mut state, Change::Rollback(0)), Ok(2));
    deliver(&mut state);
    change(&mut state, Change::Keep(1)).unwrap();
    let history = state.history(PayloadId::secret("s1")).unwrap();
    assert!(
        history.numbers().eq([2, 3]),
        "the newest version and the current one"
    );
    assert_eq!(history.decided_at, None);
    assert!(
        history
            .versions
            .iter()
            .all(|kept| kept.last_current == 0 && kept.problem.is_empty())
    );
    assert!(state.earlier_versions.get("s1", DIGEST_SLOT).is_none());
    let task = state.task("t1").unwrap();
    let (order, report) = (task.contents.as_ref().unwrap(), report_of(task).unwrap());
    assert!(
        order.changed <= state.version()
            && order.received.is_empty()
            && order.confirmed_at.is_none()
    );
    assert_eq!((report.attempt, &report.held), (0, &None));
    assert_eq!(held_version(task, "s1"), 2);
}

#[test]
fn a_history_from_level_9_continues_at_level_10() {
    let mut state = with_running_service();
    set_level(&mut state, VERSIONS_LEVEL);
    deploy(&mut state, "shop", "payload").unwrap();
    for data in ["two", "three", "four"] {
        update(&mut state, data);
    }
    change(&mut state, Change::Rollback(0)).unwrap();
    deliver(&mut state);
    change(&mut state, Change::Keep(3)).unwrap();
    set_level(&mut state, VERSION_HISTORY_LEVEL);
    // The original file was pruned, so the first deploy can't tell whether it has changed.
    assert_eq!(deploy(&mut state, "shop", "payload"), Ok(3));
    assert_eq!(deploy(&mut state, "shop", "edited"), Ok(5));
    assert_eq!(change(&mut state, Change::Rollback(0)), Ok(3));
    assert_eq!(
        change(&mut state, Change::Rollback(0)),
        Ok(2),
        "4 was rolled back"
    );
    assert!(change(&mut state, Change::Rollback(0)).is_err());
}

#[test]
fn forcing_a_new_cluster_leaves_a_gap_only_if_there_were_other_managers() {
    let mut state = with_running_service();
    let force = |state: &mut State| {
        let mut cluster = Cluster::clone(state.cluster().unwrap());
        cluster.incarnation += 1;
        let op = UpdateCluster {
            cluster: Some(cluster),
            expected_version: 0,
        };
        // 2026-02-02 02:40:00 UTC
        state
            .apply(command(1_770_000_000, Op::UpdateCluster(Box::new(op))))
            .unwrap();
    };
    force(&mut state);
    assert_eq!(update(&mut state, "two"), 2);
    let node = Some(node("manager2", NodeRole::Manager));
    run(&mut state, Op::CreateNode(Box::new(CreateNode { node }))).unwrap();
    force(&mut state);
    assert_eq!(update(&mut state, "three"), 26_020_202_400_001);
    assert_eq!(update(&mut state, "four"), 26_020_202_400_002);
}

#[test]
fn a_manager_that_runs_from_an_old_copy_doesnt_overwrite_newer_data() {
    let mut state = with_running_service();
    update(&mut state, "two");
    deliver(&mut state);
    let copy = state.snapshot();
    update(&mut state, "three");
    let report = deliver(&mut state);
    let mut state = State::restore(copy, std::sync::Arc::new(crate::PlainCipher)).unwrap();
    assert_eq!(
        report.due(&state.task_for_node(state.task("t1").unwrap())),
        None
    );
    send(&mut state, &report);
    let task = state.task("t1").unwrap();
    assert_eq!(
        state.versions().overwrite_blockers(task),
        [(PayloadId::secret("s1"), OverwriteBlocker::Newer)]
    );
    assert!(!state.versions().needs_order(task));
    // The clock has kept running.
    state.version += 100;
    assert_eq!(update(&mut state, "other"), 4);
    assert!(state.versions().needs_order(state.task("t1").unwrap()));
}

#[test]
fn a_task_with_unverified_files_is_never_current() {
    let mut state = with_running_service();
    set_level(&mut state, crate::RELEASE_0_5_LEVEL);
    let order = |state: &mut State| {
        let order = OrderVersions {
            task_ids: vec!["t1".into()],
            ..OrderVersions::default()
        };
        run_next(state, Op::OrderVersions(order)).unwrap();
    };
    // The task may have started with version 2, and its node can't change its files.
    let mut contents = VersionReport::default();
    for next in [Change::Data("new".into()), Change::Rollback(1)] {
        change(&mut state, next).unwrap();
        order(&mut state);
        contents.fail(state.task("t1").unwrap(), "too old".into(), true);
        let report = TaskReport {
            task_id: "t1".into(),
            status: Some(TaskStatus {
                contents: Some(Box::new(contents.clone())),
                ..status(TaskState::Running)
            }),
        };
        let op = ReportTasks {
            node_id: "w1".into(),
            reports: vec![report],
        };
        run_next(&mut state, Op::ReportTasks(op)).unwrap();
        // A known version lets the task's successor trigger a rollback.
        let task = state.task("t1").unwrap();
        assert_eq!(held_version(task, "c1"), 1);
        assert!(wanted_version(task, "s1") == 1 || held_version(task, "s1") == 1);
    }
    let task = state.task("t1").unwrap();
    let delivery = crate::plan::delivery_state(&state, task, PayloadId::secret("s1"));
    assert!(delivery != crate::plan::DeliveryState::Current);
}

fn with_read(mut report: VersionReport, version: u64, state: ReadState) -> VersionReport {
    let read = |id: &str| ValueRead {
        object_id: id.into(),
        version,
        state: state.into(),
    };
    report.reads = vec![read("s1"), read("another task's"), read("s1")];
    report
}

/// Sets the state and the feature level of the node `w1`.
fn set_worker(state: &mut State, node_state: NodeState, level: u32) {
    let mut node = Node::clone(state.node("w1").unwrap());
    node.status.get_or_insert_default().set_state(node_state);
    let description = node.description.get_or_insert_default();
    let plugins = [PLUGIN_HOST.into(), feature_level_plugin(level)].map(|name| PluginDescription {
        r#type: PLUGIN_TYPE.into(),
        name,
    });
    description.engine.get_or_insert_default().plugins = plugins.into();
    state.set_node("w1", Some(node));
}

#[test]
fn a_value_is_unread_only_while_its_node_would_report_a_read() {
    let mut state = with_running_service();
    set_level(&mut state, RELEASE_0_4_LEVEL);
    change(&mut state, Change::Data("new".into())).unwrap();
    let report = deliver(&mut state);
    let (ready, level) = (NodeState::Ready, RELEASE_0_4_LEVEL);
    for (version, reported, node, level, expected) in [
        (2, ReadState::Unread, ready, level, ReadState::Unread),
        (2, ReadState::Unread, ready, level - 1, ReadState::Unknown),
        (
            2,
            ReadState::Unread,
            NodeState::Down,
            level,
            ReadState::Unknown,
        ),
        (2, ReadState::Read, NodeState::Down, level, ReadState::Read),
        (1, ReadState::Read, ready, level, ReadState::Unknown),
    ] {
        send(&mut state, &with_read(report.clone(), version, reported));
        set_worker(&mut state, node, level);
        let task = state.task("t1").unwrap();
        assert_eq!(state.versions().read_state(task, "s1"), expected);
        assert_eq!(state.versions().read_state(task, "c1"), ReadState::Unknown);
    }
}

#[test]
fn passed_checks_need_level_18_and_dont_carry_over_to_the_next_version() {
    for (level, is_stored) in [(RELEASE_0_4_LEVEL, false), (crate::RELEASE_0_5_LEVEL, true)] {
        let mut state = with_running_service();
        set_level(&mut state, level);
        update(&mut state, "new");
        let mut report = deliver(&mut state);
        report.passed = report.versions_to_check(state.task("t1").unwrap());
        send(&mut state, &report);
        let stored = report_of(state.task("t1").unwrap()).unwrap();
        assert_eq!(stored.has_passed_checks("s1", 2), is_stored);
        // An order that doesn't change this secret leaves its result alone.
        report.begin(state.task("t1").unwrap());
        assert!(report.has_passed_checks("s1", 2));
        update(&mut state, "newer");
        order(&mut state);
        report.begin(state.task("t1").unwrap());
        assert!(!report.has_passed_checks("s1", 2));
    }
}

#[test]
fn the_monitor_label_sets_how_long_health_checks_are_ignored() {
    for (label, is_running, seconds) in [
        (None, true, 5),
        (None, false, 40),
        (Some("2s"), true, 2),
        (Some("2s"), false, 2),
    ] {
        let mut state = with_running_service();
        set_level(&mut state, crate::RELEASE_0_5_LEVEL);
        let mut service = crate::objects::Service::clone(state.service("svc1").unwrap());
        let spec = service.spec.get_or_insert_default();
        let monitor = std::time::Duration::from_secs(40);
        spec.update.get_or_insert_default().monitor = monitor.try_into().ok();
        let labels = &mut spec.annotations.get_or_insert_default().labels;
        labels.extend(label.map(|value| ("waxseal.secrets.monitor".into(), value.into())));
        state.set_service("svc1", Some(service));
        let changes = vec![VersionChange {
            object_id: "s1".into(),
            change: Some(Change::Data("new".into())),
            safe: true,
            ..VersionChange::default()
        }];
        let digest_key = vec![1; 32];
        run_next(
            &mut state,
            Op::ChangeVersions(ChangeVersions {
                changes,
                digest_key,
            }),
        )
        .unwrap();
        if is_running {
            run(&mut state, report("w1", "t1", TaskState::Running)).unwrap();
        }
        order(&mut state);
        let mut task = Task::clone(state.task("t1").unwrap());
        state.versions().insert_order(&mut task);
        assert_eq!(task.contents().reaction_millis, seconds * 1000, "{label:?}");
    }
}

#[test]
fn a_read_changes_nothing_else_and_needs_level_17() {
    for (level, stored) in [(RELEASE_0_4_LEVEL - 1, 0), (RELEASE_0_4_LEVEL, 1)] {
        let mut state = with_running_service();
        set_level(&mut state, level);
        change(&mut state, Change::Data("new".into())).unwrap();
        let report = deliver(&mut state);
        let before = Task::clone(state.task("t1").unwrap());
        send(&mut state, &with_read(report, 2, ReadState::Read));
        let mut after = Task::clone(state.task("t1").unwrap());
        let report = after.status.as_mut().unwrap().contents.as_mut().unwrap();
        assert_eq!(std::mem::take(&mut report.reads).len(), stored);
        assert_eq!(after, before);
    }
}
