//! Tests what a swarm update does with the settings that it omits.

use std::sync::Arc;

use serde_json::{Value, json};

use super::super::{FakeCluster, replay::Client};

const SECTIONS: [&str; 6] = [
    "Orchestration",
    "Raft",
    "Dispatcher",
    "CAConfig",
    "TaskDefaults",
    "EncryptionConfig",
];
const CA_URL: &str = "https://jo:hunter2@ca.example/sign?token=1";

/// Creates a cluster in which no setting has its zero value.
async fn configured() -> (Arc<FakeCluster>, Client) {
    let cluster = FakeCluster::inactive();
    let client = Client::of(&cluster);
    let spec = json!({
        "Labels": {"a": "b"},
        "Orchestration": {"TaskHistoryRetentionLimit": 3},
        "Raft": {
            "SnapshotInterval": 7, "KeepOldSnapshots": 2, "LogEntriesForSlowFollowers": 9,
            "ElectionTick": 20, "HeartbeatTick": 2,
        },
        "Dispatcher": {"HeartbeatPeriod": 1_500_000_001},
        "CAConfig": {
            "NodeCertExpiry": 7_200_000_000_001_i64,
            "ExternalCAs": [{"Protocol": "cfssl", "URL": CA_URL}],
            "ForceRotate": 3,
        },
        "TaskDefaults": {"LogDriver": {"Name": "local", "Options": {"max-size": "1m"}}},
    });
    let init = json!({"ListenAddr": "0.0.0.0:2377", "AutoLockManagers": true, "Spec": spec});
    assert_eq!(client.post("/swarm/init", &init).await.status, 200);
    (cluster, client)
}

/// Sends an update, and returns the cluster object afterward.
async fn update(client: &Client, query: &str, body: &Value) -> Value {
    let version = client.get("/swarm").await.json()["Version"]["Index"].take();
    let path = format!("/swarm/update?version={version}{query}");
    let response = client.post(&path, body).await;
    assert_eq!(response.status, 200, "{body}: {}", response.text);
    client.get("/swarm").await.json()
}

#[tokio::test]
async fn a_value_of_the_wrong_type_is_rejected_with_dockers_message() {
    let (_, client) = configured().await;
    let body = json!({"EncryptionConfig": {"AutoLockManagers": "no"}});
    let response = client.post("/swarm/update?version=1", &body).await;
    assert_eq!(response.status, 400);
    let field = "EncryptionConfig.EncryptionConfig.AutoLockManagers of type bool";
    assert!(response.message().ends_with(field), "{}", response.text);
}

#[tokio::test]
async fn an_update_that_lacks_a_section_keeps_every_absent_field() {
    let (cluster, client) = configured().await;
    let stored = || {
        cluster.look(|state| {
            let cluster = state.cluster().unwrap();
            (cluster.spec.clone(), cluster.unlock_key.clone())
        })
    };
    let (before, kept) = (client.get("/swarm").await.json(), stored());
    let mut bodies = vec![
        json!(null),
        json!({"Name": "default", "Labels": null}),
        json!({"Raft": {"SnapshotInterval": null, "KeepOldSnapshots": null, "ElectionTick": null}}),
        json!({"CAConfig": {"ExternalCAs": null, "ForceRotate": null}}),
        json!({"TaskDefaults": {"LogDriver": {"Name": "local"}}}),
        json!({"EncryptionConfig": {"AutoLockManagers": null}}),
    ];
    // Every combination of empty sections, except all six. The others are absent or `null`.
    for present in 0..(1 << SECTIONS.len()) - 1 {
        let section = |(index, name): (usize, &&str)| {
            let value = (present >> index & 1 == 1).then(|| json!({}));
            ((*name).to_owned(), json!(value))
        };
        let sections = SECTIONS.iter().enumerate().map(section);
        bodies.push(sections.clone().filter(|it| !it.1.is_null()).collect());
        bodies.push(sections.collect());
    }
    for body in bodies {
        let after = update(&client, "", &body).await;
        assert!(stored() == kept, "{body}: {}", after["Spec"]);
        assert_eq!(after["TLSInfo"], before["TLSInfo"], "{body}");
    }
}

#[tokio::test]
async fn a_partial_update_changes_only_the_field_that_it_names() {
    for (path, value) in [
        ("/Labels", json!({"c": "d"})),
        ("/Labels", json!({})),
        ("/Orchestration/TaskHistoryRetentionLimit", json!(0)),
        ("/Raft/SnapshotInterval", json!(5000)),
        ("/Raft/KeepOldSnapshots", json!(0)),
        ("/Raft/LogEntriesForSlowFollowers", json!(1200)),
        ("/Raft/ElectionTick", json!(5)),
        ("/Raft/HeartbeatTick", json!(1)),
        ("/Dispatcher/HeartbeatPeriod", json!(2_000_000_000)),
        ("/CAConfig/NodeCertExpiry", json!(7_776_000_000_000_000_i64)),
        ("/TaskDefaults/LogDriver", json!({"Name": "journald"})),
        ("/TaskDefaults/LogDriver/Options", json!({"max-file": "2"})),
        ("/EncryptionConfig/AutoLockManagers", json!(false)),
    ] {
        for keys in [path.to_owned(), path.to_lowercase()] {
            let (_, client) = configured().await;
            let mut expected = client.get("/swarm").await.json()["Spec"].take();
            *expected.pointer_mut(path).unwrap() = value.clone();
            let nest = |inner: Value, key: &str| json!({key: inner});
            let body = keys[1..].rsplit('/').fold(value.clone(), nest);
            let after = update(&client, "", &body).await;
            assert_eq!(after["Spec"], expected, "{body}");
            assert_eq!(after["RootRotationInProgress"], false, "{body}");
        }
    }
}

#[tokio::test]
async fn a_partial_update_rotates_only_what_it_asks_for() {
    let (_, client) = configured().await;
    let key = async || client.get("/swarm/unlockkey").await.json()["UnlockKey"].take();
    let (before, first_key) = (client.get("/swarm").await.json(), key().await);
    // This is docker-py's `swarm.update(rotate_worker_token=True)`.
    let body = json!({"CAConfig": {"NodeCertExpiry": 7_776_000_000_000_000_i64}});
    let after = update(&client, "&rotateWorkerToken=True", &body).await;
    assert_ne!(after["JoinTokens"], before["JoinTokens"]);
    assert_eq!(after["TLSInfo"], before["TLSInfo"]);
    assert_eq!(key().await, first_key);
    update(&client, "&rotateManagerUnlockKey=True", &json!({})).await;
    assert!(![first_key, json!("")].contains(&key().await));
    let body = json!({"CAConfig": {"ExternalCAs": [], "ForceRotate": 4}});
    let during = update(&client, "", &body).await;
    assert_eq!(during["RootRotationInProgress"], true);
    assert_eq!(during["Spec"]["CAConfig"]["ExternalCAs"], Value::Null);
    // A later update neither cancels nor restarts the rotation.
    let after = update(&client, "", &json!({})).await;
    assert_eq!(after["TLSInfo"], during["TLSInfo"]);
}

#[tokio::test]
async fn an_update_with_all_sections_replaces_the_settings() {
    let (_, client) = configured().await;
    let mut body: Value = SECTIONS.into_iter().map(|name| (name, json!({}))).collect();
    let mut expected = json!({
        "Name": "default",
        "Labels": {},
        "Orchestration": {"TaskHistoryRetentionLimit": 0},
        "Raft": {"KeepOldSnapshots": 0, "ElectionTick": 0, "HeartbeatTick": 0},
        "Dispatcher": {},
        "CAConfig": {"ForceRotate": 3},
        "TaskDefaults": {},
        "EncryptionConfig": {"AutoLockManagers": true},
    });
    assert_eq!(update(&client, "", &body).await["Spec"], expected);
    for spec in [&mut body, &mut expected] {
        spec["EncryptionConfig"]["AutoLockManagers"] = json!(false);
    }
    assert_eq!(update(&client, "", &body).await["Spec"], expected);
}
