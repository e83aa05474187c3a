//! Tests the findings about local volumes, and about options that an engine ignores.

use serde_json::{Value, json};
use time::Duration;
use waxseal_api_types::{WarningCode as Code, findings::Severity};
use waxseal_cluster::{
    objects::{ContainerProblem, Home, Site, Task, TaskState, container_problem::Kind},
    plan::{Place, build_task},
    timestamp,
};

use super::World;
use crate::{cluster::NodeControl, testing::Client};

/// Creates the service `db`, whose task `t` runs on the worker. Its engine is 20.10.
async fn with_task(mount: Value, mode: Value) -> (World, Value) {
    let world = World::new().await;
    let container = json!({"Image": "db", "Mounts": [mount]});
    let service = json!({"Name": "db", "Mode": mode, "TaskTemplate": {"ContainerSpec": container}});
    let client = Client::of(&world.cluster);
    let response = client.post("/services/create", &service).await;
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
        let mut task = task.unwrap();
        task.node_id.clone_from(&world.worker);
        task.running_since = Some(timestamp(now));
        let status = task.status.get_or_insert_default();
        status.set_state(TaskState::Running);
        status.message = "started".into();
        snapshot.tasks.push(task);
    });
    (world, response.json())
}

async fn with_volume() -> World {
    let mount = json!({"Type": "volume", "Source": "pg-{{.Task.Slot}}", "Target": "/data"});
    with_task(mount, json!({"Replicated": {"Replicas": 1}}))
        .await
        .0
}

fn edit_task(world: &World, change: impl FnOnce(&mut Task)) {
    world
        .cluster
        .edit(|snapshot| change(&mut snapshot.tasks[0]));
}

#[tokio::test]
async fn a_volume_that_stayed_behind_is_in_a_finding_and_in_the_status_message() {
    let world = with_volume().await;
    assert_eq!(world.find(Code::VolumeLeftBehind), None);
    let old = world.cluster.add_worker("old", false);
    edit_task(&world, |task| {
        let site = Site {
            node_id: old.clone(),
            volumes: vec!["pg-{{.Task.Slot}}".into()],
            ..Site::default()
        };
        task.home = Some(Box::new(Home {
            site: Some(site),
            ..Home::default()
        }));
    });
    let found = world.find(Code::VolumeLeftBehind).unwrap();
    assert!(found.explanation.ends_with("volume pg-1 on node old"));
    assert!(found.fix.contains(&format!("node.id=={old} db")));
    assert_eq!(found.severity, Severity::Warning);
    let client = Client::of(&world.cluster);
    let (one, all) = (client.get("/tasks/t").await, client.get("/tasks").await);
    for status in [&one.json()["Status"], &all.json()[0]["Status"]] {
        assert_eq!(
            status["Message"],
            "started; volume pg-1 stayed behind on node old"
        );
        assert_eq!(status["Err"], Value::Null);
    }
    world.cluster.edit(|snapshot| {
        let spec = snapshot.services[0].spec.as_mut().unwrap().task.as_mut();
        let placement = spec.unwrap().placement.get_or_insert_default();
        placement.constraints = vec!["node.hostname==worker".into()];
    });
    let found = world.find(Code::VolumeLeftBehind).unwrap();
    assert!(!found.fix.contains("--constraint-add"), "{found:?}");
    for (days, severity) in [(2, Some(Severity::Notice)), (8, None)] {
        let since = timestamp(world.cluster.now() - Duration::days(days));
        edit_task(&world, |task| task.running_since = Some(since));
        let found = world.find(Code::VolumeLeftBehind);
        assert_eq!(found.map(|it| it.severity), severity);
    }
}

#[tokio::test]
async fn a_fix_that_replaces_a_task_or_drains_its_node_names_the_volume() {
    let mut world = with_volume().await;
    world.reported = [Code::IdentityMountUnlabeled, Code::DiskFilling]
        .map(Code::name)
        .into();
    world.containers = vec![ContainerProblem {
        task_id: "t".into(),
        kind: Kind::Missing.into(),
        ..ContainerProblem::default()
    }];
    let names_volume = |world: &World, code| {
        let fix = world.find(code).unwrap().fix;
        fix.ends_with("leaves volume pg-1 on node worker behind")
    };
    assert!(names_volume(&world, Code::ContainerNotRunning));
    assert!(names_volume(&world, Code::IdentityMountUnlabeled));
    assert!(!names_volume(&world, Code::DiskFilling));
    // The task's replacement has no node, because the constraint is wrong.
    world.cluster.edit(|snapshot| {
        let mut pending = snapshot.tasks[0].clone();
        let spec = snapshot.services[0].spec.as_mut().unwrap();
        let placement = spec
            .task
            .as_mut()
            .unwrap()
            .placement
            .get_or_insert_default();
        placement.constraints = vec!["node.labels.db==1".into()];
        pending.spec.clone_from(&spec.task);
        let site = Site {
            node_id: std::mem::take(&mut pending.node_id),
            volumes: vec!["pg-{{.Task.Slot}}".into()],
            ..Site::default()
        };
        pending.home.get_or_insert_default().site = Some(site);
        let status = pending.status.get_or_insert_default();
        status.set_state(TaskState::Pending);
        status.err = "no suitable node".into();
        snapshot.tasks[0] = pending;
    });
    assert!(names_volume(&world, Code::ServiceBelowReplicas));
}

#[tokio::test]
async fn the_production_checklist_does_not_move_a_service_off_its_volume() {
    let mut world = with_volume().await;
    world.production = true;
    let manager = world.cluster.local().node_id;
    world.cluster.edit(|snapshot| {
        let node = snapshot.nodes.iter_mut().find(|node| node.id == manager);
        node.unwrap().manager_status.get_or_insert_default();
        snapshot.tasks[0].node_id = manager;
    });
    let fix = world.find(Code::TasksOnManager).unwrap().fix;
    assert!(
        fix.contains("scale service db to 0, and copy volume pg-1 on node ")
            && !fix.contains("node.role"),
        "{fix}"
    );
}

#[tokio::test]
async fn an_ignored_option_is_found_until_the_engine_is_upgraded() {
    let options = json!({"Subpath": "public"});
    let mount = json!({"Type": "volume", "Source": "v", "Target": "/v", "VolumeOptions": options});
    let (world, response) = with_task(mount, json!({"Global": {}})).await;
    let warning = response["Warnings"][0].as_str().unwrap();
    assert!(warning.contains("volume-subpath"), "{warning}");
    let found = world.find(Code::OptionIgnored).unwrap();
    assert!(found.explanation.ends_with("volume-subpath"), "{found:?}");
    assert!(
        found
            .fix
            .starts_with("upgrade Docker Engine on worker to 26.1")
    );
    assert_eq!(found.severity, Severity::Warning);
    edit_task(&world, |task| {
        let container = task.spec.as_mut().unwrap().container.as_mut().unwrap();
        container.mounts.clear();
        container.oom_score_adj = 1;
    });
    let found = world.find(Code::OptionIgnored).unwrap();
    assert!(found.explanation.ends_with("whose engine is too old"));
    let upgrade = |version: &str| {
        world.cluster.edit(|snapshot| {
            for node in &mut snapshot.nodes {
                let engine = node.description.as_mut().unwrap().engine.as_mut();
                engine.unwrap().engine_version = version.into();
            }
        });
    };
    upgrade("26.1.5");
    let found = world.find(Code::OptionIgnored).unwrap();
    assert!(found.explanation.ends_with("--oom-score-adj"));
    assert_eq!(found.severity, Severity::Notice);
    upgrade("28.5.2");
    assert_eq!(world.find(Code::OptionIgnored), None);
}
