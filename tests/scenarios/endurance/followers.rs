//! Tests that a client that follows logs can't make a node keep the logs of removed tasks.

use std::{
    collections::BTreeSet, fs, io::Write, os::unix::net::UnixStream, path::PathBuf, time::Duration,
};

use anyhow::{Result, ensure};
use waxseal_tests::{Waxseal, eventually, scenario};

const SOON: Duration = Duration::from_secs(90);

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_stalled_follower_releases_the_logs_of_removed_tasks() -> Result<()> {
    scenario("stalled-follower", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&["--task-history-limit", "1"])?;
        let create = "service create --detach --no-resolve-image --name noisy --network host \
                      --restart-delay 1s host seq 100000";
        node.docker
            .ok(&create.split_whitespace().collect::<Vec<_>>())?;
        // A client that stalls on live lines is disconnected, so this one must stall on history.
        eventually("the first task has written its log", SOON, || {
            let logs = node.docker.ok_line("service logs --raw --tail 1 noisy")?;
            ensure!(logs.contains("100000"), "{logs}");
            Ok(())
        })?;
        let mut follower = UnixStream::connect(node.engine.socket())?;
        let path = "/services/noisy/logs?follow=1&stdout=1";
        write!(follower, "GET {path} HTTP/1.1\r\nHost: docker\r\n\r\n")?;
        let held = eventually("a deleted log is open", SOON, || {
            let held = deleted_logs(&node)?;
            ensure!(!held.is_empty(), "none");
            Ok(held)
        })?;
        eventually("the deleted log is closed", SOON, || {
            ensure!(deleted_logs(&node)?.is_disjoint(&held), "{held:?}");
            Ok(())
        })?;
        drop(follower);
        node.docker.ok_line("swarm leave --force").map(drop)
    })
}

/// Returns the deleted task files that the daemon has open.
fn deleted_logs(node: &Waxseal) -> Result<BTreeSet<PathBuf>> {
    let tasks = node.data_root().join("tasks");
    let descriptors = fs::read_dir(format!("/proc/{}/fd", node.pid()?))?.flatten();
    let targets = descriptors.filter_map(|entry| fs::read_link(entry.path()).ok());
    Ok(targets
        .filter(|target| target.starts_with(&tasks) && !target.exists())
        .collect())
}
