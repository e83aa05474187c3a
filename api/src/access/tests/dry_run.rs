//! A dry run has the permissions of the real request, and leaves no trace.

use super::*;
use crate::testing::Reply;

/// Tries the last of these requests after the others.
async fn try_all(client: &Client, requests: &[&str]) -> Reply {
    let step = |request: &&str| {
        let mut words = request.splitn(3, ' ');
        let [method, path, body] = [(); 3].map(|()| words.next().unwrap_or_default());
        json!({"method": method, "path": path, "body": body})
    };
    let mut earlier = Vec::from_iter(requests.iter().map(step));
    let request = earlier.pop();
    let body = json!({"earlier": earlier, "request": request});
    let reply = client.post("/waxseal/v1/dry-run", &body).await;
    assert!(reply.headers.contains_key("waxseal-dry-run"));
    reply
}

#[tokio::test]
async fn a_route_with_other_effects_has_no_dry_run() {
    let world = World::new().await;
    let admin = world.user(Role::Admin);
    for requests in [
        &["POST /swarm/unlock {}"][..],
        &["POST /containers/create {}"],
        &["GET /containers/x/export"],
        &["POST /waxseal/v1/dry-run {}"],
        &["GET /swarm/unlockkey"],
        &["GET /swarm/unlockkey", "GET /swarm"],
    ] {
        let reply = try_all(&admin, requests).await;
        assert!(reply.text.contains("support dry runs"), "{}", reply.text);
    }
    let reply = try_all(&admin, &["GET /swarm"; 102]).await;
    assert!(reply.text.contains("at most 100"), "{}", reply.text);
}

#[tokio::test]
async fn every_role_gets_the_response_of_the_real_request() {
    for role in ROLES {
        let world = World::new().await;
        let client = world.user(role);
        for path in [
            "/secrets/bank_x",
            "/secrets/shop_x",
            "/secrets/shop_x",
            "/waxseal/v1/users/auditor",
        ] {
            let before = world.cluster.look(|state| state.snapshot());
            let tried = try_all(&client, &[&format!("DELETE {path}")]).await;
            assert!(world.cluster.look(|state| state.snapshot()) == before);
            let denials = world.notes();
            let real = client.send("DELETE", path, "").await;
            assert_eq!((tried.status, tried.text), (real.status, real.text));
            assert_eq!(denials, world.notes(), "{role:?}: {path}");
        }
    }
}

#[tokio::test]
async fn a_request_sees_the_earlier_changes_and_nothing_is_recorded() {
    let world = World::new().await;
    let admin = world.user(Role::Admin);
    let before = world.cluster.look(|state| state.snapshot());
    let remove = "DELETE /secrets/shop_x";
    assert_eq!(try_all(&admin, &[remove]).await.status, 204);
    assert_eq!(try_all(&admin, &[remove, remove]).await.status, 404);
    let leave = "POST /swarm/leave?force=1";
    let swarm = try_all(&admin, &[leave, "GET /swarm"]).await.json();
    assert_eq!(swarm["JoinTokens"], json!({"Worker": "", "Manager": ""}));
    assert!(world.cluster.look(|state| state.snapshot()) == before);
    assert_eq!(world.notes(), [""; 0]);
}

#[tokio::test]
async fn a_deployer_cannot_guess_a_secret_that_its_services_may_not_use() {
    let world = World::new().await;
    let deployer = world.user(Role::Deployer);
    let guess = json!({"changes": [{"name": "shop_x", "data": ENCODED_MARKER}], "dry_run": true});
    let path = "/waxseal/v1/secrets/versions";
    let allowed = deployer.post(path, &guess).await;
    assert_eq!(allowed.status, 200, "{}", allowed.text);
    world.cluster.edit(|snapshot| {
        for secret in &mut snapshot.secrets {
            secret.policy = Some(Box::default());
        }
    });
    let denied = deployer.post(path, &guess).await;
    assert_eq!(denied.status, 403, "{}", denied.text);
    assert_eq!(world.user(Role::Admin).post(path, &guess).await.status, 200);
}
