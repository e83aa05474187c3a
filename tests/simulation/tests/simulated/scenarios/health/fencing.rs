//! Tests what happens to the tasks on a manager that is locked, failed, or gone.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use waxseal_cluster::FEATURE_LEVEL;
use waxseal_simulation::{Node, Tasks, simulate};
use waxseal_tests::{eventually, holds_for, node_id};

use super::pair;
use crate::scenarios::support::{Managers, SOON};

/// Long enough to mark a node as down, and then to stop and replace its task.
const REPLACEMENT: Duration = Duration::from_secs(60);
/// The time from marking a node as down until a replacement that waits for nothing is running.
const PROMPTLY: Duration = Duration::from_millis(500);

/// Starts the one-replica service `db` on a manager. The task can move to any other manager.
fn place(group: &Managers, index: usize, flags: &str) -> Result<()> {
    let cli = &group.nodes[index].cli;
    let set_others = |availability: &str| {
        let mut others = (0..group.nodes.len()).filter(|other| *other != index);
        others.try_for_each(|index| {
            let line = format!("node update --availability {availability} m{index}");
            eventually("the node is updated", SOON, || cli.ok_line(&line).map(drop))
        })
    };
    set_others("pause")?;
    cli.ok_line(&format!(
        "service create --name db --restart-delay 0s {flags} -- db"
    ))?;
    eventually("the task runs", SOON, || {
        ensure!(holders(group) == [index]);
        Ok(())
    })?;
    set_others("active")
}

/// Returns the index of the manager that runs each task.
fn holders(group: &Managers) -> Vec<usize> {
    let nodes = group.nodes.iter().enumerate();
    let tasks = nodes.flat_map(|(index, node)| vec![index; node.tasks.running().len()]);
    tasks.collect()
}

fn lock(node: &mut Node) -> Result<()> {
    node.restart()?;
    node.reaches("locked")
}

/// Requires that a node's tasks neither stop nor restart while it is locked, and then unlocks it.
fn keeps_its_tasks(node: &mut Node) -> Result<()> {
    let (key, tasks) = (node.unlock_key()?, node.tasks.clone());
    let before = tasks.running();
    ensure!(before.len() == 1, "{before:?}");
    let is_unchanged = || {
        ensure!(tasks.running() == before, "{:?}", tasks.running());
        Ok(())
    };
    lock(node)?;
    holds_for("the task keeps running", REPLACEMENT, is_unchanged)?;
    node.unlock(&key).map(drop)
}

/// Checks that the task moves off the manager at `index`. Returns the managers that now run it.
fn moves_without_running_twice(group: &Managers, index: usize) -> Result<Vec<usize>> {
    holds_for("the task runs at most once", REPLACEMENT, || {
        ensure!(holders(group).len() <= 1, "{:?}", holders(group));
        Ok(())
    })?;
    let moved = holders(group);
    ensure!(moved.len() == 1 && moved != [index], "{moved:?}");
    Ok(moved)
}

fn never_runs_twice(is_leader: bool) -> Result<()> {
    let mut group = Managers::start(3, &["--autolock"])?;
    let index = (group.leader(0)? + usize::from(!is_leader)) % 3;
    let key = group.nodes[index].unlock_key()?;
    place(&group, index, &format!("-e {}", Tasks::SLOW))?;
    lock(&mut group.nodes[index])?;
    let moved = moves_without_running_twice(&group, index)?;
    group.nodes[index].unlock(&key)?;
    holds_for("the task stays on its new node", SOON / 3, || {
        ensure!(holders(&group) == moved, "{:?}", holders(&group));
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_locked_followers_task_never_runs_twice() -> Result<()> {
    simulate(|| never_runs_twice(false))
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_locked_leaders_task_never_runs_twice() -> Result<()> {
    simulate(|| never_runs_twice(true))
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_task_never_runs_twice_if_its_manager_is_too_new_to_start() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        let index = group.followers()?[0];
        place(&group, index, &format!("-e {}", Tasks::SLOW))?;
        let node = &mut group.nodes[index];
        node.feature_level = Some(FEATURE_LEVEL + 2);
        node.restart()?;
        node.reaches("error")?;
        moves_without_running_twice(&group, index).map(drop)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_job_never_runs_twice_even_if_the_unlock_is_slow() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &["--autolock"])?;
        let index = group.followers()?[0];
        let key = group.nodes[index].unlock_key()?;
        let flags = format!("--detach --mode replicated-job -e {}", Tasks::SLOW);
        place(&group, index, &flags)?;
        lock(&mut group.nodes[index])?;
        holds_for("the job keeps running", REPLACEMENT, || {
            ensure!(holders(&group) == [index], "{:?}", holders(&group));
            Ok(())
        })?;
        let node = &group.nodes[index];
        node.host.set_sync_delay(Duration::from_secs(5));
        std::thread::scope(|scope| {
            let unlocking = scope.spawn(|| node.unlock(&key));
            holds_for("the job runs at most once", 2 * REPLACEMENT, || {
                ensure!(holders(&group).len() <= 1, "{:?}", holders(&group));
                Ok(())
            })?;
            unlocking.join().expect("the unlock doesn't panic")
        })?;
        node.host.set_sync_delay(Duration::ZERO);
        eventually("the replacement runs", REPLACEMENT, || {
            ensure!(holders(&group).len() == 1);
            Ok(())
        })
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_job_never_runs_twice_while_other_managers_are_cut_off() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(5, &["--autolock"])?;
        place(&group, 4, "--detach --mode replicated-job")?;
        lock(&mut group.nodes[4])?;
        let keeps_running = |group: &Managers| {
            holds_for("the job keeps running", REPLACEMENT / 3, || {
                ensure!(holders(group) == [4], "{:?}", holders(group));
                Ok(())
            })
        };
        std::thread::sleep(REPLACEMENT / 2);
        // After a restart, the locked manager sends its task list through the first manager that
        // responds. Manager 0 is the initial leader, so isolate it again once it is a follower.
        for index in [0, 1, 2, 3, 0] {
            lock(&mut group.nodes[4])?;
            std::thread::sleep(Duration::from_secs(3));
            group.nodes[index].host.isolate();
            keeps_running(&group)?;
            group.nodes[index].host.reconnect();
            keeps_running(&group)?;
        }
        // The replacement was never assigned, not even to a manager that couldn't start it.
        let tasks = group.nodes[0].cli.ok_line("service ps db")?;
        let is_waiting = tasks.contains("waiting for task");
        ensure!(is_waiting && tasks.lines().count() == 3, "{tasks}");
        Ok(())
    })
}

fn fails_over_promptly(was_locked: bool) -> Result<()> {
    let mut group = Managers::start(3, &["--autolock"])?;
    let (leader, index) = (group.leader(0)?, group.followers()?[0]);
    let path = format!("/nodes/{}", node_id(&group.nodes[index].engine)?);
    place(&group, index, "--stop-grace-period 5m")?;
    if was_locked {
        // The manager tells the leader about its task before its host dies.
        lock(&mut group.nodes[index])?;
        std::thread::sleep(Duration::from_secs(3));
    }
    group.nodes[index].power_off();
    eventually("the node is down", SOON, || {
        ensure!(group.nodes[leader].engine.get(&path)?["Status"]["State"] == "down");
        Ok(())
    })?;
    let down_at = Instant::now();
    eventually("the task is replaced", REPLACEMENT, || {
        ensure!(holders(&group).len() == 1);
        Ok(())
    })?;
    ensure!(down_at.elapsed() < PROMPTLY, "{:?}", down_at.elapsed());
    Ok(())
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_dead_hosts_task_is_replaced_without_a_delay() -> Result<()> {
    simulate(|| fails_over_promptly(false))
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_host_that_dies_while_it_is_locked_does_not_delay_the_failover() -> Result<()> {
    simulate(|| fails_over_promptly(true))
}

#[test]
fn a_single_locked_manager_keeps_its_tasks() -> Result<()> {
    simulate(|| {
        let (mut manager, worker) = pair("--autolock")?;
        let cli = manager.cli.clone();
        cli.ok_line("node update --availability pause worker")?;
        cli.ok_line("service create --name db -- db")?;
        cli.ok_line("node update --availability active worker")?;
        let before = manager.tasks.running();
        keeps_its_tasks(&mut manager)?;
        holds_for("the task stays after the unlock", REPLACEMENT, || {
            ensure!(manager.tasks.running() == before && worker.tasks.running().is_empty());
            Ok(())
        })
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_locked_manager_keeps_a_task_that_no_other_node_can_run() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &["--autolock"])?;
        place(&group, 2, "--constraint node.hostname==m2")?;
        keeps_its_tasks(&mut group.nodes[2])
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn removing_a_locked_manager_stops_its_task_before_the_replacement_starts() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &["--autolock"])?;
        let (index, leader) = (group.followers()?[0], group.leader(0)?);
        place(
            &group,
            index,
            &format!("--detach --mode replicated-job -e {}", Tasks::SLOW),
        )?;
        lock(&mut group.nodes[index])?;
        let cli = &group.nodes[leader].cli;
        std::thread::sleep(REPLACEMENT / 2);
        cli.ok_line(&format!("node demote m{index}"))?;
        ensure!(holders(&group) == [index]);
        cli.ok_line(&format!("node rm m{index}"))?;
        moves_without_running_twice(&group, index).map(drop)
    })
}
