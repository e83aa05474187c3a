//! Tests demotions that have to wait for the remaining managers.

use std::{thread::sleep, time::Duration};

use anyhow::{Result, ensure};
use waxseal_simulation::{Node, Space, simulate};
use waxseal_tests::{
    eventually,
    fault::{Effect, Op, Rule},
    next_write, node_id,
};

use crate::scenarios::{
    health::{Code, Critical, Doctor, Warning},
    support::{FAILOVER, Managers, SOON},
};

const ROTATIONS: [&str; 9] = [
    "swarm unlock-key --rotate",
    "swarm join-token --rotate manager",
    "swarm join-token --rotate worker",
    "user rotate-ca --yes",
    "identity rotate -d --compromised",
    "identity rotate-jwt",
    "secret seal-key --rotate",
    "source key --rotate",
    "ca rotate -d",
];

/// Runs a command that must fail because a demotion is waiting.
fn is_held(node: &Node, line: &str, reason: &str) -> Result<()> {
    let output = node.cli.run(&line.split(' ').collect::<Vec<_>>())?;
    let said = output.out() + &output.err();
    let explains = said.contains("is still a manager") && said.contains(reason);
    let misleads = said.contains("--rotate") || said.contains("--force");
    ensure!(output.code == 1 && explains && !misleads, "{line}: {said}");
    Ok(())
}

fn becomes_worker(node: &Node) -> Result<()> {
    eventually("the node is a worker without warnings", SOON, || {
        let status = node.engine.get("/waxseal/v1/status")?;
        let warnings = status["warnings"].to_string();
        ensure!(
            status["role"] == "worker" && !warnings.contains("manager"),
            "{status}"
        );
        Ok(())
    })
}

/// Kills `m2`, and demotes another manager before the leader notices. Returns that manager's ID.
fn hold_demotion(group: &mut Managers, demoted: usize) -> Result<String> {
    let id = node_id(&group.nodes[demoted].engine)?;
    group.nodes[2].kill();
    is_held(
        &group.nodes[0],
        &format!("node demote {id}"),
        "m2 is not responding",
    )?;
    next_write(&group.nodes[0].engine, "held", FAILOVER)?;
    Ok(id)
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_waiting_demotion_is_reported_and_gets_no_new_keys() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &["--autolock"])?;
        // These authorities are created on first use.
        for line in ["user rotate-ca --yes", "identity rotate -d --compromised"] {
            group.nodes[0].cli.ok_line(line)?;
        }
        let key = group.nodes[0].unlock_key()?;
        let id = hold_demotion(&mut group, 1)?;
        let (first, demoted, reason) = (&group.nodes[0], &group.nodes[1], "m2 is not responding");
        for line in ROTATIONS {
            is_held(first, line, reason)?;
        }
        is_held(first, &format!("node demote {id}"), reason)?;
        is_held(first, &format!("node rm --force {id}"), reason)?;
        is_held(demoted, "swarm leave", reason)?;
        for node in [first, demoted] {
            let status = node.engine.get("/waxseal/v1/status")?.to_string();
            ensure!(
                status.contains("demotion_waiting") && status.contains(reason),
                "{status}"
            );
            ensure!(node.unlock_key()? == key, "the unlock key changed");
        }
        first
            .cli
            .ok_line(&format!("node update --label-add a=b {id}"))?;
        first.cli.ok_line("swarm update --task-history-limit 3")?;
        group.nodes[2].up()?;
        group.nodes[2].reaches("locked")?;
        group.nodes[2].unlock(&key)?;
        becomes_worker(&group.nodes[1])?;
        ROTATIONS
            .iter()
            .try_for_each(|line| group.nodes[0].cli.ok_line(line).map(drop))
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_demotion_waits_for_a_full_disk() -> Result<()> {
    simulate(|| {
        let group = Managers::start(3, &["--autolock"])?;
        let first = &group.nodes[0];
        group.nodes[2].host.set_space(Space::Full);
        // Use up the space that the log has reserved.
        for index in 0.. {
            if first
                .engine
                .get("/waxseal/v1/managers")?
                .to_string()
                .contains("raft_disk_full")
            {
                break;
            }
            ensure!(index < 200, "the disk is not full");
            let words = ["secret", "create", &format!("large{index}"), "-"];
            first.cli.ok_with_input(&words, &vec![b'x'; 400_000])?;
            sleep(Duration::from_millis(100));
        }
        is_held(first, "node demote m1", "the disk of m2 is full")?;
        is_held(first, ROTATIONS[0], "the disk of m2 is full")?;
        let full = Doctor::on(first).finds(Code::RaftDiskFull, Critical, "node m2", "free up")?;
        group.nodes[2].host.set_space(Space::Free);
        full.says("m2")?.clears()?;
        becomes_worker(&group.nodes[1])
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_waiting_demotion_finishes_when_another_manager_joins() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &["--autolock"])?;
        hold_demotion(&mut group, 1)?;
        let (first, node) = (&group.nodes[0], Node::start("node")?);
        node.join(&first.manager_token()?, &first.remote())?;
        becomes_worker(&group.nodes[1])
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn the_leaders_demotion_finishes_when_the_lost_manager_is_demoted() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        hold_demotion(&mut group, 0)?;
        group.nodes[1].cli.ok_line("node demote m2")?;
        becomes_worker(&group.nodes[0])
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_demotion_waits_until_another_manager_has_the_audit_log() -> Result<()> {
    simulate(|| {
        let (old, new) = (Node::start("old")?, Node::start("new")?);
        old.init(&["--autolock"])?;
        // A rotation compacts the Raft log, so the new manager must fetch the earlier records.
        old.cli.ok_line(ROTATIONS[0])?;
        sleep(Duration::from_secs(2));
        new.faults.add(Rule::new(
            Effect::Delay(SOON + SOON / 2),
            Op::Write,
            "audit/",
        ));
        new.join(&old.manager_token()?, &old.remote())?;
        is_held(&new, "node demote old", "audit log")?;
        let said = old.cli.fails(&["swarm", "leave", "--force"])?;
        ensure!(said.contains("still copying"), "{said}");
        new.faults.clear();
        becomes_worker(&old)?;
        new.cli.ok_line("audit export").map(drop)
    })
}

#[test]
fn canceling_a_demotion_allows_new_keys() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        hold_demotion(&mut group, 1)?;
        let doctor = Doctor::on(&group.nodes[0]);
        let found = doctor.finds(
            Code::DemotionWaiting,
            Warning,
            "node m1",
            "cancel the demotion",
        )?;
        group.nodes[0].cli.ok_line("node promote m1")?;
        ensure!(found.finding.fix.contains("waxseal node promote"));
        found.clears()?;
        group.nodes[0].cli.ok_line("ca rotate -d").map(drop)
    })
}

#[test]
fn forcing_a_new_cluster_cancels_the_managers_own_demotion() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        hold_demotion(&mut group, 1)?;
        group.nodes[0].kill();
        let cli = &group.nodes[1].cli;
        cli.ok_line("swarm init --force-new-cluster")?;
        cli.ok_line("node demote m0 m2")?;
        cli.ok_line("node rm --force m0 m2").map(drop)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn managers_can_leave_right_after_their_demotion() -> Result<()> {
    simulate(|| {
        let group = Managers::start(3, &[])?;
        let said = group.nodes[0].cli.ok_line("node demote m0 m1")?;
        ensure!(said.contains("swarm rotate-keys"), "{said}");
        for node in &group.nodes[..2] {
            node.cli.ok_line("swarm leave")?;
        }
        group.nodes[2]
            .cli
            .ok_line("node rm --force m0 m1")
            .map(drop)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_demoted_leader_stays_until_a_successor_can_call_a_quorum() -> Result<()> {
    simulate(|| {
        let group = Managers::start(4, &[])?;
        let (leader, hosts) = (&group.nodes[0], [1, 2, 3].map(|n| group.nodes[n].host));
        for (one, other) in [(0, 1), (0, 2), (1, 2)] {
            hosts[one].cut_to(hosts[other]);
        }
        is_held(leader, "node demote m0", "can elect a leader")?;
        for index in 0..10 {
            next_write(&leader.engine, &format!("waiting-{index}"), SOON)?;
            let status = leader.engine.get("/waxseal/v1/status")?;
            ensure!(status["group"]["leader"] == status["node_id"], "{status}");
            sleep(Duration::from_millis(700));
        }
        hosts[0].mend_to(hosts[1]);
        becomes_worker(leader)
    })
}
