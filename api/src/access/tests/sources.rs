//! Tests a deployer's access to secret sources.

use super::*;

#[tokio::test]
async fn a_deployer_reads_only_granted_paths_and_never_sees_standard_error() {
    let world = World::new().await;
    let (admin, deployer) = (world.user(Role::Admin), world.user(Role::Deployer));
    let grant = json!({"stack": "shop", "prefix": "shop/"});
    let source = json!({"name": "corp", "exec": true, "grants_add": [grant]});
    assert_eq!(admin.post("/waxseal/v1/sources", &source).await.status, 200);
    let secret = |name: &str, path: &str| json!({"Name": name, "Driver": {"Name": "corp", "Options": {"ref": path}}});
    // The fake store fails for `broken`, so a 403 also shows that it wasn't contacted.
    for (name, path, status) in [
        ("shop_a", "bank/broken", 403),
        ("bank_a", "shop/broken", 403),
        ("shop_x", "shop/broken", 409),
        ("shop_a", "shop/broken", 400),
        ("shop_a", "shop/db", 201),
    ] {
        let response = deployer.post("/secrets/create", &secret(name, path)).await;
        assert_eq!(response.status, status, "{name} {path}: {}", response.text);
        assert!(
            !response.text.contains("standard error"),
            "{}",
            response.text
        );
    }
    let response = admin
        .post("/secrets/create", &secret("bank_a", "broken"))
        .await;
    assert!(
        response.text.contains("its standard error"),
        "{}",
        response.text
    );
    let generated = json!({"Name": "bank_b", "Driver": {"Name": "generate"}});
    assert_eq!(admin.post("/secrets/create", &generated).await.status, 201);
    assert_eq!(
        admin.send("DELETE", "/secrets/bank_b", "").await.status,
        204
    );
    assert_eq!(
        admin
            .post("/secrets/create", &secret("bank_a", "bank/db"))
            .await
            .status,
        201
    );
    let origins = deployer.get("/waxseal/v1/secrets/origins").await.text;
    assert!(
        origins.contains("shop/db") && !origins.contains("bank"),
        "{origins}"
    );
    let import = json!({"dry_run": true, "secrets": [{"name": "bank_x", "data": ENCODED_MARKER}]});
    for (route, body, status) in [
        ("purge", json!({"name": "bank_b"}), 404),
        ("refresh", json!({"names": ["bank_a"]}), 404),
        ("import", import, 403),
        (
            "import",
            json!({"secrets": [{"name": "shop_A", "data": "eA=="}]}),
            400,
        ),
    ] {
        let response = deployer
            .post(&format!("/waxseal/v1/secrets/{route}"), &body)
            .await;
        assert_eq!(response.status, status, "{route}: {}", response.text);
    }
}

#[tokio::test]
async fn only_a_deploy_of_its_own_stack_changes_where_a_secret_comes_from() {
    let world = World::new().await;
    let admin = world.user(Role::Admin);
    let source = json!({"name": "corp", "exec": true});
    assert_eq!(admin.post("/waxseal/v1/sources", &source).await.status, 200);
    let spec = |stack: Option<&str>, driver: Value, data: &str| {
        let labels = stack.map(|stack| json!({"com.docker.stack.namespace": stack}));
        json!({"Name": "blog_a", "Labels": labels, "Driver": driver, "Data": data})
    };
    let stored = |path: &str| json!({"Name": "corp", "Options": {"ref": path}});
    let (blog, none) = (Some("blog"), || Value::Null);
    let created = admin
        .post("/secrets/create", &spec(blog, none(), "eA=="))
        .await;
    let id = created.json()["ID"].as_str().unwrap().to_owned();
    for (spec, status, value, driver) in [
        (spec(Some("wiki"), stored("one"), ""), 400, "x", none()),
        (spec(blog, stored("broken"), ""), 400, "x", none()),
        (spec(blog, stored("one"), ""), 200, "one", json!("corp")),
        (
            spec(Some("wiki"), stored("one"), ""),
            200,
            "one",
            json!("corp"),
        ),
        (
            spec(Some("wiki"), stored("two"), ""),
            400,
            "one",
            json!("corp"),
        ),
        (spec(None, stored("two"), ""), 400, "one", json!("corp")),
        (spec(blog, none(), ""), 200, "one", json!("corp")),
        (spec(blog, stored("two"), ""), 200, "two", json!("corp")),
        (
            spec(blog, json!({"Name": "generate"}), ""),
            200,
            "two",
            json!("generate"),
        ),
        (spec(blog, none(), "eA=="), 200, "x", none()),
    ] {
        let version = admin.get("/secrets/blog_a").await.json()["Version"]["Index"].take();
        let response = admin
            .post(&format!("/secrets/{id}/update?version={version}"), &spec)
            .await;
        assert_eq!(response.status, status, "{spec}: {}", response.text);
        let data = world
            .cluster
            .look(|state| state.secret_payload(&id))
            .unwrap();
        assert_eq!(*data, value.as_bytes(), "{spec}");
        let shown = admin.get("/secrets/blog_a").await.json();
        assert_eq!(shown["Spec"]["Driver"]["Name"], driver, "{spec}");
    }
}

#[tokio::test]
async fn a_deployer_sees_only_the_dates_of_its_own_certificates() {
    use base64::{Engine, engine::general_purpose::STANDARD};
    let world = World::new().await;
    let (admin, deployer) = (world.user(Role::Admin), world.user(Role::Deployer));
    let key = waxseal_ca::x509::server::ServerKey::generate(&["hidden.test".to_owned()]).unwrap();
    let data = STANDARD.encode(key.placeholder(time::OffsetDateTime::UNIX_EPOCH).unwrap());
    for kind in ["secrets", "configs"] {
        let mut expected = Vec::new();
        for name in ["shop_pem", "bank_pem"] {
            let created = admin
                .post(
                    &format!("/{kind}/create"),
                    &json!({"Name": name, "Data": data}),
                )
                .await;
            let id = created.json()["ID"].take();
            expected.push(json!({"id": id, "expires_at": "1971-01-01T00:00:00Z", "unused": true}));
        }
        let path = format!("/waxseal/v1/{kind}/certificates");
        assert_eq!(deployer.get(&path).await.json(), json!(expected[..1]));
        assert_eq!(admin.get(&path).await.json().as_array().unwrap().len(), 2);
    }
}

#[tokio::test]
async fn usage_ignores_unchanged_deploys_and_hides_other_stacks() {
    let world = World::new().await;
    let (admin, deployer) = (world.user(Role::Admin), world.user(Role::Deployer));
    for (kind, noun) in [("secrets", "Secret"), ("configs", "Config")] {
        let id = admin.get(&format!("/{kind}/shop_x")).await.json()["ID"].take();
        let names = ["bank", "shop"].map(|stack| format!("{stack}_{kind}"));
        let policy = format!("/waxseal/v1/{kind}/shop_x/policy");
        let grant = json!({"stacks": ["shop"], "services": [names[0]]});
        assert_eq!(admin.post(&policy, &grant).await.status, 200);
        for name in &names {
            let file = json!({"Name": "x", "UID": "0", "GID": "0", "Mode": 0o444});
            let reference =
                json!({format!("{noun}ID"): id, format!("{noun}Name"): "shop_x", "File": file});
            let spec = json!({
                "Name": name, "Mode": {"Replicated": {"Replicas": 0}},
                "TaskTemplate": {
                    "Networks": [{"Target": "none"}],
                    "ContainerSpec": {"Image": "bb:1", format!("{noun}s"): [reference]},
                },
            });
            let created = admin.post("/services/create", &spec).await;
            assert_eq!(created.status, 201, "{}", created.text);
        }
        let path = format!("/waxseal/v1/{kind}/usage");
        let before = deployer.get(&path).await.json();
        assert_eq!(before.as_array().unwrap().len(), 1, "{before}");
        assert_eq!(before[0]["services"], json!(names[1..]));
        assert!(
            admin
                .get(&path)
                .await
                .text
                .contains(&json!(names).to_string())
        );
        let object = admin.get(&format!("/{kind}/shop_x")).await.json();
        assert_eq!(before[0]["changed_at"], object["CreatedAt"]);
        let labels = json!({"com.docker.stack.namespace": "shop"});
        let spec = json!({"Name": "shop_x", "Labels": labels, "Data": super::ENCODED_MARKER});
        let update = format!(
            "/{kind}/shop_x/update?version={}",
            object["Version"]["Index"]
        );
        assert_eq!(admin.post(&update, &spec).await.status, 200);
        assert_eq!(deployer.get(&path).await.json(), before);
    }
}

#[tokio::test]
async fn a_suggested_name_never_comes_from_another_stack() {
    let world = World::new().await;
    let (admin, deployer) = (world.user(Role::Admin), world.user(Role::Deployer));
    for name in ["shop_token", "bank_token"] {
        let secret = json!({"Name": name, "Data": "eA=="});
        assert_eq!(admin.post("/secrets/create", &secret).await.status, 201);
    }
    for (client, hint) in [
        (admin, r#"did you mean "bank_token" or "shop_token"?"#),
        (deployer, r#"did you mean "shop_token"?"#),
    ] {
        let response = client.get("/secrets/token").await;
        assert_eq!(response.headers["waxseal-hint"], hint);
    }
}
