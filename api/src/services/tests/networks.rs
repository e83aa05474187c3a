//! Tests the network routes. `testing/scenarios/transcripts.rs` compares them with recordings.

use std::sync::Arc;

use serde_json::{Value, json};
use waxseal_cluster::objects::{AttachContainer, NetworkAttachmentConfig, command::Op};

use super::client::{Client, Reply, error};
use crate::{
    cluster::{LocalNodeState, NodeControl, Store},
    testing::{FakeCluster, plain_init},
};

fn overlay(name: &str) -> Value {
    json!({"Name": name, "Driver": "overlay"})
}

fn message(response: &Reply) -> &str {
    response.1["message"].as_str().unwrap()
}

async fn create(client: &Client, body: &Value) -> Value {
    let (status, response) = client.post("/networks/create", body).await;
    assert_eq!(status, 201, "{response}");
    response
}

#[tokio::test]
async fn a_node_in_no_swarm_has_networks_of_its_own() {
    let client = Client::of(&FakeCluster::inactive());
    let (status, listed) = client.get("/networks").await;
    assert_eq!((status, listed.as_array().unwrap().len()), (200, 3));
    assert_eq!(listed[0]["Created"], "0001-01-01T00:00:00Z");
    assert_eq!(client.get("/networks/host").await.0, 200);
    let missing = |name: &str| error(404, &format!("network {name} not found"));
    let of_swarm = client.get("/networks/host?scope=swarm").await;
    assert_eq!(of_swarm, missing("host"));
    assert_eq!(client.get("/networks/x").await, missing("x"));
    assert_eq!(client.delete("/networks/x").await, missing("x"));
    assert_eq!(client.delete("/networks/host").await.0, 403);
    let body = json!({"Name": "x", "Driver": "overlay"});
    assert_eq!(client.post("/networks/create", &body).await.0, 403);
    assert_eq!(client.post("/v1.41/networks/create", &body).await.0, 500);
    assert_eq!(client.post("/networks/prune", &Value::Null).await.0, 200);
}

#[tokio::test]
async fn networks_of_the_engine_are_there() {
    let client = Client::of(&FakeCluster::manager().await);
    for (scope, of) in [("swarm", "swarm"), ("local", "local"), ("", "local")] {
        let (status, host) = client.get(&format!("/networks/host?scope={scope}")).await;
        assert_eq!((status, &host["Id"]), (200, &json!("host")));
        assert_eq!(host["Scope"], of);
        assert_eq!(host["Created"], "2026-11-20T04:35:42.143203612Z");
    }
    let path = "/networks/host?verbose=maybe";
    let text =
        "invalid value for verbose: maybe: strconv.ParseBool: parsing \"maybe\": invalid syntax";
    assert_eq!(client.get(path).await, error(400, text));
    assert_eq!(
        client.get("/networks/host?scope=global").await,
        error(404, "network host not found")
    );
    for scope in ["swarm", ""] {
        let path = format!("/networks/ingress?scope={scope}");
        let (status, response) = client.get(&path).await;
        assert_eq!((status, &response["Ingress"]), (200, &json!(true)));
    }
    assert_eq!(
        client.get("/networks/ingress?scope=local").await,
        error(404, "network ingress not found")
    );
    assert_eq!(
        client.post("/networks/prune", &json!({})).await,
        (200, json!({"NetworksDeleted": null}))
    );
    assert_eq!(
        client
            .post("/networks/prune?filters={\"x\":[\"y\"]}", &json!({}))
            .await,
        error(400, "invalid filter 'x'")
    );
    let (status, response) = client.post("/networks/host/connect", &json!({})).await;
    assert_eq!(status, 501);
    assert!(
        response["message"]
            .as_str()
            .unwrap()
            .starts_with("containers")
    );
    assert_eq!(
        client.get("/networks/nosuchnet?scope=swarm").await,
        error(404, "network nosuchnet not found")
    );
    let label = r#"{"label":{"com.docker.stack.namespace=st":true}}"#;
    let response = client.get(&format!("/networks?filters={label}")).await;
    assert_eq!(response, (200, json!([])));
    let create = |name: &str| json!({"Name": name, "Driver": "overlay", "CheckDuplicate": true});
    assert_eq!(
        client.post("/networks/create", &create("host")).await,
        error(409, "network with name host already exists")
    );
    assert_eq!(
        client.delete("/networks/host").await,
        error(403, "host is a pre-defined network and cannot be removed")
    );
    assert_eq!(
        client.delete("/networks/x").await,
        error(404, "network x not found")
    );
    let mut spec = json!({"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "bb:1"}}});
    spec["TaskTemplate"]["Networks"] = json!([{"Target": "host"}, {"Target": "none"}]);
    let (status, response) = client.post("/services/create", &spec).await;
    let text = "network host cannot be combined with other networks";
    assert!(
        status == 400 && response["message"].as_str().unwrap().contains(text),
        "{response}"
    );
    spec["TaskTemplate"]["Networks"] = json!([{"Target": "host"}]);
    spec["EndpointSpec"] = json!({"Mode": "vip"});
    client.create(&spec).await;
    let read = client.get("/services/web").await.1;
    assert_eq!(
        read["Spec"]["TaskTemplate"]["Networks"],
        json!([{"Target": "host"}])
    );
    assert_eq!(read["Endpoint"], json!({"Spec": {"Mode": "vip"}}));
}

#[tokio::test]
async fn networks_beside_the_task_are_read_back_there_by_clients_that_know_the_place() {
    let (host, none) = (json!([{"Target": "host"}]), json!([{"Target": "none"}]));
    let task = json!({"ContainerSpec": {"Image": "bb:1"}});
    let spec = json!({"Name": "web", "TaskTemplate": task, "Networks": host});
    let places = async |client: &Client, version: &str| {
        let read = client.get(&format!("/v{version}/services/web")).await.1;
        let spec = &read["Spec"];
        [&spec["Networks"], &spec["TaskTemplate"]["Networks"]].map(Value::clone)
    };
    let client = Client::of(&FakeCluster::manager().await);
    client.create(&spec).await;
    assert_eq!(places(&client, "1.43").await, [host.clone(), Value::Null]);
    for version in ["1.44", "1.51"] {
        assert_eq!(places(&client, version).await, [host.clone(), host.clone()]);
    }
    assert_eq!(places(&client, "1.52").await, [Value::Null, host.clone()]);
    // A client reads the spec, changes one of the lists, and sends the spec back.
    let edit = async |api: &str, list: &str, networks: &Value| {
        let mut spec = client.get(&format!("/v{api}/services/web")).await.1["Spec"].take();
        *spec.pointer_mut(list).unwrap() = networks.clone();
        let version = client.version("web").await;
        let path = format!("/v{api}/services/web/update?version={version}");
        let (status, response) = client.post(&path, &spec).await;
        assert_eq!(status, 200);
        (places(&client, "1.44").await, response["Warnings"].clone())
    };
    for (api, networks) in [("1.43", &none), ("1.44", &host), ("1.44", &host)] {
        let expected = [networks.clone(), networks.clone()];
        assert_eq!(
            edit(api, "/Networks", networks).await,
            (expected, Value::Null)
        );
    }
    let edited = edit("1.44", "/TaskTemplate/Networks", &none).await;
    assert_eq!(edited, ([Value::Null, none], Value::Null));
    // Docker 29's client drops the top-level list, but other clients may intend to detach the
    // service.
    for (list, cleared, top_level) in [
        ("/Networks", Value::Null, Value::Null),
        ("/Networks", json!([]), Value::Null),
        ("/TaskTemplate/Networks", json!([]), host.clone()),
    ] {
        assert_eq!(edit("1.44", "", &spec).await.1, Value::Null);
        let (edited, warnings) = edit("1.44", list, &cleared).await;
        assert_eq!(edited, [top_level, host.clone()]);
        let warnings = warnings.to_string();
        assert!(warnings.contains("keeps its networks"), "{warnings}");
    }
    // API 1.43 has only the top-level list, and API 1.52 has only the task template's.
    for (api, list) in [("1.43", "/Networks"), ("1.52", "/TaskTemplate/Networks")] {
        edit("1.44", "", &spec).await;
        let edited = edit(api, list, &json!([])).await;
        assert_eq!(edited, ([Value::Null, Value::Null], Value::Null));
    }
}

#[tokio::test]
async fn a_worker_creates_and_has_no_networks_of_the_cluster() {
    let cluster = FakeCluster::manager().await;
    cluster.set_local(|local| {
        local.state = LocalNodeState::Active;
        local.control_available = false;
    });
    let client = Client::of(&cluster);
    let refused = client.post("/networks/create", &overlay("front")).await;
    assert_eq!(refused.0, 403);
    assert!(message(&refused).starts_with("Cannot create a multi-host network from a worker"));
    let missing = error(404, "network ingress not found");
    assert_eq!(client.get("/networks/ingress").await, missing);
    assert_eq!(client.delete("/networks/ingress").await, missing);
}

#[tokio::test]
async fn networks_are_refused_once_the_pools_are_used_up() {
    let cluster = FakeCluster::inactive();
    let mut init = plain_init();
    init.default_addr_pool = vec!["10.90.0.0/27".to_owned()];
    init.subnet_size = 28;
    cluster.init(init).await.unwrap();
    let client = Client::of(&cluster);
    create(&client, &overlay("first")).await;
    let refused = client.post("/networks/create", &overlay("second")).await;
    let text = "all subnets in the address pool 10.90.0.0/27 are in use";
    assert!(refused.0 == 400 && message(&refused).contains(text));
    assert_eq!(client.get("/networks/second").await.0, 404);
    assert_eq!(client.delete("/networks/first").await.0, 204);
    create(&client, &overlay("second")).await;
}

#[tokio::test]
async fn an_attached_container_holds_its_network_and_is_no_task() {
    let cluster = FakeCluster::manager().await;
    let client = Client::of(&cluster);
    let mut back = overlay("back");
    back["Attachable"] = json!(true);
    let id = create(&client, &back).await["Id"].clone();
    let node_id = cluster.add_worker("engine", false);
    let op = Op::AttachContainer(AttachContainer {
        replaces: None,
        task_id: "attached".to_owned(),
        node_id: node_id.clone(),
        container_id: "c0ffee".to_owned(),
        network: Some(NetworkAttachmentConfig {
            target: id.as_str().unwrap().to_owned(),
            ..NetworkAttachmentConfig::default()
        }),
    });
    cluster.propose(Default::default(), op).await.unwrap();
    assert_eq!(client.get("/tasks").await, (200, json!([])));
    let refused = client.delete("/networks/back").await;
    let text = format!("is in use by task attached (container c0ffee on node {node_id})");
    assert!(refused.0 == 400 && message(&refused).ends_with(&text));
    let peers = client.get("/networks/back").await.1["Peers"].clone();
    assert_eq!(peers.as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn free_addresses_are_shown_to_newer_clients() {
    let client = Client::of(&FakeCluster::manager().await);
    create(&client, &overlay("front")).await;
    let newer = client.get("/v1.52/networks/front").await.1;
    assert_eq!(
        newer["Status"]["IPAM"]["Subnets"]["10.0.1.0/24"],
        json!({"IPsInUse": 3, "DynamicIPsAvailable": 253})
    );
    let older = client.get("/v1.51/networks/front").await.1;
    assert_eq!(older.get("Status"), None);
}

#[tokio::test]
async fn keys_change_again_when_all_engines_have_the_last_ones() {
    let cluster = FakeCluster::manager().await;
    let client = Client::of(&cluster);
    let path = "/waxseal/v1/networks/keys/rotate";
    cluster.add_worker("engine", false);
    let (status, response) = client.post(path, &Value::Null).await;
    let detail = response["detail"].as_str().unwrap();
    assert!(status == 400 && detail.contains("previous rotation has not been confirmed"));
    let newest = confirm_keys(&cluster);
    assert_eq!(client.post(path, &Value::Null).await.0, 200);
    assert!(newest_key(&cluster) > newest);
}

#[tokio::test]
async fn retiring_all_keys_reports_what_is_left() {
    let cluster = FakeCluster::manager().await;
    let client = Client::of(&cluster);
    confirm_keys(&cluster);
    cluster.add_worker("engine", false);
    let (status, response) = client.post(ROTATE_ALL, &Value::Null).await;
    assert!(status == 200 && response["all"] == true, "{response}");
    let (_, progress) = client.get("/waxseal/v1/networks/keys").await;
    assert_eq!(progress["rotations_left"], 3);
    assert_eq!(progress["waiting"], json!(["engine"]));
}

const ROTATE_ALL: &str = "/waxseal/v1/networks/keys/rotate?all=true";

/// Makes all nodes confirm the newest key, and returns the key's Lamport time.
fn confirm_keys(cluster: &Arc<FakeCluster>) -> u64 {
    let newest = newest_key(cluster);
    cluster.edit(|snapshot| {
        let nodes = snapshot.nodes.iter_mut();
        nodes.for_each(|node| node.network_keys_seen = newest);
    });
    newest
}

fn newest_key(cluster: &Arc<FakeCluster>) -> u64 {
    cluster.look(|state| {
        let keys = state.cluster().unwrap().network_keys.as_ref().unwrap();
        keys.current().unwrap().time
    })
}
