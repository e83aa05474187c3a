//! Tests that a relayed call can't claim another caller's identity.

use super::*;

#[tokio::test]
async fn headers_cannot_claim_another_caller() {
    let world = World::new().await;
    let manager = issue(&world.root, world.clock.now(), "someone", Role::Manager);
    let sealed = envelope_of(Some(&manager));
    let claims = [
        ("waxseal-envelope-bin", sealed.as_str()),
        ("forwarded_cert", "true"),
        ("forwarded_cert_cn", "someone"),
        ("forwarded_cert_org", CLUSTER),
        ("forwarded_cert_ou", "swarm-manager"),
        ("remote_addr", "192.0.2.9:1"),
        ("redirect", "192.0.2.9:1"),
        ("waxseal-features", "native-tasks"),
    ];
    let direct = world.dial(&world.leader, "worker", Role::Worker).await;
    let seen = beat(&direct, BEAT, &claims).await.unwrap();
    assert_eq!(seen, "worker - 127.0.0.1 0 false true");
    let relayed = world.dial(&world.follower, "worker", Role::Worker).await;
    let seen = beat(&relayed, BEAT, &claims).await.unwrap();
    assert_eq!(seen, "worker follower 127.0.0.1 0 false true");
    // A manager can't impersonate another caller either.
    let direct = world.dial(&world.leader, "other", Role::Manager).await;
    let seen = beat(&direct, BEAT, &claims).await.unwrap();
    assert_eq!(seen, "other - 127.0.0.1 0 false true");
    // A joining node stays anonymous.
    let joiner = world.joiner(&world.follower).await;
    let mut request = Request::new(IssueNodeCertificateRequest::default());
    let value = "swarm-manager".parse().unwrap();
    request.metadata_mut().insert("forwarded_cert_ou", value);
    let response = joiner.node_ca().issue_node_certificate(request).await;
    assert_eq!(
        response.unwrap().into_inner().node_id,
        "- follower 127.0.0.1 0 false false"
    );
}

#[tokio::test]
async fn services_for_managers_refuse_other_callers() {
    let world = World::new().await;
    let worker = world.dial(&world.leader, "worker", Role::Worker).await;
    let joiner = world.joiner(&world.leader).await;
    let own = issue(&world.root, world.clock.now(), "worker", Role::Worker);
    let sealed = envelope_of(Some(&own));
    let headers = [("waxseal-envelope-bin", sealed.as_str())];
    for path in [
        RELAYED_BEAT,
        "/waxseal.v1.Relay/",
        "/waxseal.v1.Raft/Append",
        "/waxseal.v1.Raft/Snapshot",
        "/waxseal.v1.Control/Propose",
        "/waxseal.v1.Control/UnlockKey",
    ] {
        assert_eq!(
            code(beat(&worker, path, &headers).await),
            Code::PermissionDenied,
            "{path}"
        );
        assert_eq!(
            code(beat(&joiner, path, &headers).await),
            Code::PermissionDenied,
            "{path}"
        );
    }
    // A manager passes the check, although this server doesn't implement these services.
    let manager = world.dial(&world.leader, "follower", Role::Manager).await;
    let response = beat(&manager, "/waxseal.v1.Control/Propose", &[]).await;
    assert_eq!(code(response), Code::Unimplemented);
}

#[tokio::test]
async fn a_demoted_manager_relays_nothing() {
    let world = World::new().await;
    let sealed = envelope_of(Some(&issue(
        &world.root,
        world.clock.now(),
        "worker",
        Role::Worker,
    )));
    let headers = [("waxseal-envelope-bin", sealed.as_str())];
    let demoted = world.dial(&world.leader, "demoted", Role::Manager).await;
    assert!(beat(&demoted, RELAYED_BEAT, &headers).await.is_ok());
    let table = &world.table;
    table.demoted.lock().insert("demoted".to_owned());
    let refused = beat(&demoted, RELAYED_BEAT, &headers).await;
    assert_eq!(code(refused), Code::PermissionDenied);
    // Calls relayed through a demoted manager aren't served either.
    table.demoted.lock().insert("follower".to_owned());
    let worker = world.dial(&world.follower, "worker", Role::Worker).await;
    let refused = beat(&worker, BEAT, &[]).await;
    assert_eq!(code(refused), Code::PermissionDenied);
}

#[tokio::test]
async fn the_leader_believes_certificates_alone() {
    let (world, other) = (World::new().await, World::new().await);
    let manager = world.dial(&world.leader, "follower", Role::Manager).await;
    let now = world.clock.now();
    let relayed = async |sealed: &str| {
        let headers = [("waxseal-envelope-bin", sealed)];
        beat(&manager, RELAYED_BEAT, &headers).await
    };
    let good = envelope_of(Some(&issue(&world.root, now, "worker", Role::Worker)));
    assert_eq!(
        relayed(&good).await.unwrap(),
        "worker follower 192.0.2.9 0 false false"
    );
    // 1. A certificate from another cluster.
    let foreign = envelope_of(Some(&issue(&other.root, now, "worker", Role::Worker)));
    assert_eq!(code(relayed(&foreign).await), Code::Unauthenticated);
    // 2. An envelope without a certificate, a garbage envelope, and no envelope at all.
    assert_eq!(
        code(relayed(&envelope_of(None)).await),
        Code::Unauthenticated
    );
    assert_eq!(code(relayed("AAAA").await), Code::InvalidArgument);
    assert_eq!(
        code(beat(&manager, RELAYED_BEAT, &[]).await),
        Code::InvalidArgument
    );
    let twice = [
        ("waxseal-envelope-bin", good.as_str()),
        ("waxseal-envelope-bin", good.as_str()),
    ];
    assert_eq!(
        code(beat(&manager, RELAYED_BEAT, &twice).await),
        Code::InvalidArgument
    );
    // 3. An oversized envelope.
    let large = "A".repeat(limits::ENVELOPE_LIMIT * 4 / 3 + 8);
    assert_eq!(code(relayed(&large).await), Code::InvalidArgument);
    // 4. Other services, including the relay service itself.
    let headers = [("waxseal-envelope-bin", good.as_str())];
    for service in [
        "waxseal.v1.Relay/docker.swarmkit.v1.Dispatcher/Heartbeat",
        "waxseal.v1.Control/Propose",
        "docker.swarmkit.v1.CA/GetRootCACertificate",
    ] {
        let path = format!("/waxseal.v1.Relay/{service}");
        assert_eq!(
            code(beat(&manager, &path, &headers).await),
            Code::PermissionDenied,
            "{path}"
        );
    }
    // 5. An expired certificate. It is short-lived so that the relaying manager's stays valid.
    let key = NodeKey::generate().unwrap();
    let csr = Csr::parse(key.csr_pem().unwrap().as_bytes()).unwrap();
    let profile = NodeProfile {
        cluster_id: CLUSTER.to_owned(),
        node_id: "brief".to_owned(),
        role: Role::Worker,
        expiry: CertificateExpiry::new(Duration::from_hours(1)).unwrap(),
    };
    let serial = Serial::from_random([7; 20]).unwrap();
    let issued = world.root.issue(&profile, &csr, serial, now).unwrap();
    let brief = NodeCredentials::new(issued.pem.as_bytes(), key, world.root.trust(), now).unwrap();
    let brief = envelope_of(Some(&brief));
    assert!(relayed(&brief).await.is_ok());
    world.clock.advance(::time::Duration::hours(3));
    assert_eq!(code(relayed(&brief).await), Code::Unauthenticated);
}
