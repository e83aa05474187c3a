//! Tests the findings about the quorum, the leader, and the managers' disks.

use std::{fs, os::unix::fs::FileExt, thread::sleep, time::Duration};

use anyhow::{Context, Result, ensure};
use waxseal_api_types::{findings::Coverage, managers};
use waxseal_simulation::{Node, Tasks, simulate};
use waxseal_tests::{
    fault::{Effect, Op, Rule},
    next_write, node_id,
};

use super::{Code, Critical, Doctor, Warning, add_worker};
use crate::scenarios::support::{Managers, SOON};

/// Returns each manager's hostname and reachability, as `manager ls` shows them.
fn reachability(node: &Node) -> Result<Vec<String>> {
    let list = node.cli.ok_line("manager ls --format json")?;
    let list: managers::Managers = serde_json::from_str(&list)?;
    let describe =
        |manager: &managers::Manager| format!("{} {}", manager.hostname, manager.reachability);
    Ok(list.managers.iter().map(describe).collect())
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_third_manager_is_added_and_goes_down() -> Result<()> {
    simulate(|| {
        let group = Managers::start(2, &[])?;
        let (first, doctor) = (&group.nodes[0], Doctor::on(&group.nodes[1]));
        let two = doctor.finds(Code::TwoManagers, Warning, "cluster", "add a third manager")?;
        let mut third = add_worker(first)?;
        let stall = Rule::new(Effect::Delay(SOON), Op::Sync, "raft/");
        third.faults.add(stall);
        first.cli.ok_line("node promote worker")?;
        let found = doctor.finds(Code::PromotionWaiting, Warning, "node worker", "wait")?;
        third.faults.clear();
        found.clears()?;
        two.clears()?;
        doctor.is_green()?;

        third.power_off();
        let down = doctor.finds(Code::NodeDown, Critical, "node worker", "start worker")?;
        let step = "before you stop another one";
        let risk = doctor.finds(Code::QuorumAtRisk, Warning, "cluster", step)?;
        // Nothing suggests removing the manager, even after it's marked as down.
        sleep(SOON);
        for command in ["doctor", "status"] {
            let text = first.cli.run(&[command])?.out();
            let removes = text.contains("node rm") || text.contains("node demote");
            ensure!(text.contains("worker has been down") && !removes, "{text}");
        }
        let status = first.cli.ok_line("status")?;
        let names_leader = |line: &str| {
            line.starts_with("Leader:") && (line.ends_with(" m0") || line.ends_with(" m1"))
        };
        ensure!(status.lines().any(names_leader), "{status}");
        ensure!(
            status.lines().count() <= 24 && status.contains("waxseal doctor"),
            "{status}"
        );
        let id = node_id(&group.nodes[1].engine)?;
        for words in [
            &["node", "demote", "--dry-run", &id][..],
            &["cert", "revoke", "--dry-run", "--force", "--node", &id],
        ] {
            let error = first.cli.fails(words)?;
            ensure!(error.contains("quorum"), "{error}");
            let real = Vec::from_iter(words.iter().copied().filter(|word| *word != "--dry-run"));
            ensure!(first.cli.fails(&real)? == error, "{error}");
        }
        first.cli.ok_line("node demote --dry-run worker")?;
        let preview = first.cli.ok_line("swarm leave --force --dry-run")?;
        ensure!(preview.contains("without a quorum"), "{preview}");
        third.up()?;
        down.clears()?;
        risk.says("only 2 of 3 managers")?.clears()?;
        doctor.is_green()
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn without_a_quorum_running_managers_are_told_apart_from_dead_ones() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(4, &[])?;
        let doctor = Doctor::on(&group.nodes[1]);
        group.nodes[0].kill();
        group.nodes[3].power_off();
        let step = "start the other managers";
        let lost = doctor.finds(Code::NoQuorum, Critical, "node m1", step)?;
        let diagnosis = doctor.run()?;
        let down = diagnosis.findings.iter();
        let down = down
            .filter(|finding| finding.code == Code::NodeDown && !finding.fix.contains("node rm"));
        let down: Vec<_> = down.map(|finding| finding.subject.name.as_str()).collect();
        ensure!(
            down == ["m0", "m3"] && diagnosis.coverage == Coverage::LocalState,
            "{diagnosis:#?}"
        );
        let status = group.nodes[1].cli.ok_line("status")?;
        ensure!(status.contains("Last change:"), "{status}");
        let listed = reachability(&group.nodes[1])?.join(", ");
        let expected = "m0 unreachable, m1 reachable, m2 reachable, m3 unreachable";
        ensure!(listed == expected, "{listed}");
        let dead = doctor.finds(Code::NodeDown, Critical, "node m0", "start m0")?;
        group.nodes[0].up()?;
        lost.says("3 of 4 managers must be up")?.clears()?;
        dead.clears()?;
        group.nodes[3].up()?;
        doctor.is_green()
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_forced_cluster_takes_back_the_manager_that_it_left_behind() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(2, &[])?;
        let [kept, left] = &mut group.nodes[..] else {
            unreachable!("there are two managers");
        };
        let (doctor, id) = (Doctor::on(kept), node_id(&left.engine)?);
        left.kill();
        let found = doctor.finds(Code::NoQuorum, Critical, "node m0", "--force-new-cluster")?;
        kept.cli.ok_line("swarm init --force-new-cluster")?;
        found.clears()?;

        let step = "swarm leave --force on m1, then join it";
        let parted = doctor.finds(Code::NodeInOtherCluster, Warning, "node m1", step)?;
        left.up()?;
        let step = "swarm leave --force on this node";
        let behind = Doctor::on(left).finds(Code::ManagerLeftBehind, Critical, "node m1", step)?;
        let status = left.cli.ok_line("status")?;
        ensure!(status.contains("swarm leave --force"), "{status}");
        left.cli.ok_line("swarm leave --force")?;
        left.join(&kept.worker_token()?, &kept.remote())?;
        behind.clears()?;
        parted.clears()?;

        let found = doctor.finds(Code::NodeReplaced, Warning, "node m1", "node rm")?;
        ensure!(found.finding.command.contains(&id), "{:?}", found.finding);
        // The record of a manager is demoted first.
        if let Some((_, removal)) = found.finding.fix.split_once("then waxseal ") {
            kept.cli.ok_line(removal)?;
        }
        found.clears()?;

        let step = "`waxseal swarm dismiss-recovery`";
        let found = doctor.finds(Code::CredentialsMayBeStale, Warning, "cluster", step)?;
        kept.cli.ok_line("swarm dismiss-recovery")?;
        found.says("--force-new-cluster")?.clears()?;
        // The manager's old record was removed by force.
        kept.cli.ok_line("swarm dismiss-exposure")?;
        doctor.is_green()
    })
}

#[test]
fn a_leader_that_does_not_respond_is_not_mistaken_for_a_healthy_cluster() -> Result<()> {
    simulate(|| {
        let group = Managers::start(2, &[])?;
        let leader = &group.nodes[group.leader(0)?];
        let doctor = Doctor::on(&group.nodes[group.followers()?[0]]);
        leader.host.lose_responses();
        let found = doctor.finds(Code::CheckIncomplete, Critical, "cluster", "check again")?;
        leader.host.reconnect();
        found.clears()
    })
}

#[test]
fn a_leader_reports_work_that_keeps_failing() -> Result<()> {
    simulate(|| {
        let mut node = Node::start("node")?;
        node.init(&[])?;
        let fail = Tasks::FAIL;
        node.cli.ok_line(&format!(
            "service create -d --name web --restart-delay 10s -e {fail} -- web"
        ))?;
        sleep(Duration::from_secs(3));
        // The disk hangs before the leader can restart the task.
        let hang = Effect::Delay(Duration::from_hours(1));
        node.faults.add(Rule::new(hang, Op::Sync, "raft/log-"));
        let step = "restart its daemon";
        let found =
            Doctor::on(&node).finds(Code::LeaderLoopFailing, Critical, "node node", step)?;
        node.faults.clear();
        node.restart()?;
        next_write(&node.engine, "again", SOON)?;
        found.clears()
    })
}

#[test]
fn another_manager_shows_a_slow_disk_until_it_is_fast_again() -> Result<()> {
    simulate(|| {
        let group = Managers::start(2, &[])?;
        let (first, slow) = (&group.nodes[0], &group.nodes[1]);
        let change = |name: &str| {
            let write = |index| next_write(&first.engine, &format!("{name}{index}"), SOON);
            (0..15).map(write).try_for_each(|result| result.map(drop))
        };
        slow.host.set_sync_delay(Duration::from_millis(600));
        change("slow")?;
        let step = "use a faster one; this is measured over the last 15 changes";
        let found = Doctor::on(first).finds(Code::SlowDisk, Warning, "node m1", step)?;
        slow.host.set_sync_delay(Duration::ZERO);
        change("fast")?;
        found.clears()
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_follower_with_a_hung_disk_is_reported_and_unhealthy() -> Result<()> {
    simulate(|| {
        let group = Managers::start(3, &[])?;
        let (first, hung) = (&group.nodes[0], &group.nodes[2]);
        let health = || hung.engine.call("GET", "/waxseal/v1/healthz", None);
        hung.host.set_sync_delay(Duration::from_secs(45));
        next_write(&first.engine, "stuck", SOON)?;
        sleep(Duration::from_secs(21));
        let found = Doctor::on(first).finds(Code::LowDiskSpace, Critical, "node m2", "repair")?;
        ensure!(health()?.status == 503);
        hung.host.set_sync_delay(Duration::ZERO);
        sleep(Duration::from_secs(25));
        ensure!(health()?.status == 200);
        found.says("isn't responding")?.clears()
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn missing_audit_records_are_fetched_when_another_manager_returns() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(2, &["--autolock"])?;
        // A rotation compacts the Raft log, so a restart can't rebuild the earlier records.
        let key = group.nodes[0].cli.ok_line("unlock-key --rotate -q")?;
        sleep(Duration::from_secs(5));
        group.nodes.iter_mut().try_for_each(Node::stop)?;
        let start = |node: &mut Node| {
            node.up()?;
            node.reaches("locked")?;
            node.unlock(&key)
        };
        fs::remove_dir_all(group.nodes[1].data_root().join("swarm/raft/audit"))?;
        start(&mut group.nodes[1])?;
        let (doctor, step) = (Doctor::on(&group.nodes[1]), "start the other managers");
        let found = doctor.finds(Code::AuditLogIncomplete, Warning, "node m1", step)?;
        start(&mut group.nodes[0])?;
        found.says("no reachable manager could supply")?.clears()
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn two_followers_that_cannot_reach_each_other_are_reported() -> Result<()> {
    simulate(|| {
        let group = Managers::start(3, &[])?;
        let (doctor, followers) = (
            Doctor::on(&group.nodes[group.leader(0)?]),
            group.followers()?,
        );
        let [one, other] = [0, 1].map(|index| &group.nodes[followers[index]]);
        one.host.cut_to(other.host);
        let subject = format!("node {}", one.name);
        let found = doctor.finds(Code::ManagerLinkDown, Warning, &subject, "firewalls")?;
        one.host.reconnect();
        found
            .says(&format!("to manager {}", other.name))?
            .clears()?;
        doctor.is_green()
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn damaged_raft_files_are_reported_and_rewritten_before_a_restart() -> Result<()> {
    simulate(|| {
        let mut node = Node::start("node")?;
        node.init(&[])?;
        next_write(&node.engine, "kept", SOON)?;
        let secrets = node.cli.ok_line("secret ls -q")?;
        for prefix in ["log-", "snap"] {
            sleep(Duration::from_secs(150));
            Doctor::on(&node).lacks(Code::RaftLogDamaged)?;
            let files = fs::read_dir(node.data_root().join("swarm/raft"))?.flatten();
            let files =
                files.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
            let files = files.map(|entry| entry.path());
            // The newest segment is still empty, and only the newest snapshot is in use.
            let path = if prefix == "log-" {
                files.min()
            } else {
                files.max()
            }
            .context("no file")?;
            fs::File::options()
                .write(true)
                .open(path)?
                .write_all_at(b"XXXXXXXX", 600)?;
            let step = "keep that manager running";
            Doctor::on(&node)
                .finds(Code::RaftLogDamaged, Critical, "node node", step)?
                .clears()?;
            node.restart()?;
            node.reaches("active")?;
            ensure!(node.cli.ok_line("secret ls -q")? == secrets);
        }
        Ok(())
    })
}

#[test]
fn a_manager_that_is_cut_off_does_not_blame_the_cluster() -> Result<()> {
    simulate(|| {
        let group = Managers::start(3, &[])?;
        let (alone, doctor) = (&group.nodes[2], Doctor::on(&group.nodes[2]));
        alone.host.isolate();
        let step = "run waxseal status on another manager";
        let found = doctor.finds(Code::NoQuorum, Critical, "node m2", step)?;
        let found = found.says("m2 can't reach enough of the other managers")?;
        let found = found.says("the other managers may still work")?;
        next_write(&group.nodes[0].engine, "works", SOON)?;
        for command in ["doctor", "status", "secret ls", "manager ls"] {
            let output = alone.cli.run(&command.split(' ').collect::<Vec<_>>())?;
            let text = output.out() + &output.err();
            let blames = [
                "cluster has no leader",
                "too few managers are online",
                "no quorum",
            ];
            ensure!(!blames.iter().any(|it| text.contains(it)), "{text}");
            ensure!(
                text.contains("may still work") || text.contains("may be cut off"),
                "{text}"
            );
        }
        alone.host.reconnect();
        found.clears()
    })
}
