//! Examples of how tasks follow new versions. `model` checks random sequences of events.

use super::*;
use crate::{
    PayloadId,
    objects::{
        ChangeVersions, Node, NodeState, ReportTasks, SetSecretRollout, TaskReport, TaskStatus,
        UpdateService, VersionChange, VersionReport, nodes::PLUGIN_VERSIONS, task_change,
        version_change::Change,
    },
    testing::{
        at, change_tasks, describe, node, report, run, service_spec, status, task_of,
        with_running_service,
    },
    wanted_version,
};

fn now(seconds: i64) -> OffsetDateTime {
    OffsetDateTime::from_unix_timestamp(seconds).unwrap()
}

/// Creates a service with these labels. Its tasks `t1` to `t3` run on a node that can change their
/// files. The cluster doesn't use trials.
fn world(labels: &[(&str, &str)]) -> State {
    let mut state = with_running_service();
    run(
        &mut state,
        Op::SetSecretRollout(SetSecretRollout { safe: false }),
    )
    .unwrap();
    let mut worker: Node = node("w1", crate::objects::NodeRole::Worker);
    describe(
        &mut worker,
        &[("Waxseal", "host"), ("Waxseal", PLUGIN_VERSIONS)],
    );
    worker
        .status
        .get_or_insert_default()
        .set_state(NodeState::Ready);
    state.set_node("w1", Some(worker));
    let mut spec = service_spec("web", &[("s1", "db")], &[("c1", "app")]);
    let annotations = spec.annotations.as_mut().unwrap();
    annotations.labels = labels
        .iter()
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
        .collect();
    let op = UpdateService {
        service_id: "svc1".into(),
        spec: Some(spec),
        ..UpdateService::default()
    };
    run(&mut state, Op::UpdateService(op)).unwrap();
    for (slot, id) in [(2, "t2"), (3, "t3")] {
        let mut task = task_of(&state, "svc1", id, "w1");
        task.slot = slot;
        run(
            &mut state,
            change_tasks([task_change::Change::Create(task)]),
        )
        .unwrap();
    }
    for id in ["t1", "t2", "t3"] {
        run(&mut state, report("w1", id, TaskState::Running)).unwrap();
    }
    state
}

fn update(state: &mut State, data: &[u8]) {
    let change = VersionChange {
        object_id: "s1".into(),
        change: Some(Change::Data(data.into())),
        ..VersionChange::default()
    };
    let op = ChangeVersions {
        changes: vec![change],
        ..ChangeVersions::default()
    };
    run(state, Op::ChangeVersions(op)).unwrap();
}

/// Executes the plan, and returns the IDs of the tasks that it moves to new versions.
fn follows(state: &mut State, seconds: i64) -> Vec<String> {
    let mut tasks = Vec::new();
    for op in plan_versions(state, &|_| None, now(seconds)).ops {
        if let Op::OrderVersions(op) = &op {
            tasks.extend(op.task_ids.clone());
        }
        run(state, op).unwrap();
    }
    tasks
}

fn reports(state: &mut State, id: &str, seconds: i64, to: TaskState) {
    let task = state.task(id).unwrap();
    let contents = VersionReport {
        changed: task
            .contents
            .as_ref()
            .map_or(0, |contents| contents.changed),
        at: Some(at(seconds)),
        unopened: vec!["s1".into()],
        ..VersionReport::default()
    };
    let op = Op::ReportTasks(ReportTasks {
        node_id: "w1".into(),
        reports: vec![TaskReport {
            task_id: id.into(),
            status: Some(TaskStatus {
                contents: Some(Box::new(contents)),
                ..status(to)
            }),
        }],
    });
    state.apply(crate::testing::command(seconds, op)).unwrap();
}

#[test]
fn all_tasks_follow_together_without_safe_rollouts() {
    let mut state = world(&[]);
    assert!(follows(&mut state, 1000).is_empty());
    update(&mut state, b"two");
    assert_eq!(follows(&mut state, 1000), ["t1", "t2", "t3"]);
    assert!(follows(&mut state, 1000).is_empty(), "told twice");
}

#[test]
fn pinned_tasks_and_those_that_are_replaced_do_not_follow() {
    for (mode, replaced) in [("pin", false), ("rolling", true)] {
        let mut state = world(&[("waxseal.secrets", mode)]);
        update(&mut state, b"two");
        assert!(follows(&mut state, 1000).is_empty(), "{mode}");
        let (service, task) = (state.service("svc1").unwrap(), state.task("t1").unwrap());
        assert_eq!(is_replaced(&state, service, task), replaced, "{mode}");
    }
    // A stock Docker Engine that joined as a node of its own.
    let mut state = world(&[]);
    state.set_node("w1", Some(node("w1", crate::objects::NodeRole::Worker)));
    update(&mut state, b"two");
    assert!(follows(&mut state, 1000).is_empty());
    let (service, task) = (state.service("svc1").unwrap(), state.task("t1").unwrap());
    assert!(is_replaced(&state, service, task));
}

#[test]
fn tasks_follow_one_by_one_with_a_pause() {
    let labels = [
        ("waxseal.secrets.parallelism", "1"),
        ("waxseal.secrets.delay", "10s"),
    ];
    let mut state = world(&labels);
    update(&mut state, b"two");
    assert_eq!(follows(&mut state, 1000), ["t1"]);
    assert!(follows(&mut state, 1001).is_empty(), "t1 is not done");
    reports(&mut state, "t1", 1002, TaskState::Running);
    let plan = plan_versions(&state, &|_| None, now(1003));
    assert_eq!((plan.ops.len(), plan.wake_at), (0, Some(now(1012))));
    assert_eq!(follows(&mut state, 1012), ["t2"]);
}

#[test]
fn a_failure_stops_the_change_or_takes_it_back() {
    for (action, current) in [("pause", 2), ("rollback", 1)] {
        let labels = [
            ("waxseal.secrets.parallelism", "1"),
            ("waxseal.secrets.failure-action", action),
        ];
        let mut state = world(&labels);
        update(&mut state, b"bad");
        assert_eq!(follows(&mut state, 1000), ["t1"]);
        reports(&mut state, "t1", 1001, TaskState::Running);
        reports(&mut state, "t1", 1003, TaskState::Failed);
        assert!(follows(&mut state, 1004).is_empty(), "{action}");
        let history = state.history(PayloadId::secret("s1")).unwrap();
        assert_eq!(history.current, current, "{action}");
        let problem = &history.versions.last().unwrap().problem;
        assert!(
            problem.contains("web.1.t1 failed with this version"),
            "{problem}"
        );
        assert!(follows(&mut state, 1005).is_empty(), "{action}");
        assert_eq!(wanted_version(state.task("t2").unwrap(), "s1"), 1);
    }
}

#[test]
fn new_labels_dont_apply_to_an_old_failure() {
    let mut state = world(&[("waxseal.secrets.failure-action", "continue")]);
    update(&mut state, b"two");
    follows(&mut state, 1000);
    reports(&mut state, "t1", 1001, TaskState::Running);
    reports(&mut state, "t1", 1002, TaskState::Failed);
    let changes = crate::plan::orchestrate(&state, now(1002), &mut || "t4".to_owned()).changes;
    run(
        &mut state,
        Op::ChangeTasks(crate::objects::ChangeTasks { changes }),
    )
    .unwrap();
    let mut spec = state.service("svc1").unwrap().spec.clone().unwrap();
    let labels = &mut spec.annotations.as_mut().unwrap().labels;
    labels.insert("waxseal.secrets.failure-action".into(), "rollback".into());
    let op = UpdateService {
        service_id: "svc1".into(),
        spec: Some(spec),
        ..UpdateService::default()
    };
    run(&mut state, Op::UpdateService(op)).unwrap();
    follows(&mut state, 1003);
    assert_eq!(state.current_version(PayloadId::secret("s1")), 2);
}

#[test]
fn the_order_of_references_doesnt_replace_tasks() {
    let state = world(&[]);
    let task = Task::clone(state.task("t1").unwrap());
    let mut service = Service::clone(state.service("svc1").unwrap());
    let spec_with = |secrets| service_spec("web", secrets, &[]);
    let task = Task {
        spec: spec_with(&[("s1", "a"), ("s1", "b")]).task,
        spec_version: None,
        ..task
    };
    for (secrets, is_same) in [
        (&[("s1", "b"), ("s1", "a")], true),
        (&[("s1", "b"), ("s1", "c")], false),
    ] {
        service.spec = Some(spec_with(secrets));
        let node = state.node("w1").map(|node| &**node);
        assert_eq!(crate::plan::is_current(&service, &task, node), is_same);
    }
}

#[test]
fn a_failure_that_is_reported_late_is_judged_by_the_nodes_clock() {
    for (exited, is_rejected) in [(1003, true), (1020, false)] {
        let mut state = world(&[]);
        update(&mut state, b"two");
        follows(&mut state, 1000);
        reports(&mut state, "t1", 1001, TaskState::Running);
        let status = TaskStatus {
            timestamp: Some(at(exited)),
            ..status(TaskState::Failed)
        };
        let reports = vec![TaskReport {
            task_id: "t1".into(),
            status: Some(status),
        }];
        let op = Op::ReportTasks(ReportTasks {
            node_id: "w1".into(),
            reports,
        });
        state.apply(crate::testing::command(1030, op)).unwrap();
        assert_eq!(
            pending_rejection(&state, PayloadId::secret("s1")).is_some(),
            is_rejected
        );
        follows(&mut state, 1030);
        assert_eq!(
            state
                .history(PayloadId::secret("s1"))
                .unwrap()
                .is_rejected(2),
            is_rejected
        );
    }
}
