//! Tests what the users of one stack can learn about other stacks, and make a manager call.

use std::{sync::Arc, time::Duration};

use axum::{body::Body, response::Response};
use futures::StreamExt;
use http::Method;
use serde_json::{Value, json};
use tokio::time::timeout;
use waxseal_cluster::objects::{
    Confinement, Role, SocketCredential, StackGrant, Task, TaskState, TaskStatus, UsePolicy,
};

use super::super::{FakeCluster, replay::Client};
use crate::{
    ManagerGroup, Server,
    access::peer::Peer,
    http::{routes::Operation, server::routes},
};

/// The other stack's name, which is also in every text of its objects. No request contains it.
const MARKER: &str = "zebra";
const PAUSE: Duration = Duration::from_millis(100);
const SUBNET: &str = "10.9.0.0/24";

fn client(server: &Server, role: Role) -> Client {
    let credential = SocketCredential {
        path: "/run/shop.sock".into(),
        role: role.into(),
        stacks: vec!["shop".into()],
    };
    Client::over(server.service_for(Peer::unix(Some(7), Some(credential))))
}

fn confine(cluster: &FakeCluster, stack: &str, grants: &[(&str, &str)]) {
    let mut confinement = Confinement {
        stack: stack.into(),
        ..Confinement::default()
    };
    for (kind, value) in grants {
        confinement.add(StackGrant::parse(kind, value).unwrap());
    }
    cluster.edit(|snapshot| {
        snapshot.confinements.retain(|other| other.stack != stack);
        snapshot.confinements.push(confinement);
    });
}

fn service(name: &str, image: &str) -> Value {
    json!({"Name": name, "TaskTemplate": {
        "Networks": [{"Target": "none"}], "ContainerSpec": {"Image": image},
    }})
}

fn use_payloads(service: &mut Value, secret: (&str, &str), config: (&str, &str)) {
    let file = |name: &str| json!({"Name": name, "UID": "0", "GID": "0", "Mode": 0o444});
    let container = &mut service["TaskTemplate"]["ContainerSpec"];
    container["Secrets"] =
        json!([{"SecretID": secret.0, "SecretName": secret.1, "File": file("s")}]);
    container["Configs"] =
        json!([{"ConfigID": config.0, "ConfigName": config.1, "File": file("c")}]);
}

async fn create(admin: &Client, kind: &str, body: Value) -> String {
    let response = admin.post(&format!("/{kind}/create"), &body).await;
    let created = response.json();
    let id = created["ID"].as_str().or(created["Id"].as_str());
    id.expect(&response.text).to_owned()
}

/// Creates the stack `shop` and the marked stack, whose service uses `shop`'s network, secret, and
/// config, and has failed with them. Returns the IDs of the marked objects.
async fn plant(cluster: &Arc<FakeCluster>) -> Vec<String> {
    let admin = Client::of(cluster);
    let (mut marked, mut shared) = (Vec::new(), Vec::new());
    let (name, labels) = (format!("{MARKER}_x"), json!({MARKER: MARKER}));
    for kind in ["secrets", "configs", "networks"] {
        let mut body = match kind {
            "networks" => json!({"Name": "shop_x", "Driver": "overlay"}),
            _ => json!({"Name": "shop_x", "Data": "eA=="}),
        };
        shared.push(create(&admin, kind, body.clone()).await);
        (body["Name"], body["Labels"]) = (json!(name), labels.clone());
        if kind == "networks" {
            body["IPAM"] = json!({"Config": [{"Subnet": SUBNET}]});
        } else {
            let update = json!({"changes": [{"name": "shop_x", "data": "eQ=="}]});
            let path = format!("/waxseal/v1/{kind}/versions");
            assert_eq!(admin.post(&path, &update).await.status, 200);
        }
        marked.push(create(&admin, kind, body).await);
    }
    let generated = json!({"Name": format!("{MARKER}_g"), "Driver": {"Name": "generate"}});
    marked.push(create(&admin, "secrets", generated).await);
    for (name, text) in [("shop_x", "own"), (name.as_str(), MARKER)] {
        let mut body = service(name, text);
        use_payloads(&mut body, (&shared[0], "shop_x"), (&shared[1], "shop_x"));
        body["Labels"] = json!({text: text, "waxseal.identity": "true"});
        body["TaskTemplate"]["ContainerSpec"]["Env"] = json!([format!("A={text}")]);
        if text == MARKER {
            let network = json!({"Target": shared[2], "Aliases": [text, "db"]});
            body["TaskTemplate"]["Networks"] = json!([network]);
            body["EndpointSpec"] = json!({"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]});
        }
        marked.push(create(&admin, "services", body).await);
    }
    marked.swap_remove(marked.len() - 2);
    cluster.edit(|snapshot| {
        for service in snapshot.services.clone() {
            let spec = service.spec.unwrap();
            let owner = spec.annotations.as_ref().unwrap().name.clone();
            for (slot, state) in [(1, TaskState::Running), (2, TaskState::Failed)] {
                let id = format!("task{}", snapshot.tasks.len());
                marked.extend((owner == name).then(|| id.clone()));
                snapshot.tasks.push(Task {
                    id,
                    slot,
                    service_id: service.id.clone(),
                    spec: spec.task.clone(),
                    service_annotations: spec.annotations.clone(),
                    desired_state: TaskState::Running.into(),
                    status: Some(TaskStatus {
                        state: state.into(),
                        err: format!("error in {owner}"),
                        ..TaskStatus::default()
                    }),
                    ..Task::default()
                });
            }
        }
        let secrets = snapshot.secrets.iter_mut();
        let configs = snapshot.configs.iter_mut();
        let payloads = secrets
            .map(|secret| (&secret.id, &mut secret.policy, &mut secret.history))
            .chain(configs.map(|config| (&config.id, &mut config.policy, &mut config.history)));
        for (_, policy, history) in payloads.filter(|payload| shared.contains(payload.0)) {
            *policy = Some(Box::new(UsePolicy {
                stacks: vec!["shop".into(), MARKER.into()],
                services: Vec::new(),
            }));
            let versions = &mut history.as_mut().unwrap().versions;
            for (version, owner) in versions.iter_mut().zip(["shop_x", &name]) {
                version.problem = format!("task {owner}.2.t failed with this version: {owner}");
            }
        }
    });
    let grants = [("share", "shop_x"), ("subnet", SUBNET), ("port", "8080")];
    confine(cluster, "shop", &grants);
    marked
}

/// Returns request bodies that collide with the marked stack, or that refer to the object `id`.
fn bodies(route: &Operation, id: &str) -> Vec<Value> {
    let payload = |name: &str| json!({"Name": name, "Data": "eg=="});
    match route.path {
        "/services/create" | "/services/{id}/update" => {
            let is_new = route.path == "/services/create";
            let plain = service(if is_new { "shop_new" } else { "shop_x" }, "own");
            let [mut port, mut alias, mut network, mut files] = [(); 4].map(|()| plain.clone());
            port["TaskTemplate"]["Networks"] = json!([{"Target": "shop_x"}]);
            port["EndpointSpec"] = json!({"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]});
            alias["Labels"] = json!({"waxseal.identity": "true"});
            alias["TaskTemplate"]["Networks"] = json!([{"Target": "shop_x", "Aliases": ["db"]}]);
            network["TaskTemplate"]["Networks"] = json!([{"Target": id}, {"Target": id}]);
            use_payloads(&mut files, (id, "shop_x"), (id, "shop_x"));
            files["Labels"] = json!({"waxseal.env.A": "s"});
            vec![plain, port, alias, network, files]
        }
        "/networks/create" => vec![
            json!({"Name": "shop_new", "Driver": "overlay",
                "IPAM": {"Config": [{"Subnet": SUBNET}]}}),
            json!({"Name": "shop_new", "Driver": "overlay", "ConfigFrom": {"Network": id}}),
            json!({"Name": id, "Driver": "overlay"}),
        ],
        "/secrets/create" | "/configs/create" | "/secrets/{id}/update" | "/configs/{id}/update" => {
            vec![payload("shop_x"), payload(id)]
        }
        "/waxseal/v1/secrets/versions" | "/waxseal/v1/configs/versions" => vec![
            json!({"changes": [{"name": id, "data": "eg=="}]}),
            json!({"changes": [{"name": id, "data": "eg=="}], "create": true}),
            json!({"changes": [{"name": id, "data": "eg=="}], "dry_run": true}),
            json!({"changes": [{"name": id, "rollback": 0}]}),
            json!({"changes": [{"name": id, "rollback": 2}]}),
        ],
        "/waxseal/v1/secrets/refresh" => vec![json!({"names": [id]})],
        "/waxseal/v1/secrets/purge" => vec![json!({"name": id})],
        "/waxseal/v1/secrets/import" => vec![json!({"secrets": [{"name": id, "data": "eg=="}]})],
        "/waxseal/v1/services/{id}/identities/renew" => vec![json!({})],
        "/waxseal/v1/dry-run" => {
            let remove = |kind| json!({"method": "DELETE", "path": format!("/{kind}/{id}")});
            let kinds = ["secrets", "configs", "services"];
            Vec::from(kinds.map(|kind| json!({"request": remove(kind)})))
        }
        path => {
            let takes_body = route.method == Method::POST;
            let is_allowed = route.permission.is_held_by(Role::Deployer);
            assert!(!(takes_body && is_allowed), "add request bodies for {path}");
            vec![json!({})]
        }
    }
}

/// Returns what a response sends before it pauses, because a stream may never end.
async fn read(response: Response) -> String {
    let (mut chunks, mut text) = (response.into_body().into_data_stream(), String::new());
    while let Ok(Some(chunk)) = timeout(PAUSE, chunks.next()).await {
        text += &String::from_utf8_lossy(&chunk.unwrap());
    }
    text
}

#[tokio::test(start_paused = true)]
async fn no_route_shows_text_from_another_stack() {
    let operations = routes().into_parts().1;
    let (mut leaks, mut seen) = (Vec::new(), String::new());
    for (role, is_confined) in [
        (Role::Deployer, false),
        (Role::Deployer, true),
        (Role::Viewer, false),
    ] {
        let cluster = FakeCluster::manager().await;
        // Findings need a running manager.
        cluster.set_group(ManagerGroup::default());
        let server = Server::new(Arc::clone(&cluster).into());
        let mut following = std::pin::pin!(server.follow_changes());
        assert!(timeout(PAUSE, &mut following).await.is_err());
        let (admin, user) = (Client::of(&cluster), client(&server, role));
        let mut ids = plant(&cluster).await;
        ids.extend(["shop_x", "shop", "task0", "task1", "task2", "task3"].map(String::from));
        if is_confined {
            confine(
                &cluster,
                MARKER,
                &[("network", "shop_x"), ("image", MARKER)],
            );
        }
        assert!(timeout(PAUSE, &mut following).await.is_err());
        let events = read(user.open("GET", "/events?since=1", Body::empty()).await).await;
        assert!(
            events.contains("shop_x") && !events.contains(MARKER),
            "{events}"
        );
        let planted = cluster.look(|state| state.snapshot());
        for route in &operations {
            let is_allowed = route.permission.is_held_by(role);
            for id in ids.iter().take(if is_allowed { ids.len() } else { 1 }) {
                let path = route
                    .path
                    .replace("{id}", id)
                    .replace("{*image}", "own/json");
                let mut query = "verbose=true&status=true&insertDefaults=true&stdout=1".to_owned();
                if let Some(object) = path.strip_suffix("/update") {
                    let version = admin.get(object).await.json()["Version"]["Index"].take();
                    query = format!("version={version}");
                }
                let (method, path) = (route.method.as_str(), format!("{path}?{query}"));
                for body in bodies(route, id) {
                    let text = read(user.open(method, &path, body.to_string().into()).await).await;
                    if text.to_lowercase().contains(MARKER) {
                        leaks.push(format!("{role:?} {method} {path} {body}: {text}"));
                    }
                    seen += &text;
                    if cluster.look(|state| state.version()) != planted.version {
                        cluster.edit(|snapshot| snapshot.clone_from(&planted));
                    }
                }
            }
        }
        let versions = admin.get("/waxseal/v1/secrets/shop_x/versions").await;
        assert!(versions.text.contains("task zebra_x.2.t failed"));
    }
    assert!(leaks.is_empty(), "{}", leaks.join("\n"));
    // The requests really ran into the marked stack, and the stack's own details remain.
    for text in [
        "a task outside your stacks failed with this version",
        "task shop_x.2.t failed with this version",
        "overlaps with a subnet outside this stack",
        "port '8080' is already in use outside this stack",
        "is in use outside its stack",
        "(outside its stack)",
        "error in shop_x",
        "a task failed with version 2 of secret shop_x",
    ] {
        assert!(seen.contains(text), "{text}");
    }
    assert!(
        !seen.contains("too many"),
        "a rate limit hid some responses"
    );
}

#[tokio::test]
async fn a_deployer_needs_a_grant_for_a_local_registry() {
    let cluster = FakeCluster::manager().await;
    confine(&cluster, "shop", &[]);
    // This engine doesn't exist, so a lookup that is passed to it fails with another status.
    let directory = std::env::temp_dir().join(format!("waxseal-no-engine-{}", std::process::id()));
    let server = Server::new(Arc::clone(&cluster).into())
        .with_engine(directory.join("sock"), directory.join("version"));
    let (admin, deployer) = (Client::of(&cluster), client(&server, Role::Deployer));
    create(&admin, "services", service("shop_x", "localhost:1/a")).await;
    let statuses = async |image: &str| {
        let version = admin.get("/services/shop_x").await.json()["Version"]["Index"].take();
        let update = format!("/services/shop_x/update?version={version}");
        [
            deployer.get(&format!("/distribution/{image}/json")).await,
            (deployer.post("/services/create", &service("shop_y", image))).await,
            deployer.post(&update, &service("shop_x", image)).await,
        ]
        .map(|reply| reply.status.as_u16())
    };
    // The service may stay in the registry that an administrator chose.
    assert_eq!(statuses("localhost:1/b").await, [403, 403, 200]);
    assert_eq!(statuses("localhost:2/a").await, [403, 403, 403]);
    confine(&cluster, "shop", &[("image", "localhost:2/*")]);
    assert_eq!(statuses("localhost:2/a").await, [404, 201, 200]);
}
