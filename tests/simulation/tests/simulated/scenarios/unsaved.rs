//! Tests that no kind of recovery stops a task that has the only copy of a rotated variable.

use std::{fs, thread::sleep, time::Duration};

use anyhow::{Context, Result, ensure};
use waxseal_simulation::{Node, simulate};
use waxseal_tests::eventually;

use super::support::{Managers, SOON, back_up, copy_dir};

/// Longer than it takes for a node to be marked as down.
const LONG: Duration = Duration::from_secs(60);

fn write(manager: &Node, line: &str, value: &str) -> Result<()> {
    let words: Vec<_> = line.split(' ').chain(["-"]).collect();
    manager
        .cli
        .ok_with_input(&words, value.as_bytes())
        .map(drop)
}

fn add_worker(manager: &Node) -> Result<Node> {
    let worker = Node::start("worker")?;
    worker.join(&manager.worker_token()?, &manager.remote())?;
    Ok(worker)
}

fn deploy(manager: &Node, host: &Node) -> Result<()> {
    write(manager, "secret create pw", "old")?;
    let flags = format!(
        "--label waxseal.env.PW=pw --constraint node.hostname=={}",
        host.name
    );
    manager
        .cli
        .ok_line(&format!(
            "service create --name db --secret pw {flags} -- db"
        ))
        .map(drop)
}

/// Returns the contents of the files of a node's tasks.
fn values(host: &Node) -> Vec<Vec<u8>> {
    let tasks = host.tasks.running().into_values();
    tasks.flat_map(|files| files.into_values()).collect()
}

/// Checks that the node waits with its task, and that the managers explain why.
fn is_blocked(manager: &Node, host: &Node, step: &str) -> Result<()> {
    let tasks = host.tasks.running();
    sleep(LONG);
    ensure!(host.tasks.running() == tasks && values(host).contains(&b"new".to_vec()));
    let steps = manager.cli.ok_line("node returns")?;
    ensure!(steps.contains(step), "{steps}");
    let doctor = manager.cli.run(&["doctor"])?;
    ensure!(
        doctor.code == 1 && doctor.out().contains("node returns"),
        "{doctor:?}"
    );
    let status = host.cli.run(&["status"])?.out();
    ensure!(
        status.contains("on a manager, run waxseal node returns"),
        "{status}"
    );
    let record = manager.engine.get(&format!("/nodes/{}", host.name))?;
    ensure!(record["Status"]["State"] == "unknown", "{record}");
    Ok(())
}

fn rejoins_with(manager: &Node, host: &Node, value: &str) -> Result<()> {
    eventually("the managers' task has the value", LONG, || {
        ensure!(values(host) == [value.as_bytes()], "{:?}", values(host));
        for id in host.tasks.running().keys() {
            ensure!(manager.engine.get(&format!("/tasks/{id}"))?["Status"]["State"] == "running");
        }
        Ok(())
    })?;
    sleep(SOON);
    ensure!(
        values(host) == [value.as_bytes()],
        "the value was rolled back"
    );
    let history = manager.cli.ok_line("secret history pw")?;
    ensure!(!history.contains("failed"), "{history}");
    Ok(())
}

fn waits_for_the_right_value(manager: &Node, host: &Node) -> Result<()> {
    is_blocked(manager, host, "- secret pw, ")?;
    write(manager, "secret update -d --keep-newer pw", "wrong")?;
    for flag in ["--dry-run", "--detach"] {
        manager.cli.fails(&["node", "approve", flag, &host.name])?;
    }
    is_blocked(manager, host, "- secret pw, ")?;
    write(manager, "secret update -d --keep-newer pw", "new")?;
    // The node doesn't learn that its digest matches.
    is_blocked(manager, host, "its values are saved")?;
    manager.cli.ok(&["node", "approve", &host.name])?;
    rejoins_with(manager, host, "new")
}

/// Restores a backup from before `change`, and approves the worker. Returns the new manager and the
/// worker.
fn restore(change: impl Fn(&Node) -> Result<()>) -> Result<(Node, Node)> {
    let mut old = Node::start("old")?;
    old.init(&[])?;
    let worker = add_worker(&old)?;
    deploy(&old, &worker)?;
    let backup = back_up(&old)?;
    change(&old)?;
    old.power_off();
    Ok((restore_for(&backup, &[&worker])?, worker))
}

fn restore_for(backup: &str, workers: &[&Node]) -> Result<Node> {
    let new = Node::start("new")?;
    let address = new.remote();
    new.cli.ok_line(&format!(
        "backup restore --advertise-addr {address} {backup}"
    ))?;
    for worker in workers {
        worker.cli.ok(&["manager", "peer", &address])?;
    }
    new.cli.ok_line("node approve --restored --detach")?;
    Ok(new)
}

fn rotate(manager: &Node) -> Result<()> {
    write(manager, "secret update --wait pw", "new")
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_restore_waits_for_a_rotated_value() -> Result<()> {
    simulate(|| {
        let (manager, worker) = restore(rotate)?;
        waits_for_the_right_value(&manager, &worker)?;
        let doctor = manager.cli.run(&["doctor"])?.out();
        ensure!(!doctor.contains("generated"), "{doctor}");
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_value_is_still_verified_after_both_daemons_restart() -> Result<()> {
    simulate(|| {
        let (mut manager, mut worker) = restore(rotate)?;
        is_blocked(&manager, &worker, "lose its unsaved values")?;
        for node in [&mut worker, &mut manager] {
            node.kill();
            node.up()?;
        }
        waits_for_the_right_value(&manager, &worker)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_value_that_an_earlier_version_has_is_named() -> Result<()> {
    simulate(|| {
        let (manager, worker) = restore(rotate)?;
        is_blocked(&manager, &worker, "- secret pw, ")?;
        write(&manager, "secret update -d --keep-newer pw", "new")?;
        write(&manager, "secret update -d --keep-newer pw", "other")?;
        let steps = manager.cli.run(&["node", "approve", "worker"])?.err();
        let rollback = steps
            .split('`')
            .find(|step| step.contains("rollback pw --to"));
        manager
            .cli
            .ok_line(&rollback.context(steps.clone())?["waxseal ".len()..])?;
        rejoins_with(&manager, &worker, "new")
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_node_with_too_many_values_to_list_waits_for_an_explicit_discard() -> Result<()> {
    simulate(|| {
        let (manager, worker) = restore(|old| {
            let mut update = "service update".to_owned();
            let directory = format!("/{}", "d".repeat(200)).repeat(19);
            for number in 0..70 {
                write(old, &format!("secret create s{number}"), "new")?;
                update += &format!(" --secret-add source=s{number},target={directory}/{number}");
            }
            old.cli.ok_line(&format!("{update} db")).map(drop)
        })?;
        is_blocked(&manager, &worker, "list is incomplete")?;
        let steps = manager.cli.ok_line("node returns")?;
        let saves = steps
            .lines()
            .filter_map(|line| line.strip_prefix("- secret "));
        let names: Vec<_> = saves.filter_map(|line| line.split(',').next()).collect();
        ensure!((1..70).contains(&names.len()), "{names:?}");
        for name in names {
            write(&manager, &format!("secret create {name}"), "new")?;
        }
        manager.cli.fails(&["node", "approve", "worker"])?;
        is_blocked(&manager, &worker, "list is incomplete")?;
        manager
            .cli
            .ok_line("node approve --discard-unsaved worker")?;
        rejoins_with(&manager, &worker, "old")
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn an_update_without_the_flag_reaches_other_tasks_while_a_node_is_held() -> Result<()> {
    simulate(|| {
        let (manager, worker, other) = restore_with_two_lost_versions()?;
        is_blocked(&manager, &worker, "import-values worker.values")?;
        write(&manager, "secret update -d pw", "emergency")?;
        sleep(SOON);
        ensure!(values(&other) == [b"emergency"] && values(&worker) == [b"new"]);
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn every_waiting_node_is_told_to_export_its_values() -> Result<()> {
    simulate(|| {
        let mut old = Node::start("old")?;
        old.init(&["--availability=drain"])?;
        let (worker, other) = (add_worker(&old)?, Node::start("other")?);
        other.join(&old.worker_token()?, &old.remote())?;
        let backup = back_up(&old)?;
        write(&old, "secret create pw", "new")?;
        old.cli
            .ok_line("service create --name db --mode global --secret pw -- db")?;
        old.power_off();
        let manager = restore_for(&backup, &[&worker, &other])?;
        is_blocked(
            &manager,
            &worker,
            "import-values other.values worker.values",
        )
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_value_is_discarded_only_on_request() -> Result<()> {
    simulate(|| {
        let (manager, worker) = restore(rotate)?;
        is_blocked(&manager, &worker, "--discard-unsaved")?;
        manager.cli.fails(&["node", "approve", "worker"])?;
        is_blocked(&manager, &worker, "--discard-unsaved")?;
        manager
            .cli
            .ok_line("node approve --discard-unsaved worker")?;
        rejoins_with(&manager, &worker, "old")
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_blocked_node_is_down_only_while_it_is_silent_and_keeps_its_values() -> Result<()> {
    simulate(|| {
        let (manager, worker) = restore(rotate)?;
        sleep(LONG * 2);
        ensure!(manager.engine.get("/nodes/worker")?["Status"]["State"] == "unknown");
        worker.pause();
        sleep(LONG * 2);
        ensure!(manager.engine.get("/nodes/worker")?["Status"]["State"] == "down");
        worker.resume();
        waits_for_the_right_value(&manager, &worker)
    })
}

/// Returns a manager, a worker whose newer task has `new`, and one whose older task has `newest`.
fn restore_with_two_lost_versions() -> Result<(Node, Node, Node)> {
    let mut old = Node::start("old")?;
    old.init(&[])?;
    let (worker, other) = (add_worker(&old)?, Node::start("other")?);
    other.join(&old.worker_token()?, &old.remote())?;
    deploy(&old, &worker)?;
    old.cli.ok_line(
        "service create --name web --secret pw --constraint node.hostname==other -- web",
    )?;
    let backup = back_up(&old)?;
    rotate(&old)?;
    old.cli
        .ok_line("service update --label-add waxseal.secrets=pin db")?;
    write(&old, "secret update pw", "newest")?;
    sleep(SOON);
    old.power_off();
    let manager = restore_for(&backup, &[&worker, &other])?;
    Ok((manager, worker, other))
}

#[test]
#[ignore = "slow; run tests/run"]
fn saving_a_value_does_not_overwrite_a_newer_one_on_another_node() -> Result<()> {
    simulate(|| {
        let (manager, worker, other) = restore_with_two_lost_versions()?;
        waits_for_the_right_value(&manager, &worker)?;
        // This also holds once no node is waiting for the value.
        write(&manager, "secret update -d --keep-newer pw", "new")?;
        manager
            .cli
            .ok_line("secret rollback -d --keep-newer --to 1 pw")?;
        sleep(SOON);
        let doctor = manager.cli.run(&["doctor"])?.out();
        ensure!(!doctor.contains("a task failed"), "{doctor}");
        ensure!(values(&other) == [b"newest"]);
        write(&manager, "secret update --wait pw", "newest")?;
        rejoins_with(&manager, &worker, "newest")
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_match_with_another_nodes_value_needs_an_approval() -> Result<()> {
    simulate(|| {
        let mut old = Node::start("old")?;
        old.init(&[])?;
        let (worker, absent) = (add_worker(&old)?, Node::start("absent")?);
        absent.join(&old.worker_token()?, &old.remote())?;
        deploy(&old, &absent)?;
        rotate(&old)?;
        let backup = back_up(&old)?;
        write(&old, "secret update --wait pw", "temporary")?;
        rotate(&old)?;
        let create = "service create --name web --secret pw --constraint node.hostname==worker";
        old.cli.ok_line(&format!("{create} -- web"))?;
        old.power_off();
        let manager = restore_for(&backup, &[&worker])?;
        is_blocked(&manager, &worker, "its values are saved")?;
        manager.cli.ok_line("node approve --detach worker")?;
        sleep(SOON);
        ensure!(manager.engine.get("/nodes/worker")?["Status"]["State"] == "ready");
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_newer_version_with_the_same_data_does_not_hold_the_node() -> Result<()> {
    simulate(|| {
        let (manager, worker) = restore(|old| {
            rotate(old)?;
            write(old, "secret update --wait pw", "old")
        })?;
        rejoins_with(&manager, &worker, "old")
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_restore_waits_for_new_secrets_and_configs() -> Result<()> {
    simulate(|| {
        let (manager, worker) = restore(|old| {
            write(old, "secret create token", "new")?;
            write(old, "config create token", "settings")?;
            old.cli
                .ok_line("service update --secret-add token --config-add token db")
                .map(drop)
        })?;
        is_blocked(&manager, &worker, "- secret token, ")?;
        write(&manager, "secret create token", "new")?;
        is_blocked(&manager, &worker, "- config token, ")?;
        write(&manager, "config create token", "settings")?;
        manager.cli.ok_line("node approve --restored")?;
        rejoins_with(&manager, &worker, "old")
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_forced_cluster_waits_for_a_value_that_its_manager_missed() -> Result<()> {
    simulate(|| {
        let (group, worker) = force_new_cluster()?;
        waits_for_the_right_value(&group.nodes[2], &worker)
    })
}

/// Forces a new cluster on the third manager, which has missed a rotation. Also returns the worker.
fn force_new_cluster() -> Result<(Managers, Node)> {
    let mut group = Managers::start(3, &[])?;
    let worker = add_worker(&group.nodes[0])?;
    deploy(&group.nodes[0], &worker)?;
    group.nodes[2].stop()?;
    rotate(&group.nodes[0])?;
    group.nodes[..2].iter_mut().for_each(Node::power_off);
    group.nodes[2].up()?;
    let manager = &group.nodes[2];
    manager.cli.ok_line("swarm init --force-new-cluster")?;
    Ok((group, worker))
}

/// Starts all managers from copies that were made before a rotation.
fn revert(group: &mut Managers) -> Result<()> {
    let copy = |node: &Node| node.data_root().with_extension("copy");
    for node in &mut group.nodes {
        node.stop()?;
        copy_dir(&node.data_root(), &copy(node))?;
        node.up()?;
    }
    group.settled()?;
    sleep(SOON);
    rotate(&group.nodes[0])?;
    group.nodes.iter_mut().for_each(Node::kill);
    for node in &mut group.nodes {
        fs::remove_dir_all(node.data_root())?;
        copy_dir(&copy(node), &node.data_root())?;
        node.up()?;
    }
    group.settled()
}

#[test]
#[ignore = "slow; run tests/run"]
fn managers_that_start_from_copies_wait_for_a_rotated_value() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        let worker = add_worker(&group.nodes[0])?;
        deploy(&group.nodes[0], &worker)?;
        revert(&mut group)?;
        waits_for_the_right_value(&group.nodes[0], &worker)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_manager_that_starts_from_a_copy_keeps_its_own_task() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(1, &[])?;
        deploy(&group.nodes[0], &group.nodes[0])?;
        revert(&mut group)?;
        let node = &mut group.nodes[0];
        is_blocked(node, node, "can't verify")?;
        // This version reuses the lost version's number, and predates the second recovery.
        write(node, "secret update -d pw", "wrong")?;
        node.stop()?;
        let moved = node.data_root().with_extension("moved");
        fs::rename(node.data_root(), &moved)?;
        copy_dir(&moved, &node.data_root())?;
        node.up()?;
        is_blocked(node, node, "can't verify")?;
        write(node, "secret update -d pw", "new")?;
        node.cli.ok_line("node approve --discard-unsaved m0")?;
        rejoins_with(node, node, "new")
    })
}

/// Checks that the node rejoins once its task has crashed, and keeps the value until it's saved.
fn keeps_the_value_after_a_crash(manager: &Node, host: &Node) -> Result<()> {
    let is_kept = |expected: bool| {
        sleep(LONG);
        let doctor = manager.cli.run(&["doctor"])?.out();
        let files = host.engine.get("/waxseal/v1/task-files")?.to_string();
        ensure!(doctor.contains("only in memory") == expected, "{doctor}");
        ensure!(files.contains("in_memory") == expected, "{files}");
        Ok(())
    };
    is_blocked(manager, host, "- secret pw, ")?;
    let error = host.cli.fails(&["swarm", "leave"])?;
    ensure!(error.contains("the only copy"), "{error}");
    host.tasks.crash();
    is_kept(true)?;
    ensure!(values(host) == [b"old"]);
    write(manager, "secret update -d --keep-newer pw", "wrong")?;
    is_kept(true)?;
    write(manager, "secret update -d --keep-newer pw", "new")?;
    is_kept(false)
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_waiting_node_keeps_the_value_of_a_task_that_crashes() -> Result<()> {
    simulate(|| {
        let (manager, worker) = restore(rotate)?;
        keeps_the_value_after_a_crash(&manager, &worker)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_node_keeps_the_value_of_a_crashed_task_in_a_forced_cluster() -> Result<()> {
    simulate(|| {
        let (group, worker) = force_new_cluster()?;
        keeps_the_value_after_a_crash(&group.nodes[2], &worker)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_node_keeps_nothing_without_a_recovery() -> Result<()> {
    simulate(|| {
        let mut manager = Node::start("manager")?;
        manager.init(&[])?;
        let worker = add_worker(&manager)?;
        deploy(&manager, &worker)?;
        manager.stop()?;
        worker.tasks.crash();
        sleep(SOON);
        let files = || worker.engine.get("/waxseal/v1/task-files");
        ensure!(files()?.to_string().contains("in_memory"));
        manager.up()?;
        sleep(LONG);
        manager.cli.ok_line("service rm db")?;
        sleep(LONG);
        ensure!(files()?["files"] == serde_json::json!([]));
        ensure!(!manager.cli.ok_line("node returns")?.contains("worker"));
        Ok(())
    })
}
