//! Tests that an API version stays usable once a client has negotiated it.

use std::time::Duration;

use serde_json::Value;
use tokio::time::sleep;

use super::{
    asked, before,
    fake::{FakeEngine, echo_targets},
    got,
};
use crate::testing::running::Running;

/// Time for the server to notice that the engine has stopped. A real engine never restarts faster.
const RESTART: Duration = Duration::from_millis(100);

/// Returns the target that the engine receives for a request with this API version.
async fn forwarded(server: &Running, version: &str) -> Value {
    let (head, _) = got(server, &format!("/v{version}/services")).await;
    assert!(head.starts_with("http/1.1 200"), "{version}: {head}");
    got(server, &format!("/v{version}/volumes?a=b")).await.1
}

#[tokio::test]
async fn the_version_announced_before_the_first_engine_starts_stays_usable() {
    let mut engine = FakeEngine::start("first-boot", echo_targets());
    engine.stop().await;
    let server = before(&engine).await;
    assert_eq!(got(&server, "/version").await.1["ApiVersion"], "1.44");
    let mut engine = FakeEngine::start("first-boot", echo_targets());
    assert_eq!(forwarded(&server, "1.44").await, "/v1.41/volumes?a=b");
    // A client with a lower maximum version has negotiated that version instead.
    assert_eq!(forwarded(&server, "1.43").await, "/v1.41/volumes?a=b");
    assert_eq!(forwarded(&server, "1.40").await, "/v1.40/volumes?a=b");
    let (_, target) = got(&server, "/v1.44/images/a/get").await;
    assert_eq!(target, "/v1.41/images/a/get");
    // At 1.41, this would delete named volumes too.
    let (_, target) = asked(&server, "POST", "/v1.44/volumes/prune", "").await;
    assert_eq!(target, "/v1.44/volumes/prune");
    // This version was never advertised, so it's rejected as usual.
    assert_eq!(got(&server, "/v1.45/volumes").await.1, "/v1.45/volumes");
    assert!(
        got(&server, "/v1.45/services")
            .await
            .0
            .starts_with("http/1.1 400")
    );
    assert!(got(&server, "/_ping").await.0.contains("api-version: 1.41"));
    server.stop().await;
    engine.stop().await;
}

#[tokio::test]
async fn the_last_engines_version_is_announced_after_a_restart() {
    let mut engine = FakeEngine::start("reboot", echo_targets());
    let server = before(&engine).await;
    got(&server, "/_ping").await;
    server.stop().await;
    std::fs::remove_file(engine.socket()).unwrap();
    let server = before(&engine).await;
    assert_eq!(got(&server, "/version").await.1["ApiVersion"], "1.41");
    assert!(got(&server, "/_ping").await.0.contains("api-version: 1.41"));
    server.stop().await;
    engine.stop().await;
}

#[tokio::test]
async fn negotiated_versions_survive_an_upgrade_and_a_downgrade() {
    for (first, second, expected) in [("1.41", "1.52", "1.44"), ("1.52", "1.41", "1.41")] {
        let mut engine = FakeEngine::start("replaced", echo_targets());
        engine.upgrade(first);
        let server = before(&engine).await;
        let (head, _) = got(&server, "/_ping").await;
        assert!(head.contains(&format!("api-version: {first}")), "{head}");
        sleep(RESTART).await;
        engine.stop().await;
        sleep(RESTART).await;
        let mut engine = FakeEngine::start("replaced", echo_targets());
        engine.upgrade(second);
        // The second round shows that the cluster's routes accept the version too.
        for _ in 0..2 {
            let target = forwarded(&server, first).await;
            assert_eq!(target, format!("/v{expected}/volumes?a=b"));
        }
        server.stop().await;
        engine.stop().await;
    }
}
