//! Tests the commands that change versions, and what tasks hold afterward.

use prost::Message;

use super::*;
use crate::{
    held_version,
    objects::{
        ReportTasks, StateSnapshot, Task, TaskReport, TaskState, VersionReport, command::Op,
    },
    testing::{FlippingCipher, report, run, status, with_running_service},
    versions::is_confirmed,
    wanted_version,
};

fn change(id: &str, wanted: Wanted) -> VersionChange {
    VersionChange {
        object_id: id.into(),
        is_config: id.starts_with('c'),
        change: Some(wanted),
        ..VersionChange::default()
    }
}

fn apply(state: &mut State, changes: Vec<VersionChange>) -> Result<usize, Refusal> {
    let digest_key = vec![7; 32];
    let op = Op::ChangeVersions(ChangeVersions {
        changes,
        digest_key,
    });
    run(state, op).map(|applied| applied.changes.len())
}

fn update(state: &mut State, id: &str, data: &[u8]) -> Result<usize, Refusal> {
    apply(state, vec![change(id, Wanted::Data(data.into()))])
}

fn follow(state: &mut State, task_id: &str) -> usize {
    let op = Op::OrderVersions(OrderVersions {
        only_invalid: false,
        task_ids: vec![task_id.into()],
        signal: "HUP".into(),
    });
    run(state, op).unwrap().changes.len()
}

fn content(state: &State, version: u64) -> Option<Vec<u8>> {
    let content = state.version_data(PayloadId::secret("s1"), version);
    content.map(|content| content.to_vec())
}

fn task(state: &State) -> Task {
    Task::clone(state.task("t1").unwrap())
}

/// Applies a change at a time, and returns when the object's data last changed.
fn changed_after(state: &mut State, seconds: i64, change: VersionChange) -> Option<i64> {
    let (kind, id) = (change.kind(), change.object_id.clone());
    let op = Op::ChangeVersions(ChangeVersions {
        changes: vec![change],
        digest_key: vec![7; 32],
    });
    state.apply(crate::testing::command(seconds, op)).unwrap();
    let history = state.full_history(PayloadId::new(kind, &id)).unwrap();
    history.data_changed_at().map(|at| at.seconds)
}

#[test]
fn the_time_of_a_change_moves_only_with_the_data() {
    let mut state = with_running_service();
    let data = |text: &str| change("s1", Wanted::Data(text.into()));
    let replace = VersionChange {
        replace: true,
        ..data("two")
    };
    let steps = [
        (data("two"), 2000),
        (data("two"), 2000),
        (replace, 2000),
        (change("s1", Wanted::Rollback(2)), 2000),
        (data("three"), 2004),
        (change("s1", Wanted::Rollback(2)), 2005),
        (change("s1", Wanted::Keep(1)), 2005),
    ];
    for (seconds, (change, expected)) in (2000..).zip(steps) {
        assert_eq!(
            changed_after(&mut state, seconds, change),
            Some(expected),
            "{seconds}"
        );
    }
}

#[test]
fn the_time_of_a_rollback_is_unknown_below_level_19() {
    let mut state = with_running_service();
    let mut cluster = crate::objects::Cluster::clone(state.cluster().unwrap());
    cluster.feature_level = crate::RELEASE_0_6_LEVEL - 1;
    state.set_cluster(cluster);
    for (seconds, wanted, expected) in [
        (2000, Wanted::Data("two".into()), Some(2000)),
        (2001, Wanted::Rollback(1), None),
        (2002, Wanted::Rollback(2), None),
        (2003, Wanted::Data("three".into()), Some(2003)),
    ] {
        assert_eq!(
            changed_after(&mut state, seconds, change("s1", wanted)),
            expected
        );
        assert_eq!(
            state.history(PayloadId::secret("s1")).unwrap().changed_at,
            None
        );
    }
}

#[test]
fn changes_that_are_refused_change_nothing() {
    let mut state = with_running_service();
    let data = |id: &str, bytes: usize| change(id, Wanted::Data(vec![7; bytes]));
    let stale = VersionChange {
        expected: 4,
        ..data("s1", 1)
    };
    let before = state.snapshot();
    for (changes, text) in [
        (vec![data("s9", 1)], "secret s9 not found"),
        (vec![data("s1", 0)], "secret data must be larger than 0"),
        (
            vec![data("s1", 512_000)],
            "secret data must be larger than 0",
        ),
        (vec![data("s1", 1), data("s1", 2)], "is listed twice"),
        (vec![data("s1", 1), data("c1", 0)], "config data must be"),
        (vec![stale], "update out of sequence"),
        (vec![change("s1", Wanted::Rollback(0))], "no such version"),
        (vec![change("s1", Wanted::Rollback(2))], "no such version"),
    ] {
        let refusal = apply(&mut state, changes).unwrap_err().to_string();
        assert!(refusal.contains(text), "{refusal}");
        assert_eq!(state.snapshot(), before);
    }
    let mut cluster = state.cluster().unwrap().as_ref().clone();
    cluster.feature_level = VERSIONS_LEVEL - 1;
    state.set_cluster(cluster);
    let refusal = update(&mut state, "s1", b"x").unwrap_err().to_string();
    assert!(refusal.contains("requires feature level 9"), "{refusal}");
}

#[test]
fn a_secret_keeps_its_id_and_its_versions() {
    let mut state = with_running_service();
    assert_eq!(update(&mut state, "s1", b"payload"), Ok(0), "the same data");
    assert!(state.history(PayloadId::secret("s1")).is_none());
    for data in [&b"two"[..], b"three"] {
        assert_eq!(update(&mut state, "s1", data), Ok(1));
    }
    assert_eq!(state.secret_payload("s1").unwrap().as_slice(), b"three");
    assert_eq!(content(&state, 1).unwrap(), b"payload");
    assert_eq!(content(&state, 2).unwrap(), b"two");
    // Roll back, then update again. The update gets a new version number.
    apply(&mut state, vec![change("s1", Wanted::Rollback(0))]).unwrap();
    assert_eq!(state.secret_payload("s1").unwrap().as_slice(), b"two");
    update(&mut state, "s1", b"four").unwrap();
    assert_eq!(content(&state, 4).unwrap(), b"four");
    assert_eq!(content(&state, 3).unwrap(), b"three");
    // The first version is kept because the task still has it.
    apply(&mut state, vec![change("s1", Wanted::Keep(0))]).unwrap();
    assert_eq!(content(&state, 1).unwrap(), b"payload");
    assert!(content(&state, 2).is_none() && content(&state, 3).is_none());
    assert_eq!(state.version_bytes(PayloadId::secret("s1"), 1), Some(7));
}

#[test]
fn secrets_and_configs_change_together() {
    let mut state = with_running_service();
    let pair = ["s1", "c1"].map(|id| change(id, Wanted::Data(b"new".into())));
    assert_eq!(apply(&mut state, pair.into()), Ok(2));
    let config = state.config("c1").unwrap();
    assert_eq!(config.spec.as_ref().unwrap().data, b"new");
    let earlier = state.version_data(PayloadId::config("c1"), 1).unwrap();
    assert_eq!(earlier.as_slice(), b"data");
}

#[test]
fn versions_are_sealed_and_in_snapshots() {
    let mut state = with_running_service();
    update(&mut state, "s1", b"two").unwrap();
    follow(&mut state, "t1");
    let snapshot = state.snapshot().encode_to_vec();
    let pieces: Vec<u8> = state
        .freeze()
        .pieces()
        .flat_map(|piece| piece.to_vec())
        .collect();
    assert_eq!(pieces, snapshot);
    let restored = StateSnapshot::decode(snapshot.as_slice()).unwrap();
    let restored = State::restore(restored, Arc::new(FlippingCipher)).unwrap();
    assert_eq!(restored.snapshot().encode_to_vec(), snapshot);
    assert_eq!(content(&restored, 1).unwrap(), b"payload");
    let sealed = restored.earlier_versions.get("s1", 1).unwrap();
    assert_ne!(&*sealed.sealed, b"payload");
    assert!(!format!("{:?}", change("s1", Wanted::Data(b"marker".into()))).contains("109"));
    // Removing the secret removes its versions.
    for op in [
        Op::RemoveService(crate::objects::RemoveService {
            service_id: "svc1".into(),
            ..Default::default()
        }),
        Op::RemoveSecret(crate::objects::RemoveSecret {
            secret_id: "s1".into(),
        }),
    ] {
        run(&mut state, op).unwrap();
    }
    assert_eq!(state.earlier_versions.sealed_bytes(), 0);
}

#[test]
fn a_task_has_its_version_until_its_node_says_otherwise() {
    let mut state = with_running_service();
    run(&mut state, report("w1", "t1", TaskState::Running)).unwrap();
    assert_eq!(follow(&mut state, "t1"), 0, "nothing is new");
    update(&mut state, "s1", b"two").unwrap();
    assert_eq!(
        (
            wanted_version(&task(&state), "s1"),
            held_version(&task(&state), "s1")
        ),
        (1, 1)
    );
    assert_eq!(follow(&mut state, "t1"), 1);
    assert_eq!(follow(&mut state, "t1"), 0, "it has been told");
    let told = task(&state);
    assert_eq!(
        (wanted_version(&told, "s1"), held_version(&told, "s1")),
        (2, 1)
    );
    let contents = VersionReport {
        changed: told.contents.unwrap().changed,
        ..VersionReport::default()
    };
    let mut changed = status(TaskState::Running);
    changed.contents = Some(Box::new(contents));
    let reports = |status| {
        Op::ReportTasks(ReportTasks {
            node_id: "w1".into(),
            reports: vec![TaskReport {
                task_id: "t1".into(),
                status: Some(status),
            }],
        })
    };
    run(&mut state, reports(changed)).unwrap();
    assert_eq!(held_version(&task(&state), "s1"), 2);
    // A report from a freshly started daemon doesn't undo the confirmation.
    let mut silent = status(TaskState::Running);
    silent.message = "started".into();
    run(&mut state, reports(silent)).unwrap();
    assert!(is_confirmed(&task(&state)));
}
