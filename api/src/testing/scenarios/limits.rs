//! Tests the limits on the size of tasks and on the data in secrets and configs.

use std::sync::Arc;

use axum::body::Body;
use base64::{Engine, engine::general_purpose::STANDARD};
use futures::StreamExt;
use serde_json::{Value, json};
use waxseal_cluster::objects::{Config, ConfigSpec, CreateConfig, command::Op};

use super::super::{FakeCluster, replay::Client};
use crate::{
    cluster::{ManagerGroup, NodeControl},
    http::pending_data::PendingData,
};

const LARGE: usize = 100_000;

fn service(variable_bytes: usize) -> Value {
    let container = json!({"Image": "bb:1", "Env": [format!("A={}", "x".repeat(variable_bytes))]});
    json!({"Name": "web", "TaskTemplate": {"ContainerSpec": container}})
}

/// Updates an object at its current version, and returns the status and the error message.
async fn update(client: &Client, path: &str, query: &str, spec: &Value) -> (u16, String) {
    let version = &client.get(path).await.json()["Version"]["Index"];
    let path = format!("{path}/update?version={version}{query}");
    let reply = client.post(&path, spec).await;
    (reply.status.as_u16(), reply.message())
}

fn data(byte: u8, bytes: usize) -> String {
    STANDARD.encode(vec![byte; bytes])
}

fn limit_data(cluster: &Arc<FakeCluster>, bytes: usize) {
    cluster.edit(|snapshot| {
        let description = snapshot.nodes[0].description.get_or_insert_default();
        description.resources.get_or_insert_default().memory_bytes = 4 * bytes as i64;
    });
}

#[tokio::test]
async fn an_oversized_service_is_rejected_and_an_existing_one_can_be_fixed() {
    let cluster = FakeCluster::manager().await;
    let client = Client::of(&cluster);
    let too_large = "but the limit is 1024 KiB";
    for bytes in [1_200_000, 3_000_000] {
        let reply = client.post("/services/create", &service(bytes)).await;
        assert!(reply.status == 400 && reply.message().contains(too_large));
    }
    let created = client.post("/services/create", &service(1_000_000)).await;
    assert_eq!(created.status, 201);
    let path = "/services/web";
    let (status, text) = update(&client, path, "", &service(1_200_000)).await;
    assert!(status == 400 && text.contains(too_large), "{text}");

    cluster.edit(|snapshot| {
        let task = snapshot.services[0].spec.as_mut().unwrap().task.as_mut();
        task.unwrap().container.as_mut().unwrap().env = vec!["x".repeat(1_200_000)];
    });
    cluster.advance(3600);
    cluster.set_group(ManagerGroup {
        leader: Some(cluster.local().node_id),
        ..ManagerGroup::default()
    });
    let findings = client.get("/waxseal/v1/findings").await.text;
    assert!(findings.contains(too_large), "{findings}");
    assert_eq!(update(&client, path, "", &service(1)).await.0, 200);
    let (status, text) = update(&client, path, "&rollback=previous", &service(1)).await;
    assert!(status == 400 && text.contains(too_large), "{text}");
    assert_eq!(client.send("DELETE", path, "").await.status, 200);
}

#[tokio::test]
async fn every_route_that_adds_data_checks_the_limit() {
    let cluster = FakeCluster::manager().await;
    let client = Client::of(&cluster);
    let labels = json!({"com.docker.stack.namespace": "shop"});
    let file = |name: &str, byte, bytes| json!({"Name": name, "Labels": labels, "Data": data(byte, bytes)});
    let kinds = ["secrets", "configs"];
    for kind in kinds {
        let path = format!("/{kind}/create");
        assert_eq!(client.post(&path, &file("old", 1, LARGE)).await.status, 201);
    }
    limit_data(&cluster, LARGE);
    let is_rejected = |status: u16, text: &str| status == 400 && text.contains("no space for");
    for kind in kinds {
        let (object, versions) = (
            format!("/{kind}/old"),
            format!("/waxseal/v1/{kind}/versions"),
        );
        let change = |name: &str, bytes| json!([{"name": name, "data": data(2, bytes)}]);
        for (path, body) in [
            (&*format!("/{kind}/create"), file("new", 1, 1)),
            (&versions, json!({"changes": change("old", LARGE)})),
            (
                &versions,
                json!({"changes": change("old", LARGE), "dry_run": true}),
            ),
            (
                &versions,
                json!({"changes": change("new", 1), "create": true}),
            ),
            (
                "/waxseal/v1/secrets/import",
                json!({"secrets": change("new", 1)}),
            ),
        ] {
            let reply = client.post(path, &body).await;
            assert!(
                is_rejected(reply.status.as_u16(), &reply.text),
                "{path}: {}",
                reply.text
            );
        }
        let (status, text) = update(&client, &object, "", &file("old", 2, LARGE)).await;
        assert!(is_rejected(status, &text), "{text}");

        let rollback = json!([{"name": "old", "rollback": 0}]);
        let prune = json!([{"name": "old", "keep": 1}]);
        for changes in [change("old", 32), rollback, prune] {
            let reply = client.post(&versions, &json!({"changes": changes})).await;
            assert_eq!(reply.status, 200, "{}", reply.text);
            let unchanged = update(&client, &object, "", &file("old", 1, LARGE)).await;
            assert_eq!(unchanged, (200, String::new()));
        }
    }
    for kind in kinds {
        let removed = client.send("DELETE", &format!("/{kind}/old"), "").await;
        assert_eq!(removed.status, 204);
    }
    let created = client.post("/configs/create", &file("new", 1, LARGE)).await;
    assert_eq!(created.status, 201, "{}", created.text);
}

#[tokio::test]
async fn parallel_requests_do_not_share_the_free_space() {
    let cluster = FakeCluster::manager().await;
    limit_data(&cluster, LARGE);
    let spec = ConfigSpec {
        data: vec![1; LARGE],
        ..ConfigSpec::default()
    };
    let config = Some(Config {
        spec: Some(spec),
        ..Config::default()
    });
    let (op, pending) = (
        Op::CreateConfig(CreateConfig { config }),
        PendingData::default(),
    );
    let first = pending.reserve(&*cluster, &op).await.unwrap();
    assert!(pending.reserve(&*cluster, &op).await.is_err());
    drop(first);
    assert!(pending.reserve(&*cluster, &op).await.is_ok());
}

#[tokio::test]
async fn configs_are_listed_in_parts_or_without_their_data() {
    let client = Client::of(&FakeCluster::manager().await);
    assert_eq!(client.get("/configs").await.text, "[]\n");
    for count in 1..=8 {
        let body = json!({"Name": format!("c{count}"), "Data": data(1, LARGE)});
        assert_eq!(client.post("/configs/create", &body).await.status, 201);
        let list = client.get("/configs").await.json();
        let list = list.as_array().unwrap();
        assert_eq!(list.len(), count);
        assert!(list.iter().all(|it| it["Spec"]["Data"] == body["Data"]));
    }
    let response = client.open("GET", "/configs", Body::empty()).await;
    let parts = response.into_body().into_data_stream();
    let sizes: Vec<_> = parts.map(|part| part.unwrap().len()).collect().await;
    assert!(sizes.iter().all(|size| *size < 3 * LARGE), "{sizes:?}");
    let reply = client.get("/configs?omitData=true").await;
    assert_eq!(reply.json().as_array().unwrap().len(), 8);
    assert!(!reply.text.contains("Data"));
}
