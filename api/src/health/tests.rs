//! Tests the findings that are too expensive to produce with real processes, and who sees what.

mod advice;
mod encryption;
mod stores;
mod volumes;
mod watch;

use std::{collections::BTreeMap, sync::Arc};

use serde_json::json;
use time::Duration;
use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
};
use waxseal_cluster::{
    Watchlist,
    access::{Grant, Scope},
    identity,
    objects::{
        ContainerProblem, NodeProblem, NodeReport, RefreshReport, Role, UpdateStatus,
        container_problem::Kind, refresh_report::Outcome, update_status,
    },
    plan::{Place, build_task},
    problem::{Attempt, Cause, EngineFailure, Instruction, Obstacle},
    timestamp,
};

use super::{Inputs, Reach, Reports, Request, diagnose};
use crate::{
    cluster::{ManagerGroup, NodeControl},
    testing::{Client, FakeCluster},
};

/// The text of every warning and report in these tests.
const TEXT: &str = "text from a node";

/// A leader and a worker, with the reports that the leader holds.
struct World {
    cluster: Arc<FakeCluster>,
    worker: String,
    /// The names of the codes that the worker reports.
    reported: Vec<String>,
    containers: Vec<ContainerProblem>,
    refreshes: BTreeMap<String, RefreshReport>,
    production: bool,
}

impl World {
    async fn new() -> World {
        let cluster = FakeCluster::manager().await;
        World {
            worker: cluster.add_worker("worker", true),
            cluster,
            reported: Vec::new(),
            containers: Vec::new(),
            refreshes: BTreeMap::new(),
            production: false,
        }
    }

    /// Sets the leader's own problems.
    fn warn(&self, causes: &[Cause]) {
        let problems = causes.iter().map(|it| it.clone().problem(TEXT)).collect();
        self.cluster.set_local(|local| local.problems = problems);
    }

    fn findings(&self, grant: Grant) -> Vec<Finding> {
        self.findings_in(grant, &mut Watchlist::default())
    }

    fn findings_in(&self, grant: Grant, watchlist: &mut Watchlist) -> Vec<Finding> {
        let problem = |code: &String| NodeProblem {
            code: code.clone(),
            message: TEXT.to_owned(),
            ..NodeProblem::default()
        };
        let report = NodeReport {
            node_id: self.worker.clone(),
            problems: self.reported.iter().map(problem).collect(),
            containers: self.containers.clone(),
            ..NodeReport::default()
        };
        let local = self.cluster.local();
        let inputs = Inputs {
            request: &Request {
                grant,
                production: self.production,
                ..Request::new(Reach::Leader)
            },
            now: self.cluster.now(),
            hostname: "leader".to_owned(),
            own_report: NodeReport::default(),
            has_session: true,
            group: Some(ManagerGroup {
                leader: Some(local.node_id.clone()),
                ..ManagerGroup::default()
            }),
            local,
            reports: Some(Reports {
                is_complete: true,
                awaits_nodes: false,
                nodes: [(self.worker.clone(), report)].into(),
                identities: identity::Reports::new(),
                refreshes: self.refreshes.clone(),
            }),
            probes: None,
        };
        let findings = self
            .cluster
            .look(|state| diagnose(&inputs, Some(state), watchlist));
        findings.into_list()
    }

    /// Returns the finding with this code that an administrator sees.
    fn find(&self, code: Code) -> Option<Finding> {
        let mut findings = self.findings(Grant::ADMIN).into_iter();
        findings.find(|finding| finding.code == code)
    }
}

#[tokio::test]
async fn a_problem_on_a_host_is_found_until_its_node_stops_reporting_it() {
    let mut world = World::new().await;
    for (name, cause) in [
        (
            "engine_authorization_bypassed",
            Some(Cause::EngineAuthorizationBypassed),
        ),
        (
            "engine_live_restore",
            Some(Cause::Engine(EngineFailure::LiveRestore)),
        ),
        (
            "identity_mount_unlabeled",
            Some(Cause::IdentityMountUnlabeled),
        ),
        ("overlay_ports_closed", Some(Cause::OverlayPortsClosed)),
        ("memory_unprotected", Some(Cause::MemoryUnprotected)),
        (
            "instruction_ignored",
            Some(Cause::Ignored(Instruction::Root)),
        ),
        ("code_from_a_newer_version", None),
    ] {
        let code = Code::from_name(name);
        assert_eq!(code == Code::Unknown, cause.is_none(), "{name}");
        world.reported = vec![name.to_owned()];
        let found = world.find(code).expect(name);
        assert_eq!(found.subject.id, world.worker);
        assert_eq!(found.explanation, format!("node worker reports: {TEXT}"));
        world.reported.clear();
        assert!(world.find(code).is_none(), "{name}");

        let Some(cause) = cause else { continue };
        world.warn(&[cause]);
        assert_eq!(world.find(code).expect(name).subject.name, "leader");
        world.warn(&[]);
        assert!(world.find(code).is_none(), "{name}");
    }
}

#[tokio::test]
async fn a_worker_that_is_down_since_a_recovery_may_need_to_rejoin() {
    let world = World::new().await;
    for is_recovered in [false, true] {
        world.cluster.edit(|snapshot| {
            let mut nodes = snapshot.nodes.iter_mut();
            let node = nodes.find(|node| node.id == world.worker).unwrap();
            let status = node.status.as_mut().unwrap();
            status.set_state(waxseal_cluster::objects::NodeState::Down);
            node.unsaved_values = is_recovered.then(Default::default);
        });
        let fix = world.find(Code::NodeDown).unwrap().fix;
        assert_eq!(fix.contains("waxseal node rejoin"), is_recovered, "{fix}");
    }
}

#[tokio::test]
async fn each_manager_with_a_full_disk_has_its_own_finding() {
    let world = World::new().await;
    let full = || Cause::LogDiskFull.problem("a disk is full");
    let other = |id: &str| {
        Cause::LogDiskFull
            .problem(format!("{id} is full"))
            .about(id)
    };
    let problems = vec![full(), other(&world.worker), other("new")];
    world.cluster.set_local(|node| node.problems = problems);
    let mut findings = world.findings(Grant::ADMIN);
    findings.retain(|finding| finding.code == Code::RaftDiskFull);
    let names = Vec::from_iter(findings.iter().map(|finding| finding.subject.name.as_str()));
    assert_eq!(names, ["leader", "new", "worker"]);
    assert_eq!(findings[2].subject.id, world.worker);
}

#[tokio::test]
async fn another_full_disk_does_not_hide_a_full_raft_log() {
    let world = World::new().await;
    world.warn(&[Cause::LowDiskSpace]);
    let expected = world.findings(Grant::ADMIN).len();
    let full = Cause::LogDiskFull.problem("the Raft log is full");
    world.cluster.set_local(|node| node.problems.push(full));
    assert_eq!(world.findings(Grant::ADMIN).len(), expected + 1);
}

#[tokio::test]
async fn a_full_ingress_network_is_found_until_the_manager_stops_warning() {
    let world = World::new().await;
    world.warn(&[Cause::IngressFull]);
    let found = world.find(Code::IngressNetworkFull).unwrap();
    assert_eq!(found.subject.kind, "cluster");
    assert_eq!(found.severity, Severity::Critical);
    world.warn(&[]);
    assert!(world.find(Code::IngressNetworkFull).is_none());
}

#[tokio::test]
async fn overdue_network_keys_wait_until_the_last_engine_confirms_them() {
    let world = World::new().await;
    let engine = world.cluster.add_worker("engine", false);
    let rotated = |ago: Duration| {
        let at = timestamp(world.cluster.now() - ago);
        world.cluster.edit(|snapshot| {
            let keys = &mut snapshot.cluster.as_mut().unwrap().network_keys;
            keys.as_mut().unwrap().rotated_at = Some(at);
            for node in snapshot.nodes.iter_mut().filter(|node| node.id != engine) {
                node.network_keys_seen = u64::MAX;
            }
        });
    };
    rotated(Duration::HOUR);
    assert!(world.find(Code::NetworkKeysWaiting).is_none());
    rotated(Duration::days(2));
    let found = world.find(Code::NetworkKeysWaiting).unwrap();
    assert_eq!(found.severity, Severity::Warning);
    assert_eq!(found.fix, "check the daemon and Docker Engine on engine");
    world.cluster.edit(|snapshot| {
        let node = snapshot.nodes.iter_mut().find(|node| node.id == engine);
        node.unwrap().network_keys_seen = u64::MAX;
    });
    assert!(world.find(Code::NetworkKeysWaiting).is_none());
}

#[tokio::test]
async fn a_worker_cannot_report_a_problem_of_the_cluster() {
    let mut world = World::new().await;
    let before = world.findings(Grant::ADMIN).len();
    for code in [
        Code::SplitCluster,
        Code::NoQuorum,
        Code::NodeDown,
        Code::CredentialsMayBeStale,
        Code::IngressNetworkFull,
        Code::SecretRefreshFailing,
    ] {
        world.reported = vec![code.name()];
        let findings = world.findings(Grant::ADMIN);
        let is_reported =
            |finding: &Finding| finding.code == code || finding.explanation.contains(TEXT);
        assert!(!findings.iter().any(is_reported), "{findings:?}");
        assert_eq!(findings.len(), before, "{findings:?}");
    }
}

#[tokio::test]
async fn a_viewer_of_one_stack_sees_neither_other_stacks_nor_text_from_nodes() {
    let mut world = World::new().await;
    let client = Client::of(&world.cluster);
    for stack in ["shop", "bank"] {
        let service = json!({
            "Name": format!("{stack}_web"),
            "TaskTemplate": {"ContainerSpec": {"Image": "web"}},
        });
        let secret = json!({"Name": format!("{stack}_key"), "Driver": {"Name": "generate"}});
        for (path, body) in [("/services/create", service), ("/secrets/create", secret)] {
            let response = client.post(path, &body).await;
            assert_eq!(response.status, 201, "{}", response.text);
        }
    }
    // Each service has a paused update, and each secret has failed to rotate.
    world.cluster.edit(|snapshot| {
        for service in &mut snapshot.services {
            let mut status = UpdateStatus::default();
            status.set_state(update_status::State::Paused);
            service.update_status = Some(status);
        }
        for secret in &snapshot.secrets {
            let mut report = RefreshReport::default();
            report.set_outcome(Outcome::Failed);
            world.refreshes.insert(secret.id.clone(), report);
        }
    });
    // Viewers may see findings with the first code, but not a node's text for it.
    let codes = [Code::EngineUnavailable, Code::LowDiskSpace];
    world.reported = codes.map(Code::name).into();
    let session = Cause::Link {
        attempt: Attempt::Session,
        obstacle: Obstacle::Other,
        is_manager: true,
    };
    world.warn(&[
        Cause::Engine(EngineFailure::Unavailable),
        Cause::LowDiskSpace,
        session,
    ]);

    let all = serde_json::to_string(&world.findings(Grant::ADMIN)).unwrap();
    for part in ["bank_web", "bank_key", "worker reports", TEXT] {
        assert!(all.contains(part), "no {part}: {all}");
    }
    let viewer = Grant {
        role: Role::Viewer,
        scope: Scope::Stacks(["shop".to_owned()].into()),
        unconfined: Vec::new(),
    };
    let seen = serde_json::to_string(&world.findings(viewer)).unwrap();
    assert!(
        seen.contains("shop_web") && seen.contains("shop_key"),
        "{seen}"
    );
    assert!(!seen.contains("bank") && !seen.contains(TEXT), "{seen}");
}

#[tokio::test]
async fn a_node_can_blame_a_leftover_container_only_on_a_service_that_it_may_run() {
    let mut world = World::new().await;
    let client = Client::of(&world.cluster);
    for (role, subject) in [("manager", "node"), ("worker", "service")] {
        let placement = json!({"Constraints": [format!("node.role=={role}")]});
        let task = json!({"ContainerSpec": {"Image": "web"}, "Placement": placement});
        let service = json!({"Name": role, "TaskTemplate": task});
        let response = client.post("/services/create", &service).await;
        let created: serde_json::Value = serde_json::from_str(&response.text).unwrap();
        world.containers = vec![ContainerProblem {
            kind: Kind::Renamed.into(),
            service_id: created["ID"].as_str().unwrap().to_owned(),
            ..ContainerProblem::default()
        }];
        let found = world.find(Code::ContainerUnmanaged).unwrap();
        assert_eq!(found.subject.kind, subject);
        assert_eq!(found.severity, Severity::Critical);
    }
}

#[tokio::test]
async fn tasks_that_predate_their_variables_are_found_until_an_update_replaces_them() {
    let world = World::new().await;
    let service = json!({"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "web"}}});
    let response = Client::of(&world.cluster)
        .post("/services/create", &service)
        .await;
    assert_eq!(response.status, 201, "{}", response.text);
    let now = world.cluster.now();
    world.cluster.edit(|snapshot| {
        let task = build_task(
            &snapshot.services[0],
            None,
            &Place::Slot(1),
            "t".into(),
            now,
        );
        snapshot.tasks.push(task.unwrap());
    });
    assert_eq!(world.find(Code::VariablesMissing), None);
    world.cluster.edit(|snapshot| {
        let spec = snapshot.services[0].spec.as_mut().unwrap();
        let labels = &mut spec.annotations.as_mut().unwrap().labels;
        labels.insert("waxseal.env.PW".into(), "pw".into());
    });
    let found = world.find(Code::VariablesMissing).unwrap();
    assert!(found.explanation.contains("will be rejected") && found.command.is_empty());
    world.cluster.edit(|snapshot| {
        let task = snapshot.services[0].spec.as_mut().unwrap().task.as_mut();
        let secrets = &mut task.unwrap().container.as_mut().unwrap().secrets;
        secrets.push(Default::default());
        secrets[0].file.get_or_insert_default().name = "pw".into();
    });
    let found = world.find(Code::VariablesMissing).unwrap();
    assert_eq!(found.command, ["service", "update", "--force", "web"]);
    world
        .cluster
        .edit(|snapshot| snapshot.services[0].spec_version = None);
    assert_eq!(world.find(Code::VariablesMissing), None);
}

#[tokio::test]
async fn a_changed_value_that_stays_unread_is_a_notice() {
    use waxseal_cluster::objects::{
        NodeState, ObjectVersion, ReadState, ReceivedChange, TaskState, ValueRead,
    };

    let world = World::new().await;
    let client = Client::of(&world.cluster);
    let secret = json!({"Name": "pw", "Data": "b25l"});
    let secret: serde_json::Value =
        serde_json::from_str(&client.post("/secrets/create", &secret).await.text).unwrap();
    let id = secret["ID"].as_str().unwrap();
    let file = json!({"Name": "pw", "UID": "0", "GID": "0", "Mode": 0o444});
    let secrets = json!([{"SecretID": id, "SecretName": "pw", "File": file}]);
    let container = json!({"Image": "web", "Secrets": secrets});
    let service = json!({"Name": "web", "TaskTemplate": {"ContainerSpec": container}});
    let update = json!({"changes": [{"name": "pw", "data": "dHdv"}]});
    for (path, body) in [
        ("/services/create", service),
        ("/waxseal/v1/secrets/versions", update),
    ] {
        let response = client.post(path, &body).await;
        assert!(response.status.is_success(), "{}", response.text);
    }
    let now = world.cluster.now();
    let find = |minutes: Option<i64>, read: ReadState| {
        world.cluster.edit(|snapshot| {
            let task = build_task(
                &snapshot.services[0],
                None,
                &Place::Slot(1),
                "t".into(),
                now,
            );
            let mut task = task.unwrap();
            task.node_id.clone_from(&world.worker);
            let order = task.contents.get_or_insert_default();
            order.versions = vec![ObjectVersion {
                object_id: id.into(),
                version: 2,
            }];
            order.received = vec![ReceivedChange {
                object_id: id.into(),
                at: minutes.map(|minutes| timestamp(now - Duration::minutes(minutes))),
                ..ReceivedChange::default()
            }];
            let status = task.status.get_or_insert_default();
            status.set_state(TaskState::Running);
            status.contents.get_or_insert_default().reads = vec![ValueRead {
                object_id: id.into(),
                version: 2,
                state: read.into(),
            }];
            snapshot.tasks = vec![task];
            for node in &mut snapshot.nodes {
                node.status
                    .get_or_insert_default()
                    .set_state(NodeState::Ready);
            }
        });
        world.find(Code::VersionUnread)
    };
    let found = find(Some(10), ReadState::Unread).unwrap();
    assert_eq!(found.severity, Severity::Notice);
    assert!(found.explanation.contains("web.1.t") && found.fix.contains("--replace"));
    assert_eq!(find(Some(9), ReadState::Unread), None);
    assert_eq!(find(Some(10), ReadState::Unknown), None);
    assert_eq!(find(Some(10), ReadState::Read), None);
    assert_eq!(
        find(None, ReadState::Unread),
        None,
        "it started with the value"
    );
}

#[test]
fn a_retry_gets_more_serious_as_its_time_runs_out() {
    let (hour, day) = (Duration::HOUR, Duration::DAY);
    for (left, lifetime, expected) in [
        (day * 28, day * 90, Severity::Notice),
        (day * 6, day * 90, Severity::Warning),
        (hour * 23, day * 90, Severity::Critical),
        (hour * 11, day, Severity::Warning),
        (hour * 5, day, Severity::Critical),
        (-hour, day, Severity::Critical),
    ] {
        assert_eq!(
            super::retry_severity(left, lifetime),
            expected,
            "{left} of {lifetime}"
        );
    }
}

#[tokio::test]
async fn a_failed_refresh_is_rated_by_what_the_tasks_stand_to_lose() {
    let mut world = World::new().await;
    let client = Client::of(&world.cluster);
    client
        .post(
            "/waxseal/v1/sources",
            &json!({"name": "store", "exec": true}),
        )
        .await;
    let mut ids = Vec::new();
    for driver in ["store", "generate"] {
        let options = (driver == "store").then(|| json!({"ref": "key"}));
        let secret = json!({"Name": driver, "Driver": {"Name": driver, "Options": options}});
        let response = client.post("/secrets/create", &secret).await;
        let created: serde_json::Value = serde_json::from_str(&response.text).unwrap();
        ids.push(created["ID"].as_str().expect(&response.text).to_owned());
    }
    let now = world.cluster.now();
    let at = |minutes: Option<i64>| minutes.map(|it| timestamp(now + Duration::minutes(it)));
    for (unavailable_since, changes_at, expected) in [
        (Some(-1), None, Severity::Notice),
        (Some(-1), Some(60), Severity::Notice),
        (Some(-11), Some(60), Severity::Warning),
        (None, None, Severity::Warning),
        (Some(-1), Some(0), Severity::Critical),
    ] {
        let mut report = RefreshReport::default();
        report.set_outcome(Outcome::Failed);
        (report.unavailable_since, report.changes_at) = (at(unavailable_since), at(changes_at));
        // A generated value stays valid, and has no store to wait for.
        for (id, expected) in ids.iter().zip([expected, Severity::Warning]) {
            world.refreshes = [(id.clone(), report.clone())].into();
            let found = world.find(Code::SecretRefreshFailing).unwrap();
            assert_eq!(
                found.severity, expected,
                "{unavailable_since:?} {changes_at:?}"
            );
        }
    }
}

#[tokio::test]
async fn a_full_audit_log_is_reported_while_it_covers_fewer_than_30_days() {
    use waxseal_cluster::objects::{Actor, StartAudit, command::Op};

    use crate::cluster::Store;

    let world = World::new().await;
    let start = StartAudit {
        segment_bytes: 1024,
        max_segments: 3,
        ..waxseal_cluster::audit::start_command("c", getrandom::fill).unwrap()
    };
    let started = (world.cluster).propose(Actor::default(), Op::StartAudit(start));
    started.await.unwrap();
    assert!(world.find(Code::AuditLogShort).is_none());
    let client = Client::of(&world.cluster);
    for number in 0..30 {
        let secret = json!({"Name": format!("s{number}"), "Data": "eA=="});
        client.post("/secrets/create", &secret).await;
    }
    for (days, is_reported) in [(0, true), (29, true), (2, false)] {
        world.cluster.edit(|snapshot| {
            let times = &mut snapshot.audit_log.as_mut().unwrap().segment_times;
            times.iter_mut().for_each(|time| *time -= days * 86_400);
        });
        let severity = world.find(Code::AuditLogShort).map(|found| found.severity);
        assert_eq!(severity, is_reported.then_some(Severity::Warning));
    }
}
