//! Tests disks restored from an older copy, and files that are removed while the manager runs.

use std::{assert_matches, path::Path, time::Duration};

use tokio::time::{Instant, sleep};
use waxseal_cluster::objects::NodeRole;
use waxseal_manager::{JoinCluster, Leader, ProposeError, Start};
use waxseal_raft_store::Disk;

use crate::{
    group::{Group, Site},
    support::{DEADLINE, add_node, create_secret, dek},
};

/// Longer than the log takes to record which entries are committed.
const NOTED: Duration = Duration::from_millis(800);

/// Waits until a manager shows a warning that contains `of`, or no warnings if `of` is `None`.
async fn warns(group: &Group, site: usize, of: Option<&str>) {
    let begun = Instant::now();
    loop {
        let warnings = group.sites[site].manager().problems();
        let is_so = match of {
            Some(words) => warnings
                .iter()
                .any(|problem| problem.to_string().contains(words)),
            None => warnings.is_empty(),
        };
        if is_so {
            return;
        }
        assert!(begun.elapsed() < DEADLINE, "{site} {of:?}: {warnings:?}");
        sleep(Duration::from_millis(20)).await;
    }
}

/// Three managers. One was restored from a copy made before the last write, and another was down
/// during that write and missed it.
struct SetBack {
    group: Group,
    copy: waxseal_test_disk::DangerSimDisk,
    /// The only manager that has the write.
    leader: usize,
    set_back: usize,
    lagging: usize,
}

impl SetBack {
    async fn new() -> SetBack {
        let mut group = Group::of(3).await;
        group.write("before").await;
        group.all_have(&["before".into()]).await;
        let leader = group.leader().await;
        let (set_back, lagging) = ((leader + 1) % 3, (leader + 2) % 3);
        group.kill(set_back);
        let copy = group.sites[set_back].disk.copy();
        group.start(set_back, Start::Resume).await.unwrap();
        group.kill(lagging);
        group.write("precious").await;
        sleep(NOTED).await;
        group.kill(set_back);
        group.kill(leader);
        SetBack {
            group,
            copy,
            leader,
            set_back,
            lagging,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_does_not_vote_before_all_others_have_answered() {
    let SetBack {
        mut group,
        copy,
        leader,
        set_back,
        lagging,
    } = SetBack::new().await;
    group.sites[set_back].disk = std::sync::Arc::new(copy);
    group.start(set_back, Start::Resume).await.unwrap();
    group.start(lagging, Start::Resume).await.unwrap();
    warns(&group, set_back, Some("of this manager is a copy")).await;
    warns(&group, lagging, Some("the data directory of manager")).await;
    sleep(Duration::from_secs(2)).await;
    for site in [set_back, lagging] {
        let manager = group.sites[site].manager();
        assert_eq!(*manager.raft.leader().borrow(), Leader::None);
        // Callers don't wait for an election that can't succeed.
        let begun = Instant::now();
        let refused = create_secret(manager, "x", 10).await;
        assert_matches!(refused, Err(ProposeError::NoLeader));
        assert!(begun.elapsed() < Duration::from_secs(2));
    }
    group.start(leader, Start::Resume).await.unwrap();
    group.all_have(&["precious".into()]).await;
    group.write("after").await;
    for site in 0..3 {
        warns(&group, site, None).await;
    }
    // The restored manager now has the others' entries, and keeps them across a restart.
    group.all_have(&["after".into()]).await;
    sleep(NOTED).await;
    group.kill(leader);
    group.kill(set_back);
    group.start(set_back, Start::Resume).await.unwrap();
    group.write("without").await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_entries_are_kept_if_the_others_continued_without_them() {
    let SetBack {
        mut group,
        copy,
        leader,
        set_back,
        lagging,
    } = SetBack::new().await;
    // Restore the entire volume, so that no manager can detect the restore.
    group.sites[set_back].disk.put_back(&copy);
    group.start(set_back, Start::Resume).await.unwrap();
    group.start(lagging, Start::Resume).await.unwrap();
    group.write("later").await;
    group.start(leader, Start::Resume).await.unwrap();
    warns(&group, leader, Some("only this manager still has")).await;
    for site in [set_back, lagging] {
        warns(&group, site, Some("only manager")).await;
    }
    // The others continue, and the manager with the extra entries doesn't follow any leader.
    group.write("more").await;
    let manager = group.sites[leader].manager();
    assert_eq!(*manager.raft.leader().borrow(), Leader::None);
    assert!(manager.read(|state| state.secret("precious").is_some()));
    assert!(manager.read(|state| state.secret("later").is_none()));
    // That manager keeps its entries across a restart, and the operator can force a new cluster
    // from it.
    group.kill(leader);
    group.start(leader, Start::Resume).await.unwrap();
    warns(&group, leader, Some("only this manager still has")).await;
    group.kill(leader);
    group.start(leader, Start::ForceNew).await.unwrap();
    let manager = group.sites[leader].manager();
    assert!(manager.read(|state| state.secret("precious").is_some()));
    create_secret(manager, "alone", 10).await.unwrap();
    group.end().await;
}

/// The log entries that would reveal the difference have been purged in the meantime.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_entries_are_not_replaced_by_a_snapshot_without_them() {
    let SetBack {
        mut group,
        copy,
        leader,
        set_back,
        lagging,
    } = SetBack::new().await;
    group.sites[set_back].disk.put_back(&copy);
    group.start(set_back, Start::Resume).await.unwrap();
    group.start(lagging, Start::Resume).await.unwrap();
    for number in 0..20 {
        group.write(&format!("later{number}")).await;
    }
    // A key rotation finishes with a snapshot and an empty log.
    for site in [set_back, lagging] {
        let manager = group.sites[site].manager();
        manager.raft.rotate_dek(dek(2)).await.unwrap();
    }
    group.start(leader, Start::Resume).await.unwrap();
    warns(&group, leader, Some("only this manager still has")).await;
    let manager = group.sites[leader].manager();
    assert!(manager.read(|state| state.secret("precious").is_some()));
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_whose_log_was_removed_hands_its_state_to_another() {
    let mut group = Group::of(1).await;
    group.write("before").await;
    add_node(group.sites[0].manager(), "manager2", NodeRole::Manager).await;
    let (dir, begun) = (Path::new("/sim"), Instant::now());
    let files = || group.sites[0].disk.list(dir).unwrap();
    // A new manager writes a snapshot right away, and stops if that file disappears in the meantime.
    while !files().iter().any(|name| name.ends_with(".snap")) {
        assert!(begun.elapsed() < DEADLINE);
        sleep(Duration::from_millis(20)).await;
    }
    for name in files() {
        group.sites[0].disk.remove(&dir.join(name)).unwrap();
    }
    let refused = create_secret(group.sites[0].manager(), "lost", 10).await;
    let Err(ProposeError::NoSpace { reason }) = refused else {
        panic!("{refused:?}");
    };
    assert!(reason.contains("was removed or replaced"), "{reason}");
    warns(
        &group,
        0,
        Some("the only copy of the data is in its memory"),
    )
    .await;
    // The new manager joins, becomes the leader, and acknowledges writes again.
    group.sites.push(Site::new(2));
    let remotes = vec![group.sites[0].addr()];
    let start = Start::Join(JoinCluster::new(remotes));
    group.start(1, start).await.unwrap();
    group.all_have(&["before".into()]).await;
    let begun = Instant::now();
    while create_secret(group.sites[1].manager(), "after", 10)
        .await
        .is_err()
    {
        assert!(begun.elapsed() < DEADLINE);
        sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(group.leader().await, 1);
    group.end().await;
}
