//! Tests the routes for services, networks, and image lookups.

use serde_json::{Value, json};

use super::client::{Client, Reply, error};
use crate::testing::FakeCluster;

fn service(name: &str) -> Value {
    json!({
        "Name": name, "Labels": {"l": "1"},
        "TaskTemplate": {"ContainerSpec": {"Image": "bb:1"}},
    })
}

fn names(response: &Reply) -> Vec<&str> {
    let services = response.1.as_array().unwrap();
    let mut names: Vec<_> = services
        .iter()
        .map(|service| service["Spec"]["Name"].as_str().unwrap())
        .collect();
    names.sort_unstable();
    names
}

async fn manager() -> Client {
    Client::of(&FakeCluster::manager().await)
}

#[tokio::test]
async fn a_node_in_no_swarm_has_no_services() {
    let client = Client::of(&FakeCluster::inactive());
    let text = "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect this node to swarm and try again.";
    for path in [
        "/services",
        "/services/x",
        "/services/x/logs?stdout=1",
        "/tasks",
        "/tasks/x",
    ] {
        assert_eq!(client.get(path).await, error(503, text), "{path}");
    }
    let body = service("web");
    for path in ["/services/create", "/services/x/update?version=1"] {
        assert_eq!(client.post(path, &body).await, error(503, text), "{path}");
    }
    let removed = client.delete("/services/x").await;
    assert_eq!(removed, error(503, text));
}

#[tokio::test]
async fn missing_objects_are_not_found() {
    let client = manager().await;
    let text = "service nosuch not found";
    assert_eq!(client.get("/services/nosuch").await, error(404, text));
    assert_eq!(client.delete("/services/nosuch").await, error(404, text));
    assert_eq!(
        client.get("/services/nosuch/logs?stdout=1").await,
        error(404, text)
    );
    let path = "/services/nosuch/update?version=1";
    assert_eq!(client.post(path, &service("web")).await, error(404, text));
    client.create(&service("cc")).await;
    assert_eq!(
        client.get("/services/CC").await,
        error(404, "service CC not found")
    );
}

#[tokio::test]
async fn invalid_queries_are_refused_with_the_engines_text() {
    let client = manager().await;
    client.create(&service("web")).await;
    assert_eq!(
        client.get("/services/web?insertDefaults=foo").await,
        error(
            400,
            "invalid value for insertDefaults: foo: strconv.ParseBool: parsing \"foo\": invalid syntax"
        )
    );
    assert_eq!(
        client.get("/services?status=foo").await,
        error(
            400,
            "invalid value for status: foo: strconv.ParseBool: parsing \"foo\": invalid syntax"
        )
    );
    assert_eq!(
        client
            .get("/v1.41/services?filters={\"bogus\":[\"1\"]}")
            .await,
        error(400, "Invalid filter 'bogus'")
    );
    assert_eq!(
        client.get("/services?filters={\"bogus\":[\"1\"]}").await,
        error(400, "invalid filter 'bogus'")
    );
    assert_eq!(
        client.get("/v1.41/services?filters=xx").await,
        error(400, "invalid character 'x' looking for beginning of value")
    );
}

#[tokio::test]
async fn invalid_services_are_refused_with_the_engines_text() {
    let client = manager().await;
    client.create(&service("cc")).await;
    let create = |spec: Value| {
        let client = &client;
        async move { client.post("/v1.41/services/create", &spec).await }
    };
    assert_eq!(
        create(service("CC")).await,
        error(
            409,
            "rpc error: code = AlreadyExists desc = name conflicts with an existing object: service CC already exists"
        )
    );
    assert_eq!(
        create(service("bad name")).await,
        error(
            400,
            "rpc error: code = InvalidArgument desc = name must be valid as a DNS name component"
        )
    );
    assert_eq!(
        create(json!({})).await,
        error(400, "mismatched Runtime and *Spec fields")
    );
    let mut with_secret = service("s");
    with_secret["TaskTemplate"]["ContainerSpec"]["Secrets"] = json!([
        {"SecretID": "zzz", "SecretName": "nope", "File": {"Name": "x", "UID": "0", "GID": "0", "Mode": 292}}
    ]);
    assert_eq!(
        create(with_secret).await,
        error(
            400,
            "rpc error: code = InvalidArgument desc = secret not found: nope"
        )
    );
}

#[tokio::test]
async fn invalid_updates_are_refused_with_the_engines_text() {
    let client = manager().await;
    let id = client.create(&service("web")).await;
    let version = client.version("web").await;
    let update = |query: &str, spec: Value| {
        let path = format!("/services/web/update?{query}");
        let client = &client;
        async move { client.post(&path, &spec).await }
    };
    let at = |more: &str| format!("version={version}{more}");
    for raw in ["abc", ""] {
        let text = format!(
            "invalid service version '{raw}': strconv.ParseUint: parsing \"{raw}\": invalid syntax"
        );
        assert_eq!(
            update(&format!("version={raw}"), service("web")).await,
            error(400, &text)
        );
    }
    assert_eq!(
        update(&format!("version={}", version + 1), service("web")).await,
        error(
            500,
            "rpc error: code = Unknown desc = update out of sequence"
        )
    );
    assert_eq!(
        update(&at(""), service("renamed")).await,
        error(
            501,
            "rpc error: code = Unimplemented desc = renaming services is not supported"
        )
    );
    let mut global = service("web");
    global["Mode"] = json!({"Global": {}});
    assert_eq!(
        update(&at(""), global).await,
        error(
            501,
            "rpc error: code = Unimplemented desc = service mode change is not allowed"
        )
    );
    assert_eq!(
        update(&at("&rollback=bogus"), service("web")).await,
        error(500, "unrecognized rollback option bogus")
    );
    assert_eq!(
        update(&at("&rollback=previous"), json!({})).await,
        error(
            400,
            &format!(
                "rpc error: code = FailedPrecondition desc = service {id} does not have a previous spec"
            )
        )
    );
    assert_eq!(
        update(&at("&registryAuthFrom=bogus"), service("web")).await,
        error(400, "invalid registryAuthFrom 'bogus'")
    );
    assert_eq!(
        update(&at("&registryAuthFrom=previous-spec"), service("web")).await,
        error(500, "service does not have a previous spec")
    );
    assert_eq!(
        client.version("web").await,
        version,
        "a refused update changed the service"
    );
}

/// Nodes keep the files of native tasks in memory. Docker Engine has no such limit.
#[tokio::test]
async fn more_secrets_than_a_native_task_may_have_are_refused() {
    let client = manager().await;
    let data = "QUFB".repeat(166_666);
    let secret = json!({"Name": "big", "Data": data});
    let (status, secret) = client.post("/secrets/create", &secret).await;
    assert_eq!(status, 201, "{secret}");
    let service = |name: &str, image: &str, count: usize| {
        let secrets: Vec<Value> = (0..count)
            .map(|n| {
                json!({
                    "SecretID": secret["ID"], "SecretName": "big",
                    "File": {"Name": format!("f{n}"), "UID": "0", "GID": "0", "Mode": 256},
                })
            })
            .collect();
        let container = json!({"Image": image, "Command": ["true"], "Secrets": secrets});
        json!({"Name": name, "TaskTemplate": {"ContainerSpec": container}})
    };
    let refused = client
        .post("/services/create", &service("a", "host", 135))
        .await;
    assert_eq!(refused.0, 400, "{refused:?}");
    let text = refused.1["message"].as_str().unwrap();
    assert!(
        text.contains("67108864") && text.contains("135 secrets and configs total 67499730"),
        "{text}"
    );
    client.create(&service("engine", "bb:1", 135)).await;
    client.create(&service("a", "host", 134)).await;
    let version = client.version("a").await;
    let path = format!("/services/a/update?version={version}");
    let refused = client.post(&path, &service("a", "host", 136)).await;
    assert_eq!(refused.0, 400, "{refused:?}");
    assert_eq!(client.post(&path, &service("a", "host", 133)).await.0, 200);
}

#[tokio::test]
async fn a_service_is_created_updated_rolled_back_and_removed() {
    let client = manager().await;
    // 1. Create, and check the response in both the old and the new API version.
    let (status, created) = client.post("/v1.41/services/create", &service("web")).await;
    let id = created["ID"].as_str().unwrap().to_owned();
    assert_eq!((status, created), (201, json!({"ID": id})));
    let created = client.post("/services/create", &service("db")).await.1;
    assert_eq!(created["Warnings"], Value::Null);
    assert!(created.as_object().unwrap().contains_key("Warnings"));
    // 2. Read by ID, name, and prefix.
    let (status, read) = client.get(&format!("/services/{id}")).await;
    assert_eq!((status, &read["Spec"]["Name"]), (200, &json!("web")));
    assert_eq!(read["Spec"]["Mode"], json!({"Replicated": {"Replicas": 1}}));
    assert_eq!(read["Endpoint"], json!({"Spec": {}}));
    assert_eq!(client.get("/services/web").await.1, read);
    assert_eq!(
        client.get(&format!("/services/{}", &id[..20])).await.1,
        read
    );
    let filled = client.get("/services/web?insertDefaults=true").await.1;
    assert_eq!(filled["Spec"]["UpdateConfig"]["Parallelism"], 1);
    // 3. Update and roll back.
    let mut spec = read["Spec"].clone();
    spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("bb:2");
    let version = read["Version"]["Index"].as_u64().unwrap();
    let path = format!("/services/web/update?registryAuthFrom=spec&version={version}");
    assert_eq!(
        client.post(&path, &spec).await,
        (200, json!({"Warnings": null}))
    );
    let updated = client.get("/services/web").await.1;
    assert_eq!(
        updated["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"],
        "bb:2"
    );
    assert_eq!(updated["PreviousSpec"], read["Spec"]);
    let path = format!(
        "/services/web/update?rollback=previous&version={}",
        updated["Version"]["Index"]
    );
    assert_eq!(
        client.post(&path, &spec).await,
        (200, json!({"Warnings": null}))
    );
    let back = client.get("/services/web").await.1;
    assert_eq!(back["Spec"], read["Spec"]);
    assert_eq!(back["UpdateStatus"]["State"], "rollback_started");
    assert_eq!(
        back["UpdateStatus"]["Message"],
        "manually requested rollback"
    );
    // 4. Remove.
    assert_eq!(client.delete("/services/web").await, (200, json!("")));
    assert_eq!(client.get("/services/web").await.0, 404);
}

#[tokio::test]
async fn services_are_listed_by_filters() {
    let client = manager().await;
    let mut global = service("agent");
    global["Mode"] = json!({"Global": {}});
    global["Labels"] = json!({"l": "2", "k": ""});
    for spec in [service("web"), service("webhook"), global] {
        client.create(&spec).await;
    }
    let id = client.get("/services/web").await.1["ID"]
        .as_str()
        .unwrap()
        .to_owned();
    let cases = [
        (String::new(), vec!["agent", "web", "webhook"]),
        (
            r#"{"name":{"web":true}}"#.to_owned(),
            vec!["web", "webhook"],
        ),
        (r#"{"name":["WEB"]}"#.to_owned(), vec![]),
        (format!(r#"{{"id":["{}"]}}"#, &id[..20]), vec!["web"]),
        (r#"{"label":["l=1"]}"#.to_owned(), vec!["web", "webhook"]),
        (r#"{"label":["l","k"]}"#.to_owned(), vec!["agent"]),
        (r#"{"mode":["global","bogus"]}"#.to_owned(), vec!["agent"]),
        (r#"{"runtime":["plugin"]}"#.to_owned(), vec![]),
        (
            r#"{"runtime":["container"],"name":["a"]}"#.to_owned(),
            vec!["agent"],
        ),
    ];
    for (filters, expected) in cases {
        let response = client.get(&format!("/services?filters={filters}")).await;
        assert_eq!(names(&response), expected, "{filters}");
    }
    let plain = client.get("/services").await.1;
    assert_eq!(plain[0].get("ServiceStatus"), None);
    let status = client
        .get("/services?status=true&filters={\"name\":[\"webh\"]}")
        .await
        .1;
    assert_eq!(
        status[0]["ServiceStatus"],
        json!({"RunningTasks": 0, "DesiredTasks": 1, "CompletedTasks": 0})
    );
}

#[tokio::test]
async fn a_service_without_a_name_gets_one() {
    let client = manager().await;
    let mut spec = service("x");
    spec.as_object_mut().unwrap().remove("Name");
    let id = client.create(&spec).await;
    let read = client.get(&format!("/services/{id}")).await.1;
    let name = read["Spec"]["Name"].as_str().unwrap();
    assert!(name.contains('_'), "{name}");
}

#[tokio::test]
async fn stored_credentials_stay_with_their_registry() {
    for (from, to, is_kept) in [
        ("r.example/a:1", "r.example/b/c:2", true),
        ("a", "docker.io/library/b", true),
        ("index.docker.io/a/b", "c/d", true),
        ("r.example/a", "other.example/a", false),
        ("r.example/a", "r.example:5000/a", false),
        ("r.example/a", "r.example.other.example/a", false),
        ("r.example/a", "r.example", false),
        ("a", "r.example/a", false),
    ] {
        for source in ["", "spec", "previous-spec"] {
            let cluster = FakeCluster::manager().await;
            let client = Client::of(&cluster);
            let spec =
                |image| json!({"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": image}}});
            let update = async |query: &str, headers: &[(&str, &str)], image| {
                let version = client.version("web").await;
                let path = format!("/services/web/update?version={version}&{query}");
                let response = client.send("POST", &path, headers, &spec(image)).await;
                assert_eq!(response.0, 200, "{}", response.1);
                let stored = cluster.look(|state| {
                    let spec = state.services().next()?.spec.as_ref()?;
                    Some(state.registry_auth(spec.task.as_ref()?)?.to_string())
                });
                (stored, response.1.to_string())
            };
            client.create(&spec(from)).await;
            update("", &[("X-Registry-Auth", "first")], from).await;
            if source == "previous-spec" {
                let (stored, _) = update("", &[("X-Registry-Auth", "second")], to).await;
                assert_eq!(stored.as_deref(), Some("second"));
            }
            let (stored, response) = update(&format!("registryAuthFrom={source}"), &[], to).await;
            assert_eq!(
                stored.as_deref(),
                is_kept.then_some("first"),
                "{to} {source}"
            );
            assert_eq!(
                response.contains("--with-registry-auth"),
                !is_kept,
                "{response}"
            );
            // A rollback restores an image together with its own credentials.
            let before = if source == "previous-spec" {
                "second"
            } else {
                "first"
            };
            let (stored, _) = update("rollback=previous", &[], to).await;
            assert_eq!(stored.as_deref(), Some(before));
            // So does going back to the previous image by name.
            if source != "previous-spec" {
                update("", &[], to).await;
                assert_eq!(update("", &[], from).await.0.as_deref(), Some("first"));
            }
        }
    }
}

#[tokio::test]
async fn registry_credentials_are_stored_and_never_shown() {
    let cluster = FakeCluster::manager().await;
    let client = Client::of(&cluster);
    let stored = || {
        cluster.look(|state| {
            let service = state.services().next().unwrap();
            let task = service.spec.as_ref().unwrap().task.as_ref().unwrap();
            let auth = state.registry_auth(task);
            auth.map(|auth| auth.to_string())
        })
    };
    let update = async |query: &str, headers: &[(&str, &str)]| {
        let version = client.version("web").await;
        let path = format!("/services/web/update?version={version}{query}");
        let response = client.send("POST", &path, headers, &service("web")).await;
        assert_eq!(response.0, 200, "{}", response.1);
    };
    let headers = [("X-Registry-Auth", "marker1")];
    let response = client
        .send("POST", "/services/create", &headers, &service("web"))
        .await;
    assert_eq!(response.0, 201);
    assert_eq!(stored().as_deref(), Some("marker1"));
    update("&registryAuthFrom=spec", &[]).await;
    assert_eq!(stored().as_deref(), Some("marker1"));
    update("", &[("X-Registry-Auth", "marker2")]).await;
    assert_eq!(stored().as_deref(), Some("marker2"));
    update("&registryAuthFrom=previous-spec", &[]).await;
    assert_eq!(stored().as_deref(), Some("marker1"));
    for path in [
        "/services",
        "/services/web",
        "/services/web?insertDefaults=1",
    ] {
        let response = client.get(path).await.1.to_string();
        assert!(!response.contains("marker"), "{response}");
    }
}

#[tokio::test]
async fn a_service_that_no_node_can_run_is_accepted_with_a_warning() {
    let cluster = FakeCluster::manager().await;
    let client = Client::of(&cluster);
    let create = async |name: &str, image: &str, constraints: Value| {
        let mut spec = service(name);
        spec["TaskTemplate"]["ContainerSpec"] = json!({"Image": image, "Args": ["true"]});
        spec["TaskTemplate"]["Placement"] = json!({"Constraints": constraints});
        let (status, response) = client.post("/v1.41/services/create", &spec).await;
        assert_eq!(status, 201, "{response}");
        response["Warnings"].as_array().cloned().unwrap_or_default()
    };
    let warnings = create("a", "host", json!([])).await;
    assert_eq!(warnings.len(), 1);
    assert!(
        warnings[0]
            .as_str()
            .unwrap()
            .starts_with("no node can currently run native tasks")
    );
    assert_eq!(create("b", "bb:1", json!([])).await, Vec::<Value>::new());
    assert_eq!(
        create("c", "bb:1", json!(["node.labels.zone==x"]))
            .await
            .len(),
        1
    );
    cluster.add_worker("ours", true);
    assert_eq!(
        create("d", "host:latest", json!([])).await,
        Vec::<Value>::new()
    );
    // The warning gives the same reasons as a pending task would, and none if no task is pending.
    let mut spec = service("big");
    let reserved = json!({"Reservations": {"NanoCPUs": 100_000_000_000_i64}});
    spec["TaskTemplate"]["Resources"] = reserved;
    let response = client.post("/services/create", &spec).await.1;
    let text = response["Warnings"][0].as_str().unwrap();
    assert!(text.contains("will stay pending: ") && text.contains("insufficient resources on"));
    let mut named = service("named");
    named["TaskTemplate"]["Resources"] = json!({"Reservations": {"GenericResources": [
        {"NamedResourceSpec": {"Kind": "gpu", "Value": "a"}}]}});
    let response = client.post("/services/create", &named).await;
    let text = response.1["Warnings"][0].as_str().unwrap();
    assert!(
        response.0 == 201 && text.contains("by name (\"a\")"),
        "{text}"
    );
    spec["Name"] = json!("none");
    spec["Mode"] = json!({"Replicated": {"Replicas": 0}});
    let response = client.post("/services/create", &spec).await;
    assert_eq!((response.0, &response.1["Warnings"]), (201, &Value::Null));
    let version = client.version("none").await;
    spec["Mode"] = json!({"Replicated": {"Replicas": 1}});
    let path = format!("/services/none/update?version={version}");
    let scaled = client.post(&path, &spec).await.1;
    assert!(
        scaled["Warnings"][0]
            .as_str()
            .unwrap()
            .contains("insufficient")
    );
    // A Waxseal node doesn't run images.
    assert_eq!(
        create("e", "bb:1", json!(["node.hostname==ours"]))
            .await
            .len(),
        1
    );
}

#[tokio::test]
async fn a_native_task_that_every_node_would_reject_is_refused() {
    let cluster = FakeCluster::manager().await;
    let client = Client::of(&cluster);
    let mut native = service("native");
    native["TaskTemplate"]["ContainerSpec"] = json!({"Image": "host", "Args": ["true"]});
    client.create(&native).await;
    cluster.refuse_native("it has no legs");
    let refused = error(
        400,
        "rpc error: code = InvalidArgument desc = ContainerSpec: it has no legs",
    );
    let version = client.version("native").await;
    let update = format!("/services/native/update?version={version}");
    assert_eq!(client.post(&update, &native).await, refused);
    native["Name"] = json!("other");
    assert_eq!(client.post("/services/create", &native).await, refused);
    assert_eq!(client.get("/services/other").await.0, 404);
    // Only engines check images.
    client.create(&service("image")).await;
}

#[tokio::test]
async fn placing_secrets_by_self_reported_facts_causes_a_warning() {
    let client = manager().await;
    let secret = json!({"Name": "s", "Data": "eA=="});
    let id = client.post("/secrets/create", &secret).await.1["ID"].clone();
    let create = async |name: &str, secrets: Value, constraints: Value| {
        let mut spec = service(name);
        spec["TaskTemplate"]["ContainerSpec"]["Secrets"] = secrets;
        spec["TaskTemplate"]["Placement"] = json!({"Constraints": constraints});
        let (status, response) = client.post("/services/create", &spec).await;
        assert_eq!(status, 201, "{response}");
        response["Warnings"].to_string()
    };
    let secrets = json!([{"SecretID": id, "SecretName": "s",
        "File": {"Name": "s", "UID": "0", "GID": "0", "Mode": 292}}]);
    let text = "values that nodes report themselves";
    for (name, constraint) in [
        ("a", "node.hostname == vm"),
        ("b", "engine.labels.x!=1"),
        ("c", "node.platform.os==linux"),
    ] {
        let warnings = create(name, secrets.clone(), json!([constraint])).await;
        assert!(warnings.contains(text), "{constraint}: {warnings}");
    }
    for (name, secrets, constraints) in [
        ("d", json!([]), json!(["node.hostname==vm"])),
        ("e", secrets.clone(), json!([])),
        (
            "f",
            secrets.clone(),
            json!(["node.hostname==vm", "node.role==manager"]),
        ),
        ("g", secrets.clone(), json!(["node.labels.zone==x"])),
    ] {
        let warnings = create(name, secrets, constraints).await;
        assert!(!warnings.contains(text), "{name}: {warnings}");
    }
}

#[tokio::test]
async fn image_names_may_have_slashes() {
    let client = Client::of(&FakeCluster::inactive());
    let digest = |response: Reply| response.1["Descriptor"]["digest"].clone();
    let host = digest(client.get("/v1.44/distribution/host/json").await);
    assert!(host.as_str().unwrap().starts_with("sha256:"));
    assert_eq!(
        digest(
            client
                .get("/distribution/docker.io/library/host:latest/json")
                .await
        ),
        host
    );
    assert_eq!(
        client.get("/distribution/registry:5000/a/b:1/json").await.0,
        404
    );
    assert_eq!(
        client.get("/distribution/host").await,
        error(404, "page not found")
    );
    assert_eq!(
        client.get("/distribution/json").await,
        error(404, "page not found")
    );
}
