//! Tests the routes for issued certificates and limited tokens.

use std::sync::Arc;

use serde_json::{Value, json};
use waxseal_cluster::{
    objects::{
        Actor, Certificate, IssuanceState, IssuanceStatus, RequestCertificate, StoreCertificate,
        UserCertificate, command::Op,
    },
    timestamp,
};

use super::super::{FakeCluster, replay::Client};
use crate::{
    Server,
    access::peer::Peer,
    cluster::{NodeControl, Store},
};

const CERTIFICATES: &str = "/waxseal/v1/certificates";
const TOKENS: &str = "/waxseal/v1/join-tokens";

/// Adds a worker with two recorded certificates, and returns their serial numbers, newest first.
async fn with_certificates(cluster: &Arc<FakeCluster>) -> [String; 2] {
    let id = cluster.add_worker("w", true);
    for number in [1u8, 2] {
        let certificate = |state: IssuanceState| Certificate {
            csr: vec![number],
            serial: vec![number; 20],
            certificate: vec![number],
            not_after: Some(waxseal_cluster::timestamp(
                cluster.now() + time::Duration::DAY,
            )),
            status: Some(IssuanceStatus {
                state: state.into(),
                err: String::new(),
            }),
            ..Certificate::default()
        };
        let requested = Op::RequestCertificate(RequestCertificate {
            node_id: id.clone(),
            certificate: Some(certificate(IssuanceState::Pending)),
        });
        cluster.propose(Actor::default(), requested).await.unwrap();
        let stored = Op::StoreCertificate(StoreCertificate {
            node_id: id.clone(),
            certificate: Some(certificate(IssuanceState::Issued)),
        });
        cluster.propose(Actor::default(), stored).await.unwrap();
    }
    [2, 1].map(|number: u8| format!("{number:02x}").repeat(20))
}

fn serials(list: &Value) -> Vec<String> {
    let certificates = list["certificates"].as_array().unwrap();
    let serial = |one: &Value| one["serial"].as_str().unwrap().to_owned();
    certificates.iter().map(serial).collect()
}

#[tokio::test]
async fn invalid_requests_about_certificates_are_refused() {
    let cluster = FakeCluster::manager().await;
    let client = Client::of(&cluster);
    with_certificates(&cluster).await;
    for (body, status) in [
        (json!({}), 400),
        (json!({"serials": ["02"], "node": "w"}), 400),
        (json!({"serials": ["0"]}), 400),
        (json!({"serials": ["ff"]}), 404),
        (json!({"serials": [""]}), 404),
        (json!({"serials": ["../../x"]}), 404),
        (json!({"node": "nobody"}), 404),
        (json!({"colour": "red"}), 400),
    ] {
        let response = client.post(&format!("{CERTIFICATES}/revoke"), &body).await;
        assert_eq!(response.status, status, "{body}: {}", response.text);
    }
    for (path, status) in [
        ("?limit=0", 400),
        ("?limit=10001", 400),
        ("?limit=x", 400),
        ("?filters=%7B%22colour%22%3A%5B%22red%22%5D%7D", 400),
        ("/ff", 404),
        ("/0", 400),
    ] {
        let response = client.get(&format!("{CERTIFICATES}{path}")).await;
        assert_eq!(response.status, status, "{path}: {}", response.text);
    }
    let list = client.get(&format!("{CERTIFICATES}?limit=10")).await.json();
    let valid = |one: &Value| one["standing"] != "revoked";
    assert!(list["certificates"].as_array().unwrap().iter().all(valid));
}

#[tokio::test]
async fn certificates_are_selected_by_serial_prefix_or_node() {
    let cluster = FakeCluster::manager().await;
    let client = Client::of(&cluster);
    let [newest, former] = with_certificates(&cluster).await;
    let of_worker = "?filters=%7B%22node%22%3A%5B%22w%22%5D%7D";
    let list = client
        .get(&format!("{CERTIFICATES}{of_worker}"))
        .await
        .json();
    assert_eq!(serials(&list), [newest.clone(), former.clone()]);
    let one = client
        .get(&format!("{CERTIFICATES}{of_worker}&limit=1"))
        .await
        .json();
    assert_eq!((serials(&one).len(), &one["total"]), (1, &json!(2)));
    // Use the serial number format that `openssl` prints.
    let shown = client.get(&format!("{CERTIFICATES}/01:01:01")).await.json();
    assert_eq!(shown["serial"], former.as_str());
    assert_eq!(shown["hostname"], "w");

    let revoke = async |body: Value| {
        let response = client.post(&format!("{CERTIFICATES}/revoke"), &body).await;
        assert_eq!(response.status, 200, "{}", response.text);
        response.json()
    };
    let done = revoke(json!({"serials": ["0101"], "reason": "lost"})).await;
    assert_eq!(done, json!({"revoked": [former], "cut_off": []}));
    let shown = client.get(&format!("{CERTIFICATES}/01")).await.json();
    assert_eq!(
        (&shown["standing"], &shown["revoked"]["reason"]),
        (&json!("revoked"), &json!("lost"))
    );
    let done = revoke(json!({"node": "w"})).await;
    assert!(done["revoked"].as_array().unwrap().contains(&json!(newest)));
    assert_eq!(done["cut_off"].as_array().unwrap().len(), 1, "{done}");
}

#[tokio::test]
async fn a_whole_name_counts_before_the_start_of_an_id() {
    let cluster = FakeCluster::manager().await;
    let client = Client::of(&cluster);
    with_certificates(&cluster).await;
    let id = cluster.look(|state| {
        let mut nodes = state.nodes();
        let node = nodes.find(|node| waxseal_cluster::hostname(node) == "w");
        node.unwrap().id.clone()
    });
    let found = async |node: &str| {
        let path = format!("{CERTIFICATES}?filters=%7B%22node%22%3A%5B%22{node}%22%5D%7D");
        serials(&client.get(&path).await.json()).len()
    };
    let start = &id[..id.len() - 1];
    assert_eq!((found(&id).await, found(start).await), (2, 2));
    // Add a node that has the prefix as its name and has no certificates.
    cluster.add_worker(start, true);
    assert_eq!((found(&id).await, found(start).await), (2, 0));
}

#[tokio::test]
async fn a_limited_token_is_shown_once_and_revoked() {
    let cluster = FakeCluster::manager().await;
    let client = Client::of(&cluster);
    for body in [
        json!({"role": "boss", "ttl_secs": 60, "uses": 1}),
        json!({"role": "worker", "ttl_secs": 0, "uses": 1}),
        json!({"role": "worker", "ttl_secs": -5, "uses": 1}),
        json!({"role": "worker", "ttl_secs": i64::MAX, "uses": 1}),
        json!({"role": "worker", "ttl_secs": 60, "uses": 0}),
        json!({"role": "worker", "ttl_secs": 60, "uses": 1, "cidrs": ["10.0.0.0/33"]}),
        json!({"role": "worker", "ttl_secs": 60, "uses": 1, "colour": "red"}),
    ] {
        let response = client.post(TOKENS, &body).await;
        assert_eq!(response.status, 400, "{body}: {}", response.text);
    }
    assert_eq!(client.get(TOKENS).await.json(), json!([]));

    let body = json!({
        "role": "worker", "ttl_secs": 60, "uses": 2, "cidrs": ["10.0.0.0/8"],
        "labels": {"for": "rack 7"},
    });
    let response = client.post(TOKENS, &body).await;
    assert_eq!(response.status, 201, "{}", response.text);
    let created = response.json();
    let token = created["token"].as_str().unwrap();
    assert!(token.starts_with("SWMTKN-1-"), "{token}");
    let listed = client.get(TOKENS).await;
    let secret = token.rsplit('-').next().unwrap();
    assert!(!listed.text.contains(secret), "the secret is shown again");
    let listed = listed.json()[0].clone();
    assert_eq!(
        (&listed["id"], &listed["standing"], &listed["uses"]),
        (&created["id"], &json!("open"), &json!(2))
    );
    assert_eq!(listed["labels"], json!({"for": "rack 7"}));

    let id = created["id"].as_str().unwrap();
    let path = |id: &str| format!("{TOKENS}/{id}");
    assert_eq!(client.send("DELETE", &path("zzz"), "").await.status, 404);
    let gone = client.send("DELETE", &path(&id[..8]), "").await;
    assert_eq!(gone.status, 204, "{}", gone.text);
    assert_eq!(client.get(TOKENS).await.json()[0]["standing"], "revoked");
}

#[tokio::test]
#[ignore = "slow; run tests/run"]
async fn a_token_is_listed_as_open_only_if_it_admits_a_join() {
    for standing in ["open", "revoked", "spent", "expired", "replaced root"] {
        let cluster = FakeCluster::manager().await;
        cluster.set_group(crate::ManagerGroup::default());
        let client = Client::of(&cluster);
        let body = json!({"role": "worker", "ttl_secs": 60, "uses": 1});
        let created = client.post(TOKENS, &body).await.json();
        let id = created["id"].as_str().unwrap();
        cluster.edit(|snapshot| {
            let token = &mut snapshot.join_tokens[0];
            match standing {
                "revoked" => token.revoked_at = token.expires_at,
                "spent" => token.spent = 1,
                "expired" => token.expires_at = Some(Default::default()),
                "replaced root" => token.root_hash = "other".into(),
                _ => {}
            }
        });
        assert_eq!(client.get(TOKENS).await.json()[0]["standing"], standing);
        let now = cluster.now().unix_timestamp();
        let joined = cluster.look(|state| state.check_join(id, [127, 0, 0, 1].into(), now));
        assert_eq!(joined.is_ok(), standing == "open");
        let forecast = client.get("/waxseal/v1/findings?ahead_secs=3600").await;
        assert_eq!(forecast.text.contains(id), joined.is_ok(), "{standing}");
    }
}

#[tokio::test]
async fn a_user_certificate_is_listed_as_valid_only_if_it_is_accepted() {
    let cluster = FakeCluster::manager().await;
    let admin = Client::of(&cluster);
    let user = json!({"name": "alice", "role": "viewer"});
    let created = admin.post("/waxseal/v1/users", &user).await.json();
    let rotated = admin.post("/waxseal/v1/users/ca/rotate", &json!({})).await;
    assert_eq!(rotated.status, 204);
    let ca = cluster.look(|state| state.access_authority().unwrap().ca().unwrap());
    let after_ca = Some(timestamp(ca.validity.not_after + time::Duration::DAY));
    let past = Some(timestamp(cluster.now() - time::Duration::SECOND));
    let records = [(1, after_ca, None), (2, past, None), (3, after_ca, past)];
    cluster.edit(|snapshot| {
        let records = records.map(|(serial, not_after, revoked_at)| UserCertificate {
            serial: vec![serial],
            not_after,
            revoked_at,
            ..UserCertificate::default()
        });
        snapshot.users[0].certificates = records.into();
    });
    let statuses = async || {
        let listed = admin.get("/waxseal/v1/users").await.json();
        [0, 1, 2].map(|index| listed[0]["certificates"][index]["status"].clone())
    };
    assert_eq!(statuses().await, ["valid", "expired", "revoked"]);
    let server = Server::new(Arc::clone(&cluster).into());
    for (serial, status) in [(1, 200), (2, 403), (3, 403)] {
        let peer = Peer::user(created["id"].as_str().unwrap().into(), vec![serial], None);
        let client = Client::over(server.service_for(peer));
        assert_eq!(client.get("/waxseal/v1/whoami").await.status, status);
    }
    // TLS rejects a certificate that was signed while the clock was ahead.
    let ahead = Some(timestamp(cluster.now() + time::Duration::hours(2)));
    cluster.edit(|snapshot| snapshot.users[0].certificates[0].issued_at = ahead);
    assert_eq!(statuses().await, ["not yet valid", "expired", "revoked"]);
    cluster.advance(3660);
    assert_eq!(statuses().await, ["valid", "expired", "revoked"]);
    // No handshake succeeds after the CA has expired.
    cluster.advance((ca.validity.not_after - cluster.now()).whole_seconds() + 60);
    assert_eq!(statuses().await, ["expired", "expired", "revoked"]);
}
