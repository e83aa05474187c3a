//! Tests CA changes and expiration together with peer unlock and backups.

use anyhow::{Result, ensure};
use waxseal_simulation::{Node, simulate};
use waxseal_tests::holds_for;
use waxseal_tests::{eventually, next_write};

use super::{RECOVERY, are_healthy, cluster, recovers, set_role, skip_days, status};
use crate::scenarios::{own_ca::Ca, support::back_up};

fn restore(backup: &str) -> Result<Node> {
    let node = Node::start("restored")?;
    let address = node.remote();
    node.cli.ok_line(&format!(
        "backup restore --advertise-addr {address} {backup}"
    ))?;
    recovers(&[&node])?;
    Ok(node)
}

fn with_peer_unlock(ca: &Ca) -> Result<[Node; 3]> {
    let nodes: [Node; 3] = cluster(3, &format!("--autolock {}", ca.flags("--ca-")))?;
    nodes[0]
        .cli
        .ok_line("unlock-key peers --enable --max-absence 1000h --per-day 10")?;
    Ok(nodes)
}

/// Returns five managers. The second is offline, and knows only the first.
fn with_unknown_managers() -> Result<[Node; 5]> {
    let [old, mut absent, mut spare, b, c, d] = cluster(3, "--autolock")?;
    old.cli.ok_line("unlock-key peers --enable")?;
    absent.stop()?;
    for new in [&b, &c, &d] {
        set_role(&old, new, true)?;
    }
    set_role(&old, &spare, false)?;
    spare.stop()?;
    Ok([old, absent, b, c, d])
}

fn is_unlocked(node: &Node) -> Result<()> {
    eventually("the others unlock it", RECOVERY, || {
        ensure!(node.secret_names().is_ok(), "{}", status(node)?);
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn peers_unlock_a_manager_while_the_ca_is_expired() -> Result<()> {
    simulate(|| {
        let root = Ca::new("root", 3650, None)?;
        let [a, b, mut c] = with_peer_unlock(&Ca::new("first", 12, Some(&root))?)?;
        skip_days(13);
        next_write(&a.engine, "expired", RECOVERY)?;
        c.restart()?;
        is_unlocked(&c)?;
        let next = Ca::new("next", 700, Some(&root))?;
        a.cli.ok_line(&format!("ca rotate {}", next.flags("--")))?;
        recovers(&[&a, &b, &c])
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn peers_unlock_a_manager_that_missed_the_replacement_of_an_expired_root() -> Result<()> {
    simulate(|| {
        let [a, b, mut c] = with_peer_unlock(&Ca::new("root", 12, None)?)?;
        c.stop()?;
        skip_days(13);
        next_write(&a.engine, "expired", RECOVERY)?;
        a.cli.ok_line("ca rotate --detach")?;
        recovers(&[&a, &b])?;
        c.up()?;
        is_unlocked(&c)?;
        recovers(&[&a, &b, &c])
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_backup_with_an_expired_ca_is_restored_and_verified() -> Result<()> {
    simulate(|| {
        let root = Ca::new("root", 3650, None)?;
        let first = Ca::new("first", 12, Some(&root))?;
        let [mut old, worker] = cluster(1, &first.flags("--ca-"))?;
        skip_days(13);
        next_write(&old.engine, "expired", RECOVERY)?;
        let backup = back_up(&old)?;
        old.kill();
        let new = restore(&backup)?;
        worker.cli.ok(&["manager", "peer", &new.remote()])?;
        holds_for("the worker needs approval", RECOVERY / 3, || {
            ensure!(are_healthy(&[&new, &worker]).is_err());
            Ok(())
        })?;
        new.cli.ok_line("node approve --restored")?;
        recovers(&[&new, &worker])?;
        let verified = new.cli.ok_line(&format!("backup verify {backup}"))?;
        ensure!(verified.contains("not currently valid"), "{verified}");
        let next = Ca::new("next", 700, Some(&root))?;
        new.cli
            .ok_line(&format!("ca rotate {}", next.flags("--")))?;
        recovers(&[&new, &worker])
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_worker_that_is_ahead_of_the_backup_switches_to_the_restored_history() -> Result<()> {
    simulate(|| {
        let root = Ca::new("root", 3650, None)?;
        let first = Ca::new("first", 500, Some(&root))?;
        let [mut old, mut spare, mut worker] = cluster(1, &first.flags("--ca-"))?;
        let backup = back_up(&old)?;
        // The worker learns a history key that the backup doesn't have.
        set_role(&old, &spare, true)?;
        recovers(&[&old, &spare, &worker])?;
        old.kill();
        spare.kill();
        let new = restore(&backup)?;
        worker.cli.ok(&["manager", "peer", &new.remote()])?;
        new.cli.ok_line("node approve --restored")?;
        recovers(&[&new, &worker])?;
        worker.stop()?;
        let next = Ca::new("next", 700, Some(&root))?;
        new.cli
            .ok_line(&format!("ca rotate --detach {}", next.flags("--")))?;
        recovers(&[&new])?;
        worker.up()?;
        recovers(&[&new, &worker])
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_worker_that_renewed_after_the_backup_can_still_rejoin_later() -> Result<()> {
    simulate(|| {
        let [mut old, mut worker] = cluster(1, "")?;
        let backup = back_up(&old)?;
        old.cli.ok(&["node", "renew", &worker.name])?;
        old.kill();
        let new = restore(&format!("--keep-root --approve-nodes {backup}"))?;
        worker.cli.ok(&["manager", "peer", &new.remote()])?;
        // The previous manager could have signed that certificate, so its key needs approval.
        eventually("the worker waits", RECOVERY, || {
            let returns = new.cli.ok_line("node returns")?;
            ensure!(
                returns.contains("no record of its certificate"),
                "{returns}"
            );
            Ok(())
        })?;
        new.cli.ok(&["node", "approve", &worker.name])?;
        recovers(&[&new, &worker])?;
        std::thread::sleep(std::time::Duration::from_secs(60));
        worker.stop()?;
        skip_days(95);
        worker.up()?;
        recovers(&[&new, &worker])
    })
}

#[test]
fn a_restore_does_not_use_a_history_whose_key_leaked() -> Result<()> {
    simulate(|| {
        let [mut old, mut worker] = cluster(1, &Ca::new("root", 12, None)?.flags("--ca-"))?;
        worker.kill();
        old.cli.ok_line("ca rotate --compromised --detach")?;
        let backup = back_up(&old)?;
        old.kill();
        skip_days(13);
        let new = restore(&backup)?;
        ensure!(
            !new.cli
                .ok_line("node ls")?
                .contains(&format!(" {} ", worker.name))
        );
        worker.up()?;
        worker.reaches("active")?;
        worker
            .cli
            .fails(&["manager", "peer", &new.remote()])
            .map(drop)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_locked_manager_finds_the_managers_that_were_added_in_its_absence() -> Result<()> {
    simulate(|| {
        let [mut old, mut absent, b, c, d] = with_unknown_managers()?;
        old.stop()?;
        recovers(&[&b, &c, &d])?;
        absent.up()?;
        absent.reaches("locked")?;
        let stranger = Node::start("stranger")?;
        stranger.init(&[])?;
        absent.cli.fails(&["manager", "peer", &stranger.remote()])?;
        absent.cli.ok(&["manager", "peer", &b.remote()])?;
        is_unlocked(&absent)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_locked_manager_learns_of_the_leader_from_a_manager_that_is_cut_off() -> Result<()> {
    simulate(|| {
        let [old, mut absent, b, c, d] = with_unknown_managers()?;
        for new in [&b, &c, &d] {
            old.host.cut_to(new.host);
            new.host.cut_to(old.host);
        }
        recovers(&[&b, &c, &d])?;
        absent.up()?;
        is_unlocked(&absent)
    })
}

#[test]
fn an_operator_admits_a_worker_whose_expired_certificate_is_newer_than_the_backup() -> Result<()> {
    simulate(|| {
        let [mut old, worker] = cluster(1, &Ca::new("root", 12, None)?.flags("--ca-"))?;
        let backup = back_up(&old)?;
        old.cli.ok(&["node", "renew", &worker.name])?;
        old.kill();
        skip_days(13);
        let new = restore(&backup)?;
        worker.cli.ok(&["manager", "peer", &new.remote()])?;
        eventually("the worker waits", RECOVERY, || {
            let returns = new.cli.ok_line("node returns")?;
            ensure!(
                returns.contains("no record of its certificate"),
                "{returns}"
            );
            Ok(())
        })?;
        new.cli
            .fails(&["node", "approve", "--key", "0123456789ab", &worker.name])?;
        ensure!(are_healthy(&[&new, &worker]).is_err());
        new.cli.ok(&["node", "approve", &worker.name])?;
        recovers(&[&new, &worker])
    })
}
