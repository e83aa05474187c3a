//! Tests how requests are affected by an external CA that rejects them, fails, or doesn't respond.

use std::time::Duration;

use http::header;
use tokio::time::{Instant, sleep};
use tonic::Code;
use waxseal_ca::{Clock, Role, SystemClock};
use waxseal_cluster::objects::IssuanceState;
use waxseal_manager::Manager;
use waxseal_wire::swarmkit::IssueNodeCertificateRequest;

use crate::{
    external::{ask, certificate, eventually, found, state, trouble},
    mock_ca::{MockCa, Reply},
    support::{World, add_worker},
};

async fn world() -> (World, MockCa, Manager) {
    let world = World::at(SystemClock.now());
    let ca = MockCa::of(&world).await;
    let manager = found(&world, ca.url("")).await;
    (world, ca, manager)
}

fn is_issued(manager: &Manager, node_id: &str) -> bool {
    let issued = manager.read(|all| {
        let node = all.node(node_id)?;
        Some(state(node.certificate.as_ref()?) == IssuanceState::Issued)
    });
    issued == Some(true)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_the_ca_refuses_ends_and_the_others_are_signed() {
    let (world, ca, manager) = world().await;
    ca.responds(Reply::Refuse);
    let (refused, _) = ask(&world, &manager).await;
    let status = certificate(&world, &manager, &refused)
        .await
        .status
        .unwrap();
    assert_eq!(status.state(), IssuanceState::Failed);
    assert!(status.err.contains("cannot parse URI"), "{}", status.err);
    let is_gone = manager.read(|all| all.node(&refused).is_none());
    assert!(is_gone, "nothing is left of it once the node knows");
    ca.responds(Reply::Sign);
    let (signed, _) = ask(&world, &manager).await;
    let signed = certificate(&world, &manager, &signed).await;
    assert_eq!(state(&signed), IssuanceState::Issued);
    assert!(trouble(&manager).is_none());
    assert_eq!(ca.asked_for(&refused), 1, "it is not asked again");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_the_ca_fails_on_does_not_delay_others() {
    let (world, ca, manager) = world().await;
    ca.responds(Reply::Fail);
    let (broken, _) = ask(&world, &manager).await;
    ca.responds_for(&broken, Reply::Fail);
    ca.responds(Reply::Sign);
    eventually("the trouble is on record", || trouble(&manager).is_some()).await;
    for _ in 0..5 {
        let begin = Instant::now();
        let (node_id, _) = ask(&world, &manager).await;
        eventually("the other is signed", || is_issued(&manager, &node_id)).await;
        assert!(
            begin.elapsed() < Duration::from_millis(900),
            "without a pause"
        );
    }
    assert!(!is_issued(&manager, &broken));
    // The operator repairs the CA.
    ca.responds_for(&broken, Reply::Sign);
    eventually("the first is signed, too", || is_issued(&manager, &broken)).await;
    eventually("the record is clean", || trouble(&manager).is_none()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ca_that_does_not_answer_delays_nothing_else() {
    let (world, ca, manager) = world().await;
    ca.responds(Reply::Silence);
    for _ in 0..3 {
        ask(&world, &manager).await;
    }
    eventually("the CA is asked", || !ca.asked().is_empty()).await;
    // The leader's plans keep running: a node that never connected is removed after a day.
    world.clock.advance(time::Duration::hours(25));
    let begin = Instant::now();
    add_worker(&manager, "w2").await;
    let is_there = || manager.read(|all| all.node("w1").is_some());
    eventually("the record is removed", || !is_there()).await;
    assert!(begin.elapsed() < Duration::from_secs(4));
}

#[tokio::test(flavor = "multi_thread")]
async fn each_request_is_signed_once() {
    let (world, ca, manager) = world().await;
    let asking = (0..20).map(|_| ask(&world, &manager));
    let nodes = futures::future::join_all(asking).await;
    for (node_id, _) in &nodes {
        eventually("it is signed", || is_issued(&manager, node_id)).await;
    }
    sleep(Duration::from_millis(300)).await;
    for (node_id, _) in &nodes {
        assert_eq!(ca.asked_for(node_id), 1);
    }
    assert_eq!(ca.asked().len(), nodes.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_with_more_than_a_key_does_not_reach_the_ca() {
    let (world, ca, manager) = world().await;
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let names = vec!["node.example".to_owned()];
    let params = rcgen::CertificateParams::new(names).unwrap();
    let csr = params.serialize_request(&key).unwrap().pem().unwrap();
    let request = IssueNodeCertificateRequest {
        csr: csr.into_bytes(),
        token: world.tokens.token(Role::Worker).expose_text().into(),
        ..Default::default()
    };
    let joiner = world.joiner(&manager).await;
    let refused = joiner.node_ca().issue_node_certificate(request).await;
    let refused = refused.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(refused.message().contains("more than a key"), "{refused}");
    assert!(ca.asked().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_in_the_url_reach_only_the_ca() {
    let world = World::at(SystemClock.now());
    let ca = MockCa::of(&world).await;
    let manager = found(&world, ca.url("jo:hunter%322@")).await;
    let (node_id, _) = ask(&world, &manager).await;
    let issued = certificate(&world, &manager, &node_id).await;
    assert_eq!(state(&issued), IssuanceState::Issued);
    let headers = ca.asked()[0].headers.clone();
    // This is `jo:hunter22` in base64.
    assert_eq!(headers[header::AUTHORIZATION], "Basic am86aHVudGVyMjI=");
    let host = headers[header::HOST].to_str().unwrap().to_owned();
    assert!(host.starts_with("127.0.0.1:"), "{host}");
    // When the CA is down, the error shows its address without the credentials.
    drop(ca);
    ask(&world, &manager).await;
    eventually("the trouble is on record", || trouble(&manager).is_some()).await;
    let said = trouble(&manager).unwrap().error;
    assert!(said.contains(&format!("https://***@{host}")), "{said}");
    assert!(!said.contains("hunter"), "{said}");
}
