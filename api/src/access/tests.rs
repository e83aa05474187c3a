//! Tests what each role may call and see.

mod dry_run;
mod sources;

use std::{sync::Arc, time::Duration};

use axum::body::Body;
use futures::{FutureExt, StreamExt};
use serde_json::{Value, json};
use waxseal_cluster::{
    access::{EFFECTIVE_LABEL, role_name},
    objects::{
        Confinement, Role, SecretOrigin, SocketCredential, SourcedValue, StateSnapshot, Task, User,
        UserCertificate, secret_origin,
    },
    timestamp,
};

use super::{peer::Peer, policy::OTHER_READS};
use crate::{
    ClusterError, NodeControl, Server,
    http::{server::routes, state::Api},
    testing::{Client, FakeCluster},
};

const ROLES: [Role; 5] = [
    Role::Admin,
    Role::Deployer,
    Role::Viewer,
    Role::Discovery,
    Role::Auditor,
];
/// Appears in every field that viewers and discovery clients must not get.
const MARKER: &str = "hunter22";
/// The base64 encoding of the marker.
const ENCODED_MARKER: &str = "aHVudGVyMjI=";

/// The routes that roles other than `admin` may call: D is `deployer`, V is `viewer`, S is
/// `discovery`, and A is `auditor`. This repeats the route table, so that a change to a permission
/// is deliberate.
const ALLOWED: &str = "
    DVSA GET /_ping
    DVSA HEAD /_ping
    DVSA GET /version
    DVSA GET /waxseal/v1/openapi.json
    DVSA GET /waxseal/v1/whoami
    DVSA POST /waxseal/v1/dry-run
    DVS GET /info
    DVS GET /events
    DVS GET /nodes
    DVS GET /nodes/{id}
    DVS GET /services
    DVS GET /services/{id}
    DVS GET /tasks
    DVS GET /tasks/{id}
    DVS GET /networks
    DVS GET /networks/
    DVS GET /networks/{id}
    S GET /containers/json
    S GET /containers/{id}/json
    S GET /containers/{id}/stats
    DV GET /swarm
    DV GET /services/{id}/logs
    DV GET /tasks/{id}/logs
    DV GET /secrets
    DV GET /secrets/{id}
    DV GET /configs
    DV GET /configs/{id}
    DV GET /waxseal/v1/secrets/rollouts
    DV GET /waxseal/v1/configs/rollouts
    DV GET /waxseal/v1/secrets/certificates
    DV GET /waxseal/v1/configs/certificates
    DV GET /waxseal/v1/secrets/usage
    DV GET /waxseal/v1/configs/usage
    DV GET /waxseal/v1/secrets/{id}/versions
    DV GET /waxseal/v1/configs/{id}/versions
    DV GET /waxseal/v1/secrets/origins
    DV GET /waxseal/v1/secrets/keys
    D POST /waxseal/v1/secrets/refresh
    D POST /waxseal/v1/secrets/import
    D POST /waxseal/v1/secrets/purge
    DV GET /waxseal/v1/identity/bundle
    DV GET /waxseal/v1/services/{id}/identities
    D POST /waxseal/v1/services/{id}/identities/renew
    DV GET /waxseal/v1/findings
    DV GET /waxseal/v1/stacks
    DV GET /waxseal/v1/stacks/{id}
    A GET /waxseal/v1/audit
    A GET /waxseal/v1/audit/records
    A GET /waxseal/v1/audit/export
    D GET /distribution/{*image}
    D POST /services/create
    D POST /services/{id}/update
    D DELETE /services/{id}
    D POST /secrets/create
    D POST /secrets/{id}/update
    D DELETE /secrets/{id}
    D POST /configs/create
    D POST /configs/{id}/update
    D DELETE /configs/{id}
    D POST /networks/create
    D DELETE /networks/{id}
    D POST /waxseal/v1/secrets/versions
    D POST /waxseal/v1/configs/versions
";

/// Requests that only an engine serves, and other spellings of an administrator's routes.
const UNLISTED: [(&str, &str); 16] = [
    ("POST", "/containers/create"),
    ("POST", "/containers/x/exec"),
    ("GET", "/containers/x/archive"),
    ("HEAD", "/containers/x/archive"),
    ("GET", "/containers/x/export"),
    ("GET", "/containers/x/attach/ws"),
    ("GET", "/containers/x/logs"),
    ("GET", "/containers/x/top"),
    ("GET", "/containers/x/export/json"),
    ("POST", "/plugins/pull"),
    ("POST", "/networks/x/connect"),
    ("POST", "/grpc"),
    ("PUT", "/services/x"),
    ("GET", "/a/route/of/a/later/engine"),
    ("GET", "/v1.41/%73warm/unlockkey"),
    ("GET", "/v1.41/v1.41/swarm"),
];

struct World {
    cluster: Arc<FakeCluster>,
    server: Server,
}

impl World {
    /// Creates the confined stack `shop`, the stack `bank`, and a user for each role.
    async fn new() -> World {
        let cluster = FakeCluster::manager().await;
        let admin = Client::of(&cluster);
        for stack in ["shop", "bank"] {
            let payload = json!({"Name": format!("{stack}_x"), "Data": ENCODED_MARKER});
            let network = json!({"Name": format!("{stack}_x"), "Driver": "overlay"});
            for (kind, body) in [
                ("secrets", &payload),
                ("configs", &payload),
                ("networks", &network),
                ("services", &service(&format!("{stack}_x"))),
            ] {
                let created = admin.post(&format!("/{kind}/create"), body).await;
                assert_eq!(created.status, 201, "{}", created.text);
            }
        }
        let not_after = Some(timestamp(cluster.now() + time::Duration::HOUR));
        cluster.edit(|snapshot| {
            for service in snapshot.services.clone() {
                let spec = service.spec.unwrap();
                let annotations = spec.annotations.unwrap();
                snapshot.tasks.push(Task {
                    id: annotations.name.clone(),
                    service_id: service.id,
                    spec: spec.task,
                    service_annotations: Some(annotations),
                    ..Task::default()
                });
            }
            for service in &mut snapshot.services {
                service.previous_spec = service.spec.clone();
            }
            snapshot.confinements.push(Confinement {
                stack: "shop".into(),
                ..Confinement::default()
            });
            snapshot.users.extend(ROLES.map(|role| User {
                id: role_name(role).into(),
                name: role_name(role).into(),
                role: role.into(),
                stacks: stacks(role),
                certificates: vec![UserCertificate {
                    serial: vec![1],
                    not_after,
                    ..UserCertificate::default()
                }],
                ..User::default()
            }));
        });
        let server = Server::new(Arc::clone(&cluster).into());
        World { cluster, server }
    }

    fn user(&self, role: Role) -> Client {
        Client::over(self.server.service_for(user(role)))
    }

    fn socket(&self, role: Role) -> Client {
        let credential = SocketCredential {
            path: format!("/run/{}.sock", role_name(role)),
            role: role.into(),
            stacks: stacks(role),
        };
        Client::over(
            self.server
                .service_for(Peer::unix(Some(7), Some(credential))),
        )
    }

    /// Returns the action, request, and count of each queued note.
    fn notes(&self) -> Vec<String> {
        let notes = self.server.guard.notes.take_all().into_iter();
        notes
            .map(|note| format!("{} {} x{}", note.action, note.request, note.count))
            .collect()
    }
}

fn user(role: Role) -> Peer {
    Peer::user(role_name(role).into(), vec![1], None)
}

fn stacks(role: Role) -> Vec<String> {
    match role {
        Role::Deployer | Role::Viewer => vec!["shop".into()],
        _ => Vec::new(),
    }
}

fn service(name: &str) -> Value {
    json!({"Name": name, "Labels": {"traefik.enable": "true"}, "TaskTemplate": {
        "Networks": [{"Target": "none"}],
        "ContainerSpec": {
            "Image": "bb:1", "Env": [format!("A={MARKER}")], "Command": [MARKER], "Args": [MARKER],
            "Healthcheck": {"Test": ["CMD", MARKER]},
        },
        "LogDriver": {"Name": "json-file", "Options": {"tag": MARKER}},
    }})
}

fn is_allowed(role: Role, method: &str, path: &str) -> bool {
    let letter = match role {
        Role::Admin => return true,
        Role::Deployer => 'D',
        Role::Viewer => 'V',
        Role::Discovery => 'S',
        _ => 'A',
    };
    let route = format!("{method} {path}");
    let mut rows = ALLOWED.lines().filter_map(|row| row.trim().split_once(' '));
    rows.any(|(letters, listed)| listed == route && letters.contains(letter))
}

/// Returns true if the request was turned away because of the client's role.
async fn is_turned_away(client: &Client, method: &str, path: &str) -> bool {
    // The body is malformed, so that an administrator's request changes as little as possible.
    let response = client.open(method, path, Body::from("[")).await;
    let status = response.status();
    if status.is_success() {
        return false;
    }
    let body = axum::body::to_bytes(response.into_body(), usize::MAX).await;
    let text = String::from_utf8(body.unwrap().into()).unwrap();
    (status == 403 && text.contains("role doesn't allow"))
        || (status == 404 && text.contains("role can't see"))
}

#[tokio::test]
async fn every_route_is_open_to_exactly_the_listed_roles() {
    let listed = routes().into_parts().1.into_iter();
    let listed = listed.map(|op| (op.method.to_string(), op.path));
    let others = OTHER_READS.map(|(path, _)| ("GET".to_owned(), path));
    let unlisted = UNLISTED.map(|(method, path)| (method.to_owned(), path));
    let all: Vec<_> = listed.chain(others).chain(unlisted).collect();
    for row in ALLOWED.lines().filter_map(|row| row.trim().split_once(' ')) {
        let exists = all
            .iter()
            .any(|(method, path)| format!("{method} {path}") == row.1);
        assert!(exists, "{} is not a route", row.1);
    }
    for role in ROLES {
        let mut world = World::new().await;
        for (method, pattern) in &all {
            let path = pattern
                .replace("{id}", "none")
                .replace("{*image}", "host/json");
            for (prefix, is_user) in [("", true), ("/v1.41", false)] {
                let client = if is_user {
                    world.user(role)
                } else {
                    world.socket(role)
                };
                let before = world.cluster.look(|state| state.snapshot());
                let turned_away = is_turned_away(&client, method, &format!("{prefix}{path}")).await;
                let is_allowed = is_allowed(role, method, pattern);
                assert_eq!(
                    turned_away, !is_allowed,
                    "{role:?}: {method} {prefix}{path}"
                );
                let is_unchanged = world.cluster.look(|state| state.snapshot()) == before;
                assert!(is_allowed || is_unchanged, "{role:?}: {method} {path}");
                if !is_unchanged {
                    world = World::new().await;
                }
            }
        }
    }
}

#[tokio::test]
async fn viewers_and_discovery_get_no_environment_command_or_data() {
    let world = World::new().await;
    let admin = world.user(Role::Admin);
    for (path, roles) in [
        ("/services", &[Role::Viewer, Role::Discovery][..]),
        (
            "/services/shop_x?insertDefaults=true",
            &[Role::Viewer, Role::Discovery],
        ),
        ("/tasks", &[Role::Viewer, Role::Discovery]),
        ("/tasks/shop_x", &[Role::Viewer, Role::Discovery]),
        ("/configs", &[Role::Viewer]),
        ("/configs/shop_x", &[Role::Viewer]),
    ] {
        let has_marker = |text: &str| text.contains(MARKER) || text.contains(ENCODED_MARKER);
        assert!(has_marker(&admin.get(path).await.text), "{path}");
        assert!(
            has_marker(&world.user(Role::Deployer).get(path).await.text),
            "{path}"
        );
        for role in roles {
            let response = world.socket(*role).get(path).await;
            assert!(
                response.text.contains("shop_x"),
                "{path}: {}",
                response.text
            );
            assert!(
                !has_marker(&response.text),
                "{role:?} {path}: {}",
                response.text
            );
        }
    }
    let info = world.user(Role::Deployer).get("/info").await.json();
    assert_eq!(info["Swarm"]["ControlAvailable"], true);
    assert_eq!(info["Swarm"]["Cluster"], Value::Null);
}

#[tokio::test]
async fn hidden_fields_that_docker_always_sends_are_null_or_empty() {
    let world = World::new().await;
    let (admin, deployer) = (world.user(Role::Admin), world.user(Role::Deployer));
    let names = |object: &Value| Vec::from_iter(object.as_object().unwrap().keys().cloned());
    let full = admin.get("/networks/shop_x").await.json();
    let network = deployer.get("/networks/shop_x").await.json();
    assert_eq!(network.get("Containers"), Some(&Value::Null));
    assert!(!names(&full["Options"]).is_empty() && names(&network["Options"]).is_empty());
    let spec = json!({"Name": "shop_y", "Driver": "overlay", "Options": {"encrypted": ""}});
    assert_eq!(admin.post("/networks/create", &spec).await.status, 201);
    let encrypted = deployer.get("/networks/shop_y").await.json();
    assert_eq!(encrypted["Options"], json!({"encrypted": ""}));
    assert_eq!(network["ConfigFrom"], json!({"Network": null}));
    assert_eq!(names(&network["IPAM"]).len(), names(&full["IPAM"]).len());

    let info = deployer.get("/v1.52/info").await.json();
    for name in names(&admin.get("/v1.52/info").await.json()) {
        assert!(info.get(&name).is_some(), "{name}");
    }
    assert_eq!(info.get("DockerRootDir"), Some(&Value::Null));
    assert_eq!(info["Swarm"].get("RemoteManagers"), Some(&Value::Null));

    // Released clients decode nodes with this type, which doesn't accept `null` for an object.
    let nodes = deployer.get("/nodes").await.json();
    assert_eq!(nodes[0]["Description"]["TLSInfo"], json!({}));
    serde_json::from_value::<Vec<waxseal_api_types::docker::Node>>(nodes).unwrap();

    // The name of an optional field would reveal that the field is set.
    let service = world.user(Role::Viewer).get("/services/shop_x").await.text;
    for name in ["Env", "Command", "Healthcheck", "LogDriver", "PreviousSpec"] {
        assert!(!service.contains(&format!("\"{name}\"")), "{service}");
    }
}

#[tokio::test]
async fn only_administrators_get_a_value_from_the_cluster_object() {
    let world = World::new().await;
    for role in [Role::Discovery, Role::Auditor] {
        assert_eq!(world.user(role).get("/swarm").await.status, 403);
    }
    let mut expected = world.user(Role::Admin).get("/swarm").await.json();
    assert!(expected["JoinTokens"].to_string().contains("SWMTKN"));
    let fields = expected.as_object_mut().unwrap();
    fields.values_mut().for_each(|value| *value = Value::Null);
    world.notes();
    let before = world.cluster.actors().len();
    for role in [Role::Deployer, Role::Viewer] {
        for client in [world.user(role), world.socket(role)] {
            for path in ["/swarm", "/v1.41/swarm", "/v1.52/swarm"] {
                let response = client.get(path).await;
                assert_eq!(response.status, 200);
                assert_eq!(response.json(), expected);
            }
        }
    }
    // The audit log must not claim that they read the tokens.
    assert!(world.notes().is_empty());
    assert_eq!(world.cluster.actors().len(), before);
    // `docker swarm join-token` must fail instead of printing an empty token.
    for (role, status) in [(Role::Deployer, 403), (Role::Admin, 200)] {
        let request = http::Request::get("/swarm").header("user-agent", "Docker-Client/28.5.2");
        let request = request.body(Body::empty()).unwrap();
        assert_eq!(world.user(role).respond(request).await.status(), status);
    }
}

#[tokio::test]
async fn another_stacks_objects_look_like_missing_ones() {
    let world = World::new().await;
    let admin = world.user(Role::Admin);
    let deployer = world.user(Role::Deployer);
    for kind in ["services", "tasks", "secrets", "configs", "networks"] {
        let foreign = admin.get(&format!("/{kind}/bank_x")).await.json();
        let id = foreign["ID"].as_str().or(foreign["Id"].as_str()).unwrap();
        for client in [&deployer, &world.user(Role::Viewer)] {
            let list = client.get(&format!("/{kind}")).await.text;
            assert!(
                list.contains("shop_x") && !list.contains("bank_x"),
                "{list}"
            );
            let missing = client.get(&format!("/{kind}/nothing")).await;
            for input in ["bank_x", id, &id[..5]] {
                let hidden = client.get(&format!("/{kind}/{input}")).await;
                assert_eq!(hidden.status, 404, "{kind} {input}");
                assert_eq!(hidden.text.replace(input, "nothing"), missing.text);
            }
        }
        let notes = world.notes();
        for input in ["bank_x", id, &id[..5]] {
            assert!(
                notes.contains(&format!("request.deny GET /{kind}/{input} x1")),
                "{notes:?}"
            );
        }
        assert!(!notes.concat().contains("nothing"), "{notes:?}");
        if kind != "tasks" {
            let removal = deployer.send("DELETE", &format!("/{kind}/{id}"), "").await;
            assert_eq!(removal.status, 404, "{kind}");
            assert_eq!(
                world.notes(),
                [format!("request.deny DELETE /{kind}/{id} x1")]
            );
        }
    }
    let commands = world.cluster.actors().len();
    assert_eq!(
        deployer.get("/services/bank_x/logs?stdout=1").await.status,
        404
    );
    assert_eq!(world.notes(), ["request.deny GET /services/bank_x/logs x1"]);
    assert_eq!(world.cluster.actors().len(), commands, "recorded as a read");
    for path in [
        "/tasks/bank_x/logs?stdout=1",
        "/tasks?filters=%7B%22service%22:%5B%22bank_x%22%5D%7D",
        "/waxseal/v1/secrets/bank_x/versions",
        "/waxseal/v1/services/bank_x/identities",
    ] {
        assert_eq!(deployer.get(path).await.status, 404, "{path}");
    }
    // A name is denied in the same way whether or not it is taken.
    for name in ["bank_x", "bank_y", "BANK_x", "shop"] {
        let payload = json!({"Name": name, "Data": "eA=="});
        for (kind, body) in [
            ("secrets", &payload),
            ("configs", &payload),
            ("networks", &json!({"Name": name, "Driver": "overlay"})),
            ("services", &service(name)),
        ] {
            let response = deployer.post(&format!("/{kind}/create"), body).await;
            assert_eq!(response.status, 403, "{kind} {name}: {}", response.text);
        }
    }
    let mut joining = service("shop_y");
    joining["TaskTemplate"]["Networks"] = json!([{"Target": "bank_x"}]);
    let response = deployer.post("/services/create", &joining).await;
    assert!(
        response.message().contains("--network bank_x"),
        "{}",
        response.text
    );
}

#[tokio::test]
async fn attempts_on_hidden_objects_are_recorded_but_ordinary_lookups_are_not() {
    let world = World::new().await;
    let deployer = world.user(Role::Deployer);
    let filtered =
        |key: &str, value: &str| format!("/services?filters=%7B%22{key}%22:%5B%22{value}%22%5D%7D");
    for (path, status, is_recorded) in [
        ("/containers/0123abcd/json".into(), 404, true),
        ("/waxseal/v1/secrets/bank_x/versions".into(), 404, true),
        (filtered("name", "bank_x"), 200, true),
        (
            filtered("label", "com.docker.stack.namespace%3Dbank"),
            200,
            true,
        ),
        ("/containers/shop_x/json".into(), 404, false),
        ("/secrets/shop_new".into(), 404, false),
        (filtered("name", "shop_x"), 200, false),
        (
            filtered("label", "com.docker.stack.namespace%3Dshop"),
            200,
            false,
        ),
    ] {
        assert_eq!(deployer.get(&path).await.status, status, "{path}");
        assert_eq!(world.notes().len(), usize::from(is_recorded), "{path}");
    }
}

#[tokio::test]
async fn an_update_creates_objects_only_in_the_deployers_stacks() {
    let world = World::new().await;
    let deployer = world.user(Role::Deployer);
    for (kind, dry_run) in [("secrets", true), ("secrets", false), ("configs", false)] {
        let path = format!("/waxseal/v1/{kind}/versions");
        for (name, status) in [("bank_x", 403), ("bank_new", 403), ("shop_new", 200)] {
            let changes = ["shop_first", name].map(|name| json!({"name": name, "data": "eA=="}));
            let body = json!({"changes": changes, "create": true, "dry_run": dry_run});
            let reply = deployer.post(&path, &body).await;
            assert_eq!(reply.status, status, "{kind} {name}: {}", reply.text);
            let first = deployer.get(&format!("/{kind}/shop_first")).await;
            assert_eq!(first.status == 200, status == 200 && !dry_run);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn each_record_of_a_request_counts_toward_the_limit() {
    let world = World::new().await;
    let secrets = (0..300).map(|index| json!({"name": format!("shop_{index}"), "data": "eA=="}));
    let body = json!({"secrets": Vec::from_iter(secrets)});
    let import = async |role| {
        world
            .user(role)
            .post("/waxseal/v1/secrets/import", &body)
            .await
    };
    for _ in 0..2000 / 300 {
        let response = import(Role::Deployer).await;
        assert_eq!(response.status, 200, "{}", response.text);
    }
    let commands = world.cluster.actors().len();
    assert_eq!(import(Role::Deployer).await.status, 429);
    assert_eq!(world.cluster.actors().len(), commands);
    for _ in 0..=2000 / 300 {
        assert_eq!(import(Role::Admin).await.status, 200);
    }
    tokio::time::advance(Duration::from_secs(21)).await;
    assert_eq!(import(Role::Deployer).await.status, 200);
}

#[tokio::test(start_paused = true)]
async fn a_long_record_counts_as_several_records() {
    let world = World::new().await;
    let deployer = world.user(Role::Deployer);
    let spec = json!({"Name": "shop_long", "Data": "eA=="});
    assert_eq!(deployer.post("/configs/create", &spec).await.status, 201);
    let path = "/configs/shop_long";
    let relabel = async |round: usize| {
        let mut config = deployer.get(path).await.json();
        let labels = ["a", "b", "c", "d"].map(|key| (key.repeat(500), json!(round.to_string())));
        config["Spec"]["Labels"] = Value::from_iter(labels);
        let update = format!("{path}/update?version={}", config["Version"]["Index"]);
        deployer.post(&update, &config["Spec"]).await.status
    };
    // Each record has about 4,000 bytes of details, so it counts eight times.
    for round in 0..=2000 / 8 {
        assert_eq!(relabel(round).await, 200, "{round}");
    }
    assert_eq!(relabel(0).await, 429);
}

#[tokio::test(start_paused = true)]
async fn a_refresh_counts_every_secret_that_it_can_change() {
    let world = World::new().await;
    world.cluster.edit(|snapshot| {
        let template = snapshot.secrets[0].clone();
        snapshot.secrets.extend((0..300).map(|number| {
            let mut secret = template.clone();
            secret.id = format!("shop_{number}");
            let spec = secret.spec.as_mut().unwrap();
            spec.annotations.as_mut().unwrap().name = secret.id.clone();
            let sourced = SourcedValue {
                source: "vault".into(),
                reference: "db".into(),
                field: number.to_string(),
            };
            secret.origin = Some(Box::new(SecretOrigin {
                from: Some(secret_origin::From::Sourced(sourced)),
                ..SecretOrigin::default()
            }));
            secret
        }));
    });
    let body = json!({"names": ["shop_0"], "force": true});
    let refresh = async |role| {
        world
            .user(role)
            .post("/waxseal/v1/secrets/refresh", &body)
            .await
    };
    // The fake cluster doesn't report outcomes, so a refresh that reaches it returns 503.
    for _ in 0..2000 / 300 {
        let response = refresh(Role::Deployer).await;
        assert_eq!(response.status, 503, "{}", response.text);
    }
    assert_eq!(refresh(Role::Deployer).await.status, 429);
    assert_eq!(refresh(Role::Admin).await.status, 503);
}

#[tokio::test]
async fn only_a_confined_spec_is_labeled_and_the_label_is_not_stored() {
    let world = World::new().await;
    let admin = world.user(Role::Admin);
    let inspect = async |name: &str| -> Value {
        serde_json::from_str(&admin.get(&format!("/services/{name}")).await.text).unwrap()
    };
    assert!(inspect("bank_x").await["Spec"]["Labels"][EFFECTIVE_LABEL].is_null());
    let mut shown = inspect("shop_x").await;
    assert_eq!(shown["Spec"]["Labels"][EFFECTIVE_LABEL], "shop");
    shown["Spec"]["TaskTemplate"] =
        json!({"ContainerSpec": {"Image": "bb:1"}, "Networks": [{"Target": "none"}]});
    let path = format!(
        "/services/shop_x/update?version={}",
        shown["Version"]["Index"]
    );
    let updated = admin.post(&path, &shown["Spec"]).await;
    assert!(
        updated.status == 200 && !updated.text.contains(EFFECTIVE_LABEL),
        "{}",
        updated.text
    );
    world.cluster.edit(|snapshot| {
        for spec in snapshot.services.iter().flat_map(|service| &service.spec) {
            let labels = &spec.annotations.as_ref().unwrap().labels;
            assert!(!labels.contains_key(EFFECTIVE_LABEL));
        }
    });
}

#[tokio::test]
async fn confining_a_stack_lists_the_objects_that_its_name_claims() {
    let admin = World::new().await.user(Role::Admin);
    let secret = json!({"Name": "db_pw", "Data": "eA=="});
    assert_eq!(admin.post("/secrets/create", &secret).await.status, 201);
    for adopted in [json!(["secret db_pw"]), json!([])] {
        let response = admin.post("/waxseal/v1/stacks/db", &json!({})).await;
        assert_eq!(response.json()["adopted"], adopted, "{}", response.text);
    }
}

#[tokio::test]
async fn a_denial_quotes_the_clients_text_in_its_command() {
    let world = World::new().await;
    let body = service("a; id\u{202e}_web");
    let response = world
        .user(Role::Deployer)
        .post("/services/create", &body)
        .await;
    let expected = r"--stack-add 'a; id'$'\xe2\x80\xae'''`";
    assert!(response.message().ends_with(expected), "{}", response.text);
}

#[tokio::test]
async fn events_are_limited_to_the_clients_stacks() {
    let world = World::new().await;
    let mut following = std::pin::pin!(world.server.follow_changes());
    assert!((&mut following).now_or_never().is_none());
    let mut streams = Vec::new();
    for role in [Role::Viewer, Role::Discovery] {
        let response = world.user(role).open("GET", "/events", Body::empty()).await;
        streams.push(response.into_body().into_data_stream());
    }
    let admin = world.user(Role::Admin);
    for name in ["bank_y", "shop_y"] {
        let secret = json!({"Name": name, "Data": "eA=="});
        assert_eq!(admin.post("/secrets/create", &secret).await.status, 201);
    }
    assert_eq!(
        admin.send("DELETE", "/services/bank_x", "").await.status,
        200
    );
    assert!((&mut following).now_or_never().is_none());
    for (stream, name) in streams.iter_mut().zip(["shop_y", "bank_x"]) {
        let line = stream.next().await.unwrap().unwrap();
        let event: Value = serde_json::from_slice(&line).unwrap();
        assert_eq!(event["Actor"]["Attributes"]["name"], name);
        assert!(stream.next().now_or_never().is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_of_access_ends_streams_and_denies_requests() {
    type Edit = fn(&mut StateSnapshot);
    fn deployer(snapshot: &mut StateSnapshot) -> &mut User {
        snapshot
            .users
            .iter_mut()
            .find(|user| user.id == "deployer")
            .unwrap()
    }
    let edits: [(Edit, &str); 6] = [
        (|state| state.users.clear(), "was removed"),
        (
            |state| deployer(state).certificates.clear(),
            "no longer valid",
        ),
        (
            |state| deployer(state).certificates[0].revoked_at = Some(Default::default()),
            "was revoked",
        ),
        (
            |state| deployer(state).certificates[0].not_after = Some(Default::default()),
            "expired on 1970-01-01",
        ),
        (
            |state| deployer(state).set_role(Role::Auditor),
            "needs the role deployer or viewer or admin",
        ),
        (|state| state.confinements.clear(), "not found"),
    ];
    for (edit, message) in edits {
        let world = World::new().await;
        let api = Api::new(Arc::clone(&world.cluster).into(), bytes::Bytes::new);
        let peer = user(Role::Deployer);
        peer.watch(peer.identify(&api).await.unwrap().grant().unwrap());
        let mut lost = std::pin::pin!(peer.lost_access(&api));
        let within = |seconds| Duration::from_secs(seconds);
        assert!(tokio::time::timeout(within(10), &mut lost).await.is_err());
        world.cluster.edit(edit);
        assert!(
            tokio::time::timeout(within(1), &mut lost).await.is_ok(),
            "{message}"
        );
        let response = world.user(Role::Deployer).get("/secrets/shop_x").await;
        assert!(response.message().contains(message), "{}", response.text);
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_quorum_users_are_refused_but_the_main_socket_is_not() {
    let world = World::new().await;
    let api = Api::new(Arc::clone(&world.cluster).into(), bytes::Bytes::new);
    let peer = user(Role::Admin);
    peer.watch(peer.identify(&api).await.unwrap().grant().unwrap());
    world.cluster.refuse(|| ClusterError::NoLeader);
    let lost = tokio::time::timeout(Duration::from_secs(4), peer.lost_access(&api));
    assert!(lost.await.is_ok());
    assert_eq!(world.user(Role::Admin).get("/version").await.status, 500);
    assert_eq!(
        world.socket(Role::Discovery).get("/version").await.status,
        200
    );
    // A note that couldn't be sent must not reach the log of the node's next cluster.
    assert_eq!(
        world.socket(Role::Discovery).get("/swarm").await.status,
        403
    );
    let main = Client::over(world.server.service(Some(0)));
    assert_eq!(
        main.post("/swarm/leave?force=1", &json!({})).await.status,
        200
    );
    assert!(world.notes().is_empty());
    world.cluster.accept();
    let init = json!({"ListenAddr": "0.0.0.0:2377", "AdvertiseAddr": "192.0.2.1"});
    assert_eq!(main.post("/swarm/init", &init).await.status, 200);
    assert_eq!(world.notes(), ["swarm.init POST /swarm/init x1"]);
}

#[tokio::test]
async fn a_users_sensitive_read_is_committed_before_it_is_answered() {
    let world = World::new().await;
    for path in [
        "/swarm",
        "/swarm/unlockkey",
        "/services/shop_x/logs?stdout=1",
    ] {
        let before = world.cluster.actors().len();
        let response = world
            .user(Role::Admin)
            .open("GET", path, Body::empty())
            .await;
        assert_eq!(response.status(), 200);
        assert_eq!(world.cluster.actors().len(), before + 1, "{path}");
    }
    assert!(world.notes().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_denials_is_counted_instead_of_listed() {
    let world = World::new().await;
    let viewer = world.user(Role::Viewer);
    for _ in 0..50 {
        assert_eq!(viewer.get("/v1.41/plugins?token=x").await.status, 403);
    }
    assert_eq!(
        world.notes(),
        [
            "request.deny GET /plugins x1",
            "request.deny GET /plugins x49"
        ]
    );
    for number in 0..1000 {
        viewer
            .open("GET", &format!("/{number}"), Body::empty())
            .await;
    }
    world.user(Role::Auditor).get("/nodes").await;
    let notes = world.notes();
    assert_eq!(notes.len(), 202);
    assert_eq!(
        notes[199..],
        [
            "request.deny * x1",
            "request.deny GET /nodes x1",
            "request.deny * x800"
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn one_client_cannot_use_up_writes_or_streams() {
    let world = World::new().await;
    let deployer = world.user(Role::Deployer);
    let remove = async |client: &Client| {
        let response = client.open("DELETE", "/secrets/shop_none", Body::empty());
        response.await.status()
    };
    for _ in 0..2000 {
        assert_eq!(remove(&deployer).await, 404);
    }
    assert_eq!(remove(&deployer).await, 429);
    assert_eq!(remove(&world.socket(Role::Deployer)).await, 404);
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(remove(&deployer).await, 404);
    let open = async |client: &Client| client.open("GET", "/events", Body::empty()).await;
    let mut streams = Vec::new();
    for _ in 0..64 {
        streams.push(open(&deployer).await);
    }
    assert!(streams.iter().all(|stream| stream.status() == 200));
    assert_eq!(open(&deployer).await.status(), 429);
    let logs = deployer.get("/services/shop_x/logs?stdout=1").await;
    assert_eq!(logs.status, 200, "{}", logs.text);
    assert_eq!(open(&world.user(Role::Viewer)).await.status(), 200);
    streams.pop();
    assert_eq!(open(&deployer).await.status(), 200);
}
