//! Tests nodes in every state, and request parsing.

use axum::body::Body;
use http_body_util::BodyExt;
use serde_json::json;

use super::super::{FakeCluster, replay::Client};
use crate::cluster::{ClusterError, LocalNodeState, ManagerGroup};
use crate::http::server::Server;

#[tokio::test]
async fn a_problem_document_has_the_hint_as_a_field() {
    let client = Client::of(&FakeCluster::manager().await);
    let user = json!({"name": "alice", "role": "a; b"});
    let problem = client.post("/waxseal/v1/users", &user).await.json();
    let hint = problem["hint"].as_str().unwrap();
    let end = format!("\"a; b\" is not a role; {hint}");
    assert!(problem["detail"].as_str().unwrap().ends_with(&end));
    let missing = client.get("/waxseal/v1/users/a;%20b").await.json();
    assert_eq!(missing["hint"], "");
}

#[tokio::test]
async fn negotiation_works_in_every_state() {
    let cluster = FakeCluster::inactive();
    let client = Client::of(&cluster);
    let states = [
        (LocalNodeState::Inactive, false, "inactive"),
        (LocalNodeState::Pending, false, "pending"),
        (LocalNodeState::Locked, false, "locked"),
        (LocalNodeState::Error, false, "error"),
        (LocalNodeState::Active, false, "active/worker"),
        (LocalNodeState::Active, true, "active/manager"),
    ];
    for (state, control_available, word) in states {
        cluster.set_local(|local| {
            local.state = state;
            local.control_available = control_available;
        });
        for method in ["GET", "HEAD"] {
            let response = client.send(method, "/_ping", Body::empty()).await;
            assert_eq!(response.status, 200);
            assert_eq!(response.text, if method == "GET" { "OK" } else { "" });
            let header = |name: &str| response.headers[name].to_str().unwrap().to_owned();
            assert_eq!(header("swarm"), word);
            assert_eq!(header("api-version"), "1.55");
            assert_eq!(header("ostype"), "linux");
            assert_eq!(header("docker-experimental"), "false");
            assert_eq!(
                header("cache-control"),
                "no-cache, no-store, must-revalidate"
            );
            assert_eq!(header("pragma"), "no-cache");
            assert_eq!(header("content-type"), "text/plain; charset=utf-8");
            assert!(header("server").ends_with(" (linux)"));
        }
        assert_eq!(client.get("/version").await.status, 200);
        assert_eq!(client.get("/v1.24/info").await.status, 200);
        assert_eq!(client.get("/events?until=1").await.status, 200);
        assert_eq!(client.get("/waxseal/v1/status").await.status, 200);
    }
}

#[tokio::test]
async fn unknown_pages_have_no_api_headers() {
    let client = Client::of(&FakeCluster::manager().await);
    let pages = [
        ("GET", "/nosuch"),
        ("GET", "/secrets/"),
        ("GET", "/v1.41x/secrets"),
        ("GET", "/v1.41/secrets/a%2Fb"),
        ("PUT", "/v1.41/secrets"),
        ("DELETE", "/swarm"),
        ("HEAD", "/v1.41/secrets"),
        ("POST", "/_ping"),
    ];
    for (method, path) in pages {
        let response = client.send(method, path, Body::empty()).await;
        assert_eq!(response.status, 404, "{method} {path}");
        assert_eq!(response.message(), "page not found");
        assert_eq!(response.headers["content-type"], "application/json");
        assert!(!response.headers.contains_key("api-version"));
    }
    let options = client
        .send("OPTIONS", "/v1.41/secrets", Body::empty())
        .await;
    assert_eq!((options.status.as_u16(), options.text.as_str()), (200, ""));
}

#[tokio::test]
async fn requests_for_container_engines_are_refused_with_a_reason() {
    let client = Client::of(&FakeCluster::inactive());
    for (method, path) in [
        ("POST", "/containers/create"),
        ("POST", "/v1.44/images/create?fromImage=a"),
        ("POST", "/volumes/create"),
        ("GET", "/containers/a/logs"),
        ("HEAD", "/containers/a/archive?path=/b"),
        ("PUT", "/containers/a/archive?path=/b"),
        ("GET", "/images/get"),
        ("POST", "/session"),
        ("POST", "/networks/host/connect"),
        ("DELETE", "/volumes/a"),
    ] {
        let response = client.send(method, path, Body::empty()).await;
        assert_eq!(response.status, 501, "{method} {path}");
        // The transport omits the body of a HEAD response.
        let message = response.message();
        assert!(
            method == "HEAD"
                || message.starts_with("containers are run by Docker Engine workers; "),
            "{method} {path}: {message}"
        );
    }
    // Clients first look for a container with the name, and then fall back to services.
    for (path, text) in [
        ("/containers/a/json", "No such container: a; "),
        ("/v1.24/images/a/b:1/json", "No such image: a/b:1; "),
        ("/volumes/a", "get a: no such volume; "),
        ("/plugins/a/json", "plugin \"a\" not found; "),
    ] {
        let response = client.get(path).await;
        assert_eq!(response.status, 404, "{path}");
        assert!(
            response.message().starts_with(text),
            "{}",
            response.message()
        );
    }
}

#[tokio::test]
async fn lists_of_containers_images_and_volumes_are_empty() {
    let client = Client::of(&FakeCluster::inactive());
    for path in ["/containers/json", "/images/json", "/plugins"] {
        let response = client.get(path).await;
        assert_eq!((response.status.as_u16(), &*response.text), (200, "[]\n"));
        let unknown = format!("{path}?filters=%7B%22x%22:[]%7D");
        assert_eq!(client.get(&unknown).await.status, 400);
    }
    let volumes = client.get("/volumes").await;
    assert_eq!(volumes.text, "{\"Volumes\":[],\"Warnings\":null}\n");
    let usage = async |path: &str| {
        let response = client.get(path).await.json();
        let fields = response.as_object().unwrap();
        fields.keys().cloned().collect::<Vec<_>>().join(" ")
    };
    let lists = "BuildCache Containers Images LayersSize Volumes";
    let sums = "BuildCacheUsage ContainerUsage ImageUsage VolumeUsage";
    assert_eq!(usage("/v1.41/system/df?type=x").await, lists);
    assert_eq!(usage("/v1.52/system/df?verbose=1").await, sums);
    assert_eq!(
        usage("/system/df?type=image&type=volume").await,
        "ImageUsage Images VolumeUsage Volumes"
    );
    assert_eq!(client.get("/system/df?type=x").await.status, 400);
}

#[tokio::test]
async fn fields_of_info_and_networks_depend_on_the_version() {
    let client = Client::of(&FakeCluster::manager().await);
    let has = async |path: &str, field: &str| client.get(path).await.json().get(field).is_some();
    // A client that doesn't specify a version may be old enough to expect these fields.
    assert!(has("/info", "BridgeNfIptables").await && has("/info", "KernelMemoryTCP").await);
    for (minor, bridge, kernel, ipv4) in [
        (47, true, true, false),
        (49, true, true, true),
        (51, false, true, true),
        (55, false, false, true),
    ] {
        let info = format!("/v1.{minor}/info");
        assert_eq!(has(&info, "BridgeNfIptables").await, bridge, "{info}");
        assert_eq!(has(&info, "KernelMemoryTCP").await, kernel, "{info}");
        let host = format!("/v1.{minor}/networks/host");
        assert_eq!(has(&host, "EnableIPv4").await, ipv4, "{host}");
    }
}

#[tokio::test]
async fn manager_calls_report_the_state_of_the_node() {
    let cluster = FakeCluster::manager().await;
    let client = Client::of(&cluster);
    type Case = (fn() -> ClusterError, u16, &'static str);
    let cases: [Case; 6] = [
        (
            || ClusterError::NotInSwarm,
            503,
            "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect this node to swarm and try again.",
        ),
        (
            || ClusterError::NotManager,
            503,
            "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. Please run this command on a manager node or promote the current node to a manager.",
        ),
        (
            || ClusterError::Preparing,
            503,
            "This node is not a swarm manager. Manager is being prepared or has trouble connecting to the cluster.",
        ),
        (
            || ClusterError::Locked,
            503,
            "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"docker swarm unlock\" to unlock it.",
        ),
        (
            || ClusterError::NoLeader,
            500,
            "rpc error: code = Unknown desc = The swarm does not have a leader. It's possible that too few managers are online. Make sure more than half of the managers are online.",
        ),
        (
            || ClusterError::Storage("no space left on disk; free some and try again".to_owned()),
            500,
            "no space left on disk; free some and try again",
        ),
    ];
    let body = json!({"Name": "a", "Data": "eA=="});
    for (why, status, text) in cases {
        cluster.refuse(why);
        for response in [
            client.get("/swarm").await,
            client.get("/swarm/unlockkey").await,
            client.get("/nodes").await,
            client.get("/secrets").await,
            client.get("/configs/x").await,
            client.post("/secrets/create", &body).await,
            client.post("/secrets/create", &json!({})).await,
            client.post("/swarm/update?version=1", &json!({})).await,
            client.post("/nodes/x/update?version=1", &json!({})).await,
            client.send("DELETE", "/secrets/a", Body::empty()).await,
        ] {
            assert_eq!(
                (response.status.as_u16(), response.message().as_str()),
                (status, text)
            );
        }
        // Errors in the request itself come first.
        assert_eq!(client.post("/swarm/update", &json!({})).await.status, 400);
        assert_eq!(
            client.get("/secrets?filters=%7B%22x%22:[]%7D").await.status,
            400
        );
        assert_eq!(client.get("/info").await.status, 200);
    }
}

#[tokio::test]
async fn the_version_decides_how_bodies_are_read() {
    let client = Client::of(&FakeCluster::manager().await);
    let cases = [
        ("", "got EOF while reading request body", ""),
        (
            "{\"Name\":",
            "unexpected EOF",
            "invalid JSON: unexpected EOF",
        ),
        ("{} x", "", "unexpected content after JSON"),
        (
            "[]",
            "json: cannot unmarshal array into Go value of type swarm.SecretSpec",
            "invalid JSON: json: cannot unmarshal array into Go value of type swarm.SecretSpec",
        ),
        (
            "{\"Labels\":{\"a\":1}}",
            "json: cannot unmarshal number into Go struct field SecretSpec.Labels of type string",
            "invalid JSON: json: cannot unmarshal number into Go struct field SecretSpec.Labels of type string",
        ),
        (
            "x",
            "invalid character 'x' looking for beginning of value",
            "invalid JSON: invalid character 'x' looking for beginning of value",
        ),
    ];
    let otherwise = "rpc error: code = InvalidArgument desc = name must be provided";
    for (body, old, new) in cases {
        for (path, text) in [("/v1.41", old), ("/v1.42", new)] {
            let response = client
                .send("POST", &format!("{path}/secrets/create"), body)
                .await;
            assert_eq!(response.status, 400);
            let text = if text.is_empty() { otherwise } else { text };
            assert_eq!(response.message(), text, "{path} {body}");
        }
    }
}

#[tokio::test]
async fn bodies_need_a_json_content_type_from_1_42_on() {
    let service = Server::new(FakeCluster::manager().await.into()).service(None);
    let create = |version: &str, content_type: Option<&str>| {
        let mut request = http::Request::post(format!("/{version}/secrets/create"));
        if let Some(content_type) = content_type {
            request = request.header("content-type", content_type);
        }
        let body = json!({"Name": format!("n{version}").replace('.', "-"), "Data": "eA=="});
        service.respond(request.body(Body::from(body.to_string())).unwrap())
    };
    assert_eq!(create("v1.41", Some("text/plain")).await.status(), 201);
    let refused = create("v1.42", Some("text/plain")).await;
    assert_eq!(refused.status(), 400);
    let text = refused.into_body().collect().await.unwrap().to_bytes();
    assert!(text.starts_with(
        b"{\"message\":\"unsupported Content-Type header (text/plain): must be 'application/json'\"}"
    ));
    assert_eq!(create("v1.42", None).await.status(), 400);
    let with_charset = Some("application/json; charset=utf-8");
    assert_eq!(create("v1.43", with_charset).await.status(), 201);
}

#[tokio::test]
async fn bodies_have_a_size_limit() {
    let client = Client::of(&FakeCluster::manager().await);
    // The largest body that the CLI sends: a config that is twice the size limit.
    let sent = json!({"Name": "a", "Data": "A".repeat(2_730_668)});
    let reply = client.post("/configs/create", &sent).await;
    assert_eq!(reply.status, 400);
    assert!(
        reply.message().ends_with("less than 1024000 bytes"),
        "{}",
        reply.message()
    );

    let sent = json!({"Name": "a", "Data": "A".repeat(5 << 20)});
    let reply = client.post("/configs/create", &sent).await;
    assert_eq!(reply.status, 413);
    assert_eq!(reply.message(), "request body is larger than 4194304 bytes");

    // A chunked body without a content length.
    let piece = || Ok::<_, std::io::Error>(bytes::Bytes::from(vec![b' '; 1 << 20]));
    let pieces = futures::stream::iter((0..5).map(move |_| piece()));
    let response = client
        .open("POST", "/configs/create", Body::from_stream(pieces))
        .await;
    assert_eq!(response.status(), 413);
}

#[tokio::test]
async fn info_contains_warnings() {
    let cluster = FakeCluster::manager().await;
    cluster.set_local(|local| {
        local.problems =
            vec![waxseal_cluster::problem::Cause::Tls12Allowed.problem("TLS 1.2 is accepted")]
    });
    let info = Client::of(&cluster).get("/info").await.json();
    let warnings: Vec<_> = info["Warnings"]
        .as_array()
        .unwrap()
        .iter()
        .map(|w| w.as_str().unwrap())
        .collect();
    assert!(warnings[0].contains("socket has root access to this host"));
    assert!(warnings[1].starts_with("WARNING: TLS 1.2 is accepted; remove --tls12"));
    assert!(info["Swarm"]["Cluster"].get("JoinTokens").is_none());
}

#[tokio::test]
async fn status_says_what_to_do_next() {
    let cluster = FakeCluster::inactive();
    let client = Client::of(&cluster);
    let status = client.get("/waxseal/v1/status").await.json();
    assert_eq!(status["state"], "inactive");
    assert!(status["next"].to_string().contains("backup restore"));
    assert!(
        status["next"][0]
            .as_str()
            .unwrap()
            .starts_with("run waxseal swarm init")
    );
    cluster.set_local(|local| local.state = LocalNodeState::Locked);
    let status = client.get("/waxseal/v1/status").await.json();
    assert_eq!(
        (&status["state"], &status["role"]),
        (&json!("locked"), &json!("manager"))
    );
    assert!(
        status["next"][0]
            .as_str()
            .unwrap()
            .starts_with("run waxseal unlock")
    );
}

#[tokio::test]
async fn unknown_waxseal_pages_are_problem_documents() {
    let client = Client::of(&FakeCluster::inactive());
    let response = client.get("/waxseal/v1/nosuch").await;
    assert_eq!(response.status, 404);
    assert_eq!(response.headers["content-type"], "application/problem+json");
    assert_eq!(response.json()["detail"], "page not found");
}

#[tokio::test]
async fn health_checks_report_whether_the_node_works() {
    let cluster = FakeCluster::manager().await;
    let client = Client::of(&cluster);
    let probe = async |status: u16, state: &str| {
        let response = client.get("/waxseal/v1/healthz").await;
        assert_eq!(response.status, status, "{state}: {}", response.text);
        let body = response.json();
        assert_eq!(body["state"], state);
        assert_eq!(body["detail"] == "", status == 200, "{body}");
        body
    };
    cluster.set_settled(false);
    probe(503, "starting").await;
    cluster.set_settled(true);
    cluster.set_group(ManagerGroup::default());
    probe(503, "no-leader").await;
    cluster.set_group(ManagerGroup {
        leader: Some("n".to_owned()),
        ..ManagerGroup::default()
    });
    cluster.set_local(|local| {
        local.problems =
            vec![waxseal_cluster::problem::Cause::LowDiskSpace.problem("the disk is full")]
    });
    let well = probe(200, "healthy").await;
    assert!(
        well["warnings"][0]
            .as_str()
            .unwrap()
            .starts_with("the disk is full; free up space")
    );
    cluster.set_local(|local| (local.control_available, local.entering) = (false, true));
    probe(503, "starting").await;
    cluster.set_local(|local| local.entering = false);
    probe(200, "healthy").await;
    cluster.set_session(false);
    probe(503, "no-session").await;
    for (state, status, word) in [
        (LocalNodeState::Inactive, 503, "inactive"),
        (LocalNodeState::Pending, 503, "starting"),
        (LocalNodeState::Locked, 503, "locked"),
        (LocalNodeState::Error, 500, "error"),
    ] {
        cluster.set_local(|local| {
            local.state = state;
            local.error = "the cause".to_owned();
        });
        probe(status, word).await;
    }
}
