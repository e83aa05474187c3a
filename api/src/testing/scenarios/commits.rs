//! Tests that a change that took effect is never reported as rejected.

use std::sync::Arc;

use serde_json::{Value, json};
use waxseal_cluster::{
    State,
    audit::start_command,
    objects::{
        Actor, Certificate, IssuanceState, IssuanceStatus, RequestCertificate, RestoredNode,
        SecretKeys, StoreCertificate, command::Op,
    },
    timestamp,
};

use super::super::{Client, FakeCluster};
use crate::{
    cluster::{NodeControl, Store},
    http::server::routes,
};

/// Routes other than GET and HEAD that don't commit to an existing cluster's state.
const WITHOUT_COMMIT: &[&str] = &[
    "POST /waxseal/v1/dry-run",
    "POST /auth",
    "POST /swarm/init",
    "POST /swarm/join",
    "POST /swarm/leave",
    "POST /swarm/unlock",
    "POST /waxseal/v1/addresses",
    "POST /waxseal/v1/backup",
    "POST /waxseal/v1/ca/plan",
    "POST /waxseal/v1/managers/peer",
    "POST /waxseal/v1/rejoin",
    "POST /waxseal/v1/restore",
    "POST /waxseal/v1/takeover/import",
    "POST /waxseal/v1/takeover/run",
    "POST /waxseal/v1/unlock/share",
];

/// Routes whose commands the daemon builds. They read nothing afterward, and are safe to repeat.
const COMMITTED_BY_DAEMON: &[&str] = &[
    "POST /waxseal/v1/secrets/refresh",
    "POST /waxseal/v1/takeover/back",
    "POST /waxseal/v1/takeover/cancel",
    "POST /waxseal/v1/takeover/finish",
    "POST /waxseal/v1/takeover/recover",
];

fn service(name: &str) -> Value {
    json!({"Name": name, "TaskTemplate": {"ContainerSpec": {"Image": "bb:1"}}})
}

/// Returns a valid request (route, object, and body) for each remaining route, in a working order.
#[rustfmt::skip]
fn requests() -> Vec<(&'static str, &'static str, Value)> {
    let payload = json!({"Name": "a", "Data": "eA=="});
    let labeled = json!({"Name": "a", "Labels": {"k": "v"}});
    let versions = json!({"changes": [{"name": "a", "data": "eQ=="}]});
    let autolock = json!({"EncryptionConfig": {"AutoLockManagers": true}});
    let overlay = |name: &str| json!({"Name": name, "Driver": "overlay"});
    let csr = waxseal_ca::NodeKey::generate().unwrap().csr_pem().unwrap();
    let mut identified = service("a");
    identified["Labels"] = json!({"waxseal.identity": "true"});
    let none = || json!({});
    vec![
        ("POST /secrets/create", "", payload.clone()),
        ("POST /secrets/{id}/update", "a", labeled.clone()),
        ("POST /waxseal/v1/secrets/versions", "", versions.clone()),
        ("POST /waxseal/v1/secrets/import", "", json!({"secrets": [{"name": "b", "data": "eQ=="}]})),
        ("POST /waxseal/v1/secrets/purge", "", json!({"name": "b"})),
        ("POST /waxseal/v1/secrets/keys", "", json!({"rotate_login_key": true})),
        ("POST /waxseal/v1/sources", "", json!({"name": "a", "exec": true})),
        ("POST /waxseal/v1/sources/{id}/update", "a", json!({"refresh_secs": 9})),
        ("DELETE /waxseal/v1/sources/{id}", "a", none()),
        ("POST /waxseal/v1/secrets/{id}/policy", "a", json!({"stacks": ["shop"]})),
        ("DELETE /secrets/{id}", "a", none()),
        ("POST /configs/create", "", payload),
        ("POST /configs/{id}/update", "a", labeled),
        ("POST /waxseal/v1/configs/versions", "", versions),
        ("POST /waxseal/v1/configs/{id}/policy", "a", json!({"stacks": ["shop"]})),
        ("DELETE /configs/{id}", "a", none()),
        ("POST /waxseal/v1/stacks/{id}", "shop", none()),
        ("DELETE /waxseal/v1/stacks/{id}", "shop", none()),
        ("POST /services/create", "", service("a")),
        ("POST /services/{id}/update", "a", identified),
        ("POST /waxseal/v1/services/{id}/identities/renew", "a", none()),
        ("POST /waxseal/v1/identity/update", "", json!({"lifetime_secs": 600})),
        ("POST /waxseal/v1/identity/rotate", "", none()),
        ("POST /waxseal/v1/identity/rotate-jwt", "", none()),
        ("DELETE /services/{id}", "a", none()),
        ("POST /networks/create", "", overlay("a")),
        ("POST /networks/create", "", overlay("b")),
        ("DELETE /networks/{id}", "a", none()),
        ("POST /networks/prune", "", none()),
        ("POST /waxseal/v1/secret-rollout", "", json!({"safe": true})),
        ("POST /waxseal/v1/networks/mtu", "", json!({"mtu": 1400})),
        ("POST /waxseal/v1/networks/keys/rotate", "", none()),
        ("POST /swarm/update", "", autolock),
        ("POST /waxseal/v1/unlock-key/delivered", "", none()),
        ("POST /waxseal/v1/unlock-key/split", "", json!({"shares": 3, "threshold": 2})),
        ("POST /waxseal/v1/unlock-key/peers", "", json!({"enabled": false})),
        ("POST /swarm/update", "", json!({"EncryptionConfig": {"AutoLockManagers": false}})),
        ("POST /waxseal/v1/autolock/dismiss", "", none()),
        ("POST /waxseal/v1/native-tasks", "", json!({"limit": "nonroot"})),
        ("POST /waxseal/v1/join-tokens", "", json!({"role": "worker", "ttl_secs": 600, "uses": 1})),
        ("DELETE /waxseal/v1/join-tokens/{id}", "", none()),
        ("POST /waxseal/v1/users", "", json!({"name": "alice", "role": "viewer"})),
        ("POST /waxseal/v1/users/{id}/update", "alice", json!({"role": "auditor"})),
        ("POST /waxseal/v1/users/ca/rotate", "", none()),
        ("POST /waxseal/v1/users/{id}/certificates", "alice", json!({"csr": csr, "host": "a.test", "ttl_secs": 60})),
        ("POST /waxseal/v1/users/{id}/revoke", "alice", none()),
        ("DELETE /waxseal/v1/users/{id}", "alice", none()),
        ("POST /waxseal/v1/returns/window", "", json!({"secs": 60})),
        ("POST /waxseal/v1/backup/stored", "", none()),
        ("POST /waxseal/v1/recovery/dismiss", "", none()),
        ("POST /waxseal/v1/nodes/{id}/approve", "first", none()),
        ("POST /waxseal/v1/returns/approve-restored", "", none()),
        ("POST /waxseal/v1/nodes/{id}/adopt", "engine", none()),
        ("POST /waxseal/v1/nodes/{id}/renew", "certified", none()),
        ("POST /waxseal/v1/certificates/revoke", "", json!({"node": "certified"})),
        ("POST /nodes/{id}/update", "first", json!({"Role": "worker", "Availability": "drain"})),
        ("DELETE /nodes/{id}", "first", none()),
        ("POST /waxseal/v1/keys/dismiss", "", none()),
        ("POST /waxseal/v1/keys/retire", "", none()),
        ("POST /waxseal/v1/audit/rotate", "", none()),
        ("POST /waxseal/v1/ca/rotate", "", none()),
        ("POST /waxseal/v1/ca/abort", "", none()),
    ]
}

/// Creates a cluster with the nodes that [`requests`] refers to.
async fn cluster() -> Arc<FakeCluster> {
    let cluster = FakeCluster::manager().await;
    cluster.add_worker("engine", false);
    let restored = ["first", "second"].map(|name| cluster.add_worker(name, true));
    let node_id = cluster.add_worker("certified", true);
    let certificate = |state: IssuanceState| Certificate {
        csr: vec![1],
        serial: vec![1; 20],
        certificate: vec![1],
        not_after: Some(timestamp(cluster.now() + time::Duration::DAY)),
        status: Some(IssuanceStatus {
            state: state.into(),
            err: String::new(),
        }),
        ..Certificate::default()
    };
    let requested = Op::RequestCertificate(RequestCertificate {
        node_id: node_id.clone(),
        certificate: Some(certificate(IssuanceState::Pending)),
    });
    let stored = Op::StoreCertificate(StoreCertificate {
        node_id,
        certificate: Some(certificate(IssuanceState::Issued)),
    });
    let keys = SecretKeys::generate(&[1; 32], cluster.now()).unwrap();
    let audit = Op::StartAudit(start_command("c", getrandom::fill).unwrap());
    for op in [requested, stored, keys.into_op(), audit] {
        cluster.propose(Actor::default(), op).await.unwrap();
    }
    cluster.edit(|snapshot| {
        snapshot.cluster.as_mut().unwrap().recovery = Some(Default::default());
        for node in &mut snapshot.nodes {
            node.network_keys_seen = u64::MAX;
            if restored.contains(&node.id) {
                node.restored = Some(RestoredNode::default());
                node.ever_manager = true;
            }
        }
    });
    cluster
}

#[test]
fn every_route_that_commits_is_tested() {
    let requests = requests();
    for operation in routes().into_parts().1 {
        let route = format!("{} {}", operation.method, operation.path);
        let is_tested = requests.iter().any(|(tested, ..)| *tested == route);
        let is_exempt = [WITHOUT_COMMIT, COMMITTED_BY_DAEMON]
            .concat()
            .contains(&route.as_str());
        assert!(
            operation.method.is_safe() || is_tested || is_exempt,
            "add {route} to `requests`"
        );
    }
}

#[tokio::test]
async fn a_change_succeeds_if_the_leader_is_lost_right_after_the_commit() {
    let cluster = cluster().await;
    let client = Client::of(&cluster);
    for (route, object, mut body) in requests() {
        let (method, path) = route.split_once(' ').unwrap();
        let token = cluster.look(|state| state.join_tokens().next().map(|token| token.id.clone()));
        let token = token.filter(|_| object.is_empty());
        let mut path = path.replace("{id}", token.as_deref().unwrap_or(object));
        if let Some(object) = path
            .strip_suffix("/update")
            .filter(|_| !route.contains("/waxseal/"))
        {
            let version = client.get(object).await.json()["Version"]["Index"].take();
            path = format!("{path}?version={version}");
        } else if route == "DELETE /nodes/{id}" {
            path.push_str("?force=1");
        } else if route.ends_with("/delivered") {
            let read = client.get("/swarm/unlockkey?keepUndelivered=1").await;
            body["unlock_key"] = read.json()["UnlockKey"].take();
        }
        let before = cluster.look(State::version);
        cluster.lose_leader_after_commit();
        let response = client.send(method, &path, body.to_string()).await;
        assert!(response.status.is_success(), "{route}: {}", response.text);
        assert!(cluster.look(State::version) > before, "{route}");
        cluster.accept();
    }
}

#[tokio::test]
async fn an_error_after_the_commit_says_that_the_change_took_effect() {
    let cluster = cluster().await;
    let client = Client::of(&cluster);
    for name in ["a", "b"] {
        let network = json!({"Name": name, "Driver": "overlay"});
        assert_eq!(client.post("/networks/create", &network).await.status, 201);
    }
    cluster.lag();
    let revocation = json!({"node": "certified"});
    for (path, start) in [
        ("/waxseal/v1/certificates/revoke", "the change took effect"),
        ("/networks/prune", "part of the change took effect"),
    ] {
        cluster.lose_leader_after_commit();
        let response = client.post(path, &revocation).await;
        assert!(
            response.status.is_server_error(),
            "{path}: {}",
            response.text
        );
        assert!(
            response.text.contains(&format!("\"{start}")),
            "{}",
            response.text
        );
        let is_partial = start.starts_with("part");
        assert_eq!(response.text.contains("does not have a leader"), is_partial);
        // The next request doesn't commit anything.
        let response = client.post(path, &revocation).await;
        assert!(
            response.status.is_server_error(),
            "{path}: {}",
            response.text
        );
        assert!(!response.text.contains("took effect"), "{}", response.text);
        cluster.accept();
    }
}
