//! Tests `waxseal node rejoin`, which moves a worker to a cluster that is older than its floor.

use std::{collections::BTreeMap, fs, thread, time::Duration};

use anyhow::{Context, Result, ensure};
use waxseal_simulation::{Node, simulate};
use waxseal_tests::{eventually, node_id};

use super::{are_healthy, cluster, recovers, set_role};
use crate::scenarios::{
    health::{Code, Critical, Doctor},
    own_ca::Ca,
    support::{SOON, back_up},
};

/// Longer than it takes for a node to be marked as down.
const LONG: Duration = Duration::from_secs(60);

fn restore(arguments: &str) -> Result<Node> {
    let node = Node::start("restored")?;
    let address = node.remote();
    node.cli.ok_line(&format!(
        "backup restore --detach --advertise-addr {address} {arguments}"
    ))?;
    recovers(&[&node])?;
    Ok(node)
}

fn rejoin(worker: &Node, manager: &Node, flags: &str) -> Result<String> {
    let (token, address) = (manager.worker_token()?, manager.remote());
    (worker.cli).ok_line(&format!("node rejoin {flags} --token {token} {address}"))
}

/// Returns everything that a node has stored about its identity and its managers.
fn files(node: &Node) -> Result<BTreeMap<String, Vec<u8>>> {
    let swarm = node.data_root().join("swarm");
    let mut files = BTreeMap::from([(String::new(), fs::read(swarm.join("node.pb"))?)]);
    for entry in fs::read_dir(swarm.join("certificates"))? {
        let path = entry?.path();
        files.insert(path.display().to_string(), fs::read(path)?);
    }
    Ok(files)
}

/// Checks that the command fails with this text, and that it changes nothing on the node.
fn is_rejected(node: &Node, token: &str, manager: &Node, expected: &str) -> Result<()> {
    let before = files(node)?;
    let words = ["node", "rejoin", "--token", token, &manager.remote()];
    let error = node.cli.fails(&words)?;
    ensure!(
        error.contains(expected) && !error.contains(token),
        "{error}"
    );
    ensure!(files(node)? == before, "the node's files changed: {error}");
    Ok(())
}

/// Starts a rejoin that needs approval, and returns the arguments of the command that it prints.
fn ask(worker: &Node, manager: &Node) -> Result<String> {
    let before = files(worker)?;
    let output = rejoin(worker, manager, "--detach")?;
    ensure!(files(worker)? == before, "the node's files changed");
    let command = output.split('`').nth(1).context(output.clone())?;
    ensure!(command.contains("--key sha256:"), "{output}");
    Ok(command.replace("waxseal ", ""))
}

fn deploy(manager: &Node, worker: &Node, flags: &str) -> Result<String> {
    let name = &worker.name;
    manager.cli.ok_line(&format!(
        "service create --name db {flags} --constraint node.hostname=={name} -- db"
    ))
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_wrong_token_or_cluster_changes_nothing() -> Result<()> {
    simulate(|| {
        let root = Ca::new("root", 3650, None)?.flags("--ca-");
        let [mut old, worker] = cluster(1, &root)?;
        let (backup, outdated) = (back_up(&old)?, old.worker_token()?);
        old.cli.ok_line("ca rotate")?;
        recovers(&[&old, &worker])?;
        let other_root = old.worker_token()?;
        old.kill();
        let new = restore(&backup)?;
        is_rejected(&worker, "nonsense", &new, "invalid join token")?;
        is_rejected(&worker, &outdated, &new, "rotated or mistyped")?;
        is_rejected(&worker, &other_root, &new, "does not match fingerprint")?;
        let stranger = Node::start("stranger")?;
        stranger.init(&root.split(' ').collect::<Vec<_>>())?;
        let token = stranger.worker_token()?;
        is_rejected(&worker, &token, &stranger, "a different cluster")?;
        ensure!(!new.cli.ok_line("node returns")?.contains("sha256:"));
        Ok(())
    })
}

#[test]
fn a_former_manager_with_the_same_root_rejects_the_current_token() -> Result<()> {
    simulate(|| {
        let [mut old, worker] = cluster(1, "")?;
        let backup = back_up(&old)?;
        old.kill();
        let new = restore(&format!("--keep-root --approve-nodes {backup}"))?;
        rejoin(&worker, &new, "")?;
        recovers(&[&new, &worker])?;
        old.up()?;
        recovers(&[&old])?;
        is_rejected(&worker, &new.worker_token()?, &old, "rotated or mistyped")?;
        are_healthy(&[&new, &worker])
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn removed_and_revoked_nodes_and_managers_are_rejected() -> Result<()> {
    simulate(|| {
        let [mut old, demoted, removed, revoked] = cluster(2, "")?;
        let backup = back_up(&old)?;
        set_role(&old, &demoted, false)?;
        old.cli.ok(&["node", "renew", &revoked.name])?;
        recovers(&[&old, &demoted, &removed, &revoked])?;
        old.kill();
        let new = restore(&format!("--keep-root {backup}"))?;
        new.cli.ok(&["node", "rm", "--force", &removed.name])?;
        new.cli.ok(&["cert", "revoke", "--node", &revoked.name])?;
        let token = new.manager_token()?;
        is_rejected(&removed, &token, &new, "was removed")?;
        is_rejected(&revoked, &token, &new, "was revoked")?;
        // The backup has this worker's ID as a manager's.
        is_rejected(&demoted, &token, &new, "was removed")?;
        is_rejected(&new, &token, &new, "only a worker")
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_compromised_root_is_rejected_until_the_restored_cluster_replaces_it() -> Result<()> {
    simulate(|| {
        let [mut old, worker] = cluster(1, "")?;
        deploy(&old, &worker, "")?;
        let (backup, tasks) = (back_up(&old)?, worker.tasks.running());
        old.cli.ok_line("ca rotate --compromised")?;
        recovers(&[&old, &worker])?;
        old.kill();
        let new = restore(&backup)?;
        let step = "ca rotate --compromised --deadline 10s";
        is_rejected(&worker, &new.worker_token()?, &new, step)?;
        let compromised = || -> Result<Vec<String>> {
            let path = "swarm/certificates/swarm-trust-floor";
            let text = fs::read_to_string(worker.data_root().join(path))?;
            let lines = text.lines().filter(|line| line.starts_with("compromised"));
            Ok(lines.map(str::to_owned).collect())
        };
        let known = compromised()?;
        new.cli.ok_line(step)?;
        new.cli.ok_line(&ask(&worker, &new)?)?;
        recovers(&[&new, &worker])?;
        ensure!(!known.is_empty() && compromised()?.starts_with(&known));
        ensure!(worker.tasks.running() == tasks);
        Ok(())
    })
}

#[test]
fn a_compromised_intermediate_is_rejected_until_the_restored_cluster_replaces_it() -> Result<()> {
    simulate(|| {
        let root = Ca::new("root", 3650, None)?;
        let issuer = |name| Ca::new(name, 700, Some(&root));
        let [mut old, worker] = cluster(1, &issuer("first")?.flags("--ca-"))?;
        let backup = back_up(&old)?;
        let rotate = |manager: &Node, name| {
            let flags = issuer(name)?.flags("--");
            (manager.cli).ok_line(&format!("ca rotate --compromised --deadline 10s {flags}"))
        };
        rotate(&old, "second")?;
        recovers(&[&old, &worker])?;
        old.kill();
        let new = restore(&backup)?;
        is_rejected(&worker, &new.worker_token()?, &new, "marked as compromised")?;
        rotate(&new, "third")?;
        recovers(&[&new])?;
        new.cli.ok_line(&ask(&worker, &new)?)?;
        recovers(&[&new, &worker])
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_worker_keeps_its_task_after_a_restore_from_before_a_root_rotation() -> Result<()> {
    simulate(|| {
        let [mut old, mut worker] = cluster(1, "")?;
        deploy(&old, &worker, "")?;
        let (id, tasks) = (node_id(&worker.engine)?, worker.tasks.running());
        let backup = back_up(&old)?;
        old.cli.ok_line("ca rotate")?;
        recovers(&[&old, &worker])?;
        old.kill();
        let new = restore(&backup)?;
        // 1. Only an approval by name and key admits the worker.
        let approval = ask(&worker, &new)?;
        new.cli.ok_line("node approve --restored --detach")?;
        new.cli.fails(&["node", "approve", &worker.name])?;
        thread::sleep(LONG);
        ensure!(are_healthy(&[&new, &worker]).is_err());
        // 2. The command continues after the daemon restarts.
        let (cli, token) = (worker.cli.clone(), new.worker_token()?);
        let line = format!("node rejoin --token {token} {}", new.remote());
        let command = thread::spawn(move || cli.ok_line(&line));
        thread::sleep(Duration::from_secs(5));
        worker.restart()?;
        new.cli.ok_line(&approval)?;
        let output = command.join().expect("the command doesn't panic")?;
        ensure!(output.contains(&format!("({id}) has rejoined")), "{output}");
        recovers(&[&new, &worker])?;
        // 3. The worker follows the restore's rotation, and never returns to the old manager.
        new.cli.ok_line("ca status --wait")?;
        rejoin(&worker, &new, "")?;
        old.up()?;
        worker.restart()?;
        worker.reaches("active")?;
        worker.cli.fails(&["manager", "peer", &old.remote()])?;
        thread::sleep(LONG);
        recovers(&[&new, &worker])?;
        ensure!(tasks.len() == 1 && worker.tasks.running() == tasks);
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_worker_with_a_recorded_key_needs_only_the_approval_of_the_restore() -> Result<()> {
    simulate(|| {
        let [mut old, spare, first, late] = cluster(2, "")?;
        let backup = back_up(&old)?;
        set_role(&old, &spare, false)?;
        recovers(&[&old, &spare, &first, &late])?;
        old.kill();
        let new = restore(&backup)?;
        first.cli.fails(&["manager", "peer", &new.remote()])?;
        let error = rejoin(&first, &new, "--timeout 15s")
            .unwrap_err()
            .to_string();
        ensure!(error.contains("restored from a backup"), "{error}");
        new.cli.ok_line("node approve --restored --detach")?;
        recovers(&[&new, &first])?;
        // The other worker misses the restore's rotation.
        new.cli.ok_line("ca rotate --running --deadline 10s")?;
        rejoin(&late, &new, "")?;
        recovers(&[&new, &first, &late])
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_worker_that_is_newer_than_the_backup_keeps_its_id_and_its_unsaved_value() -> Result<()> {
    simulate(|| {
        let [mut old] = cluster(1, "")?;
        let backup = back_up(&old)?;
        let worker = Node::start("newer")?;
        worker.join(&old.worker_token()?, &old.remote())?;
        (old.cli).ok_with_input(&["secret", "create", "pw", "-"], b"only copy")?;
        deploy(&old, &worker, "--secret pw")?;
        let (id, tasks) = (node_id(&worker.engine)?, worker.tasks.running());
        old.kill();
        let new = restore(&backup)?;
        new.cli.ok_line("ca status --wait")?;
        let approval = ask(&worker, &new)?;
        ensure!(new.cli.ok_line("node returns")?.contains(" newer "));
        new.cli.ok_line("node approve --restored --detach")?;
        thread::sleep(LONG);
        ensure!(are_healthy(&[&new, &worker]).is_err());
        new.cli.ok_line(&format!("{approval} --detach"))?;
        eventually("the worker waits with its value", SOON, || {
            let returns = new.cli.ok_line("node returns")?;
            ensure!(returns.contains("- secret pw, "), "{returns}");
            Ok(())
        })?;
        ensure!(worker.tasks.running() == tasks);
        (new.cli).ok_with_input(&["secret", "create", "pw", "-"], b"only copy")?;
        new.cli.ok(&["node", "approve", &id])?;
        recovers(&[&new, &worker])?;
        ensure!(node_id(&worker.engine)? == id);
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn the_same_command_finishes_a_rejoin_that_a_power_failure_interrupted() -> Result<()> {
    const SYNC_DELAY: Duration = Duration::from_millis(100);
    simulate(|| {
        let [mut old, mut workers @ ..] = cluster::<8>(1, "")?;
        let backup = back_up(&old)?;
        old.cli.ok_line("ca rotate")?;
        old.kill();
        let new = restore(&backup)?;
        new.cli.ok_line("node approve --restored --detach")?;
        // Each worker loses power after a different number of writes.
        for (index, worker) in (0..).zip(&mut workers) {
            let (id, before) = (node_id(&worker.engine)?, files(worker)?);
            let approval = ask(worker, &new)?;
            worker.host.set_sync_delay(SYNC_DELAY);
            new.cli.ok_line(&format!("{approval} --detach"))?;
            eventually("the worker starts to save", SOON, || {
                ensure!(files(worker)? != before);
                Ok(())
            })?;
            thread::sleep(SYNC_DELAY * 2 * index);
            worker.power_off();
            worker.host.set_sync_delay(Duration::ZERO);
            worker.up()?;
            worker.reaches("active")?;
            if rejoin(worker, &new, "--detach")?.contains("--key sha256:") {
                new.cli.ok_line(&ask(worker, &new)?)?;
            }
            recovers(&[&new, worker])?;
            ensure!(node_id(&worker.engine)? == id);
        }
        Ok(())
    })
}

#[test]
fn a_worker_that_rejects_a_restored_manager_is_told_to_rejoin() -> Result<()> {
    simulate(|| {
        let [manager, worker] = cluster(1, "")?;
        let backup = back_up(&manager)?;
        manager.cli.ok_line("ca rotate")?;
        recovers(&[&manager, &worker])?;
        manager.cli.ok_line("swarm leave --force")?;
        let address = manager.remote();
        (manager.cli).ok_line(&format!(
            "backup restore --detach --advertise-addr {address} {backup}"
        ))?;
        let (doctor, subject) = (Doctor::on(&worker), format!("node {}", worker.name));
        let pending = doctor.finds(Code::RejoinPending, Critical, &subject, "node rejoin")?;
        for finding in doctor.run()?.findings {
            let is_right = finding.fix.contains("node rejoin") && !finding.fix.contains("clock");
            ensure!(
                is_right && !finding.explanation.contains("waxseal"),
                "{finding:?}"
            );
        }
        let status = worker.cli.ok_line("status")?;
        let steps = status.split("What to do next").nth(1).unwrap_or_default();
        ensure!(steps.contains("node rejoin"), "{status}");
        manager.cli.ok_line(&ask(&worker, &manager)?)?;
        pending.clears()?;
        recovers(&[&manager, &worker])
    })
}
