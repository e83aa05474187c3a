//! Tests that a request reaches the intended object, whether in the cluster or in the engine.

use std::sync::Arc;

use axum::{
    Json, Router,
    extract::Path,
    routing::{get, post},
};
use http::StatusCode;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{
    asked, before,
    fake::{FakeEngine, echo_targets},
    got, serve,
};
use crate::{
    ClusterError,
    testing::{FakeCluster, running::Running},
};

/// Starts an engine that has these networks and responds to a removal with the network's ID.
fn engine_with(name: &'static str, networks: &Arc<Mutex<Vec<Value>>>) -> FakeEngine {
    let networks = Arc::clone(networks);
    let id = async |Path(id): Path<String>| Json(json!({"Id": id}));
    let busy = async || (StatusCode::CONFLICT, Json(json!({"message": "busy"})));
    let routes = Router::new()
        .route(
            "/networks",
            get(async move || Json(networks.lock().clone())),
        )
        .route("/networks/prune", post(busy))
        .route("/networks/{id}", get(id).delete(id));
    FakeEngine::start(name, routes)
}

async fn create_overlay(server: &Running, name: &str) -> String {
    let body = json!({"Name": name, "Driver": "overlay"}).to_string();
    let (head, created) = asked(server, "POST", "/networks/create", &body).await;
    created["Id"].as_str().expect(&head).to_owned()
}

async fn status(server: &Running, method: &str, path: &str) -> u16 {
    asked(server, method, path, "").await.0[9..12]
        .parse()
        .unwrap()
}

#[tokio::test]
async fn no_spelling_of_a_cluster_path_reaches_the_engine() {
    let mut engine = FakeEngine::start("escapes", echo_targets());
    let server = before(&engine).await;
    for (path, expected) in [
        ("/v1.41/swarm%2Fleave", 503),
        ("/v1.41%2fswarm/leave", 503),
        ("/%761%2E41/%73warm/leave", 503),
        ("/v01.041.0/swarm/leave", 503),
        ("http://d/%73warm/leave", 503),
        ("//swarm/leave", 301),
        ("/v1.41/containers/%2e%2e/swarm/leave", 301),
        ("/./swarm/leave", 301),
        ("/v./swarm/leave", 400),
        ("/swarm%/leave", 400),
    ] {
        assert_eq!(status(&server, "POST", path).await, expected, "{path}");
    }
    assert_eq!(
        got(&server, "/%69nfo").await.1["Swarm"]["ControlAvailable"],
        true
    );
    let (_, target) = got(&server, "/images/a%2Fb%2573/json?c=%2F").await;
    assert_eq!(target, "/images/a/b%2573/json?c=%2F");
    server.stop().await;
    engine.stop().await;
}

#[tokio::test]
async fn objects_can_be_named_like_actions() {
    let mut engine = engine_with("actions", &Arc::default());
    let server = before(&engine).await;
    create_overlay(&server, "prune").await;
    asked(
        &server,
        "POST",
        "/secrets/create",
        r#"{"Name":"create","Data":"eA=="}"#,
    )
    .await;
    for path in ["/v1.41/networks/prune", "/secrets/create"] {
        for (method, expected) in [("GET", 200), ("DELETE", 204), ("GET", 404)] {
            assert_eq!(
                status(&server, method, path).await,
                expected,
                "{method} {path}"
            );
        }
    }
    server.stop().await;
    engine.stop().await;
}

#[tokio::test]
async fn the_engines_copy_of_a_removed_network_is_hidden() {
    let networks = Arc::default();
    let mut engine = engine_with("leftover", &networks);
    let cluster = FakeCluster::manager().await;
    let server = serve(Arc::clone(&cluster), &engine);
    let old = create_overlay(&server, "shop").await;
    networks
        .lock()
        .push(json!({"Id": old, "Name": "shop", "Scope": "swarm"}));
    let is_listed = async || got(&server, "/networks").await.1.to_string().contains(&old);
    assert!(is_listed().await);
    assert_eq!(status(&server, "DELETE", "/networks/shop").await, 204);
    assert!(!is_listed().await);
    assert_eq!(status(&server, "GET", "/networks/shop").await, 404);
    let new = create_overlay(&server, "shop").await;
    assert_eq!(got(&server, "/networks/shop").await.1["Id"], new);
    assert_eq!(got(&server, &format!("/networks/{old}")).await.1["Id"], old);
    // A worker learns about cluster networks only from its engine.
    cluster.set_local(|local| local.control_available = false);
    assert!(is_listed().await);
    server.stop().await;
    engine.stop().await;
}

#[tokio::test]
async fn a_name_is_not_taken_for_an_id_prefix_while_one_side_is_unavailable() {
    let own = "db0123456789abcdef";
    let networks = Arc::new(Mutex::new(vec![
        json!({"Id": own, "Name": "own", "Scope": "local"}),
    ]));
    let mut engine = engine_with("prefix", &networks);
    let cluster = FakeCluster::manager().await;
    let server = serve(Arc::clone(&cluster), &engine);
    let id = create_overlay(&server, "db").await;
    let removed = async |input: &str| {
        let (_, mut response) = asked(&server, "DELETE", &format!("/networks/{input}"), "").await;
        response["Id"].take()
    };
    cluster.refuse(|| ClusterError::Locked);
    assert_eq!(status(&server, "DELETE", "/networks/db").await, 503);
    assert_eq!(removed("own").await, own);
    assert_eq!(removed(&own[..12]).await, own);
    cluster.accept();
    assert_eq!(removed("db0").await, own);
    engine.stop().await;
    assert_eq!(
        status(&server, "DELETE", &format!("/networks/{}", &id[..4])).await,
        503
    );
    assert_eq!(status(&server, "DELETE", "/networks/db").await, 204);
    server.stop().await;
}

#[tokio::test]
async fn a_prune_that_the_engine_rejects_names_what_was_removed() {
    let mut engine = engine_with("prune", &Arc::default());
    let server = before(&engine).await;
    create_overlay(&server, "web").await;
    let prune = async || asked(&server, "POST", "/networks/prune", "").await.1;
    let text = prune().await["message"].to_string();
    assert!(
        text.contains("removed (web)") && text.contains("busy"),
        "{text}"
    );
    assert_eq!(prune().await["message"], "busy");
    server.stop().await;
    engine.stop().await;
}

#[tokio::test]
async fn an_old_engines_missing_virtual_ip_is_readable_by_current_clients() {
    let network = || json!({"Id": "n1", "Name": "front", "Scope": "swarm"});
    let services = |vip| json!({"a": {"VIP": vip}, "b": {"VIP": "10.0.1.2"}});
    let inspect = async move || Json(json!({"Services": services("<nil>")}));
    let routes = Router::new()
        .route("/networks", get(async move || Json([network()])))
        .route("/networks/{id}", get(inspect));
    let engine = FakeEngine::start("nil-vip", routes);
    let server = before(&engine).await;
    let (head, network) = asked(&server, "GET", "/networks/n1?verbose=true", "").await;
    assert_eq!(network["Services"], services(""), "{head}");
}
