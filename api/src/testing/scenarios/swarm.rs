//! Tests the `/swarm` routes.

use serde_json::json;
use waxseal_autolock::UnlockKey;
use waxseal_ca::RootAuthority;
use waxseal_cluster::objects::{Actor, NoteSigner, SignerTrouble, command::Op};

use super::super::{FakeCluster, fake::plain_init, replay::Client};
use crate::cluster::{InitRequest, LocalNodeState, NodeControl, Store};

#[tokio::test]
async fn init_is_checked_before_anything_is_made() {
    let cluster = FakeCluster::inactive();
    let client = Client::of(&cluster);
    let listen = "0.0.0.0:2377";
    let cases = [
        (
            json!({}),
            400,
            "invalid ListenAddr \"\": invalid empty address",
        ),
        (
            json!({"ListenAddr": listen, "Spec": {"Name": "x"}}),
            400,
            "swarm spec must be named \"default\"",
        ),
        (
            json!({"ListenAddr": listen, "Availability": "bogus"}),
            500,
            "invalid Availability: \"bogus\"",
        ),
        (
            json!({"ListenAddr": listen, "DataPathPort": 80}),
            500,
            "Datapath port number is not in valid range (1024-49151) : 80",
        ),
        (
            json!({"ListenAddr": listen, "DefaultAddrPool": ["foo"], "SubnetSize": 24}),
            500,
            "invalid base pool foo: invalid CIDR address: foo",
        ),
        (
            json!({"ListenAddr": listen, "Spec": {"CAConfig": {"NodeCertExpiry": 600_000_000_000_i64}}}),
            500,
            "error updating cluster settings: rpc error: code = InvalidArgument desc = minimum certificate expiry time is: 1h0m0s",
        ),
    ];
    for (body, status, text) in cases {
        let response = client.post("/swarm/init", &body).await;
        assert_eq!(
            (response.status.as_u16(), response.message().as_str()),
            (status, text)
        );
        assert_eq!(cluster.local().state, LocalNodeState::Inactive);
    }
    let other = RootAuthority::generate(cluster.now()).unwrap();
    for (ca, status, text) in [
        (
            json!({"ExternalCAs": [{"Protocol": "cfssl", "URL": "http://jo:hunter2@a"}]}),
            400,
            "invalid HTTP scheme: the external CA URL \"http://***@a\"",
        ),
        (
            json!({"ExternalCAs": [{"Protocol": "acme", "URL": "https://a", "CACert": "x"}]}),
            400,
            "invalid protocol: \"acme\"",
        ),
        (
            json!({"SigningCAKey": "x"}),
            400,
            "if a signing CA key is provided, the signing CA cert must also be provided",
        ),
        (
            json!({"SigningCACert": "x", "SigningCAKey": "x"}),
            400,
            "the CA's certificate cannot be used: it is not in PEM format",
        ),
        // An invalid root leaves no cluster behind.
        (
            json!({"SigningCACert": "x"}),
            500,
            "error updating cluster settings: rpc error: code = InvalidArgument desc = could not \
             parse the desired CA certificate",
        ),
        (
            json!({"SigningCACert": other.cert_pem()}),
            500,
            "there must be at least one valid, reachable external CA corresponding to the desired",
        ),
    ] {
        let body = json!({"ListenAddr": listen, "Spec": {"CAConfig": ca}});
        let response = client.post("/swarm/init", &body).await;
        assert_eq!(response.status, status);
        assert!(response.message().contains(text), "{}", response.message());
        assert_eq!(cluster.local().state, LocalNodeState::Inactive);
    }
}

#[tokio::test]
async fn init_merges_settings_into_the_defaults() {
    let cluster = FakeCluster::inactive();
    let client = Client::of(&cluster);
    let body = json!({
        "ListenAddr": "0.0.0.0:2377",
        "AutoLockManagers": true,
        "Spec": {"Labels": {"a": "b"}, "Dispatcher": {"HeartbeatPeriod": 7_000_000_000_i64}, "Raft": {"KeepOldSnapshots": 2}},
    });
    let node = client.post("/swarm/init", &body).await;
    assert_eq!(node.json(), json!(cluster.local().node_id));
    let spec = client.get("/swarm").await.json()["Spec"].clone();
    assert_eq!(
        spec,
        json!({
            "Name": "default", "Labels": {"a": "b"},
            "Orchestration": {"TaskHistoryRetentionLimit": 5},
            "Raft": {"SnapshotInterval": 10000, "KeepOldSnapshots": 2, "LogEntriesForSlowFollowers": 500, "ElectionTick": 10, "HeartbeatTick": 1},
            "Dispatcher": {"HeartbeatPeriod": 7_000_000_000_i64},
            "CAConfig": {"NodeCertExpiry": 7_776_000_000_000_000_i64},
            "TaskDefaults": {}, "EncryptionConfig": {"AutoLockManagers": true},
        })
    );
    let key = client.get("/swarm/unlockkey").await.json()["UnlockKey"].clone();
    assert_eq!(key.as_str().unwrap().len(), "SWMKEY-1-".len() + 43);
}

#[tokio::test]
async fn init_accepts_ca_settings_without_a_rotation() {
    let cluster = FakeCluster::inactive();
    let client = Client::of(&cluster);
    let ca = json!({
        "ExternalCAs": [{"Protocol": "cfssl", "URL": "https://jo:hunter2@ca.example/sign"}],
        "ForceRotate": 3,
    });
    let body = json!({"ListenAddr": "0.0.0.0:2377", "Spec": {"CAConfig": ca}});
    assert_eq!(client.post("/swarm/init", &body).await.status, 200);
    let swarm = client.get("/swarm").await.json();
    let url = |of: &serde_json::Value| of["Spec"]["CAConfig"]["ExternalCAs"][0]["URL"].clone();
    assert_eq!(url(&swarm), "https://***@ca.example/sign");
    assert_eq!(swarm["RootRotationInProgress"], false);
    let path = format!("/swarm/update?version={}", swarm["Version"]["Index"]);
    assert_eq!(client.post(&path, &swarm["Spec"]).await.status, 200);
    let swarm = client.get("/swarm").await.json();
    assert_eq!(swarm["RootRotationInProgress"], false);
    let info = client.get("/info").await;
    assert!(!info.text.contains("hunter2"));
    assert_eq!(
        url(&info.json()["Swarm"]["Cluster"]),
        "https://***@ca.example/sign"
    );
}

#[tokio::test]
async fn invalid_join_requests_are_refused() {
    let client = Client::of(&FakeCluster::inactive());
    let listen = "0.0.0.0:2377";
    let cases = [
        (
            json!({}),
            400,
            "invalid ListenAddr \"\": invalid empty address",
        ),
        (
            json!({"ListenAddr": listen}),
            400,
            "at least 1 RemoteAddr is required to join",
        ),
        (
            json!({"ListenAddr": listen, "RemoteAddrs": [""]}),
            400,
            "invalid remoteAddr \"\": invalid empty address",
        ),
        (
            json!({"ListenAddr": listen, "RemoteAddrs": ["h"], "Availability": "x"}),
            500,
            "invalid Availability: \"x\"",
        ),
        (
            json!({"ListenAddr": listen, "RemoteAddrs": ["h", "[::1]"]}),
            503,
            "h:2377 [::1]:2377 cannot be reached",
        ),
    ];
    for (body, status, text) in cases {
        let response = client.post("/swarm/join", &body).await;
        assert_eq!(
            (response.status.as_u16(), response.message().as_str()),
            (status, text)
        );
    }
}

#[tokio::test]
async fn tokens_and_unlock_key_rotate() {
    let cluster = FakeCluster::manager().await;
    let client = Client::of(&cluster);
    let update = async |query: &str, auto_lock: bool| {
        let swarm = client.get("/swarm").await.json();
        let mut spec = swarm["Spec"].clone();
        spec["EncryptionConfig"]["AutoLockManagers"] = json!(auto_lock);
        let path = format!("/swarm/update?version={}{query}", swarm["Version"]["Index"]);
        assert_eq!(client.post(&path, &spec).await.status, 200);
        let after = client.get("/swarm").await.json();
        let key = client.get("/swarm/unlockkey").await.json()["UnlockKey"].clone();
        (
            after["JoinTokens"].clone(),
            key.as_str().unwrap().to_owned(),
        )
    };
    let (before, none) = update("", false).await;
    assert_eq!(none, "");
    let (worker, _) = update("&rotateWorkerToken=true", false).await;
    assert_ne!(worker["Worker"], before["Worker"]);
    assert_eq!(worker["Manager"], before["Manager"]);
    let (both, _) = update("&rotateManagerToken=1", false).await;
    assert_eq!(both["Worker"], worker["Worker"]);
    assert_ne!(both["Manager"], worker["Manager"]);
    let parts = |token: &serde_json::Value| {
        let parts: Vec<_> = token
            .as_str()
            .unwrap()
            .split('-')
            .map(str::to_owned)
            .collect();
        (parts[2].clone(), parts[3].clone())
    };
    assert_eq!(
        parts(&both["Worker"]).0,
        parts(&before["Worker"]).0,
        "the digest stays"
    );
    assert_eq!(parts(&both["Worker"]).1.len(), 25);

    let (_, none) = update("&rotateManagerUnlockKey=true", false).await;
    assert_eq!(none, "", "rotation without autolock does nothing");
    let (_, key) = update("", true).await;
    assert!(key.starts_with("SWMKEY-1-"));
    assert_eq!(update("", true).await.1, key);
    let (_, rotated) = update("&rotateManagerUnlockKey=true", true).await;
    assert_ne!(rotated, key);
    assert_eq!(update("", false).await.1, "");
}

#[tokio::test]
async fn a_rotation_that_is_sent_twice_happens_once() {
    let cluster = FakeCluster::manager().await;
    let client = Client::of(&cluster);
    let before = client.get("/swarm").await.json();
    let path = format!("/swarm/update?version={}", before["Version"]["Index"]);
    let rotate = format!("{path}&rotateWorkerToken=true");
    assert_eq!(client.post(&rotate, &before["Spec"]).await.status, 200);
    let tokens = client.get("/swarm").await.json()["JoinTokens"].clone();
    assert_eq!(client.post(&rotate, &before["Spec"]).await.status, 500);
    // The settings haven't changed since they were read, so the old version is still accepted.
    assert_eq!(client.post(&path, &before["Spec"]).await.status, 200);
    assert_eq!(client.get("/swarm").await.json()["JoinTokens"], tokens);
}

#[tokio::test]
async fn invalid_changes_of_the_root_are_refused() {
    let cluster = FakeCluster::manager().await;
    let client = Client::of(&cluster);
    let swarm = client.get("/swarm").await;
    let before = swarm.json();
    let invalid = |text: &str| format!("rpc error: code = InvalidArgument desc = {text}");
    let cases = [
        (
            json!({"SigningCACert": "x", "SigningCAKey": "y"}),
            400,
            invalid(
                "invalid root certificates: {\"code\":1003,\"message\":\"Failed to parse certificate\"}",
            ),
        ),
        (
            json!({"SigningCAKey": "y"}),
            400,
            invalid("if a signing CA key is provided, the signing CA cert must also be provided"),
        ),
    ];
    for (ca, status, text) in cases {
        let mut spec = before["Spec"].clone();
        spec["CAConfig"] = ca;
        let path = format!(
            "/swarm/update?version={}&rotateWorkerToken=true",
            before["Version"]["Index"]
        );
        let response = client.post(&path, &spec).await;
        assert_eq!(response.status, status);
        assert!(
            response.message().starts_with(&text),
            "{}",
            response.message()
        );
        assert_eq!(client.get("/swarm").await.text, swarm.text);
    }
}

#[tokio::test]
async fn a_forced_rotation_shows_the_new_issuer_and_the_old_trust() {
    let cluster = FakeCluster::manager().await;
    let client = Client::of(&cluster);
    let swarm = async || client.get("/swarm").await.json();
    let update = async |change: &dyn Fn(&mut serde_json::Value)| {
        let before = swarm().await;
        let mut spec = before["Spec"].clone();
        change(&mut spec["CAConfig"]);
        let path = format!("/swarm/update?version={}", before["Version"]["Index"]);
        client.post(&path, &spec).await.status.as_u16()
    };
    let before = swarm().await;
    assert_eq!(update(&|ca| ca["ForceRotate"] = json!(1)).await, 200);
    let during = swarm().await;
    assert_eq!(during["RootRotationInProgress"], true);
    assert_eq!(during["Spec"]["CAConfig"]["ForceRotate"], 1);
    let of = |swarm: &serde_json::Value, field: &str| swarm["TLSInfo"][field].clone();
    for kept in ["TrustRoot", "CertIssuerSubject"] {
        assert_eq!(of(&during, kept), of(&before, kept), "{kept}");
    }
    let key = "CertIssuerPublicKey";
    assert_ne!(of(&during, key), of(&before, key));
    assert_eq!(during["JoinTokens"], before["JoinTokens"]);
    // Sending the same settings again changes nothing.
    assert_eq!(update(&|_| {}).await, 200);
    assert_eq!(of(&swarm().await, key), of(&during, key));
    // A different counter starts a new rotation.
    assert_eq!(update(&|ca| ca["ForceRotate"] = json!(2)).await, 200);
    let second = swarm().await;
    assert_ne!(of(&second, key), of(&during, key));
    // Sending the current root with its key cancels the rotation.
    let (cert, signing_key) = cluster.look(|state| {
        let root = state.cluster().unwrap().root_ca.clone().unwrap();
        let text = |pem: Vec<u8>| String::from_utf8(pem).unwrap();
        (text(root.ca_cert), text(root.ca_key))
    });
    let back = move |ca: &mut serde_json::Value| {
        ca["SigningCACert"] = json!(cert);
        ca["SigningCAKey"] = json!(signing_key);
    };
    assert_eq!(update(&back).await, 200);
    let after = swarm().await;
    assert_eq!(after["RootRotationInProgress"], false);
    assert_eq!(of(&after, key), of(&before, key));
    let kept = cluster.look(|state| state.cluster().unwrap().spec.clone().unwrap());
    let ca = kept.ca_config.unwrap();
    assert!(ca.signing_ca_key.is_empty() && ca.signing_ca_cert.is_empty());
}

#[tokio::test]
async fn unlock_depends_on_the_state_of_the_node() {
    let cluster = FakeCluster::inactive();
    let client = Client::of(&cluster);
    let unlock = async |key: &str| {
        let response = client
            .post("/swarm/unlock", &json!({"UnlockKey": key}))
            .await;
        (response.status.as_u16(), response.message())
    };
    assert_eq!(unlock("x").await.0, 503);
    let init = InitRequest {
        auto_lock_managers: true,
        ..plain_init()
    };
    cluster.init(init).await.unwrap();
    assert_eq!(unlock("x").await, (409, "swarm is not locked".to_owned()));
    cluster.set_local(|local| local.state = LocalNodeState::Locked);
    assert_eq!(unlock("x").await, (400, "invalid key string".to_owned()));
    assert_eq!(
        unlock("SWMKEY-1-x").await,
        (
            401,
            "swarm could not be unlocked: invalid key provided".to_owned()
        )
    );
    let info = client.get("/info").await.json();
    assert_eq!(info["Swarm"]["LocalNodeState"], "locked");
    assert_eq!(info["Swarm"]["NodeID"], "");
    assert!(
        info["Swarm"]["Error"]
            .as_str()
            .unwrap()
            .contains("needs to be unlocked")
    );
    let key = cluster.look(|state| {
        let record = state.cluster().unwrap().unlock_key.clone().unwrap();
        UnlockKey::from_slice(&record.key).unwrap().to_text()
    });
    let as_in_a_file = format!("{}\r\n{}\n", &key[..30], &key[30..]);
    assert_eq!(unlock(&as_in_a_file).await, (200, String::new()));
}

/// Unless an external CA is reachable, the root keeps signing with its own key.
#[tokio::test]
async fn without_its_key_a_root_needs_an_external_ca_that_answers() {
    let cluster = FakeCluster::manager().await;
    let client = Client::of(&cluster);
    let root = cluster.look(|state| {
        let root = state.cluster().unwrap().root_ca.clone().unwrap();
        String::from_utf8(root.ca_cert).unwrap()
    });
    let update = async |change: serde_json::Value| {
        let before = client.get("/swarm").await.json();
        let mut spec = before["Spec"].clone();
        spec["CAConfig"] = change;
        let path = format!("/swarm/update?version={}", before["Version"]["Index"]);
        client.post(&path, &spec).await
    };
    // 1. While the cluster has the key, URLs for the current root are ordinary settings.
    let cas = json!([{"Protocol": "cfssl", "URL": "https://127.0.0.1:9/sign"}]);
    assert_eq!(update(json!({"ExternalCAs": cas})).await.status, 200);
    let shown = client.get("/swarm").await.json();
    let shown = &shown["Spec"]["CAConfig"]["ExternalCAs"][0];
    assert_eq!(shown["URL"], "https://127.0.0.1:9/sign");
    // 2. The key is dropped only if an external CA is reachable. The same applies to a new root.
    let other = RootAuthority::generate(cluster.now()).unwrap();
    for (want, cas) in [
        (root.as_str(), cas.clone()),
        (
            other.cert_pem(),
            json!([{"Protocol": "cfssl", "URL": "https://a", "CACert": other.cert_pem()}]),
        ),
        (
            other.cert_pem(),
            json!([{"Protocol": "cfssl", "URL": "http://a", "CACert": other.cert_pem()}]),
        ),
        (other.cert_pem(), cas.clone()),
    ] {
        let response = update(json!({"SigningCACert": want, "ExternalCAs": cas})).await;
        assert_eq!(response.status, 400);
        assert_eq!(
            response.message(),
            "rpc error: code = InvalidArgument desc = there must be at least one valid, reachable \
             external CA corresponding to the desired CA certificate"
        );
    }
    for (cas, text) in [
        (
            json!([{"URL": "https://10.77.0.9:1"}]),
            "invalid protocol: \"\"",
        ),
        (
            json!([{"Protocol": "bogus", "URL": "x"}]),
            "invalid protocol: \"bogus\"",
        ),
        (
            json!([{"Protocol": "cfssl", "URL": "http://a"}]),
            "invalid HTTP scheme",
        ),
        (json!([{"Protocol": "cfssl"}]), "invalid HTTP scheme"),
    ] {
        let response = update(json!({"ExternalCAs": cas})).await;
        assert_eq!(response.status, 400);
        assert!(response.message().contains(text), "{}", response.message());
    }
    let key = cluster.look(|state| {
        let root = state.cluster().unwrap().root_ca.clone().unwrap();
        (root.ca_key.is_empty(), root.root_rotation.is_some())
    });
    assert_eq!(key, (false, false));
}

#[tokio::test]
async fn no_route_shows_an_external_cas_credentials_and_updates_keep_them() {
    const URL: &str = "https://jo:hunter2@ca.example/sign?key=hunter2";
    let cluster = FakeCluster::manager().await;
    let client = Client::of(&cluster);
    let cas = |url: &str| json!({"ExternalCAs": [{"Protocol": "cfssl", "URL": url}]});
    let stored = || {
        let spec = cluster.look(|state| state.cluster().unwrap().spec.clone().unwrap());
        Vec::from_iter(
            spec.ca_config
                .unwrap()
                .external_cas
                .iter()
                .map(|ca| ca.url.clone()),
        )
    };
    assert_eq!(change_ca(&client, cas(URL)).await.0, 200);
    assert_eq!(change_ca(&client, json!({"ForceRotate": 0})).await.0, 200);
    assert_eq!(stored(), [URL]);
    let spec = client.get("/swarm").await.json()["Spec"].take();
    let masked = &spec["CAConfig"]["ExternalCAs"][0]["URL"];
    assert_eq!(masked, "https://***@ca.example/sign?***");

    cluster.set_group(crate::ManagerGroup::default());
    let routes = crate::http::server::routes().into_parts().1;
    for route in routes.iter().filter(|op| op.method == "GET") {
        let query = if route.path == "/events" {
            "?since=1&until=1795149341"
        } else {
            ""
        };
        let path = route.path.replace(['{', '*', '}'], "") + query;
        let text = client.get(&path).await.text;
        assert!(!text.contains("hunter2"), "{path}: {text}");
    }

    // The stored credentials never go to an edited address.
    for url in [
        "https://***@other.example/sign?***",
        "https://***@ca.example/other?***",
        "https://jo:hunter2@ca.example/sign?***",
        "http://ca.example/sign?key=hunter2",
    ] {
        let (status, text) = change_ca(&client, cas(url)).await;
        assert!(status == 400 && !text.contains("hunter2"), "{url}: {text}");
    }
    let mut init = json!({"ListenAddr": "0.0.0.0:2377", "Spec": spec});
    let other = Client::of(&FakeCluster::inactive());
    assert_eq!(other.post("/swarm/init", &init).await.status, 400);
    init["ForceNewCluster"] = true.into();
    let forced = client.post("/swarm/init", &init).await;
    assert_eq!(forced.status, 200, "{}", forced.text);
    assert_eq!(stored(), [URL]);
}

/// Settings are returned exactly as they were written.
#[tokio::test]
async fn settings_are_read_back_as_they_were_written() {
    let cluster = FakeCluster::inactive();
    let client = Client::of(&cluster);
    let ca = RootAuthority::generate(cluster.now()).unwrap();
    let external = |cert: &str| json!([{"Protocol": "cfssl", "URL": "https://a/", "Options": {"a": "b"}, "CACert": cert}]);
    let commented = format!("subject=CN=ca\r\n{}", ca.cert_pem().replace('\n', "\r\n"));
    let mut spec = json!({
        "Name": "default",
        "Labels": {"a": "b"},
        "Orchestration": {"TaskHistoryRetentionLimit": 0},
        "Raft": {
            "SnapshotInterval": 7, "KeepOldSnapshots": 2, "LogEntriesForSlowFollowers": 9,
            "ElectionTick": 20, "HeartbeatTick": 2,
        },
        "Dispatcher": {"HeartbeatPeriod": 1_500_000_001},
        "CAConfig": {"NodeCertExpiry": 7_200_000_000_001_i64, "ExternalCAs": external(&commented)},
        "TaskDefaults": {"LogDriver": {"Name": "local", "Options": {"max-size": "1m"}}},
        "EncryptionConfig": {"AutoLockManagers": false},
    });
    let init = json!({"ListenAddr": "0.0.0.0:2377", "Spec": spec});
    assert_eq!(client.post("/swarm/init", &init).await.status, 200);
    assert_eq!(client.get("/swarm").await.json()["Spec"], spec);
    // Only a private key in the certificate file is dropped.
    let with_key = format!("{}{}", ca.cert_pem(), *ca.key_pem());
    let trimmed = ca.cert_pem().trim_end();
    for (written, read) in [(trimmed, trimmed), (with_key.as_str(), ca.cert_pem())] {
        let change = json!({"ExternalCAs": external(written)});
        assert_eq!(change_ca(&client, change).await.0, 200);
        spec["CAConfig"]["ExternalCAs"] = external(read);
        assert_eq!(client.get("/swarm").await.json()["Spec"], spec);
    }
}

async fn change_ca(client: &Client, change: serde_json::Value) -> (u16, String) {
    let before = client.get("/swarm").await.json();
    let mut spec = before["Spec"].clone();
    for (key, value) in change.as_object().unwrap() {
        spec["CAConfig"][key] = value.clone();
    }
    let path = format!("/swarm/update?version={}", before["Version"]["Index"]);
    let response = client.post(&path, &spec).await;
    (response.status.as_u16(), response.text)
}

fn root_of(cluster: &FakeCluster) -> waxseal_cluster::objects::RootCa {
    cluster.look(|state| state.cluster().unwrap().root_ca.clone().unwrap())
}

#[tokio::test]
async fn a_root_with_an_external_key_is_rotated_with_a_signature_of_the_external_ca() {
    let cluster = FakeCluster::manager().await;
    let client = Client::of(&cluster);
    let cas = json!([{"Protocol": "cfssl", "URL": "https://127.0.0.1:9/sign"}]);
    let before = root_of(&cluster);
    let current = String::from_utf8(before.ca_cert.clone()).unwrap();
    // 1. A reachable external CA takes over, and errors from an earlier CA are cleared.
    let trouble = NoteSigner {
        trouble: Some(SignerTrouble::default()),
    };
    let noted = cluster.propose(Actor::default(), Op::NoteSigner(trouble));
    noted.await.unwrap();
    let is_in_trouble = async || !client.get("/swarm").await.json()["SignerTrouble"].is_null();
    assert!(is_in_trouble().await);
    cluster.set_signer(false);
    let given = json!({"SigningCACert": current, "ExternalCAs": cas});
    assert_eq!(change_ca(&client, given).await.0, 200);
    assert!(root_of(&cluster).ca_key.is_empty());
    assert!(!is_in_trouble().await);
    // 2. A root whose key another external CA holds can't be cross-signed, so it is announced.
    let is_announced = || root_of(&cluster).root_rotation.unwrap().is_announced();
    let other = RootAuthority::generate(cluster.now()).unwrap();
    let second = json!({"Protocol": "cfssl", "URL": "https://a", "CACert": other.cert_pem()});
    let both = json!([cas[0], second]);
    let asked = json!({"SigningCACert": other.cert_pem(), "ExternalCAs": both});
    assert_eq!(change_ca(&client, asked).await.0, 200);
    assert!(is_announced());
    // 3. A routine rotation needs the external CA's signature, but a requested root doesn't.
    let (status, text) = change_ca(&client, json!({"ForceRotate": 1})).await;
    assert_eq!(status, 500);
    let refusal = "unable to generate a cross-signed certificate for root rotation: the CA is";
    assert!(
        text.contains(refusal) && text.contains("--generate"),
        "{text}"
    );
    let generate = json!({"generate": true});
    let response = client.post("/waxseal/v1/ca/rotate", &generate).await;
    assert!(
        response.status == 202 && is_announced(),
        "{}",
        response.text
    );
    let reason = "the external CA can't cross-sign the new root: the CA is on strike";
    assert_eq!(response.json(), json!({"method_reason": reason}));
    cluster.set_signer(true);
    assert_eq!(change_ca(&client, json!({"ForceRotate": 2})).await.0, 200);
    let rotation = root_of(&cluster).root_rotation.unwrap();
    assert!(rotation.cross_signed_ca_cert.starts_with(b"cross-signed"));
    assert!(!rotation.ca_key.is_empty());
    // 4. Once the current root's key is restored, the external CA is no longer used.
    let key = String::from_utf8(before.ca_key.clone()).unwrap();
    let back = json!({"SigningCACert": current, "SigningCAKey": key, "ForceRotate": 1});
    assert_eq!(change_ca(&client, back).await.0, 200);
    let after = root_of(&cluster);
    assert_eq!((after.ca_key, after.root_rotation), (before.ca_key, None));
}
