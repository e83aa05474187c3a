//! Tests the records that commands produce, and the exports and queries built from them.

use std::{assert_matches, sync::Arc};

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::{
    FirstManager, PayloadId, Refusal, RestoredRoot, State,
    objects::{
        AccessNote, Actor, ApiClient, ChangeVersions, Cluster, Command, Confinement, DeliveryUsage,
        IssuedIdentities, JoinTokens, NodeRole, NoteAccess, NoteIdentities, OrderVersions,
        ReleaseStack, ReportTasks, SecretOrigin, SetRecovery, StartAudit, Takeover, TaskReport,
        TaskState, UpdateCluster, UpdateService, UserCredential, VersionChange, VersionReport,
        actor::Who, api_client::Credential, command::Op, recovery::Cause, secret_origin,
        task_change, version_change,
    },
    testing::*,
};

const MARKER: &str = "MARKER";

/// A state, and all records that it has produced.
struct Recorded {
    state: State,
    lines: Vec<String>,
}

fn settings(seed: u8) -> StartAudit {
    let fill = |bytes: &mut [u8]| {
        bytes.fill(seed);
        Ok::<_, !>(())
    };
    start_command("cluster1", fill).unwrap()
}

fn operator() -> Actor {
    Actor {
        who: Some(Who::SocketUid(1000)),
        client: Some(Box::new(ApiClient {
            node_id: MANAGER.into(),
            ..ApiClient::default()
        })),
    }
}

fn alice() -> Actor {
    Actor {
        who: Some(Who::Component("user alice".into())),
        client: Some(Box::new(ApiClient {
            node_id: MANAGER.into(),
            address: "192.0.2.7".into(),
            credential: Some(Credential::User(UserCredential {
                user_id: "u1".into(),
                serial: vec![0xab, 1],
                name: "alice".into(),
            })),
        })),
    }
}

fn denial(actor: Actor, text: &str) -> Op {
    Op::NoteAccess(NoteAccess {
        notes: vec![AccessNote {
            actor: Some(actor),
            time: Some(at(999)),
            action: "request".into(),
            request: "GET /swarm".into(),
            denial: text.into(),
            count: 3,
        }],
    })
}

fn change_version(change: version_change::Change) -> Op {
    Op::ChangeVersions(ChangeVersions {
        changes: vec![VersionChange {
            object_id: "s1".into(),
            change: Some(change),
            ..VersionChange::default()
        }],
        digest_key: vec![1; 32],
    })
}

impl Recorded {
    fn start(state: State, settings: StartAudit) -> Recorded {
        let lines = Vec::new();
        let mut recorded = Recorded { state, lines };
        recorded.run(Op::StartAudit(settings));
        recorded
    }

    fn with_secrets(count: usize) -> Recorded {
        let mut recorded = Recorded::start(bootstrapped(), settings(1));
        recorded.create_secrets(0..count);
        recorded
    }

    fn create_secrets(&mut self, numbers: std::ops::Range<usize>) {
        for name in numbers.map(|number| format!("s{number}")) {
            self.run(create_secret(&name, &name, b"data"));
        }
    }

    /// Applies an operator's command, and returns its records.
    fn run(&mut self, op: Op) -> Vec<Value> {
        let before = self.lines.len();
        let applied = self.state.apply(Command::new(operator(), at(1000), op));
        for run in applied.unwrap().audit {
            assert_eq!(run.lines.lines().count() as u64, run.count);
            self.lines.extend(run.lines.lines().map(str::to_owned));
        }
        let added = self.lines[before..].iter();
        added
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }

    /// Returns the action and version of each of a command's records.
    fn summary(&mut self, op: Op) -> Vec<String> {
        let summary = |record: Value| {
            format!(
                "{} {}",
                record["action"].as_str().unwrap(),
                record["version"]
            )
        };
        self.run(op).into_iter().map(summary).collect()
    }

    fn log(&self) -> &Log {
        self.state.signing_audit_log().unwrap()
    }

    fn checkpoint(&self) -> Checkpoint {
        Checkpoint::open(&self.log().checkpoint(), &self.log().verifier_key()).unwrap()
    }

    fn export(&self, from: usize) -> Vec<Vec<u8>> {
        let mut tree = Tree::default();
        (self.lines[..from].iter()).for_each(|line| tree.push(line.as_bytes()));
        let records = self.lines[from..].iter();
        let lines = [ExportLine::Start(tree)].into_iter();
        let lines = lines.chain(records.map(|line| ExportLine::Record(line.as_bytes())));
        let lines = lines.chain([ExportLine::Checkpoint(self.log().checkpoint())]);
        let bytes = |line: ExportLine<'_>| line.to_bytes().trim_ascii_end().to_vec();
        lines.map(bytes).collect()
    }

    fn verify(&self, export: &[Vec<u8>], old: Option<&Checkpoint>) -> Result<u64, ExportError> {
        let mut verifier = Verifier::new(self.log().verifier_key(), old.cloned());
        export.iter().try_for_each(|line| verifier.add(line))?;
        Ok(verifier.finish()?.records.count() as u64)
    }
}

#[test]
fn the_log_starts_once_and_only_at_its_level() {
    let mut old = bootstrapped();
    let cluster = Cluster::clone(old.cluster().unwrap());
    old.set_cluster(Cluster {
        feature_level: 10,
        ..cluster
    });
    let start = || Op::StartAudit(settings(1));
    assert_eq!(run(&mut old, start()).unwrap_err(), Refusal::Stale);
    let applied = run(&mut old, create_secret("s1", "db", b"x")).unwrap();
    assert!(applied.audit.is_empty() && old.secret("s1").unwrap().created_by.is_empty());

    let mut state = bootstrapped();
    let faults: [fn(&mut StartAudit); 4] = [
        |op| op.origin = "two words".into(),
        |op| op.signing_key.clear(),
        |op| op.segment_bytes = 1,
        |op| op.max_segments = 1,
    ];
    for fault in faults {
        let mut malformed = settings(1);
        fault(&mut malformed);
        let refusal = run(&mut state, Op::StartAudit(malformed)).unwrap_err();
        assert_matches!(refusal, Refusal::Invalid { .. });
    }
    run(&mut state, start()).unwrap();
    assert_eq!(run(&mut state, start()).unwrap_err(), Refusal::Stale);
}

#[test]
fn a_rejected_command_has_no_record() {
    let mut recorded = Recorded::with_secrets(1);
    let before = recorded.state.snapshot();
    run(&mut recorded.state, create_secret("other", "s0", b"x")).unwrap_err();
    assert_eq!(recorded.state.snapshot(), before);
}

/// If this fails, managers of different versions would build different trees.
#[test]
fn the_bytes_of_level_11_are_frozen() {
    let mut recorded = Recorded::with_secrets(1);
    recorded.run(denial(alice(), "no \"é\"\n\\😀"));
    recorded.run(denial(Actor::default(), ""));
    let time = r#""time":"1970-01-01T00:16:40.000Z""#;
    let operator = r#""actor":{"uid":1000,"via":"manager1"}"#;
    let request = r#""request":"GET /swarm","requested_at":"1970-01-01T00:16:39.000Z""#;
    let expected = [
        format!(
            r#"{{"seq":0,{time},"action":"audit.start",{operator},"origin":"waxseal/cluster1/0101010101010101"}}"#
        ),
        format!(
            r#"{{"seq":1,{time},"action":"secret.create",{operator},"secret_id":"s0","secret":"s0","version":1}}"#
        ),
        format!(
            r#"{{"seq":2,{time},"action":"request","actor":{{"user":"alice","user_id":"u1","serial":"ab01","via":"manager1","address":"192.0.2.7"}},{request},"denied":"no \"\u00e9\"\u000a\\\ud83d\ude00","count":3}}"#
        ),
        format!(r#"{{"seq":3,{time},"action":"request","actor":{{}},{request},"count":3}}"#),
    ];
    assert_eq!(recorded.lines, expected);
}

#[test]
fn records_name_changed_fields_but_never_their_values() {
    let mut recorded = Recorded::start(with_running_service(), settings(1));
    recorded.run(create_secret("s2", "other", MARKER.as_bytes()));
    recorded.run(create_config("c2", "other", MARKER.as_bytes()));
    recorded.run(change_version(version_change::Change::Data(MARKER.into())));
    let mut spec = service_spec("web", &[("s1", "db")], &[("c1", "app")]);
    let labels = &mut spec.annotations.as_mut().unwrap().labels;
    labels.insert("team".into(), MARKER.into());
    let container = spec.task.as_mut().unwrap().container.as_mut().unwrap();
    container.env = vec![format!("PASSWORD={MARKER}"), MARKER.into()];
    container.args.push(MARKER.into());
    container.image = "nginx:1".into();
    container.pull_options.get_or_insert_default().registry_auth = MARKER.into();
    let update = |spec, rollback| {
        Op::UpdateService(UpdateService {
            service_id: "svc1".into(),
            spec,
            rollback,
            ..UpdateService::default()
        })
    };
    let record = &recorded.run(update(Some(spec), false))[0];
    assert_eq!(record["fields"], json!(["Labels", "Image", "Args", "Env"]));
    assert_eq!([&record["service"], &record["image"]], ["web", "nginx:1"]);
    let record = &recorded.run(update(None, true))[0];
    assert_eq!(record["action"], "service.rollback");
    assert_eq!(record["image"], "host");
    assert!(recorded.run(update(None, false)).is_empty());

    let mut cluster = Cluster::clone(recorded.state.cluster().unwrap());
    let root = cluster.root_ca.get_or_insert_default();
    root.join_tokens.get_or_insert_default().worker = MARKER.into();
    let record = &recorded.run(Op::UpdateCluster(Box::new(UpdateCluster {
        cluster: Some(cluster),
        expected_version: 0,
    })))[0];
    assert_eq!(record["fields"][0], "WorkerToken");
    assert!(!recorded.lines.concat().contains(MARKER));
}

#[test]
fn every_version_is_granted_before_it_is_confirmed() {
    let mut recorded = Recorded::start(with_running_service(), settings(1));
    let create = |state: &State, id, node_id| {
        change_tasks([task_change::Change::Create(task_of(
            state, "svc1", id, node_id,
        ))])
    };
    let unassigned = create(&recorded.state, "t0", "");
    assert!(recorded.run(unassigned).is_empty());
    let grant = &recorded.run(create(&recorded.state, "t2", "w1"))[0];
    for (key, value) in [
        ("action", "secret.grant"),
        ("secret", "db"),
        ("service", "web"),
        ("task_id", "t2"),
        ("node_id", "w1"),
    ] {
        assert_eq!(grant[key], value);
    }
    let starting = report("w1", "t2", TaskState::Starting);
    assert!(recorded.run(starting).is_empty());
    let running = report("w1", "t2", TaskState::Running);
    assert_eq!(recorded.summary(running), ["secret.confirm 1"]);

    // The node gets the new version once, although it has two tasks.
    let update = change_version(version_change::Change::Data(b"new".into()));
    assert_eq!(
        recorded.summary(update),
        ["secret.update 2", "secret.send 2"]
    );
    let order = Op::OrderVersions(OrderVersions {
        only_invalid: false,
        task_ids: vec!["t2".into()],
        signal: String::new(),
    });
    assert_eq!(recorded.summary(order), ["secret.grant 2"]);
    let mut files = VersionReport::default();
    files.confirm(recorded.state.task("t2").unwrap(), at(1000), String::new());
    let mut confirmed = status(TaskState::Running);
    confirmed.contents = Some(Box::new(files));
    let confirmation = Op::ReportTasks(ReportTasks {
        node_id: "w1".into(),
        reports: vec![TaskReport {
            task_id: "t2".into(),
            status: Some(confirmed),
        }],
    });
    assert_eq!(recorded.summary(confirmation), ["secret.confirm 2"]);
    let ended = report("w1", "t2", TaskState::Shutdown);
    assert!(recorded.run(ended).is_empty());
}

/// Starts a task of `svc1`, lets it fail, and returns the number of records.
fn crash(state: &mut State, now: i64, slot: u64, node_id: &str) -> u64 {
    let id = format!("t{}", state.version());
    let task = crate::objects::Task {
        slot,
        ..task_of(state, "svc1", &id, node_id)
    };
    let ops = [
        change_tasks([task_change::Change::Create(task)]),
        report(node_id, &id, TaskState::Running),
        report(node_id, &id, TaskState::Failed),
    ];
    let runs = ops.map(|op| state.apply(command(now, op)).unwrap().audit);
    runs.iter().flatten().map(|run| run.count).sum()
}

#[test]
fn a_crash_loop_is_recorded_once_a_day_for_each_replica_and_node() {
    let mut state = Recorded::start(with_running_service(), settings(1)).state;
    run(&mut state, create_worker("w2")).unwrap();
    for day in [1000, 1000 + 86_400] {
        for (now, expected) in [(day, 2), (day + 5, 0), (day + 86_399, 0)] {
            // Slot 0 stands for a global service.
            for (slot, node_id) in [(1, "w1"), (2, "w1"), (1, "w2"), (0, "w1"), (0, "w2")] {
                let mut restored = State::restore(state.snapshot(), Arc::new(FlippingCipher));
                let restored = restored.as_mut().unwrap();
                assert_eq!(crash(&mut state, now, slot, node_id), expected);
                assert_eq!(crash(restored, now, slot, node_id), expected);
                assert_eq!(state.snapshot(), restored.snapshot());
            }
        }
    }
}

#[test]
fn a_crash_loop_is_recorded_again_whenever_its_version_changes() {
    let mut state = Recorded::start(with_running_service(), settings(1)).state;
    assert_eq!(crash(&mut state, 1000, 1, "w1"), 2);
    let update = version_change::Change::Data(b"new".into());
    for change in [update, version_change::Change::Rollback(1)] {
        run(&mut state, change_version(change)).unwrap();
        assert_eq!(crash(&mut state, 1000, 1, "w1"), 2);
        assert_eq!(crash(&mut state, 1000, 1, "w1"), 0);
    }
}

#[test]
fn level_18_records_every_delivery_and_stores_nothing_new() {
    let mut state = with_running_service();
    state.set_cluster(Cluster {
        feature_level: 18,
        ..Cluster::clone(state.cluster().unwrap())
    });
    let mut state = Recorded::start(state, settings(1)).state;
    assert_eq!([(); 2].map(|()| crash(&mut state, 1000, 1, "w1")), [2, 2]);
    let log = state.snapshot().audit_log.clone().unwrap();
    assert!(log.segment_times.is_empty() && log.recent_deliveries.is_none());
}

#[test]
fn each_version_keeps_its_author() {
    let mut recorded = Recorded::start(bootstrapped(), settings(1));
    run(&mut recorded.state, create_secret("s1", "db", b"x")).unwrap();
    recorded.run(change_version(version_change::Change::Data(b"y".into())));
    let history = recorded
        .state
        .full_history(PayloadId::secret("s1"))
        .unwrap();
    let authors: Vec<_> = history
        .versions
        .iter()
        .map(|version| &version.created_by)
        .collect();
    assert_eq!(authors, ["test", "uid 1000 on manager1"]);
}

#[test]
fn deletions_are_recorded_and_survive_snapshots() {
    let small = StartAudit {
        segment_bytes: 1024,
        max_segments: 3,
        ..settings(1)
    };
    let mut recorded = Recorded::start(bootstrapped(), small.clone());
    let mut restarted = Recorded::start(bootstrapped(), small);
    for number in 0..60 {
        recorded.create_secrets(number..number + 1);
        restarted.create_secrets(number..number + 1);
        restarted.state =
            State::restore(restarted.state.snapshot(), Arc::new(FlippingCipher)).unwrap();
    }
    assert_eq!(recorded.lines, restarted.lines);
    assert_eq!(recorded.checkpoint(), restarted.checkpoint());
    let mut deleted = 0;
    for line in recorded.lines.iter().filter(|line| line.contains("delete")) {
        let record: Value = serde_json::from_str(line).unwrap();
        assert_eq!(record["first"], deleted);
        deleted += record["count"].as_u64().unwrap();
    }
    assert_eq!(recorded.log().retained().start, deleted);
    let retained = recorded.lines[deleted as usize..].concat();
    assert!((1024..3 * 1024).contains(&retained.len()));
}

#[test]
fn a_forced_cluster_keeps_its_records_under_a_new_origin() {
    let mut recorded = Recorded::with_secrets(3);
    let old_key = recorded.log().verifier_key();
    let mut cluster = Cluster::clone(recorded.state.cluster().unwrap());
    cluster.incarnation += 1;
    recorded.run(Op::UpdateCluster(Box::new(UpdateCluster {
        cluster: Some(cluster),
        expected_version: 0,
    })));
    assert!(recorded.state.signing_audit_log().is_none() && recorded.state.needs_audit_start());
    let start = &recorded.run(Op::StartAudit(settings(2)))[0];
    assert_eq!(start["previous_origin"], old_key.origin());
    assert_eq!(start["cause"], "force-new-cluster");
    assert_ne!(recorded.log().origin(), old_key.origin());
    assert_eq!(*recorded.log().next_start().key.current, [1; 32]);
    assert_eq!(recorded.verify(&recorded.export(0), None), Ok(6));
}

#[test]
fn a_rotation_replaces_both_keys_and_keeps_the_records() {
    let mut recorded = Recorded::with_secrets(3);
    let (old_key, earlier) = (recorded.log().verifier_key(), recorded.checkpoint());
    let start = &recorded.run(Op::RotateAuditKeys(settings(2)))[0];
    assert_eq!(start["previous_origin"], old_key.origin());
    assert_eq!(start["cause"], "rotation");
    recorded.run(Op::RotateAuditKeys(settings(3)));
    recorded.state = State::restore(recorded.state.snapshot(), Arc::new(FlippingCipher)).unwrap();
    assert!(Checkpoint::open(&recorded.log().checkpoint(), &old_key).is_err());
    let key = recorded.log().next_start().key;
    assert_eq!(
        [0, 3, 4, 5, 9].map(|first| key.for_file(first)[0]),
        [1, 1, 2, 3, 3]
    );
    assert_eq!(recorded.log().segments, [0]);
    assert_eq!(recorded.verify(&recorded.export(0), Some(&earlier)), Ok(6));
}

#[test]
fn a_copy_never_signs_under_the_origin_of_its_original() {
    let mut recorded = Recorded::with_secrets(3);
    let cause = Some(Cause::Copy.into());
    recorded.run(Op::SetRecovery(SetRecovery { cause }));
    recorded.state = State::restore(recorded.state.snapshot(), Arc::new(FlippingCipher)).unwrap();
    assert!(recorded.state.signing_audit_log().is_none());
    assert_eq!(
        recorded.run(Op::StartAudit(settings(2)))[0]["cause"],
        "copy"
    );
    assert_eq!(recorded.verify(&recorded.export(0), None), Ok(6));
}

#[test]
fn only_a_confined_stacks_deliveries_are_limited_and_only_from_level_15() {
    for (level, stack, is_limited) in [(15, "shop", true), (15, "bank", false), (14, "shop", false)]
    {
        let mut state = with_running_service();
        run(&mut state, Op::StartAudit(settings(1))).unwrap();
        let mut snapshot = state.snapshot();
        snapshot.cluster.as_mut().unwrap().feature_level = level;
        snapshot.confinements.push(Confinement {
            stack: "shop".into(),
            ..Confinement::default()
        });
        let spec = snapshot.services[0].spec.as_mut().unwrap();
        spec.annotations = annotations(&format!("{stack}_web"));
        if level == 15 {
            // The stack has used its whole allowance.
            let usage = DeliveryUsage {
                full_at: u64::MAX,
                ..DeliveryUsage::default()
            };
            snapshot
                .audit_log
                .as_mut()
                .unwrap()
                .deliveries
                .insert(stack.into(), usage);
        }
        let state = State::restore(snapshot, Arc::new(FlippingCipher)).unwrap();
        let create = |id| task_change::Change::Create(task_of(&state, "svc1", id, "w1"));
        let create = change_tasks(["t2", "t3"].map(create));
        let mut recorded = Recorded {
            state,
            lines: Vec::new(),
        };
        let records = recorded.run(create);
        if is_limited {
            assert_eq!(
                [&records[0]["action"], &records[0]["stack"]],
                ["secret.overflow", "shop"]
            );
            assert!(records.len() == 1 && records[0]["count"] == 2);
        } else {
            assert_eq!(records.len(), 2);
        }
        let usage = recorded
            .state
            .snapshot()
            .audit_log
            .clone()
            .unwrap()
            .deliveries;
        assert_eq!(usage.is_empty(), level == 14);
    }
}

#[test]
fn the_managers_records_about_a_stack_are_limited_even_after_its_release() {
    for is_released in [false, true] {
        let mut state = with_running_service();
        run(&mut state, Op::StartAudit(settings(1))).unwrap();
        let mut snapshot = state.snapshot();
        let stack = || "shop".to_owned();
        snapshot.confinements.push(Confinement {
            stack: stack(),
            ..Confinement::default()
        });
        snapshot.services[0].spec.as_mut().unwrap().annotations = annotations("shop_web");
        let secret = &mut snapshot.secrets[0];
        secret.spec.as_mut().unwrap().annotations = annotations("shop_db");
        secret.origin = Some(Box::new(SecretOrigin {
            from: Some(secret_origin::From::Generated(Default::default())),
            ..SecretOrigin::default()
        }));
        let usage = DeliveryUsage {
            full_at: u64::MAX,
            ..DeliveryUsage::default()
        };
        snapshot
            .audit_log
            .as_mut()
            .unwrap()
            .deliveries
            .insert(stack(), usage);
        let mut state = State::restore(snapshot, Arc::new(FlippingCipher)).unwrap();
        if is_released {
            let release = Op::ReleaseStack(ReleaseStack { stack: stack() });
            state
                .apply(Command::new(operator(), at(1000), release))
                .unwrap();
        }
        let services = vec![IssuedIdentities {
            service_id: "svc1".into(),
            ..IssuedIdentities::default()
        }];
        let issue = Op::NoteIdentities(NoteIdentities { services });
        let rotate = change_version(version_change::Change::Data(b"new".to_vec()));
        let task = task_change::Change::Create(task_of(&state, "svc1", "t2", "w1"));
        let actions = |actor: &Actor, op: &Op| {
            let mut state = state.clone();
            let entries = commands::Entries::describe(&state, actor, op).unwrap();
            let runs = entries.commit(&mut state, &[], &at(1000));
            String::from_iter(runs.iter().map(|run| run.lines.as_str()))
        };
        for (op, action) in [(issue, "identity.issue"), (rotate, "secret.update")] {
            let own = actions(&Actor::default(), &op);
            assert!(
                own.contains("secret.overflow") && !own.contains(action),
                "{own}"
            );
            assert!(actions(&operator(), &op).contains(action));
        }
        let records = Recorded {
            state,
            lines: Vec::new(),
        }
        .run(change_tasks([task]));
        assert!(records.len() == 1 && records[0]["action"] == "secret.overflow");
    }
}

#[test]
fn a_restored_cluster_continues_the_tree_with_new_keys() {
    let mut recorded = Recorded::with_secrets(3);
    let first = FirstManager {
        node: node("new", NodeRole::Manager),
        now: at(5000),
        backup_at: None,
        has_recipients: true,
        tokens: JoinTokens::default(),
        unlock_key: None,
        root: RestoredRoot::Kept,
        approves_nodes: false,
    };
    recorded.state.restart_with(first).unwrap();
    assert!(recorded.state.signing_audit_log().is_none());
    assert_eq!(
        recorded.run(Op::StartAudit(settings(2)))[0]["cause"],
        "restore"
    );
    assert_eq!(recorded.log().retained(), 4..5);
    assert_eq!(*recorded.log().next_start().key.current, [2; 32]);
    assert_eq!(recorded.verify(&recorded.export(4), None), Ok(1));
}

#[test]
fn a_frozen_takeover_still_records_access() {
    let mut recorded = Recorded::with_secrets(0);
    let mut cluster = Cluster::clone(recorded.state.cluster().unwrap());
    cluster.takeover = Some(Takeover {
        first_to_return: MANAGER.into(),
        ..Takeover::default()
    });
    recorded.state.set_cluster(cluster);
    run(&mut recorded.state, create_secret("s1", "db", b"x")).unwrap_err();
    let mut before = recorded.state.snapshot();
    assert_eq!(recorded.run(denial(alice(), "no")).len(), 1);
    let after = recorded.state.snapshot();
    (before.version, before.audit_log) = (after.version, after.audit_log.clone());
    assert_eq!(before, after);
}

#[test]
fn an_earlier_checkpoint_reveals_truncation_and_rewriting() {
    let (short, long) = (Recorded::with_secrets(3), Recorded::with_secrets(6));
    let (early, late) = (short.checkpoint(), long.checkpoint());
    // Whoever has the signing key can produce an export that is valid by itself.
    assert_eq!(long.verify(&short.export(0), None), Ok(4));
    let (size, expected) = (4, 7);
    assert_eq!(
        long.verify(&short.export(0), Some(&late)),
        Err(ExportError::Truncated { size, expected })
    );
    let mut rewritten = Recorded::with_secrets(2);
    rewritten.create_secrets(3..9);
    assert_eq!(
        long.verify(&rewritten.export(0), Some(&early)),
        Err(ExportError::Rewritten { size })
    );
    assert_eq!(
        long.verify(&long.export(5), Some(&early)),
        Err(ExportError::StartsLate { first: 5, size })
    );
    for from in 0..=4 {
        let count = 7 - from as u64;
        assert_eq!(long.verify(&long.export(from), Some(&early)), Ok(count));
        assert_eq!(long.verify(&long.export(from), Some(&late)), Ok(count));
    }
}

#[test]
fn a_checkpoint_line_cannot_pose_as_a_record() {
    let recorded = Recorded::with_secrets(1);
    let mut export = recorded.export(0);
    let mut posing = br#"{"action":"secret.remove","#.to_vec();
    posing.extend(&export[3][1..]);
    export.push(posing);
    let malformed = Err(ExportError::Malformed { line: 5 });
    assert_eq!(recorded.verify(&export, None), malformed);
}

#[test]
fn an_update_that_changes_nothing_is_marked_from_level_18() {
    for (level, mark) in [(17, Value::Null), (18, json!("unchanged"))] {
        let mut recorded = Recorded::with_secrets(2);
        let mut cluster = Cluster::clone(recorded.state.cluster().unwrap());
        cluster.feature_level = level;
        recorded.state.set_cluster(cluster);
        let mut result = |data: &[u8]| {
            let op = change_version(version_change::Change::Data(data.to_vec()));
            recorded.run(op)[0]["result"].clone()
        };
        assert_eq!(result(b"data"), mark);
        assert_eq!(result(b"other"), Value::Null);
    }
}

#[test]
fn filters_match_fields_and_not_text_that_resembles_them() {
    let mut recorded = Recorded::with_secrets(11);
    recorded.run(denial(alice(), "no"));
    recorded.run(denial(operator(), r#"","user":"alice","secret":"s1"#));
    recorded.run(denial(operator(), ""));
    let lines = recorded.lines.join("\n") + "\n";
    let select = |set: fn(&mut Filter)| -> Vec<u64> {
        let mut filter = Filter::default();
        set(&mut filter);
        let seq = |line| serde_json::from_str::<Value>(line).unwrap()["seq"].as_u64();
        filter.select(&lines).filter_map(seq).collect()
    };
    assert_eq!(select(|filter| filter.object("user", "alice")), [12]);
    assert_eq!(select(|filter| filter.object("user", "u1")), [12]);
    assert_eq!(select(|filter| filter.object("secret", "s1")), [2]);
    assert_eq!(select(|filter| filter.denied()), [13, 12]);
    assert_eq!(select(|filter| filter.action("audit")), [0]);
    assert_eq!(select(|filter| filter.action("audit.start")), [0]);
    assert!(select(|filter| filter.action("aud")).is_empty());
    let both = |filter: &mut Filter| {
        filter.denied();
        filter.action("secret");
    };
    assert!(select(both).is_empty());
    assert!(select(|filter| filter.between(Some(at(1001)), None)).is_empty());
    assert!(select(|filter| filter.between(None, Some(at(999)))).is_empty());
    let exactly = |filter: &mut Filter| filter.between(Some(at(1000)), Some(at(1000)));
    assert_eq!(select(exactly).len(), 15);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn any_edit_of_an_export_is_detected(
        edit in 0..5, line in 0..9usize, other in 0..9usize, byte: prop::sample::Index, bit in 0..8u32,
    ) {
        let recorded = Recorded::with_secrets(8);
        let original = recorded.export(2);
        prop_assert_eq!(recorded.verify(&original, None), Ok(7));
        let mut export = original.clone();
        match edit {
            0 => *byte.get_mut(&mut export[line]) ^= 1u8 << bit,
            1 => drop(export.remove(line)),
            2 => export.swap(line, other),
            3 => export.truncate(line),
            _ => export.insert(line + 1, original[other.clamp(1, 7)].clone()),
        }
        prop_assert!(export == original || recorded.verify(&export, None).is_err());
    }

    #[test]
    fn any_text_gives_one_short_line_of_json(text in ".{0,40}", repeats in 1..200usize) {
        let text = text.repeat(repeats);
        let mut recorded = Recorded::with_secrets(0);
        let records = recorded.run(denial(alice(), &text));
        prop_assert_eq!(records.len(), 1);
        let line = &recorded.lines[1];
        prop_assert!(line.len() < 1024 && line.bytes().all(|byte| (b' '..=b'~').contains(&byte)));
        let shown = records[0]["denied"].as_str().unwrap_or_default();
        prop_assert!(shown == text || text.starts_with(shown.strip_suffix("...").unwrap()));
    }
}
