//! Tests voting after unusual starts and stops.

use std::time::Duration;

use futures::FutureExt;
use tonic::Code;
use waxseal_ca::Role;
use waxseal_manager::{JoinCluster, Leader, Start};
use waxseal_wire::{
    ManagerChannel,
    waxseal::{BeatRequest, RaftHeader, RaftLogId, RaftVote, VoteRequest},
};

use crate::{
    group::Group,
    support::{CLUSTER, wait_until},
};

/// Returns a channel from manager `from` to manager `to`, and the header for its calls.
async fn caller(group: &Group, from: usize, to: usize) -> (ManagerChannel, Option<RaftHeader>) {
    let header = RaftHeader {
        cluster_id: CLUSTER.into(),
        incarnation: 1,
        from: group.sites[from].raft_id,
        to: group.sites[to].raft_id,
        process: 0,
    };
    let from = &group.sites[from].node_id;
    let credentials = group.world.credentials(from, Role::Manager);
    let manager = group.sites[to].manager();
    let channel = group.world.dial(manager, credentials).await;
    (channel, Some(header))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeats_in_the_name_of_another_leader_are_refused() {
    let group = Group::of(2).await;
    let (channel, header) = caller(&group, 1, 0).await;
    let beat = |leader| BeatRequest {
        conditions: Vec::new(),
        header: header.clone(),
        vote: Some(RaftVote {
            term: 0,
            leader,
            committed: true,
        }),
        ..BeatRequest::default()
    };
    let refused = channel.raft().beat(beat(9)).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    let own = channel.raft().beat(beat(group.sites[1].raft_id)).await;
    assert!(own.is_ok());
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_manager_without_answers_does_not_vote() {
    let mut group = Group::of(3).await;
    group.write("one").await;
    for site in 0..3 {
        group.kill(site);
    }
    group.start(0, Start::Resume).await.unwrap();
    let (channel, header) = caller(&group, 1, 0).await;
    let poll = VoteRequest {
        header,
        vote: Some(RaftVote {
            term: 1_000,
            leader: group.sites[1].raft_id,
            committed: false,
        }),
        last: Some(RaftLogId {
            term: 999,
            leader: group.sites[1].raft_id,
            index: 1_000,
        }),
        transfer_from: None,
    };
    // Wait longer than the timeout for unresponsive members.
    tokio::time::sleep(Duration::from_secs(5)).await;
    let response = channel.raft().poll(poll).await.unwrap();
    assert!(!response.into_inner().granted);
    group.start(1, Start::Resume).await.unwrap();
    group.write("two").await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_continues_if_its_caller_is_cancelled() {
    let group = Group::of(3).await;
    let leader = group.leader().await;
    let successor = (leader + 1) % 3;
    let handing = group.sites[leader].manager();
    let handing = handing
        .raft
        .transfer_leadership(Some(group.sites[successor].raft_id));
    // The successor can't win before it syncs its vote, so the call is still pending when dropped.
    let site = &group.sites[successor];
    let canceled = site.slowness.hold_during(async { handing.now_or_never() });
    assert!(
        canceled.await.is_none(),
        "the transfer finished before the call was canceled"
    );
    // If canceling the call also canceled the transfer, the leader wouldn't change.
    let known = site.manager().raft.leader();
    let leads = wait_until(|| matches!(*known.borrow(), Leader::Me { .. }));
    // This is shorter than the election timeout after a leader is lost.
    let limit = Duration::from_millis(800);
    tokio::time::timeout(limit, leads).await.unwrap();
    assert_eq!(group.leader().await, successor);
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_joins_again_with_its_log_votes() {
    let mut group = Group::of(3).await;
    group.write("one").await;
    let leader = group.leader().await;
    let again = (leader + 1) % 3;
    group.kill(again);
    let remotes = group.running().map(|site| group.sites[site].addr());
    let remotes = remotes.collect();
    let start = Start::Join(JoinCluster::new(remotes));
    group.start(again, start).await.unwrap();
    group.write("two").await;
    group.kill(leader);
    group.write("three").await;
    group.end().await;
}

/// With more than three voters, the successor also needs votes from followers that have granted the
/// leader a lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run tests/run"]
async fn leadership_is_transferred_when_every_remaining_vote_is_needed() {
    let mut group = Group::of(4).await;
    let offline = (group.leader().await + 1) % 4;
    group.kill(offline);
    for round in 0..6 {
        group.write(&format!("round{round}")).await;
        let leader = group.leader().await;
        let raft = &group.sites[leader].manager().raft;
        raft.transfer_leadership(None).await.unwrap();
        assert_ne!(group.leader().await, leader);
    }
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_keeps_its_role_while_a_manager_joins_and_leaves() {
    let mut group = Group::of(1).await;
    let mut known = group.sites[0].manager().raft.leader();
    known.mark_unchanged();
    group.join(2).await.unwrap();
    let leader = &group.sites[0].manager().raft;
    leader.remove_member(group.sites[1].raft_id).await.unwrap();
    // The removed manager must learn that it was removed.
    wait_until(|| group.sites[1].manager().raft.is_leaving()).await;
    assert!(!known.has_changed().unwrap());
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_a_hung_disk_hands_over() {
    let group = Group::of(3).await;
    let leader = group.leader().await;
    let hung = &group.sites[leader];
    let replaced = async {
        // The followers can commit this entry without the leader's disk.
        group.write("first").await;
        wait_until(|| !hung.manager().raft.is_leader()).await;
        group.write("second").await;
        assert_ne!(group.leader().await, leader);
    };
    hung.slowness.hold_during(replaced).await;
    group.all_have(&["first".into(), "second".into()]).await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_with_a_stalled_disk_declines_to_take_over() {
    let group = Group::of(3).await;
    let leader = group.leader().await;
    let raft = &group.sites[leader].manager().raft;
    let (term, stalled) = (raft.position().term, &group.sites[(leader + 1) % 3]);
    let declined = async {
        group.write("first").await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        let transfer = raft.transfer_leadership(Some(stalled.raft_id)).await;
        assert!(transfer.is_err());
    };
    stalled.slowness.hold_during(declined).await;
    group.write("second").await;
    assert_eq!((group.leader().await, raft.position().term), (leader, term));
    group.end().await;
}
