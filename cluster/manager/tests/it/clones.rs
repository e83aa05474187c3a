//! Tests multiple hosts that share one node's identity.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tonic::{Code, Status, Streaming};
use waxseal_ca::Role;
use waxseal_cluster::objects::{NodeState, PossibleClone};
use waxseal_manager::{Leader, Manager, Start};
use waxseal_wire::{
    ManagerChannel,
    swarmkit::{HeartbeatRequest, SessionMessage, SessionRequest},
    waxseal::WithdrawRequest,
};

use crate::{
    group::{Group, Site},
    support::{DEADLINE, World, open_session},
};

async fn beat(channel: &ManagerChannel, session_id: &str) -> Result<(), Status> {
    let request = HeartbeatRequest {
        report: None,
        session_id: session_id.to_owned(),
        is_released: false,
    };
    channel.dispatcher().heartbeat(request).await.map(drop)
}

fn seen(manager: &Manager) -> Option<PossibleClone> {
    manager.read(|state| state.node("w1").unwrap().possible_clone.clone())
}

#[tokio::test]
async fn a_second_host_gets_no_session_while_the_first_runs_and_is_reported() {
    let world = World::new();
    let manager = world.found().await;
    let credentials = world.credentials("w1", Role::Worker);
    let first = world.dial(&manager, credentials.clone()).await;
    let (mut messages, told) = open_session(&first).await.unwrap();
    // 1. The manager doesn't know yet whether the first host is still running.
    let second = world.dial(&manager, credentials).await;
    let refused = open_session(&second).await.unwrap_err();
    assert_eq!(refused.code(), Code::AlreadyExists, "{refused}");
    assert!(refused.message().contains("copy"), "{refused}");
    assert_eq!(seen(&manager), None);
    // 2. The first host sends a heartbeat.
    beat(&first, &told.session_id).await.unwrap();
    let refused = open_session(&second).await.unwrap_err();
    assert_eq!(refused.code(), Code::AlreadyExists, "{refused}");
    let clone = seen(&manager).unwrap();
    assert_eq!((clone.addr.as_str(), clone.count), ("127.0.0.1", 1));
    beat(&first, &told.session_id).await.unwrap();
    assert!(is_quiet(&mut messages).await);
    // 3. The process that had the session can open a new one immediately.
    let request = SessionRequest {
        session_id: told.session_id.clone(),
        ..SessionRequest::default()
    };
    let again = first.dispatcher().session(request).await;
    let again = again.unwrap();
    // 4. Once the first host is gone, the second host takes over as the node.
    drop((messages, again, first));
    let (_messages, _) = open_session(&second).await.unwrap();
    manager.shutdown(DEADLINE).await;
}

#[tokio::test]
async fn a_late_session_request_does_not_mark_the_node_as_a_clone() {
    let world = World::new();
    let manager = world.found().await;
    let credentials = world.credentials("w1", Role::Worker);
    let earlier = world.dial(&manager, credentials.clone()).await;
    let current = world.dial(&manager, credentials).await;
    let (_messages, told) = open_session(&current).await.unwrap();
    let beating = async {
        loop {
            beat(&current, &told.session_id).await.unwrap();
            sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        late = open_session(&earlier) => assert_eq!(late.unwrap_err().code(), Code::AlreadyExists),
        () = beating => {}
    }
    assert_eq!(seen(&manager), None);
    manager.shutdown(DEADLINE).await;
}

/// Returns true if a session stays open.
async fn is_quiet(messages: &mut Streaming<SessionMessage>) -> bool {
    loop {
        match timeout(Duration::from_millis(300), messages.message()).await {
            Err(_) => return true,
            Ok(Ok(Some(_))) => {}
            Ok(_) => return false,
        }
    }
}

#[tokio::test]
async fn a_restarted_node_gets_its_session_at_once() {
    let world = World::new();
    let manager = world.found().await;
    for _ in 0..3 {
        let channel = world.worker(&manager, "w1").await;
        let opening = timeout(Duration::from_secs(1), open_session(&channel));
        let (_messages, told) = opening.await.unwrap().unwrap();
        beat(&channel, &told.session_id).await.unwrap();
    }
    assert_eq!(seen(&manager), None);
    manager.shutdown(DEADLINE).await;
}

#[tokio::test]
async fn a_failed_join_is_removed_and_a_member_is_not() {
    let world = World::new();
    let manager = world.found().await;
    let channel = world.worker(&manager, "w1").await;
    let anonymous = world.joiner(&manager).await;
    let refused = anonymous.reclaim().withdraw(WithdrawRequest {}).await;
    assert_eq!(refused.unwrap_err().code(), Code::Unauthenticated);
    let session = open_session(&channel).await.unwrap();
    let refused = channel.reclaim().withdraw(WithdrawRequest {}).await;
    assert_eq!(refused.unwrap_err().code(), Code::FailedPrecondition);
    drop(session);
    for (id, role) in [("w2", Role::Worker), ("m2", Role::Manager)] {
        crate::support::add_node(
            &manager,
            id,
            match role {
                Role::Worker => waxseal_cluster::objects::NodeRole::Worker,
                Role::Manager => waxseal_cluster::objects::NodeRole::Manager,
            },
        )
        .await;
        let channel = world.dial(&manager, world.credentials(id, role)).await;
        // The response may be lost when the connection closes.
        let _ = channel.reclaim().withdraw(WithdrawRequest {}).await;
        let gone = async {
            while manager.read(|state| state.node(id).is_some()) {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(DEADLINE, gone).await.unwrap();
    }
    let state = manager.read(|state| state.node("w1").unwrap().status.clone());
    assert_eq!(state.unwrap().state(), NodeState::Ready);
    manager.shutdown(DEADLINE).await;
}

/// Returns a member's address as seen by the manager `asked`.
fn place(group: &Group, asked: usize, raft_id: u64) -> String {
    let members = group.sites[asked].manager().raft.members();
    let member = members.into_iter().find(|known| known.raft_id == raft_id);
    member.unwrap().addr
}

async fn until(what: &str, is_so: impl Fn() -> bool) {
    let so = async {
        while !is_so() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    assert!(timeout(2 * DEADLINE, so).await.is_ok(), "{what}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run tests/run"]
async fn a_copied_manager_gets_neither_membership_nor_votes_while_the_original_runs() {
    let mut group = Group::of(3).await;
    let leader = group.leader().await;
    let (first, other) = ((leader + 1) % 3, (leader + 2) % 3);
    // 1. A copy of a disk starts on another host while the original is running.
    group.kill(first);
    let copy = Site {
        node_id: group.sites[first].node_id.clone(),
        raft_id: group.sites[first].raft_id,
        disk: std::sync::Arc::new(group.sites[first].disk.copy()),
        ..Site::new(9)
    };
    group.start(first, Start::Resume).await.unwrap();
    group.write("one").await;
    group.all_have(&["one".into()]).await;
    group.sites.push(copy);
    group.start(3, Start::Resume).await.unwrap();
    let copy = group.sites.pop().unwrap();
    until("it is told why", || {
        copy.manager().raft.owned_elsewhere().is_some()
    })
    .await;
    let refused = copy.manager().raft.owned_elsewhere().unwrap();
    let at = group.sites[first].addr();
    assert!(
        refused.contains(&at) && refused.ends_with("may be a copy of it"),
        "{refused}"
    );
    let seen = || {
        let manager = group.sites[leader].manager();
        manager.read(|state| state.node(&copy.node_id).unwrap().possible_clone.is_some())
    };
    until("an operator is told", seen).await;
    // 2. The copy doesn't help elect another leader, and doesn't become the leader.
    group.kill(leader);
    group.write("two").await;
    group.all_have(&["two".into()]).await;
    assert_eq!(*copy.manager().raft.leader().borrow(), Leader::None);
    assert_eq!(place(&group, other, copy.raft_id), at);
    assert_eq!(group.sites[first].manager().raft.owned_elsewhere(), None);
    // 3. The original host stays down, so the copy becomes the member.
    group.kill(first);
    group.start(leader, Start::Resume).await.unwrap();
    let has_leader = || *copy.manager().raft.leader().borrow() != Leader::None;
    until("the copy takes part", has_leader).await;
    let is_at_its_place = || place(&group, other, copy.raft_id) == copy.addr();
    until("its address is on record", is_at_its_place).await;
    assert_eq!(copy.manager().raft.owned_elsewhere(), None);
    // 4. The original host comes back and is rejected.
    group.start(first, Start::Resume).await.unwrap();
    let first = &group.sites[first];
    until("the first is told why", || {
        first.manager().raft.owned_elsewhere().is_some()
    })
    .await;
    group.write("three").await;
    assert_eq!(place(&group, other, copy.raft_id), copy.addr());
    copy.manager.unwrap().shutdown(DEADLINE).await;
    group.end().await;
}
