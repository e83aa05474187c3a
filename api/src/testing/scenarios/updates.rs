//! Tests the routes that update, create, and import secrets and configs.

use serde_json::{Value, json};
use waxseal_cluster::RELEASE_0_5_LEVEL;

use super::super::{
    FakeCluster,
    replay::{Client, Reply},
};

const KINDS: [&str; 2] = ["secrets", "configs"];
const IMPORT: &str = "/waxseal/v1/secrets/import";
const ONE: &str = "MQ==";
const TWO: &str = "Mg==";

/// Sends pairs of a name and data, with the other fields in `body`.
async fn update(client: &Client, kind: &str, pairs: &[(&str, &str)], mut body: Value) -> Reply {
    let changes = pairs.iter().map(|it| json!({"name": it.0, "data": it.1}));
    body["changes"] = changes.collect();
    let path = format!("/waxseal/v1/{kind}/versions");
    client.post(&path, &body).await
}

async fn create(client: &Client, kind: &str, pairs: &[(&str, &str)]) -> Reply {
    update(client, kind, pairs, json!({"create": true})).await
}

/// Returns each object's outcome and version.
fn outcomes(reply: &Reply) -> String {
    assert_eq!(reply.status, 200, "{}", reply.text);
    let results = reply.json();
    let results = results.as_array().unwrap().iter();
    let results =
        results.map(|it| format!("{} {}", it["outcome"].as_str().unwrap(), it["version"]));
    Vec::from_iter(results).join(", ")
}

#[tokio::test]
async fn each_object_has_its_own_outcome_and_a_dry_run_predicts_it() {
    for kind in KINDS {
        let cluster = FakeCluster::manager().await;
        let client = Client::of(&cluster);
        let first = [("a", ONE), ("b", ONE)];
        assert_eq!(update(&client, kind, &first, json!({})).await.status, 404);
        let reply = create(&client, kind, &first).await;
        assert_eq!(outcomes(&reply), "created 1, created 1");
        let (second, commands) = ([("A", TWO), ("c", ONE), ("b", ONE)], cluster.actors().len());
        let fields = json!({"create": true, "dry_run": true, "immediate": true});
        let reply = update(&client, kind, &second, fields).await;
        assert_eq!(outcomes(&reply), "updated 1, created 1, unchanged 1");
        assert_eq!(reply.json()[1]["id"], "");
        assert_eq!(cluster.actors().len(), commands);
        let reply = create(&client, kind, &second).await;
        assert_eq!(outcomes(&reply), "updated 2, created 1, unchanged 1");
        let reply = create(&client, kind, &second).await;
        assert_eq!(outcomes(&reply), "unchanged 2, unchanged 1, unchanged 1");
    }
}

#[tokio::test]
async fn one_bad_change_prevents_the_others() {
    for kind in KINDS {
        let client = Client::of(&FakeCluster::manager().await);
        create(&client, kind, &[("old", ONE)]).await;
        for bad in [("a/b", ONE), ("empty", ""), ("NEW", ONE), ("old", ONE)] {
            for dry_run in [true, false] {
                let pairs = [("new", ONE), ("old", TWO), bad];
                let fields = json!({"create": true, "dry_run": dry_run});
                let reply = update(&client, kind, &pairs, fields).await;
                assert_eq!(reply.status, 400, "{kind} {bad:?}: {}", reply.text);
            }
        }
        let reply = create(&client, kind, &[("new", ONE), ("old", ONE)]).await;
        assert_eq!(outcomes(&reply), "created 1, unchanged 1");
    }
}

#[tokio::test]
async fn a_new_name_is_not_mistaken_for_an_id_prefix() {
    for kind in KINDS {
        let client = Client::of(&FakeCluster::manager().await);
        let created = create(&client, kind, &[("old", ONE)]).await.json();
        let id = created[0]["id"].as_str().unwrap();
        let reply = create(&client, kind, &[(&id[..4], TWO), (id, ONE)]).await;
        assert_eq!(outcomes(&reply), "created 1, unchanged 1");
    }
}

#[tokio::test]
async fn rejected_data_is_refused_unless_it_is_being_saved() {
    let client = Client::of(&FakeCluster::manager().await);
    let path = "/waxseal/v1/secrets/versions";
    create(&client, "secrets", &[("a", ONE)]).await;
    create(&client, "secrets", &[("a", TWO)]).await;
    let rollback = json!({"changes": [{"name": "a", "rollback": 0}]});
    assert_eq!(outcomes(&client.post(path, &rollback).await), "updated 1");
    let mut changes = json!([{"name": "a", "data": TWO}]);
    for dry_run in [true, false] {
        for (path, field) in [(path, "changes"), (IMPORT, "secrets")] {
            let body = json!({field: changes, "dry_run": dry_run});
            let text = client.post(path, &body).await.text;
            assert!(text.contains("already rejected as version 2"), "{text}");
        }
    }
    changes[0]["allow_rejected"] = true.into();
    let reply = client.post(path, &json!({"changes": changes})).await;
    assert_eq!(outcomes(&reply), "updated 3");
}

#[tokio::test]
async fn an_immediate_update_needs_its_feature_level_and_is_not_safe() {
    let client = Client::of(&FakeCluster::manager_of_level(RELEASE_0_5_LEVEL).await);
    create(&client, "secrets", &[("a", ONE)]).await;
    let changes = json!([{"name": "a", "data": TWO}]);
    for (path, field) in [
        ("/waxseal/v1/secrets/versions", "changes"),
        (IMPORT, "secrets"),
    ] {
        for (safe, expected) in [(false, "an immediate update"), (true, "conflict")] {
            let body = json!({field: changes, "immediate": true, "safe": safe});
            let text = client.post(path, &body).await.text;
            assert!(text.contains(expected), "{text}");
        }
    }
}
