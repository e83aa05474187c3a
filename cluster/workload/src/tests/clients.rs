//! Unmodified SPIFFE client libraries.

use std::{env, path::Path};

use futures::StreamExt;
use spiffe::{WorkloadApiClient, X509Source};
use tokio::process::Command;

use super::*;

#[tokio::test]
async fn the_rust_client_passes_all_five_calls() {
    let task = Task::start();
    let Held { svid, bundle } = task.held();
    let client = WorkloadApiClient::connect_to(task.address()).await.unwrap();
    let domain = spiffe::TrustDomain::new(DOMAIN).unwrap();

    let fetched = client.fetch_x509_svid().await.unwrap();
    assert_eq!(fetched.spiffe_id().to_string(), WEB);
    assert_eq!(fetched.leaf().as_bytes(), svid.leaf().der);
    assert_eq!(fetched.private_key().as_bytes(), svid.key_der());

    let roots = client.fetch_x509_bundles().await.unwrap();
    let roots = roots.get(&domain).unwrap();
    assert_eq!(roots.authorities()[0].as_bytes(), bundle.roots[0]);

    let token = client.fetch_jwt_svid_for(["a", "b"], fetched.spiffe_id());
    let token = token.await.unwrap();
    assert_eq!(token.audience(), ["a", "b"]);

    let keys = client.fetch_jwt_bundles().await.unwrap();
    let keys = keys.get(&domain).unwrap();
    assert!(keys.find_jwt_authority(token.key_id()).is_some());

    let validated = client.validate_jwt_token("b", token.token()).await.unwrap();
    assert_eq!(validated.spiffe_id().to_string(), WEB);
    assert!(client.validate_jwt_token("c", token.token()).await.is_err());
}

#[tokio::test]
async fn the_rust_client_receives_a_renewal_on_an_open_stream() {
    let task = Task::start();
    let client = WorkloadApiClient::connect_to(task.address()).await.unwrap();
    let mut stream = std::pin::pin!(client.stream_x509_svids().await.unwrap());
    for _ in 0..3 {
        let svid = stream.next().await.unwrap().unwrap();
        assert_eq!(svid.leaf().as_bytes(), task.held().svid.leaf().der);
        task.renew();
    }
}

#[tokio::test]
async fn the_rust_client_reconnects_after_the_listener_is_replaced() {
    let mut task = Task::start();
    let source = X509Source::builder().endpoint(task.address());
    let source = source.build().await.unwrap();
    let mut updates = source.updated();

    // The previous endpoint never sees this renewal.
    task.held = watch::Sender::new(task.held());
    task.renew();
    task.listen();
    while source.svid().unwrap().leaf().as_bytes() != task.held().svid.leaf().der {
        let changed = tokio::time::timeout(Duration::from_mins(2), updates.changed());
        changed.await.unwrap().unwrap();
    }
    source.shutdown().await.unwrap();
}

#[tokio::test]
#[ignore = "needs the Python clients; run tests/run"]
async fn the_python_client_passes_all_five_calls() {
    let task = Task::start();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let target = root.join(env::var_os("CARGO_TARGET_DIR").unwrap_or("target".into()));
    let output = Command::new(target.join("clients/bin/python"))
        .arg(root.join("tests/identity/spiffe_client.py"))
        .args([&task.address(), "--denied", DB])
        .output();
    let output = output.await.expect("run tests/clients/install first");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");

    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["spiffe_id"], WEB);
    let serial = task.held().svid.leaf().serial.clone();
    let serial: String = serial.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(report["serial"], serial.trim_start_matches('0'));
}
