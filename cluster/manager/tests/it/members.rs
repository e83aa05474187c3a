//! Tests membership, elections, and failover with several managers.

use std::time::Duration;

use tokio::sync::broadcast;
use waxseal_ca::Role;
use waxseal_cluster::{
    ChangeRecord,
    events::Event,
    objects::{NodeRole, RemoveNode, command::Op},
};
use waxseal_manager::{JoinCluster, Leader, Manager, Start, StartError, component};
use waxseal_wire::{
    Credentials, ManagerChannel,
    waxseal::{HelloRequest, RaftHeader, RaftVote, VoteRequest},
};

use crate::{
    group::{Group, Site},
    support::{CLUSTER, DEADLINE, World, add_node, create_secret, dek, is_cut, wait_until},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreachable_manager_does_not_join() {
    let mut group = Group::of(1).await;
    let site = Site::new(2);
    let addr = group.sites[0].addr();
    add_node(group.sites[0].manager(), "manager2", NodeRole::Manager).await;
    // Nothing listens on the address that the new manager advertises.
    let mut config = group.world.config("manager2", site.raft_id, site.port);
    config.advertise_addr = "127.0.0.1:1".into();
    let join = || Start::Join(JoinCluster::new(vec![addr.clone()]));
    let refused = Manager::start_on(site.disk.clone(), config, join()).await;
    let Err(StartError::Join {
        reason,
        should_retry,
        is_unreachable: true,
    }) = refused
    else {
        panic!("it joined");
    };
    assert!(!should_retry, "a rejected join must not be retried");
    assert!(
        reason.contains("127.0.0.1:1 could not be reached"),
        "{reason}"
    );
    assert_eq!(group.sites[0].manager().raft.members().len(), 1);
    // A node that isn't recorded as a manager can't join either.
    let config = group.world.config("manager9", 0x99, Site::new(9).port);
    let joining = Manager::start_on(Site::new(9).disk, config, join());
    assert!(matches!(joining.await, Err(StartError::Join { .. })));
    assert_eq!(group.sites[0].manager().raft.members().len(), 1);
    // The rejected requests changed nothing.
    group.sites.push(site);
    group.start(1, join()).await.unwrap();
    assert_eq!(group.sites[0].manager().raft.members().len(), 2);
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_current_members_are_accepted() {
    let group = Group::of(2).await;
    add_node(group.sites[0].manager(), "w1", NodeRole::Worker).await;
    let to = group.sites[0].raft_id;
    let request = |from, to, incarnation| VoteRequest {
        header: Some(RaftHeader {
            cluster_id: CLUSTER.into(),
            incarnation,
            from,
            to,
            process: 0,
        }),
        vote: Some(RaftVote {
            term: 1_000,
            leader: from,
            committed: false,
        }),
        last: None,
        transfer_from: None,
    };
    let asks = async |node_id: &str, role, request: VoteRequest| {
        let credentials = group.world.credentials(node_id, role);
        let channel = group
            .world
            .dial(group.sites[0].manager(), credentials)
            .await;
        let response = channel.raft().vote(request).await;
        response.map(|response| response.into_inner().granted)
    };
    let second = group.sites[1].raft_id;
    // Try a worker, a manager certificate for a node recorded as a worker, another node's Raft ID,
    // a second Raft ID for the caller's node, a previous Raft ID, and a previous incarnation.
    assert!(
        asks("w1", Role::Worker, request(second, to, 1))
            .await
            .is_err()
    );
    assert!(asks("w1", Role::Manager, request(9, to, 1)).await.is_err());
    assert!(
        asks("manager1", Role::Manager, request(second, to, 1))
            .await
            .is_err()
    );
    assert!(
        asks("manager2", Role::Manager, request(9, to, 1))
            .await
            .is_err()
    );
    assert!(
        asks("manager2", Role::Manager, request(second, 9, 1))
            .await
            .is_err()
    );
    let old = asks("manager2", Role::Manager, request(second, to, 0)).await;
    assert!(!old.unwrap(), "a leader that works is not deposed");
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_managers_replicate_and_survive_their_leader() {
    let mut group = Group::of(3).await;
    let watched = group
        .sites
        .iter()
        .map(|site| site.changes.subscribe_to_all());
    let mut watched: Vec<_> = watched.collect();
    let mut ids: Vec<_> = (0..20).map(|n| format!("s{n}")).collect();
    for id in &ids {
        group.write(id).await;
    }
    group.all_have(&ids).await;
    let leader = group.leader().await;
    let members = group.sites[leader].manager().raft.members();
    assert_eq!(members.len(), 3);
    assert!(
        members
            .iter()
            .all(|member| member.voter && member.reachable)
    );

    group.kill(leader);
    let pause = group.write("after").await;
    println!("the leader was killed; the next write took {pause:?}");
    assert!(pause < Duration::from_secs(5), "{pause:?}");
    ids.push("after".into());
    group.all_have(&ids).await;
    // Events continue, and are the same on all managers.
    watched.remove(leader);
    let one = secret_events(&mut watched[0], "after").await;
    assert_eq!(one, secret_events(&mut watched[1], "after").await);
    let told: Vec<_> = one.into_iter().map(|event| event.id).collect();
    assert_eq!(told, ids);

    group.start(leader, Start::Resume).await.unwrap();
    group.all_have(&ids).await;
    group.end().await;
}

/// Collects secret events up to the event for `last`.
async fn secret_events(changes: &mut broadcast::Receiver<ChangeRecord>, last: &str) -> Vec<Event> {
    let mut events = Vec::<Event>::new();
    while events.last().is_none_or(|event| event.id != last) {
        let record = tokio::time::timeout(DEADLINE, changes.recv()).await;
        let of_record: Vec<_> = Event::from_record(&record.unwrap().unwrap()).collect();
        events.extend(of_record.into_iter().filter(|event| event.kind == "secret"));
    }
    events
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_a_quorum_loses_its_role_and_all_restart() {
    let mut group = Group::of(3).await;
    group.write("before").await;
    let leader = group.leader().await;
    for site in (0..3).filter(|site| *site != leader) {
        group.kill(site);
    }
    let mut known = group.sites[leader].manager().raft.leader();
    let lost = known.wait_for(|known| *known == Leader::None);
    let lost = tokio::time::timeout(Duration::from_secs(5), lost).await;
    assert!(lost.is_ok(), "it still leads");
    drop(lost);
    let refused = create_secret(group.sites[leader].manager(), "lost", 10);
    let refused = tokio::time::timeout(DEADLINE, refused).await;
    assert!(
        !matches!(refused, Ok(Ok(()))),
        "acknowledged without a quorum"
    );
    group.kill(leader);
    // Start the managers one at a time. Startup doesn't wait for the others.
    for site in 0..3 {
        group.start(site, Start::Resume).await.unwrap();
    }
    let pause = group.write("after").await;
    println!("all restarted; the first write took {pause:?}");
    group.all_have(&["before".into(), "after".into()]).await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leadership_can_be_transferred_and_a_stop_does_so() {
    let mut group = Group::of(3).await;
    group.write("one").await;
    let leader = group.leader().await;
    let successor = (leader + 1) % 3;
    let heir_id = group.sites[successor].raft_id;
    let begun = std::time::Instant::now();
    let manager = group.sites[leader].manager();
    manager
        .raft
        .transfer_leadership(Some(heir_id))
        .await
        .unwrap();
    println!("handed over in {:?}", begun.elapsed());
    assert_eq!(group.leader().await, successor);
    group.write("two").await;

    let begun = std::time::Instant::now();
    let stopped = group.sites[successor].manager.take().unwrap();
    stopped.shutdown(DEADLINE).await;
    drop(stopped);
    println!("stopped in {:?}", begun.elapsed());
    let pause = group.write("three").await;
    println!("the leader was stopped; the next write took {pause:?}");
    group.start(successor, Start::Resume).await.unwrap();
    group
        .all_have(&["one".into(), "two".into(), "three".into()])
        .await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_is_removed_and_replaced() {
    let mut group = Group::of(3).await;
    let leader = group.leader().await;
    let gone = (leader + 1) % 3;
    let gone_id = group.sites[gone].raft_id;
    let manager = group.sites[leader].manager();
    manager.raft.remove_member(gone_id).await.unwrap();
    assert_eq!(manager.raft.members().len(), 2);
    // The removed manager doesn't start an election after it stops hearing from the leader.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(group.leader().await, leader);
    group.kill(gone);
    group.write("without").await;
    group.join(4).await.unwrap();
    assert_eq!(group.sites[leader].manager().raft.members().len(), 3);
    group.all_have(&["without".into()]).await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_manager_continues_alone_if_the_others_are_lost() {
    let mut group = Group::of(3).await;
    let ids: Vec<_> = (0..5).map(|n| format!("s{n}")).collect();
    for id in &ids {
        group.write(id).await;
    }
    group.all_have(&ids).await;
    let leader = group.leader().await;
    let left = (leader + 1) % 3;
    for site in 0..3 {
        group.kill(site);
    }
    group.start(left, Start::ForceNew).await.unwrap();
    let manager = group.sites[left].manager();
    assert_eq!(manager.raft.members().len(), 1);
    let incarnation = manager.read(|state| state.cluster().unwrap().incarnation);
    assert_eq!(incarnation, 2);
    group.all_have(&ids).await;
    group.write("alone").await;

    // The previous leader comes back. Its vote request is rejected with instructions.
    let former = &group.sites[leader];
    let credentials = group.world.credentials(&former.node_id, Role::Manager);
    let channel = group
        .world
        .dial(group.sites[left].manager(), credentials)
        .await;
    let vote = VoteRequest {
        header: Some(RaftHeader {
            cluster_id: CLUSTER.into(),
            incarnation: 1,
            from: former.raft_id,
            to: group.sites[left].raft_id,
            process: 0,
        }),
        vote: Some(RaftVote {
            term: 1_000,
            leader: former.raft_id,
            committed: false,
        }),
        last: None,
        transfer_from: None,
    };
    let refused = channel.raft().vote(vote).await.unwrap_err();
    assert!(
        refused.message().contains("--force-new-cluster"),
        "{refused}"
    );
    group.start(leader, Start::Resume).await.unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    group.write("still-alone").await;
    group.kill(leader);
    // The manager is still the only member after a restart, and others can join.
    let node_id = group.sites[left].node_id.clone();
    group.record_certificate(&node_id).await;
    group.kill(left);
    group.start(left, Start::Resume).await.unwrap();
    group.write("after").await;
    group.join(5).await.unwrap();
    group.all_have(&["alone".into(), "after".into()]).await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_without_a_log_cannot_force_a_new_cluster() {
    let world = World::new();
    let forced = world.start(Start::ForceNew).await;
    assert!(matches!(forced, Err(StartError::NothingToForce)));
    // Nothing was written.
    world.found().await.shutdown(DEADLINE).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forced_new_cluster_ignores_former_members_from_the_start() {
    let mut group = Group::of(2).await;
    group.write("before").await;
    group.all_have(&["before".into()]).await;
    let former = group.leader().await;
    let left = 1 - former;
    group.kill(0);
    group.kill(1);
    let former = &group.sites[former];
    let vote = VoteRequest {
        header: Some(RaftHeader {
            cluster_id: CLUSTER.into(),
            incarnation: 1,
            from: former.raft_id,
            to: group.sites[left].raft_id,
            process: 0,
        }),
        vote: Some(RaftVote {
            term: 1_000,
            leader: former.raft_id,
            committed: false,
        }),
        last: None,
        transfer_from: None,
    };
    let credentials = group.world.credentials(&former.node_id, Role::Manager);
    let live = group.world.live(group.world.root.trust(), credentials);
    let addr = group.sites[left].addr();
    // The removed member calls continuously while the other manager starts on a slow disk.
    let calling = tokio::spawn(async move {
        loop {
            let dialled = ManagerChannel::dial(&addr, Credentials::Member(&live)).await;
            if let Ok(channel) = dialled {
                match channel.raft().vote(vote.clone()).await {
                    // The removal closes the connection, possibly during a call.
                    Err(status) if is_cut(status.code()) => {}
                    response => return response,
                }
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    group.sites[left].slowness.set(Duration::from_millis(300));
    group.start(left, Start::ForceNew).await.unwrap();
    group.sites[left].slowness.set(Duration::ZERO);
    let refused = calling.await.unwrap().unwrap_err();
    assert!(
        refused.message().contains("--force-new-cluster"),
        "{refused}"
    );
    // None of the calls that were cut off had any effect.
    assert!(group.sites[left].manager().raft.position().term < 1_000);
    // Forcing a new cluster again, as after a crash before it was recorded, loses nothing.
    group.write("alone").await;
    group.kill(left);
    group.start(left, Start::ForceNew).await.unwrap();
    group.all_have(&["before".into(), "alone".into()]).await;
    assert_eq!(group.sites[left].manager().raft.members().len(), 1);
    group.write("again").await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_that_catches_up_disconnects_removed_nodes() {
    let mut group = Group::of(3).await;
    add_node(group.sites[0].manager(), "w1", NodeRole::Worker).await;
    group.write("before").await;
    group.all_have(&["before".into()]).await;
    let behind = (group.leader().await + 1) % 3;
    group.kill(behind);
    let leader = group.leader().await;
    let removal = RemoveNode {
        node_id: "w1".into(),
        force: true,
        ..RemoveNode::default()
    };
    let manager = group.sites[leader].manager();
    let removed = manager.propose(component("test"), Op::RemoveNode(removal));
    removed.await.unwrap();
    let others: Vec<_> = group.running().collect();
    for other in &others {
        group.kill(*other);
    }
    // The lagging manager's log still has the node, and no other manager is up to correct it.
    group.start(behind, Start::Resume).await.unwrap();
    let worker = group
        .world
        .worker(group.sites[behind].manager(), "w1")
        .await;
    worker.hello().greet(HelloRequest::default()).await.unwrap();
    for other in others {
        group.start(other, Start::Resume).await.unwrap();
    }
    tokio::time::timeout(DEADLINE, worker.closed())
        .await
        .unwrap();
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_disconnects_nodes_that_it_lacks() {
    let mut group = Group::of(3).await;
    let leader = group.leader().await;
    add_node(group.sites[leader].manager(), "w1", NodeRole::Worker).await;
    group.write("before").await;
    group.all_have(&["before".into()]).await;
    let behind = (leader + 1) % 3;
    group.kill(behind);
    let removal = RemoveNode {
        node_id: "w1".into(),
        force: true,
        ..RemoveNode::default()
    };
    let manager = group.sites[leader].manager();
    let removed = manager.propose(component("test"), Op::RemoveNode(removal));
    removed.await.unwrap();
    group.write("after").await;
    group.all_have(&["after".into()]).await;
    // The other managers now have the removal only in a snapshot.
    let others: Vec<_> = group.running().collect();
    for other in &others {
        let manager = group.sites[*other].manager();
        manager.raft.rotate_dek(dek(2)).await.unwrap();
    }
    for other in &others {
        group.kill(*other);
    }
    group.world.retire(dek(2), dek(1));
    group.start(behind, Start::Resume).await.unwrap();
    let manager = group.sites[behind].manager();
    let worker = group.world.worker(manager, "w1").await;
    worker.hello().greet(HelloRequest::default()).await.unwrap();
    for other in others {
        group.start(other, Start::Resume).await.unwrap();
    }
    let closed = tokio::time::timeout(DEADLINE, worker.closed());
    closed.await.unwrap();
    group.all_have(&["after".into()]).await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_written_after_a_stop_that_had_too_little_time() {
    let group = Group::of(1).await;
    let site = &group.sites[0];
    let manager = site.manager();
    let stop = async {
        let mut shutdown = Box::pin(manager.shutdown(Duration::from_millis(200)));
        let attempt = site.slowness.hold_during(async {
            wait_until(|| site.slowness.has_blocked()).await;
            tokio::time::timeout(Duration::from_secs(1), &mut shutdown).await
        });
        assert!(attempt.await.is_err(), "the manager stopped during a sync");
        shutdown.await;
        assert!(!site.slowness.is_syncing());
    };
    let ((), _) = tokio::join!(biased; stop, create_secret(manager, "late", 100));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_disk_loses_no_acknowledged_write() {
    let mut group = Group::of(3).await;
    group.write("before").await;
    group.all_have(&["before".into()]).await;
    let leader = group.leader().await;
    let (set_back, lagging) = ((leader + 1) % 3, (leader + 2) % 3);
    // 1. Copy one disk while its manager is stopped.
    group.kill(set_back);
    let copy = group.sites[set_back].disk.copy();
    group.start(set_back, Start::Resume).await.unwrap();
    // 2. Commit writes with that manager while the third one is down.
    group.kill(lagging);
    let ids: Vec<_> = (0..10).map(|n| format!("s{n}")).collect();
    for id in &ids {
        group.write(id).await;
    }
    // 3. Restore the copy and start the third manager. The two form a quorum that lacks the writes,
    //    and would elect a leader if they didn't check first. The manager with the writes comes
    //    back shortly afterward.
    group.kill(set_back);
    group.kill(leader);
    group.sites[set_back].disk = std::sync::Arc::new(copy);
    group.start(set_back, Start::Resume).await.unwrap();
    group.start(lagging, Start::Resume).await.unwrap();
    tokio::time::sleep(Duration::from_millis(500)).await;
    group.start(leader, Start::Resume).await.unwrap();
    group.all_have(&ids).await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_far_behind_gets_a_snapshot() {
    let mut group = Group::of(3).await;
    let leader = group.leader().await;
    let behind = (leader + 1) % 3;
    group.kill(behind);
    // A key rotation finishes with a snapshot and an empty log.
    for n in 0..30 {
        create_secret(group.sites[leader].manager(), &format!("s{n}"), 100_000)
            .await
            .unwrap();
    }
    group.sites[leader]
        .manager()
        .raft
        .rotate_dek(dek(2))
        .await
        .unwrap();
    group.join(4).await.unwrap();
    group.start(behind, Start::Resume).await.unwrap();
    let ids: Vec<_> = (0..30).map(|n| format!("s{n}")).collect();
    group.all_have(&ids).await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn managers_that_move_find_each_other_again() {
    let mut group = Group::of(3).await;
    let leader = group.leader().await;
    let moved = (leader + 1) % 3;
    // One manager restarts at a new address and reports it.
    group.kill(moved);
    group.sites[moved].port = Site::new(0).port;
    group.start(moved, Start::Resume).await.unwrap();
    let (id, addr) = (group.sites[moved].raft_id, group.sites[moved].addr());
    let begun = std::time::Instant::now();
    loop {
        let members = group.sites[leader].manager().raft.members();
        if members
            .iter()
            .any(|member| member.raft_id == id && member.addr == addr)
        {
            break;
        }
        assert!(begun.elapsed() < DEADLINE, "{members:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    group.write("one").await;
    group.all_have(&["one".into()]).await;
    // All managers move, and two of them are given the first one's new address.
    for site in 0..3 {
        group.kill(site);
    }
    for site in 0..3 {
        group.sites[site].port = Site::new(0).port;
        group.start(site, Start::Resume).await.unwrap();
    }
    let first = group.sites[0].addr();
    for site in [1, 2] {
        group.sites[site]
            .manager()
            .raft
            .add_peer(&first)
            .await
            .unwrap();
    }
    group.write("two").await;
    group.all_have(&["one".into(), "two".into()]).await;
    // A server that isn't a member is not accepted as a peer.
    let other = Group::of(1).await;
    let stranger = other.sites[0].addr();
    assert!(
        group.sites[0]
            .manager()
            .raft
            .add_peer(&stranger)
            .await
            .is_err()
    );
    other.end().await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run tests/run"]
async fn a_short_disk_stall_is_harmless_and_a_slow_disk_transfers_the_leadership() {
    let group = Group::of(3).await;
    let leader = group.leader().await;
    let term = group.sites[leader].manager().raft.leader().borrow().clone();
    // 1. A single sync takes 1.5 s. The write waits, and nothing else happens.
    group.sites[leader]
        .slowness
        .set(Duration::from_millis(1_500));
    let stalled = group.write("stalled").await;
    group.sites[leader].slowness.set(Duration::ZERO);
    println!("a write over a stall took {stalled:?}");
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    assert_eq!(*group.sites[leader].manager().raft.leader().borrow(), term);
    // 2. Every sync is slow.
    group.sites[leader].slowness.set(Duration::from_millis(700));
    let begun = std::time::Instant::now();
    let mut n = 0;
    while group.leader().await == leader {
        group.write(&format!("slow{n}")).await;
        n += 1;
        assert!(begun.elapsed() < Duration::from_secs(40), "it still leads");
    }
    println!("handed over after {n} writes, {:?}", begun.elapsed());
    group.write("after").await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_with_a_wrong_clock_does_not_lead() {
    let mut group = Group::of(3).await;
    let leader = group.leader().await;
    let wrong = (leader + 1) % 3;
    group.kill(wrong);
    group.sites[wrong].ahead = Duration::from_hours(2);
    group.start(wrong, Start::Resume).await.unwrap();
    group.write("one").await;
    group.all_have(&["one".into()]).await;
    let id = group.sites[wrong].raft_id;
    let manager = group.sites[leader].manager();
    let mut known = group.sites[wrong].manager().raft.leader();
    let led = tokio::spawn(async move {
        let leads = known.wait_for(|known| matches!(known, Leader::Me { .. }));
        tokio::time::timeout(Duration::from_secs(6), leads)
            .await
            .is_ok()
    });
    // That manager may briefly win the election, but it doesn't propose anything.
    let _ = manager.raft.transfer_leadership(Some(id)).await;
    group.write("two").await;
    assert_ne!(group.leader().await, wrong);
    assert!(!led.await.unwrap(), "it led");
    group.end().await;
}

/// Repeatedly kills two of five managers, sometimes with a power failure, while secrets are being
/// created. In the end, every manager must have every acknowledged secret.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run tests/run"]
async fn five_managers_keep_every_acknowledged_write() {
    const ROUNDS: u64 = 8;
    let mut group = Group::of(5).await;
    let mut seed = std::time::UNIX_EPOCH
        .elapsed()
        .unwrap()
        .subsec_nanos()
        .into();
    println!("seed {seed}");
    let mut random = move |below: usize| {
        seed = u64::wrapping_mul(seed, 6_364_136_223_846_793_005).wrapping_add(1);
        usize::try_from(seed >> 33).unwrap() % below
    };
    let mut written = Vec::new();
    for round in 0..ROUNDS {
        let leader = group.leader().await;
        let first = if random(2) == 0 { leader } else { random(5) };
        let second = (first + 1 + random(4)) % 5;
        for site in [first, second] {
            if random(2) == 0 {
                // A power failure loses everything that wasn't synced.
                group.sites[site].disk.power_cycle();
            }
            group.kill(site);
            for n in 0..1 + random(5) {
                let id = format!("r{round}-{site}-{n}");
                group.write(&id).await;
                written.push(id);
            }
        }
        for site in [first, second] {
            group.start(site, Start::Resume).await.unwrap();
        }
        if random(2) == 0 {
            group.all_have(&written).await;
        }
    }
    group.all_have(&written).await;
    group.end().await;
}
