//! Tests the findings about a node's state, its host, and its absence.

use std::{fs, thread, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use waxseal_api_types::findings::Coverage;
use waxseal_simulation::{Node, Space, simulate, skip};
use waxseal_tests::{eventually, node_id};

use super::{Code, Critical, Doctor, Notice, Warning, add_worker, pair};
use crate::scenarios::support::Managers;

const WORKER: &str = "node worker";

#[test]
fn a_node_reports_its_own_state() -> Result<()> {
    simulate(|| {
        let (mut manager, worker) = (Node::start("manager")?, Node::start("worker")?);
        let (doctor, local) = (Doctor::on(&manager), Doctor::on(&worker));
        let found = doctor.finds(Code::NotInCluster, Critical, "node manager", "swarm init")?;
        manager.init(&["--autolock"])?;
        found.clears()?;

        let (token, key) = (manager.worker_token()?, manager.unlock_key()?);
        manager.pause();
        let found = thread::scope(|scope| {
            let joining = scope.spawn(|| worker.join(&token, &manager.remote()));
            let step = "check that the manager is running";
            let found = local.finds(Code::NodeStarting, Critical, WORKER, step);
            manager.resume();
            joining.join().map_err(|_| anyhow!("the join panicked"))??;
            found
        })?;
        found.clears()?;
        ensure!(doctor.run()?.coverage == Coverage::Cluster);
        ensure!(local.run()?.coverage == Coverage::Node);

        manager.restart()?;
        let locked = doctor.finds(
            Code::ManagerLocked,
            Critical,
            "node manager",
            "waxseal unlock",
        )?;
        let alone = local.finds(Code::NoSession, Critical, WORKER, "running and unlocked")?;
        eventually(
            "the worker suspects a locked manager",
            super::TIMEOUT,
            || {
                let text = worker.cli.run(&["doctor"])?.out();
                let text = Vec::from_iter(text.split_whitespace()).join(" ");
                let advice = "connection refused Fix: make sure that a majority of the managers is \
                              running and unlocked";
                ensure!(
                    text.contains(advice) && !text.contains("join-token"),
                    "{text}"
                );
                Ok(())
            },
        )?;
        manager.unlock(&key)?;
        locked.clears()?;
        alone.clears()?;
        doctor.is_green()?;
        local.is_green()
    })
}

#[test]
fn files_in_the_data_directory_are_reported() -> Result<()> {
    simulate(|| {
        let mut node = Node::start("node")?;
        node.init(&[])?;
        let doctor = Doctor::on(&node);
        let (swarm, away) = (node.data_root().join("swarm"), node.host.dir().join("away"));
        // 1. The state is copied into a new data directory after the daemon has started.
        node.stop()?;
        fs::rename(node.data_root(), &away)?;
        node.up()?;
        node.reaches("inactive")?;
        fs::rename(away.join("swarm"), &swarm)?;
        let found = doctor.finds(Code::StateAppearedLate, Critical, "node node", "restart")?;
        node.restart()?;
        found.clears()?;
        doctor.is_green()?;

        // 2. The only manager loses its log, and leaves.
        node.stop()?;
        fs::remove_dir_all(swarm.join("raft"))?;
        node.up()?;
        node.reaches("error")?;
        node.cli.ok_line("swarm leave --force")?;
        let found = doctor.finds(
            Code::LeftoverState,
            Warning,
            "node node",
            "remove the files",
        )?;
        let path = found.finding.explanation.split(' ').next();
        fs::remove_dir_all(path.context("the finding names no directory")?)?;
        found.clears()
    })
}

#[test]
fn removal_is_offered_only_for_a_node_that_has_been_down_for_long() -> Result<()> {
    simulate(|| {
        let (mut manager, mut worker) = pair("")?;
        let (doctor, id) = (Doctor::on(&manager), node_id(&worker.engine)?);
        // 1. A new leader waits for the node before it marks the node as down.
        worker.stop()?;
        manager.restart()?;
        let found = doctor.finds(Code::NodeReconnecting, Notice, WORKER, "check its daemon")?;
        ensure!(found.finding.in_progress);
        worker.up()?;
        found.clears()?;
        doctor.lacks(Code::NodeDown)?;

        // 2. The node has just gone down.
        worker.power_off();
        let found = doctor.finds(Code::NodeDown, Critical, WORKER, "start worker")?;
        ensure!(
            !found.finding.fix.contains("node rm"),
            "{:?}",
            found.finding
        );
        worker.up()?;
        found.clears()?;

        // 3. It is down for maintenance, and never returns.
        manager
            .cli
            .ok_line("node update --availability drain worker")?;
        worker.power_off();
        let found = doctor.finds(Code::NodeDown, Notice, WORKER, "start worker")?;
        skip(Duration::from_mins(61));
        let removal = format!("node rm {id}");
        let later = doctor.finds(Code::NodeDown, Warning, WORKER, &removal)?;
        ensure!(later.finding.fix.starts_with("start worker"));
        manager.cli.ok_line(&removal)?;
        found.clears()?;
        doctor.is_green()
    })
}

#[test]
fn a_revoked_node_joins_again_and_its_old_record_is_removed() -> Result<()> {
    simulate(|| {
        let (manager, worker) = pair("")?;
        let (doctor, id) = (Doctor::on(&manager), node_id(&worker.engine)?);
        manager
            .cli
            .ok(&["cert", "revoke", "--force", "--node", &id])?;
        let step = "swarm leave --force on worker, then join it again";
        let found = doctor.finds(Code::NodeRevoked, Warning, WORKER, step)?;
        worker.cli.ok_line("swarm leave --force")?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        found.clears()?;
        let step = format!("node rm {id}");
        doctor
            .finds(Code::NodeReplaced, Warning, WORKER, &step)?
            .clears()?;
        doctor.is_green()
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_follower_shows_the_problems_on_a_workers_host() -> Result<()> {
    simulate(|| {
        let group = Managers::start(2, &[])?;
        let follower = &group.nodes[group.followers()?[0]];
        let (doctor, mut worker) = (Doctor::on(follower), add_worker(follower)?);

        for (seconds, severity, direction) in [(30, Warning, "ahead"), (-600, Critical, "behind")] {
            worker.host.set_clock(time::Duration::seconds(seconds));
            let step = "synchronize the clocks on worker";
            let found = doctor.finds(Code::ClockSkew, severity, WORKER, step)?;
            let own = Doctor::on(&worker).finds(Code::ClockSkew, severity, WORKER, step)?;
            worker.host.set_clock(time::Duration::ZERO);
            own.says(direction)?.clears()?;
            found.says(direction)?.clears()?;
        }

        worker.settings["tls12"] = true.into();
        worker.feature_level = Some(waxseal_cluster::FEATURE_LEVEL - 1);
        worker.restart()?;
        let tls = doctor.finds(Code::Tls12Allowed, Notice, WORKER, "remove --tls12")?;
        let old = doctor.finds(Code::MixedVersions, Notice, "cluster", "finish the upgrade")?;
        worker.settings["tls12"] = false.into();
        worker.feature_level = None;
        worker.restart()?;
        tls.says("node worker reports")?.clears()?;
        old.clears()?;

        worker.host.set_space(Space::Exhausted);
        follower.cli.ok_line("node renew --detach worker")?;
        let found = doctor.finds(Code::RenewalFailed, Notice, WORKER, "free up space")?;
        worker.host.set_space(Space::Free);
        found.says("No space left")?.clears()
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_removed_manager_does_not_blame_the_quorum() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        group.nodes[2].kill();
        group.nodes[0].cli.ok_line("node demote m2")?;
        std::thread::sleep(std::time::Duration::from_secs(30));
        group.nodes[0].cli.ok_line("node rm --force m2")?;
        group.nodes[2].up()?;
        let (first, removed) = (&group.nodes[0], &group.nodes[2]);
        let doctor = Doctor::on(removed);
        let found = doctor.finds(
            Code::NodeRejected,
            Critical,
            "node m2",
            "swarm leave --force",
        )?;
        doctor.lacks(Code::NoQuorum)?;
        doctor.lacks(Code::NodeDown)?;
        let error = removed.cli.fails(&["swarm", "leave"])?;
        ensure!(
            error.contains("reject") && !error.contains("new-cluster"),
            "{error}"
        );
        removed.cli.ok_line("swarm leave --force")?;
        removed.join(&first.manager_token()?, &first.remote())?;
        found.says("removed")?.clears()?;
        ensure!(doctor.lacks(Code::KeysExposed).is_err());
        first.cli.ok_line("swarm dismiss-exposure")?;
        doctor.is_green()
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn an_election_does_not_hide_a_workers_problem() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        let (leader, follower) = (group.leader(0)?, group.followers()?[0]);
        let (doctor, worker) = (
            Doctor::on(&group.nodes[follower]),
            add_worker(&group.nodes[leader])?,
        );
        worker.host.set_clock(time::Duration::seconds(30));
        let found = doctor.finds(Code::ClockSkew, Warning, WORKER, "synchronize")?;
        group.nodes[leader].stop()?;
        let findings = doctor.run()?.findings;
        ensure!(
            findings
                .iter()
                .any(|finding| finding.code == Code::ClockSkew),
            "{findings:#?}"
        );
        worker.host.set_clock(time::Duration::ZERO);
        found.clears()
    })
}

#[test]
fn nodes_with_the_same_hostname_are_told_apart() -> Result<()> {
    simulate(|| {
        let (manager, mut worker) = super::pair("")?;
        let mut clone = Node::prepare("clone");
        "worker".clone_into(&mut clone.name);
        clone.up()?;
        clone.join(&manager.worker_token()?, &manager.remote())?;
        let id = waxseal_tests::node_id(&worker.engine)?;
        let name = format!("worker ({id} at {})", worker.host.address());
        worker.power_off();
        let found = Doctor::on(&manager).finds(Code::NodeDown, Critical, WORKER, &name)?;
        found.says(&name).map(drop)
    })
}
