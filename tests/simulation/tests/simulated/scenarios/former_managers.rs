//! Tests that workers reject former managers and older states, but follow legitimate recoveries.

use std::{
    fs,
    path::{Path, PathBuf},
    thread::sleep,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use waxseal_api_types::nodes::{ReturningNode, Returns};
use waxseal_simulation::{Node, simulate};
use waxseal_tests::{eventually, node_id};

use super::support::{Managers, SOON, back_up, certificate, copy_dir};

/// Long enough for a change to reach every node that is online.
const MOMENT: Duration = Duration::from_secs(2);

fn add_worker(manager: &Node, name: &str) -> Result<Node> {
    let worker = Node::start(name)?;
    worker.join(&manager.worker_token()?, &manager.remote())?;
    is_ready(manager, &worker)?;
    Ok(worker)
}

/// Adds a worker whose tasks aren't rescheduled while a former manager keeps it offline.
fn add_target(manager: &Node) -> Result<Node> {
    let line = "swarm update --dispatcher-heartbeat 20s";
    manager.cli.ok_line(line)?;
    add_worker(manager, "worker")
}

fn is_ready(manager: &Node, worker: &Node) -> Result<()> {
    eventually("the worker is ready", SOON, || {
        let record = manager.engine.get(&format!("/nodes/{}", worker.name))?;
        ensure!(record["Status"]["State"] == "ready", "{record}");
        Ok(())
    })
}

/// Creates a service with one task on a worker, and waits until the task runs.
fn deploy(manager: &Node, worker: &Node, name: &str, flags: &str) -> Result<()> {
    let constraint = format!("--constraint node.hostname=={}", worker.name);
    let line = format!("service create --name {name} {constraint} {flags} -- {name}");
    manager.cli.ok_line(&line).map(drop)
}

/// Copies a node's data directory.
fn snapshot(node: &Node) -> Result<PathBuf> {
    let copy = node.data_root().with_extension("copy");
    copy_dir(&node.data_root(), &copy)?;
    Ok(copy)
}

/// Restarts a node with the files in `copy`, which the daemon can tell from its original files.
fn start_from(node: &mut Node, copy: &Path) -> Result<()> {
    node.kill();
    fs::remove_dir_all(node.data_root())?;
    copy_dir(copy, &node.data_root())?;
    node.up()
}

/// Puts back the content of a directory, as reverting a virtual machine does. Files that still
/// exist keep their identity, so the daemon can't tell that anything happened.
fn revert_in_place(copy: &Path, dir: &Path) -> Result<()> {
    let names = |dir| -> Result<Vec<_>> {
        let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name()));
        let mut names = names.collect::<Result<Vec<_>>>()?;
        names.sort();
        Ok(names)
    };
    for name in names(dir)?.iter().filter(|name| !copy.join(name).exists()) {
        fs::remove_file(dir.join(name))?;
    }
    for name in names(copy)? {
        let (from, to) = (copy.join(&name), dir.join(&name));
        if from.is_dir() {
            revert_in_place(&from, &to)?;
        } else {
            fs::copy(from, to)?;
        }
    }
    Ok(())
}

fn waiting_nodes(manager: &Node) -> Result<Vec<ReturningNode>> {
    let returns: Returns = serde_json::from_value(manager.engine.get("/waxseal/v1/returns")?)?;
    Ok(returns.nodes)
}

fn leads(node: &Node) -> Result<()> {
    eventually("the node leads", SOON, || {
        let status = node.status()?;
        ensure!(status.group.context("no group")?.leader == status.node_id);
        Ok(())
    })
}

/// Requires that the worker rejects `former`, and then returns to `manager` with its tasks.
fn rejects(worker: &mut Node, former: &Node, manager: &Node) -> Result<()> {
    leads(former)?;
    let tasks = worker.tasks.running();
    former.fails_to_lure(&mut [worker])?;
    returns_unaided(manager, worker, worker.sessions()?)?;
    ensure!(!tasks.is_empty() && worker.tasks.running() == tasks);
    Ok(())
}

/// Requires that the worker opens a session after its `earlier` ones, without any approval.
fn returns_unaided(manager: &Node, worker: &Node, earlier: usize) -> Result<()> {
    worker.reconnects(earlier)?;
    is_ready(manager, worker)?;
    let waiting = waiting_nodes(manager)?;
    ensure!(waiting.is_empty(), "{waiting:?}");
    Ok(())
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_worker_rejects_a_removed_manager_whose_host_has_joined_again() -> Result<()> {
    simulate(|| {
        let mut first = Node::start("first")?;
        first.init(&[])?;
        let mut worker = add_target(&first)?;
        deploy(&first, &worker, "retired", "")?;
        let (copy, old_id) = (snapshot(&first)?, node_id(&first.engine)?);
        let others = [Node::start("second")?, Node::start("third")?];
        for node in &others {
            node.join(&first.manager_token()?, &first.remote())?;
        }
        let manager = &others[0];
        for line in ["service rm retired", "node demote first"] {
            manager.cli.ok_line(line)?;
        }
        eventually("it leaves", SOON, || first.cli.ok_line("swarm leave"))?;
        manager.cli.ok(&["node", "rm", "--force", &old_id])?;
        first.join(&manager.manager_token()?, &manager.remote())?;
        deploy(manager, &worker, "current", "")?;
        eventually("the worker knows the host again", SOON, || {
            let managers = worker.status()?.managers;
            ensure!(
                managers.len() == 3 && managers.iter().all(|manager| manager.node_id != old_id)
            );
            ensure!(worker.tasks.running().len() == 1);
            Ok(())
        })?;
        start_from(&mut first, &copy)?;
        rejects(&mut worker, &first, manager)
    })
}

/// The manager is online during its revocation and is never removed, so only the revocation keeps
/// the history's next key from it.
fn revoke_and_force(is_leader: bool) -> Result<()> {
    let mut group = Managers::start(3, &[])?;
    let mut worker = add_target(&group.nodes[0])?;
    deploy(&group.nodes[0], &worker, "current", "")?;
    let index = if is_leader {
        group.leader(0)?
    } else {
        group.followers()?[0]
    };
    let revoked = group.nodes.remove(index);
    let (manager, id, floor) = (&group.nodes[0], node_id(&revoked.engine)?, worker.floor());
    manager
        .cli
        .ok(&["cert", "revoke", "--force", "--node", &id])?;
    eventually("the worker learns about it", SOON, || {
        ensure!(worker.floor() != floor);
        Ok(())
    })?;
    sleep(MOMENT);
    revoked.host.isolate();
    revoked.cli.ok_line("swarm init --force-new-cluster")?;
    rejects(&mut worker, &revoked, manager)
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_worker_rejects_a_revoked_follower_that_forces_a_new_cluster() -> Result<()> {
    simulate(|| revoke_and_force(false))
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_worker_rejects_a_revoked_leader_that_forces_a_new_cluster() -> Result<()> {
    simulate(|| revoke_and_force(true))
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_worker_rejects_a_copy_from_before_a_compromised_rotation() -> Result<()> {
    simulate(|| {
        let manager = Node::start("manager")?;
        manager.init(&[])?;
        let mut worker = add_target(&manager)?;
        deploy(&manager, &worker, "current", "")?;
        let mut thief = Node::prepare("thief");
        copy_dir(&manager.data_root(), &thief.data_root())?;
        manager.cli.ok_line("ca rotate --compromised")?;
        sleep(MOMENT);
        thief.host.isolate();
        thief.up()?;
        // The copy extends the history with the leaked key, as the real manager did.
        leads(&thief)?;
        thief.cli.ok_line("ca rotate --compromised --detach")?;
        rejects(&mut worker, &thief, &manager)
    })
}

/// Reverts the only manager to a snapshot from before a worker received a generated password.
/// Requires that only this worker waits. Returns the manager, that worker, and the password.
fn lose_a_generated_password() -> Result<(Node, Node, Vec<u8>)> {
    let mut manager = Node::start("manager")?;
    manager.init(&[])?;
    let (worker, other) = (
        add_worker(&manager, "worker")?,
        add_worker(&manager, "other")?,
    );
    let cli = manager.cli.clone();
    cli.ok_with_input(&["secret", "create", "token", "-"], b"old")?;
    deploy(&manager, &other, "web", "--secret token")?;
    let copy = snapshot(&manager)?;
    cli.ok_line("secret create db_password --driver generate")?;
    deploy(&manager, &worker, "db", "--secret db_password")?;
    // The other worker also sees the state that will be lost, but it gets no new value.
    deploy(&manager, &other, "cache", "--secret token")?;
    let (tasks, sessions) = (worker.tasks.running(), other.sessions()?);
    manager.kill();
    revert_in_place(&copy, &manager.data_root())?;
    manager.up()?;
    other.reconnects(sessions)?;
    sleep(SOON);
    ensure!(!manager.secret_names()?.contains(&"db_password".to_owned()));
    let findings = cli.run(&["doctor", "--format", "json"])?.out();
    ensure!(
        !findings.contains("credentials_may_be_stale"),
        "the manager noticed the revert: {findings}"
    );
    let waiting = waiting_nodes(&manager)?;
    let names: Vec<_> = waiting.iter().map(|node| &node.hostname).collect();
    ensure!(names == ["worker"], "{waiting:?}");
    let listed = cli.ok_line("node returns")?;
    ensure!(listed.contains("db_password"), "{listed}");
    is_ready(&manager, &other)?;
    cli.fails(&["node", "approve", "worker"])?;
    ensure!(worker.tasks.running() == tasks, "the task was stopped");
    let mut values = tasks.into_values().flat_map(|files| files.into_values());
    Ok((manager, worker, values.next().context("no password")?))
}

/// Requires that the worker returns, and stops the task that the managers don't know.
fn is_released(manager: &Node, worker: &Node) -> Result<()> {
    is_ready(manager, worker)?;
    eventually("the worker follows the manager", SOON, || {
        ensure!(worker.tasks.running().is_empty() && waiting_nodes(manager)?.is_empty());
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_worker_waits_after_a_revert_until_its_value_is_discarded() -> Result<()> {
    simulate(|| {
        let (manager, worker, _) = lose_a_generated_password()?;
        manager
            .cli
            .ok_line("node approve --discard-unsaved worker")?;
        is_released(&manager, &worker)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_worker_waits_after_a_revert_until_its_value_is_saved() -> Result<()> {
    simulate(|| {
        let (manager, worker, password) = lose_a_generated_password()?;
        let create = ["secret", "create", "db_password", "-"];
        manager.cli.ok_with_input(&create, &password)?;
        manager.cli.ok_line("node approve worker")?;
        is_released(&manager, &worker)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_certificate_whose_record_was_lost_needs_approval_and_is_then_renewed() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        let worker = add_worker(&group.nodes[0], "worker")?;
        deploy(&group.nodes[0], &worker, "current", "")?;
        sleep(MOMENT);
        group.nodes[2].stop()?;
        group.nodes[0].cli.ok_line("node renew worker")?;
        sleep(MOMENT);
        group.nodes[..2].iter_mut().for_each(Node::power_off);
        let (unrecorded, tasks) = (certificate(&worker)?, worker.tasks.running());
        let sessions = worker.sessions()?;
        group.nodes[2].up()?;
        let manager = &group.nodes[2];
        manager.cli.ok_line("swarm init --force-new-cluster")?;
        let waiting = eventually("the worker asks for approval", SOON * 2, || {
            let node = waiting_nodes(manager)?.pop();
            node.and_then(|node| node.waiting).context("nobody waits")
        })?;
        ensure!(waiting.reason.contains("no record"), "{waiting:?}");
        // Approving all restored nodes doesn't approve a key.
        manager.cli.ok_line("node approve --restored --detach")?;
        sleep(SOON);
        ensure!(worker.sessions()? == sessions, "the worker didn't wait");
        let status = worker.cli.run(&["status"])?.out();
        ensure!(
            status.contains("waxseal node approve") && status.contains(&waiting.key),
            "{status}"
        );
        let approve = ["node", "approve", "worker", "--key", &waiting.key];
        manager.cli.ok(&approve)?;
        // The leader asks for a renewal once the session is 30 seconds old.
        eventually("the worker renews its certificate", SOON * 2, || {
            ensure!(certificate(&worker)? != unrecorded);
            Ok(())
        })?;
        returns_unaided(manager, &worker, sessions)?;
        ensure!(worker.tasks.running() == tasks);
        Ok(())
    })
}

/// The manager can't tell that it was reverted, so it has no record of a recovery.
#[test]
#[ignore = "slow; run tests/run"]
fn a_worker_that_renewed_after_a_snapshot_keeps_its_task_while_it_waits() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(2, &[])?;
        let manager = &mut group.nodes[0];
        let worker = add_worker(manager, "worker")?;
        deploy(manager, &worker, "current", "")?;
        manager.cli.ok_line("node demote m1")?;
        sleep(MOMENT * 2);
        let (copy, tasks) = (snapshot(manager)?, worker.tasks.running());
        manager.cli.ok_line("node renew worker")?;
        sleep(MOMENT);
        let sessions = worker.sessions()?;
        manager.kill();
        revert_in_place(&copy, &manager.data_root())?;
        manager.up()?;
        sleep(SOON * 4);
        ensure!(worker.sessions()? == sessions, "the worker didn't wait");
        manager.cli.ok_line("node approve worker")?;
        worker.reconnects(sessions)?;
        sleep(SOON);
        ensure!(worker.tasks.running() == tasks, "the task was replaced");
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_forced_recovery_on_a_current_manager_needs_nothing_from_workers() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(4, &[])?;
        let worker = add_worker(&group.nodes[0], "worker")?;
        deploy(&group.nodes[0], &worker, "current", "")?;
        let first_floor = worker.floor();
        group.nodes[0].cli.ok_line("node demote m3")?;
        sleep(MOMENT * 2);
        ensure!(worker.floor() != first_floor);
        group.nodes[..2].iter_mut().for_each(Node::power_off);
        let (manager, tasks) = (&group.nodes[2], worker.tasks.running());
        let sessions = worker.sessions()?;
        manager.cli.ok_line("swarm init --force-new-cluster")?;
        returns_unaided(manager, &worker, sessions)?;
        ensure!(worker.tasks.running() == tasks);
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_backup_from_before_a_promotion_needs_only_the_new_address() -> Result<()> {
    simulate(|| {
        let mut old = Node::start("old")?;
        old.init(&[])?;
        let (worker, mut promoted) = (add_worker(&old, "worker")?, add_worker(&old, "promoted")?);
        deploy(&old, &worker, "current", "")?;
        let (backup, floor) = (back_up(&old)?, worker.floor());
        let checkpoint = worker.trust_file("swarm-trust");
        old.cli.ok_line("node promote promoted")?;
        sleep(MOMENT * 2);
        ensure!(
            worker.trust_file("swarm-trust") != checkpoint,
            "no new link"
        );
        ensure!(floor.is_some() && worker.floor() == floor);
        old.power_off();
        promoted.power_off();
        let (tasks, sessions) = (worker.tasks.running(), worker.sessions()?);
        let new = Node::start("new")?;
        let address = new.remote();
        new.cli.ok_line(&format!(
            "backup restore --approve-nodes --detach --advertise-addr {address} {backup}"
        ))?;
        worker.cli.ok(&["manager", "peer", &address])?;
        returns_unaided(&new, &worker, sessions)?;
        sleep(MOMENT);
        ensure!(worker.tasks.running() == tasks);
        // The previous managers have now lost trust.
        ensure!(worker.floor() != floor && worker.floor() == new.floor());
        Ok(())
    })
}
