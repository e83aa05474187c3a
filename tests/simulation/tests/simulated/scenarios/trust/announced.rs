//! Tests rotations whose new root has no cross-signature, or comes with an intermediate.

use anyhow::{Result, ensure};
use waxseal_simulation::{Node, simulate};
use waxseal_tests::{eventually, next_write};

use super::{RECOVERY, cluster, recovers};
use crate::scenarios::{
    own_ca::Ca,
    support::{SOON, back_up},
};

fn intermediate(name: &str) -> Result<Ca> {
    Ca::new(
        name,
        700,
        Some(&Ca::new(&format!("{name}-root"), 3650, None)?),
    )
}

/// Waits until the rotation is over, and every node trusts only the cluster's root.
fn has_one_root(nodes: &[&Node]) -> Result<String> {
    recovers(nodes)?;
    eventually("one root is left", RECOVERY, || {
        let swarm = nodes[0].engine.get("/swarm")?;
        ensure!(swarm["RootRotationInProgress"] == false);
        let root = swarm["TLSInfo"]["TrustRoot"].as_str().unwrap_or_default();
        for node in nodes {
            let path = node
                .data_root()
                .join("swarm/certificates/swarm-root-ca.crt");
            ensure!(std::fs::read_to_string(path)? == root, "{}", node.name);
        }
        Ok(root.to_owned())
    })
}

/// Starts a rotation that waits for the last node, after all the others have renewed.
fn waiting_rotation<const N: usize>(managers: usize, first: &Ca, next: &Ca) -> Result<[Node; N]> {
    let mut nodes: [Node; N] = cluster(managers, &first.flags("--ca-"))?;
    nodes[N - 1].stop()?;
    nodes[0]
        .cli
        .ok_line(&format!("ca rotate --detach {}", next.flags("--")))?;
    recovers(&nodes.each_ref()[..N - 1])?;
    Ok(nodes)
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_cluster_moves_into_a_company_pki_and_out_again() -> Result<()> {
    simulate(|| {
        let nodes: [Node; 4] = cluster(3, "")?;
        let (cli, company) = (&nodes[0].cli, Ca::new("company", 3650, None)?);
        for (round, flag) in ["", "--compromised"].into_iter().enumerate() {
            let ours = Ca::new(&format!("ours{round}"), 700, Some(&company))?;
            let other = intermediate(&format!("other{round}"))?;
            for ca in [&ours, &other] {
                cli.ok_line(format!("ca rotate {} {flag}", ca.flags("--")).trim())?;
                ensure!(ca.chain.ends_with(&has_one_root(&nodes.each_ref())?));
            }
            let said = cli.fails(&["ca", "rotate"])?;
            ensure!(said.contains("--generate"), "{said}");
            cli.ok_line(format!("ca rotate --generate {flag}").trim())?;
            ensure!(!other.chain.ends_with(&has_one_root(&nodes.each_ref())?));
        }
        Ok(())
    })
}

fn miss_the_announcement(flags: &str) -> Result<()> {
    let mut nodes: [Node; 4] = cluster(3, &intermediate("first")?.flags("--ca-"))?;
    nodes[2..].iter_mut().try_for_each(Node::stop)?;
    next_write(&nodes[0].engine, "before", SOON)?;
    let next = intermediate("next")?.flags("--");
    (nodes[0].cli).ok_line(format!("ca rotate --detach {next} {flags}").trim())?;
    recovers(&nodes.each_ref()[..2])?;
    std::thread::sleep(SOON * 2);
    nodes[2..].iter_mut().try_for_each(Node::up)?;
    has_one_root(&nodes.each_ref()).map(drop)
}

#[test]
#[ignore = "slow; run tests/run"]
fn nodes_that_missed_the_announcement_catch_up() -> Result<()> {
    simulate(|| miss_the_announcement(""))
}

#[test]
#[ignore = "slow; run tests/run"]
fn nodes_that_missed_the_whole_rotation_catch_up() -> Result<()> {
    simulate(|| miss_the_announcement("--deadline 5s"))
}

#[test]
#[ignore = "slow; run tests/run"]
fn nodes_join_and_restart_while_both_roots_are_trusted() -> Result<()> {
    simulate(|| {
        let mut nodes: [Node; 3] =
            waiting_rotation(2, &intermediate("first")?, &intermediate("next")?)?;
        nodes[..2].iter_mut().for_each(Node::kill);
        nodes[..2].iter_mut().try_for_each(Node::up)?;
        recovers(&nodes.each_ref()[..2])?;
        let (manager, worker) = (Node::start("manager")?, Node::start("worker")?);
        manager.join(&nodes[0].manager_token()?, &nodes[0].remote())?;
        worker.join(&nodes[0].worker_token()?, &nodes[0].remote())?;
        nodes[2].up()?;
        has_one_root(&[&nodes[0], &nodes[1], &nodes[2], &manager, &worker]).map(drop)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn an_abort_brings_back_the_old_root_and_its_tokens() -> Result<()> {
    simulate(|| {
        let first = intermediate("first")?;
        let mut nodes: [Node; 4] = waiting_rotation(2, &first, &intermediate("next")?)?;
        let during = nodes[0].worker_token()?;
        // This worker keeps its certificate from the canceled root for a while.
        nodes[2].stop()?;
        nodes[0].cli.ok_line("ca rotate --abort")?;
        recovers(&nodes.each_ref()[..2])?;
        nodes[2..].iter_mut().try_for_each(Node::up)?;
        ensure!(first.chain.ends_with(&has_one_root(&nodes.each_ref())?));
        let after = nodes[0].worker_token()?;
        ensure!(after != during && after.rsplit('-').next() == during.rsplit('-').next());
        Node::start("late")?
            .join(&after, &nodes[0].remote())
            .map(drop)
    })
}

#[test]
fn an_abort_does_not_revive_a_limited_token() -> Result<()> {
    simulate(|| {
        let [manager, mut worker] = cluster(1, &intermediate("first")?.flags("--ca-"))?;
        let token = manager.cli.ok_line("join-token create --quiet")?;
        worker.stop()?;
        manager.cli.ok_line("ca rotate --detach --generate")?;
        manager.cli.ok_line("ca rotate --abort")?;
        worker.up()?;
        has_one_root(&[&manager, &worker])?;
        let error = Node::start("late")?
            .join(token.trim(), &manager.remote())
            .unwrap_err();
        ensure!(format!("{error:#}").contains("revoked"), "{error:#}");
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_restore_continues_the_rotation() -> Result<()> {
    simulate(|| {
        let next = intermediate("next")?;
        let [mut manager, worker, mut absent] =
            waiting_rotation(1, &intermediate("first")?, &next)?;
        let backup = back_up(&manager)?;
        manager.stop()?;
        let restored = Node::start("restored")?;
        let address = restored.remote();
        (restored.cli).ok_line(&format!(
            "backup restore --advertise-addr {address} {backup}"
        ))?;
        let late = Node::start("late")?;
        late.join(&restored.worker_token()?, &address)?;
        absent.up()?;
        for node in [&worker, &absent] {
            node.cli.ok_line(&format!("manager peer {address}"))?;
        }
        restored.cli.ok_line("node approve --restored")?;
        ensure!(
            next.chain
                .ends_with(&has_one_root(&[&restored, &worker, &absent, &late])?)
        );
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn the_old_intermediate_expires_while_both_roots_are_trusted() -> Result<()> {
    simulate(|| {
        let first = Ca::new("first", 10, Some(&Ca::new("root", 3650, None)?))?;
        let mut nodes: [Node; 3] = waiting_rotation(2, &first, &intermediate("next")?)?;
        super::skip_days(11);
        has_one_root(&nodes.each_ref()[..2])?;
        nodes[2].up()?;
        has_one_root(&nodes.each_ref()).map(drop)
    })
}
