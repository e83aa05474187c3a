//! Tests recovery from expired certificates, without changing a clock or losing a node.

use anyhow::{Result, ensure};
use waxseal_ca::{Clock, SystemClock};
use waxseal_simulation::{Node, simulate};
use waxseal_tests::{eventually, next_write};

use super::{RECOVERY, cluster, recovers, set_role, skip_days};
use crate::scenarios::{own_ca::Ca, support::certificate};

#[derive(Clone, Copy, PartialEq)]
enum Nodes {
    KeepRunning,
    Restart,
}

fn pass_days(nodes: &mut [Node], days: u64, mode: Nodes) -> Result<()> {
    let restarted = if mode == Nodes::Restart {
        nodes
    } else {
        &mut []
    };
    restarted.iter_mut().try_for_each(Node::stop)?;
    skip_days(days);
    restarted.iter_mut().try_for_each(Node::up)
}

/// Installs `next` after the given number of days, and checks that the result survives a restart.
fn replace<const N: usize>(first: &Ca, days: u64, mode: Nodes, next: &str) -> Result<()> {
    let mut nodes: [Node; N] = cluster(N - 1, &first.flags("--ca-"))?;
    pass_days(&mut nodes, days, mode)?;
    for manager in &nodes[..N - 1] {
        next_write(&manager.engine, &manager.name, RECOVERY)?;
    }
    if SystemClock.now() > first.end {
        let cutting = format!("ca rotate --compromised {next}");
        let said = (nodes[0].cli).fails(&cutting.split_whitespace().collect::<Vec<_>>())?;
        ensure!(said.contains("would disconnect all"), "{said}");
    }
    nodes[0].cli.ok_line(format!("ca rotate {next}").trim())?;
    recovers(&nodes.each_ref())?;
    pass_days(&mut nodes, 10, Nodes::Restart)?;
    recovers(&nodes.each_ref())
}

fn replace_intermediate<const N: usize>(days: u64, mode: Nodes) -> Result<()> {
    let root = Ca::new("root", 3650, None)?;
    let next = Ca::new("next", 1000, Some(&root))?;
    replace::<N>(
        &Ca::new("first", 30, Some(&root))?,
        days,
        mode,
        &next.flags("--"),
    )
}

fn replace_whole_chain(days: u64, mode: Nodes) -> Result<()> {
    let first = Ca::new("first", 30, Some(&Ca::new("root", 30, None)?))?;
    let next = Ca::new("next", 1000, Some(&Ca::new("other", 3650, None)?))?;
    replace::<4>(&first, days, mode, &next.flags("--"))
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_single_manager_replaces_an_expired_intermediate() -> Result<()> {
    simulate(|| replace_intermediate::<2>(366, Nodes::Restart))
}

#[test]
#[ignore = "slow; run tests/run"]
fn running_managers_replace_an_expired_intermediate() -> Result<()> {
    simulate(|| replace_intermediate::<4>(31, Nodes::KeepRunning))
}

#[test]
#[ignore = "slow; run tests/run"]
fn restarted_managers_replace_a_whole_expired_chain() -> Result<()> {
    simulate(|| replace_whole_chain(200, Nodes::Restart))
}

#[test]
#[ignore = "slow; run tests/run"]
fn an_offline_root_is_replaced_before_it_expires() -> Result<()> {
    simulate(|| replace_whole_chain(25, Nodes::KeepRunning))
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_generated_root_replaces_an_expired_one() -> Result<()> {
    simulate(|| replace::<3>(&Ca::new("root", 30, None)?, 100, Nodes::KeepRunning, ""))
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_root_is_extended_before_it_expires() -> Result<()> {
    simulate(|| {
        let root = Ca::new("root", 30, None)?;
        let extended = Ca::with_key("root", 3650, None, root.key()?)?;
        replace::<3>(&root, 25, Nodes::KeepRunning, &extended.flags("--"))
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_root_is_extended_after_it_expired() -> Result<()> {
    simulate(|| {
        let root = Ca::new("root", 30, None)?;
        let extended = Ca::with_key("root", 3650, None, root.key()?)?;
        replace::<3>(&root, 31, Nodes::Restart, &extended.flags("--"))
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn an_intermediate_that_is_renewed_with_its_key_reaches_every_node() -> Result<()> {
    simulate(|| {
        let root = Ca::new("root", 3650, None)?;
        let first = Ca::new("issuer", 30, Some(&root))?;
        let renewed = Ca::with_key("issuer", 1000, Some(&root), first.key()?)?;
        let mut nodes: [Node; 5] = cluster(3, &first.flags("--ca-"))?;
        nodes[4].stop()?;
        nodes[0]
            .cli
            .ok_line(&format!("ca rotate {}", renewed.flags("--")))?;
        let intermediate = renewed.chain.replace(&root.chain, "");
        for node in &nodes[..4] {
            eventually("the node has the new chain", RECOVERY, || {
                ensure!(certificate(node)?.ends_with(intermediate.as_bytes()));
                Ok(())
            })?;
        }
        pass_days(&mut nodes[..4], 31, Nodes::Restart)?;
        nodes[4].up()?;
        recovers(&nodes.each_ref())
    })
}

#[derive(Clone, Copy, PartialEq)]
enum Expiring {
    Leaves,
    OldCa,
    /// For a root, this includes its cross-signed certificate.
    NewCa,
}

#[derive(Clone, Copy, PartialEq)]
enum Step {
    Started,
    /// Only an offline worker hasn't renewed.
    Waiting,
    Finished,
    Aborted,
}

fn expire(is_intermediate: bool, expiring: Expiring, step: Step) -> Result<()> {
    let root = Ca::new("root", 9000, None)?;
    let ca = |name: &str, expires: bool| {
        Ca::new(
            name,
            if expires { 400 } else { 3000 },
            is_intermediate.then_some(&root),
        )
    };
    let (old, new) = (
        ca("old", expiring == Expiring::OldCa)?,
        ca("new", expiring == Expiring::NewCa)?,
    );
    let hours = if expiring == Expiring::Leaves {
        2160
    } else {
        50_000
    };
    let mut nodes: [Node; 4] =
        cluster(2, &format!("{} --cert-expiry {hours}h", old.flags("--ca-")))?;
    let cli = nodes[0].cli.clone();
    cli.ok_line("node return-window 50000h")?;
    nodes[3].stop()?;
    cli.ok_line(&format!("ca rotate --detach {}", new.flags("--")))?;
    if step != Step::Started {
        recovers(&nodes.each_ref()[..3])?;
    }
    match step {
        Step::Finished => drop(cli.ok_line("ca rotate --running --deadline 1s")?),
        Step::Aborted => drop(cli.ok_line("ca rotate --abort")?),
        Step::Started | Step::Waiting => {}
    }
    nodes.iter_mut().for_each(Node::kill);
    skip_days(401);
    nodes.iter_mut().try_for_each(Node::up)?;
    next_write(&nodes[0].engine, "later", RECOVERY)?;
    let signer = if step == Step::Aborted {
        Expiring::OldCa
    } else {
        Expiring::NewCa
    };
    if expiring == signer {
        cli.ok_line(&format!(
            "ca rotate --detach {}",
            ca("last", false)?.flags("--")
        ))?;
    }
    recovers(&nodes.each_ref())
}

macro_rules! cases {
    ($($name:ident: $is_intermediate:literal, $expiring:ident, $step:ident;)*) => {$(
        #[test]
        #[ignore = "slow; run tests/run"]
        fn $name() -> Result<()> {
            simulate(|| expire($is_intermediate, Expiring::$expiring, Step::$step))
        }
    )*};
}

cases! {
    leaves_expire_as_a_rotation_starts: false, Leaves, Started;
    leaves_expire_while_a_rotation_waits: false, Leaves, Waiting;
    leaves_expire_as_a_rotation_finishes: false, Leaves, Finished;
    leaves_expire_after_an_abort: false, Leaves, Aborted;
    the_old_root_expires_as_a_rotation_starts: false, OldCa, Started;
    the_old_root_expires_while_a_rotation_waits: false, OldCa, Waiting;
    the_old_root_expires_as_a_rotation_finishes: false, OldCa, Finished;
    the_old_root_expires_after_an_abort: false, OldCa, Aborted;
    the_new_root_expires_as_a_rotation_starts: false, NewCa, Started;
    the_new_root_expires_while_a_rotation_waits: false, NewCa, Waiting;
    the_new_root_expires_as_a_rotation_finishes: false, NewCa, Finished;
    the_new_root_expires_after_an_abort: false, NewCa, Aborted;
    the_old_intermediate_expires_as_a_rotation_starts: true, OldCa, Started;
    the_old_intermediate_expires_while_a_rotation_waits: true, OldCa, Waiting;
    the_new_intermediate_expires_as_a_rotation_starts: true, NewCa, Started;
    the_new_intermediate_expires_while_a_rotation_waits: true, NewCa, Waiting;
}

#[test]
fn nodes_renew_when_the_old_root_expires_hours_after_a_rotation() -> Result<()> {
    simulate(|| {
        let [manager, worker] = cluster(1, &Ca::new("root", 30, None)?.flags("--ca-"))?;
        waxseal_simulation::skip(std::time::Duration::from_hours(30 * 24 - 6));
        recovers(&[&manager, &worker])?;
        manager.cli.ok_line("ca rotate")?;
        waxseal_simulation::skip(std::time::Duration::from_hours(12));
        recovers(&[&manager, &worker])?;
        manager.cli.ok(&["node", "renew", &worker.name]).map(drop)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_leader_renews_promptly_after_a_long_outage() -> Result<()> {
    simulate(|| {
        let root = Ca::new("root", 3650, None)?;
        let mut nodes: [Node; 1] = cluster(1, &Ca::new("first", 30, Some(&root))?.flags("--ca-"))?;
        pass_days(&mut nodes, 31, Nodes::Restart)?;
        std::thread::sleep(RECOVERY * 2);
        let (next, start) = (
            Ca::new("next", 365, Some(&root))?,
            waxseal_simulation::elapsed(),
        );
        nodes[0]
            .cli
            .ok_line(&format!("ca rotate {}", next.flags("--")))?;
        recovers(&nodes.each_ref())?;
        ensure!((waxseal_simulation::elapsed() - start).as_secs() < 15);
        Ok(())
    })
}

/// The managers have no record of the temporary certificates that they issue to themselves.
#[test]
#[ignore = "slow; run tests/run"]
fn expired_managers_recover_unaided_after_another_manager_was_demoted() -> Result<()> {
    simulate(|| {
        let mut nodes: [Node; 5] = cluster(4, "")?;
        set_role(&nodes[0], &nodes[3], false)?;
        pass_days(&mut nodes, 100, Nodes::Restart)?;
        recovers(&nodes.each_ref())
    })
}
