//! Tests managers whose disks are full.

use std::{assert_matches, time::Duration};

use waxseal_cluster::plan::keeps_quorum;
use waxseal_manager::ProposeError;

use crate::{
    group::Group,
    support::{DEADLINE, create_secret, wait_until},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_with_a_full_disk_waits_for_space() {
    let group = Group::of(3).await;
    group.write("before").await;
    let leader = group.leader().await;
    let full = &group.sites[(leader + 1) % 3];
    full.disk.set_capacity(Some(full.disk.used()));
    let mut ids = vec!["before".to_owned()];
    // Write more than fits in the segments that are already allocated.
    for n in 0..90 {
        let id = format!("s{n}");
        let leader = group.sites[group.leader().await].manager();
        create_secret(leader, &id, 400_000).await.unwrap();
        ids.push(id);
    }
    assert_eq!(group.leader().await, leader);
    let failed = tokio::time::timeout(Duration::from_millis(500), full.manager().failure());
    assert!(failed.await.is_err(), "it ended");
    let last = full.manager().read(|state| state.secret("s89").is_none());
    assert!(last, "it had room");
    // The healthy follower can't be demoted while the other follower's disk is full.
    let healthy = group.sites[(leader + 2) % 3].raft_id;
    let members = || group.sites[leader].manager().raft.members();
    wait_until(|| !keeps_quorum(&members(), healthy)).await;
    assert!(
        members()
            .iter()
            .any(|member| member.raft_id == full.raft_id && !member.writable)
    );
    let warnings = format!("{:?}", full.manager().problems());
    assert!(warnings.contains("use another manager"), "{warnings}");
    full.disk.set_capacity(None);
    group.all_have(&ids).await;
    wait_until(|| keeps_quorum(&members(), healthy)).await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run tests/run"]
async fn without_a_quorum_that_has_space_writes_are_refused() {
    let group = Group::of(3).await;
    let leader = group.leader().await;
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    for other in others {
        let disk = &group.sites[other].disk;
        disk.set_capacity(Some(disk.used()));
    }
    let manager = group.sites[leader].manager();
    let mut ids = Vec::new();
    let begun = std::time::Instant::now();
    let undecided = loop {
        let id = format!("s{}", ids.len());
        let created = create_secret(manager, &id, 400_000).await;
        ids.push(id);
        match created {
            Ok(()) => assert!(begun.elapsed() < DEADLINE * 4, "they have space"),
            Err(error) => break error,
        }
    };
    assert_matches!(undecided, ProposeError::Undecided { .. });
    // Further writes are rejected on every manager instead of queuing behind the undecided one.
    for asked in [leader, others[0]] {
        let refused = create_secret(group.sites[asked].manager(), "refused", 100).await;
        assert_matches!(refused, Err(ProposeError::NoSpace { .. }));
    }
    assert_eq!(group.leader().await, leader);
    for other in others {
        group.sites[other].disk.set_capacity(None);
    }
    // The undecided write takes effect.
    group.all_have(&ids).await;
    group.write("after").await;
    assert!(manager.read(|state| state.secret("refused").is_none()));
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run tests/run"]
async fn a_leader_with_a_full_disk_transfers_its_role() {
    tokio::time::timeout(DEADLINE * 12, transfer_from_a_full_disk())
        .await
        .unwrap();
}

async fn transfer_from_a_full_disk() {
    let group = Group::of(3).await;
    let full = group.leader().await;
    let follower = group.sites[(full + 1) % 3].manager();
    let disk = &group.sites[full].disk;
    disk.set_capacity(Some(disk.used()));
    // Calls succeed on every manager. Keep writing until the others have entries that don't fit on
    // the full disk.
    let mut ids = Vec::new();
    while group.leader().await == full {
        let id = format!("s{}", ids.len());
        let asked = match ids.len() % 2 {
            0 => follower,
            _ => group.sites[full].manager(),
        };
        create_secret(asked, &id, 400_000).await.unwrap();
        ids.push(id);
    }
    // If every disk is full, the error reports that, and the leader stays the leader.
    for site in &group.sites {
        site.disk.set_capacity(Some(site.disk.used()));
    }
    let begun = std::time::Instant::now();
    let refused = loop {
        let id = format!("more{}", ids.len());
        match create_secret(follower, &id, 400_000).await {
            Ok(()) => ids.push(id),
            Err(refused) => break refused,
        }
    };
    assert_matches!(
        refused,
        ProposeError::NoSpace { .. },
        "{refused}, after {:?}",
        begun.elapsed()
    );
    let manager = group.sites[group.leader().await].manager();
    let begun = std::time::Instant::now();
    let refused = create_secret(manager, "at-once", 400_000).await;
    assert_matches!(refused, Err(ProposeError::NoSpace { .. }));
    println!("refused after {:?}", begun.elapsed());
    manager.linearize().await.unwrap();
    for site in &group.sites {
        site.disk.set_capacity(None);
    }
    group.write("after").await;
    // The first manager has many entries to catch up on.
    let has = group.sites[full].manager();
    let begun = std::time::Instant::now();
    while has.read(|state| state.secret("after").is_none()) {
        assert!(begun.elapsed() < DEADLINE * 4, "it lacks what came last");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    println!("caught up after {:?}", begun.elapsed());
    group.all_have(&ids).await;
    group.end().await;
}
