//! Tests sessions, and the messages about managers, the root, and this node.

use std::time::{Duration, Instant};

use tokio::{net::TcpListener, time::timeout};
use tonic::Status;
use waxseal_agent::AgentStatus;
use waxseal_ca::{Clock, IssuerRules, PublicKeyDigest, Role, RootAuthority};
use waxseal_cluster::objects::{Node, NodeRole, NodeSpec};
use waxseal_cluster::problem::{Obstacle, Problem};
use waxseal_wire::swarmkit::{EncryptionKey, Peer, SessionMessage, WeightedPeer};

use crate::{
    host::{Host, wait_for_status},
    manager::{Manager, secret, task},
};

/// The error that a manager sends to a removed node.
const REMOVED: &str = "Permission denied: node node was removed from swarm";

fn fails_with(status: &AgentStatus, text: &str) -> bool {
    status
        .session
        .error()
        .is_some_and(|it| it.text.contains(text))
}

#[tokio::test]
async fn a_session_sends_the_description_and_heartbeats() {
    let (manager, host) = (Manager::start().await, Host::default());
    let agent = host.agent(&manager);
    let request = manager
        .wait_for(|behaviour| behaviour.sessions.first().map(|s| s.0.clone()))
        .await;
    let description = request.description.unwrap();
    assert_eq!(request.session_id, "");
    assert_eq!(description.platform.unwrap().os, "linux");
    let tls = description.tls_info.unwrap();
    assert_eq!(tls.trust_root, manager.root.trust().pem());
    assert_eq!(
        tls.cert_issuer_public_key,
        manager.root.issuer_info().public_key_der
    );
    wait_for_status(&agent, |status| status.session.is_registered()).await;
    manager
        .wait_for(|behaviour| (behaviour.beats > 2).then_some(()))
        .await;
}

#[tokio::test]
async fn a_lost_connection_is_restored_with_the_old_session_id() {
    let (manager, host) = (Manager::start().await, Host::default());
    let _agent = host.agent(&manager);
    manager
        .wait_for(|behaviour| (behaviour.beats > 0).then_some(()))
        .await;
    assert_eq!(manager.connections.close_node("node"), 1);
    let again = manager
        .wait_for(|behaviour| behaviour.sessions.get(1).map(|session| session.0.clone()))
        .await;
    assert_eq!(again.session_id, "session");
}

#[tokio::test]
async fn a_removed_node_keeps_its_tasks_and_reports_it() {
    let (manager, host) = (Manager::start().await, Host::default());
    manager.with(|behaviour| behaviour.complete = vec![task("t", "")]);
    let agent = host.agent(&manager);
    host.wait_for(|kept| kept.tasks.get("t").map(drop)).await;
    let refusal = Status::permission_denied(REMOVED);
    manager.with(|behaviour| behaviour.refusal = Some(refusal));
    manager.connections.close_node("node");
    wait_for_status(&agent, |status| {
        status
            .session
            .error()
            .is_some_and(|it| it.cause.is_rejection())
    })
    .await;
    assert!(host.with(|kept| kept.stopped.is_empty() && kept.removed.is_empty()));
}

#[tokio::test]
async fn an_unreachable_manager_does_not_hide_a_rejection() {
    let (manager, host) = (Manager::start().await, Host::default());
    manager.with(|behaviour| behaviour.refusal = Some(Status::permission_denied(REMOVED)));
    let agent = host.agent(&manager);
    let is_refused = |status: &AgentStatus| fails_with(status, "the managers rejected this node");
    wait_for_status(&agent, is_refused).await;
    let broken = TcpListener::bind("127.0.0.1:0").await.unwrap();
    agent
        .known_managers()
        .add(&broken.local_addr().unwrap().to_string());
    let two_attempts = async {
        for _ in 0..2 {
            drop(broken.accept().await.unwrap());
        }
    };
    let mut status = agent.status();
    tokio::select! {
        hidden = status.wait_for(|status| !is_refused(status)) => panic!("{:?}", hidden.unwrap().session),
        done = timeout(Duration::from_secs(60), two_attempts) => done.unwrap(),
    }
    drop(broken);
    // A different response from the first manager replaces its rejection.
    manager.with(|behaviour| behaviour.refusal = Some(Status::unavailable("no leader")));
    wait_for_status(&agent, |status| !is_refused(status)).await;
}

#[tokio::test]
async fn a_removed_node_that_stops_orphans_stops_its_tasks() {
    let (manager, host) = (Manager::start().await, Host::default());
    manager.with(|behaviour| behaviour.complete = vec![task("t", "")]);
    host.with(|kept| kept.stops_orphans = true);
    let agent = host.agent(&manager);
    host.wait_for(|kept| kept.tasks.get("t").map(drop)).await;
    // Other rejections don't mean that the node was removed.
    let refusal = Status::permission_denied("another organization");
    manager.with(|behaviour| behaviour.refusal = Some(refusal));
    manager.connections.close_node("node");
    wait_for_status(&agent, |status| {
        fails_with(status, "the managers rejected this node")
    })
    .await;
    assert!(host.with(|kept| kept.stopped.is_empty()));
    let refusal = Status::permission_denied(REMOVED);
    manager.with(|behaviour| behaviour.refusal = Some(refusal));
    host.wait_for(|kept| kept.removed.contains(&"t".to_owned()).then_some(()))
        .await;
    assert_eq!(host.with(|kept| kept.stopped.clone()), ["t"]);
    wait_for_status(&agent, |status| {
        fails_with(status, "its tasks were stopped")
    })
    .await;
}

#[tokio::test]
async fn managers_are_stored_and_an_empty_list_is_ignored() {
    let (manager, host) = (Manager::start().await, Host::default());
    let agent = host.agent(&manager);
    manager
        .wait_for(|behaviour| (behaviour.beats > 0).then_some(()))
        .await;
    manager.say(|message| message.managers.clear()).await;
    let second = Peer {
        node_id: "second".to_owned(),
        addr: "127.0.0.1:1".to_owned(),
    };
    manager
        .say(|message| {
            message.managers.push(WeightedPeer {
                peer: None,
                weight: 5,
            });
            message.managers.push(WeightedPeer {
                peer: Some(second),
                weight: 5,
            });
        })
        .await;
    wait_for_status(&agent, |status| status.managers.len() == 2).await;
    let kept = host.with(|kept| kept.managers.clone());
    assert!(kept.iter().all(|managers| !managers.is_empty()), "{kept:?}");
}

#[tokio::test]
async fn network_keys_and_promotion_by_an_engine_are_reported_as_ignored() {
    let (manager, host) = (Manager::start_as(false).await, Host::default());
    let agent = host.agent(&manager);
    manager
        .wait_for(|behaviour| (behaviour.beats > 0).then_some(()))
        .await;
    let spec = NodeSpec {
        desired_role: NodeRole::Manager.into(),
        ..Default::default()
    };
    manager
        .say(|message| {
            message.network_bootstrap_keys = vec![EncryptionKey::default()];
            message.node = Some(Node {
                spec: Some(spec),
                role: NodeRole::Manager.into(),
                ..Default::default()
            });
        })
        .await;
    wait_for_status(&agent, |status| status.ignored.len() == 2).await;
    manager
        .say(|message| message.node = Some(Node::default()))
        .await;
    wait_for_status(&agent, |status| status.ignored.is_empty()).await;
    assert!(host.with(|kept| kept.identities.is_empty()));
}

#[tokio::test]
async fn a_worker_rejects_a_manager_certificate_from_docker() {
    let (manager, host) = (Manager::start_as(false).await, Host::default());
    let agent = host.agent(&manager);
    manager.with(|behaviour| behaviour.role = Role::Manager);
    wait_for_status(&agent, |status| status.session.is_registered()).await;
    let node = crate::manager::node_in(waxseal_cluster::objects::IssuanceState::Rotate);
    manager.say(|message| message.node = Some(node)).await;
    let is_promoted = |error: &Problem| error.obstacle() == Some(&Obstacle::PromotedByDocker);
    wait_for_status(&agent, |status| {
        status.renewal.error.as_ref().is_some_and(is_promoted)
    })
    .await;
    assert!(host.with(|kept| kept.identities.is_empty()));
}

#[tokio::test]
async fn a_changed_role_renews_the_certificate() {
    let (manager, host) = (Manager::start().await, Host::default());
    let agent = host.agent(&manager);
    let mut renewed = agent.renewed();
    manager
        .wait_for(|behaviour| (behaviour.beats > 0).then_some(()))
        .await;
    manager.with(|behaviour| behaviour.role = Role::Manager);
    manager
        .say(|message| {
            message.node = Some(Node {
                role: NodeRole::Manager.into(),
                ..Default::default()
            });
        })
        .await;
    renewed.changed().await.unwrap();
    // The role changes back, and this time the manager rejects the session.
    manager.with(|behaviour| {
        behaviour.role = Role::Worker;
        let text = "Permission denied: the certificate says swarm-manager, the node's record says \
                    swarm-worker; renew the certificate";
        behaviour.refusal = Some(Status::permission_denied(text));
    });
    manager.connections.close_node("node");
    renewed.changed().await.unwrap();
    assert_eq!(host.with(|kept| kept.identities.len()), 2);
}

#[tokio::test]
async fn a_root_that_does_not_cover_this_node_is_refused() {
    let (manager, host) = (Manager::start().await, Host::default());
    let agent = host.agent(&manager);
    manager
        .wait_for(|behaviour| (behaviour.beats > 0).then_some(()))
        .await;
    let other = RootAuthority::generate(manager.clock.now()).unwrap();
    manager
        .say(|message| message.root_ca = other.trust().pem().to_vec())
        .await;
    wait_for_status(&agent, |status| status.ignored.len() == 1).await;
    manager
        .say(|message| message.root_ca = b"garbage".to_vec())
        .await;
    assert!(host.with(|kept| kept.roots.is_empty()));
    assert_eq!(manager.with(|behaviour| behaviour.sessions.len()), 1);
}

#[tokio::test]
async fn a_root_that_covers_this_node_is_stored_before_use() {
    let (manager, host) = (Manager::start().await, Host::default());
    let _agent = host.agent(&manager);
    manager
        .wait_for(|behaviour| (behaviour.beats > 0).then_some(()))
        .await;
    let other = RootAuthority::generate(manager.clock.now()).unwrap();
    let both = [manager.root.trust().pem(), other.trust().pem()].concat();
    manager.say(|message| message.root_ca = both.clone()).await;
    let again = manager
        .wait_for(|behaviour| behaviour.sessions.get(1).map(|session| session.0.clone()))
        .await;
    assert_eq!(
        again.description.unwrap().tls_info.unwrap().trust_root,
        both
    );
    assert_eq!(host.with(|kept| kept.roots[0].clone()), both);
}

#[tokio::test]
async fn a_manager_of_another_ca_below_the_root_is_not_trusted() {
    let (manager, host) = (Manager::start().await, Host::default());
    let agent = host.agent(&manager);
    wait_for_status(&agent, |status| status.session.is_registered()).await;
    let other = RootAuthority::generate(manager.clock.now()).unwrap();
    let key = |root: &RootAuthority| {
        let key = PublicKeyDigest::of_spki(&root.issuer_info().public_key_der);
        key.as_bytes().to_vec()
    };
    let counts = async |issuers: &[&RootAuthority]| {
        manager
            .say(|message| {
                message.issuers = issuers.iter().map(|root| key(root)).collect();
                message.issuer_rules = true;
                // The agent reports this invalid field, which proves that it read the message.
                message.root_ca = b"garbage".to_vec();
            })
            .await;
        wait_for_status(&agent, |status| status.ignored.len() == 1).await;
        manager.connections.close_node("node");
    };
    counts(&[&other, &manager.root]).await;
    manager
        .wait_for(|behaviour| behaviour.sessions.get(1).map(drop))
        .await;
    wait_for_status(&agent, |status| status.ignored.is_empty()).await;
    counts(&[&other]).await;
    wait_for_status(&agent, |status| {
        fails_with(status, "not issued by this cluster's CA")
    })
    .await;
    assert_eq!(manager.with(|behaviour| behaviour.sessions.len()), 2);
}

#[tokio::test]
async fn issuer_rules_apply_until_a_manager_sends_others() {
    let (manager, host) = (Manager::start().await, Host::default());
    let agent = host.agent(&manager);
    wait_for_status(&agent, |status| status.session.is_registered()).await;
    let own = PublicKeyDigest::of_spki(&manager.root.issuer_info().public_key_der);
    let say = async |issuers: &[&[u8]], rules: bool| {
        let said = |message: &mut SessionMessage| {
            message.issuers = issuers.iter().map(|key| key.to_vec()).collect();
            message.issuer_rules = rules;
        };
        manager.say(said).await;
    };
    let pinned = IssuerRules {
        only: Some(vec![own]),
        refused: Vec::new(),
    };
    say(&[own.as_bytes()], true).await;
    host.wait_for(|kept| (kept.issuers.last() == Some(&pinned)).then_some(()))
        .await;
    // 1. A list with an invalid entry is ignored and reported.
    say(&[own.as_bytes(), &[7; 31]], true).await;
    wait_for_status(&agent, |status| status.ignored.len() == 1).await;
    // 2. A manager that doesn't send rules, such as a stock manager.
    say(&[], false).await;
    wait_for_status(&agent, |status| status.ignored.is_empty()).await;
    assert_eq!(host.with(|kept| kept.issuers.clone()), [pinned]);
    // 3. A manager whose root has no intermediate CAs.
    say(&[], true).await;
    let open = IssuerRules::default();
    host.wait_for(|kept| (kept.issuers.last() == Some(&open)).then_some(()))
        .await;
}

#[tokio::test]
async fn a_root_that_cannot_be_stored_is_not_used() {
    let (manager, host) = (Manager::start().await, Host::default());
    let _agent = host.agent(&manager);
    host.with(|kept| kept.store_fails = true);
    manager
        .wait_for(|behaviour| (behaviour.beats > 0).then_some(()))
        .await;
    let other = RootAuthority::generate(manager.clock.now()).unwrap();
    let both = [manager.root.trust().pem(), other.trust().pem()].concat();
    manager.say(|message| message.root_ca = both.clone()).await;
    let beats = manager.with(|behaviour| behaviour.beats);
    manager
        .wait_for(|behaviour| (behaviour.beats > beats + 2).then_some(()))
        .await;
    assert_eq!(manager.with(|behaviour| behaviour.sessions.len()), 1);
    // The agent tries again without another message.
    host.with(|kept| kept.store_fails = false);
    host.wait_for(|kept| kept.roots.contains(&both).then_some(()))
        .await;
}

#[tokio::test]
async fn a_gap_in_the_assignments_ends_the_session_and_applies_nothing() {
    let (manager, host) = (Manager::start().await, Host::default());
    manager.with(|behaviour| behaviour.complete = vec![task("a", "")]);
    let _agent = host.agent(&manager);
    host.wait_for(|kept| kept.tasks.get("a").map(drop)).await;
    manager.lose_a_change();
    manager.with(|behaviour| behaviour.complete.push(task("b", "")));
    let remove = waxseal_wire::swarmkit::assignment_change::Action::Remove;
    manager.assign(vec![(remove, task("a", ""))]).await;
    manager
        .wait_for(|behaviour| behaviour.sessions.get(1).map(drop))
        .await;
    host.wait_for(|kept| kept.tasks.get("b").map(drop)).await;
    assert!(host.with(|kept| kept.stopped.is_empty()));
    assert_eq!(manager.with(|behaviour| behaviour.sessions.len()), 2);
}

#[tokio::test]
async fn five_mebibytes_of_secrets_fit_one_message() {
    let (manager, host) = (Manager::start().await, Host::default());
    let data = vec![7; 500_000];
    let mut complete: Vec<_> = (0..11).map(|n| secret(&format!("s{n}"), &data)).collect();
    complete.push(task("t", "s10"));
    manager.with(|behaviour| behaviour.complete = complete);
    let _agent = host.agent(&manager);
    let launched = host.wait_for(|kept| kept.launched.first().cloned()).await;
    assert_eq!(launched, ("t".to_owned(), vec![data]));
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(manager.with(|behaviour| behaviour.sessions.len()), 1);
}

#[tokio::test]
async fn another_manager_is_used_when_one_disappears() {
    let (manager, host) = (Manager::start().await, Host::default());
    let agent = host.agent(&manager);
    manager
        .wait_for(|behaviour| (behaviour.beats > 0).then_some(()))
        .await;
    // Add two more managers: one is gone, and the other never responds to a handshake.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let others = [
        "127.0.0.1:1".to_owned(),
        silent.local_addr().unwrap().to_string(),
    ];
    manager
        .say(|message| {
            for addr in others.clone() {
                message.managers.push(WeightedPeer {
                    peer: Some(Peer {
                        node_id: addr.clone(),
                        addr,
                    }),
                    weight: 256,
                });
            }
        })
        .await;
    wait_for_status(&agent, |status| status.managers.len() == 3).await;
    let sessions = manager.with(|behaviour| behaviour.sessions.len());
    let begun = Instant::now();
    manager.connections.close_node("node");
    manager
        .wait_for(|behaviour| (behaviour.sessions.len() > sessions).then_some(()))
        .await;
    // Each round tries every manager once, even with a low weight. The unresponsive one takes 2 s.
    let took = begun.elapsed();
    assert!(took < Duration::from_millis(3_500), "{took:?}");
}
