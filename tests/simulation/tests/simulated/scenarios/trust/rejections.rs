//! Tests that being behind, or lacking a leader, never lets a rejected key back in.

use std::fs;

use anyhow::{Result, ensure};
use waxseal_simulation::{Node, simulate};
use waxseal_tests::holds_for;

use super::{cluster, recovers, set_role, skip_days, status};
use crate::scenarios::{
    own_ca::Ca,
    support::{SOON, copy_dir, read_leaf},
};

/// Checks that a manager can't restore the quorum after `reject` ran while it was offline, either
/// before or after all certificates expire.
fn stays_out(flags: &str, reject: impl FnOnce(&Node, &Node) -> Result<String>) -> Result<()> {
    let [a, mut b, mut rejected] = cluster(3, flags)?;
    rejected.stop()?;
    reject(&a, &rejected)?;
    recovers(&[&a, &b])?;
    std::thread::sleep(SOON);
    b.kill();
    rejected.up()?;
    for days in [0, 100] {
        skip_days(days);
        holds_for("there is no leader", SOON, || {
            ensure!(a.secret_names().is_err() && rejected.secret_names().is_err());
            let status = status(&a)?.to_string();
            ensure!(!status.contains("swarm leave"), "{status}");
            Ok(())
        })?;
    }
    b.up()?;
    recovers(&[&a, &b])?;
    holds_for("it can't read secrets", SOON, || {
        ensure!(rejected.secret_names().is_err());
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_revoked_manager_stays_out() -> Result<()> {
    simulate(|| {
        stays_out("", |a, rejected| {
            let serial = read_leaf(rejected, |cert| cert.raw_serial_as_string())?.replace(':', "");
            a.cli.ok(&["cert", "revoke", "--force", &serial])
        })
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_demoted_manager_stays_out() -> Result<()> {
    simulate(|| {
        stays_out("", |a, rejected| {
            a.cli.ok(&["node", "demote", &rejected.name])
        })
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_manager_with_a_compromised_root_stays_out() -> Result<()> {
    simulate(|| {
        stays_out("", |a, _| {
            a.cli.ok_line("ca rotate --compromised --deadline 1s")
        })
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_manager_with_a_compromised_intermediate_stays_out() -> Result<()> {
    simulate(|| {
        let root = Ca::new("root", 3650, None)?;
        let next = Ca::new("next", 1000, Some(&root))?.flags("--");
        stays_out(
            &Ca::new("first", 400, Some(&root))?.flags("--ca-"),
            |a, _| {
                a.cli
                    .ok_line(&format!("ca rotate --compromised --deadline 1s {next}"))
            },
        )
    })
}

/// The former manager runs from an old copy of its disk, and gives its history a higher number.
#[test]
#[ignore = "slow; run tests/run"]
fn a_former_manager_cannot_mislead_a_node_that_saw_the_change() -> Result<()> {
    simulate(|| {
        let [mut former, mut new, mut worker] = cluster(1, "")?;
        let copy = former.host.dir().join("copy");
        former.stop()?;
        copy_dir(&former.data_root(), &copy)?;
        former.up()?;
        recovers(&[&former, &new, &worker])?;
        set_role(&former, &new, true)?;
        set_role(&new, &former, false)?;
        new.cli.ok_line("ca rotate")?;
        recovers(&[&new, &worker])?;
        std::thread::sleep(SOON);
        new.stop()?;
        former.stop()?;
        former.settings["data-root"] = copy.to_str().into();
        former.up()?;
        former.reaches("active")?;
        for _ in 0..5 {
            former.cli.ok_line("ca rotate --deadline 1s")?;
        }
        let root = worker
            .data_root()
            .join("swarm/certificates/swarm-root-ca.crt");
        let before = fs::read(&root)?;
        worker.restart()?;
        worker.reaches("active")?;
        worker.cli.fails(&["manager", "peer", &former.remote()])?;
        ensure!(fs::read(&root)? == before);
        new.up()?;
        recovers(&[&new, &worker])
    })
}
