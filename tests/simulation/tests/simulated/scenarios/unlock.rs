//! Tests managers that unlock each other.

use std::{path::Path, time::Duration};

use anyhow::{Result, ensure};
use waxseal_simulation::{Node, ROOT, simulate};
use waxseal_tests::{Workload, eventually};

use crate::scenarios::support::Managers;

/// Timeout for a daemon to recheck its saved keys.
const SOON: Duration = Duration::from_secs(60);
const CLIENTS: usize = 2;
/// Limits each client to about two requests per second, because this test simulates a long time.
const SLOWDOWN: u32 = 125;

/// Starts three managers that unlock each other.
fn helpful() -> Result<Managers> {
    let group = Managers::start(3, &["--autolock"])?;
    let said = group.nodes[0].cli.ok(&["unlock-key", "peers"])?;
    ensure!(said.contains("do not unlock each other"), "{said}");
    let enable = [
        "unlock-key",
        "peers",
        "--enable",
        "--max-absence",
        "1h",
        "--per-day",
        "20",
    ];
    group.nodes[1].cli.ok(&enable)?;
    // The command returns only when every manager has enrolled.
    let policy = group.nodes[1].engine.get("/waxseal/v1/unlock-key/peers")?;
    ensure!(policy["managers"][2].is_object(), "{policy}");
    Ok(group)
}

fn unlocks_itself(node: &Node) -> Result<()> {
    eventually("the others unlock it", SOON, || node.reaches("active"))
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_restart_of_any_minority_needs_nobody() -> Result<()> {
    simulate(|| {
        let mut group = helpful()?;
        let all = group.engines();
        let load = Workload::start_slowly(&all, CLIENTS, SLOWDOWN)?;
        for index in 0..3 {
            group.nodes[index].kill();
            group.nodes[index].up()?;
            unlocks_itself(&group.nodes[index])?;
            group.settled()?;
            group.nodes[index].engine.can_unlock()?;
        }
        // A disk from before a rotation needs the previous key, because it could be a copy.
        let previous = group.nodes[0].unlock_key()?;
        group.nodes[2].kill();
        let rotated = eventually("the key is rotated", SOON, || {
            let rotated = group.nodes[0].cli.run(&["unlock-key", "--rotate", "-q"])?;
            ensure!(rotated.code == 0, "{}", rotated.err());
            Ok(rotated)
        })?;
        ensure!(
            rotated.err().contains("keep the previous key"),
            "{}",
            rotated.err()
        );
        group.nodes[2].up()?;
        group.nodes[2]
            .engine
            .warns("changed while this manager was offline")?;
        group.nodes[2].unlock(&previous)?;
        group.settled()?;
        // A rotation returns only when a restart is safe.
        group.nodes[0]
            .cli
            .ok(&["swarm", "unlock-key", "--rotate"])?;
        group.nodes[2].restart()?;
        unlocks_itself(&group.nodes[2])?;
        group.settled()?;
        load.finish(&all, Path::new(ROOT))?;
        let log = group.nodes[2].cli.ok(&["unlock-key", "log"])?;
        ensure!(log.contains("managers"), "{log}");
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn an_unlocked_manager_prints_the_key_without_a_quorum() -> Result<()> {
    simulate(|| {
        let mut group = helpful()?;
        let key = group.nodes[0].cli.ok_line("unlock-key --rotate -q")?;
        group.nodes.iter_mut().for_each(Node::kill);
        group.nodes.iter_mut().try_for_each(Node::up)?;
        for node in &group.nodes {
            node.reaches("locked")?;
        }
        group.nodes[0].unlock(&key)?;
        let printed = group.nodes[0].cli.run(&["swarm", "unlock-key", "-q"])?;
        ensure!(printed.out().trim() == key, "{}", printed.err());
        ensure!(printed.err().contains("outdated"), "{}", printed.err());
        // The Docker CLI wouldn't show that warning.
        let plain = group.nodes[0]
            .engine
            .call("GET", "/swarm/unlockkey", None)?;
        let message = plain.expect(500)?.message()?;
        ensure!(message.contains("waxseal swarm unlock-key"), "{message}");
        group.nodes[1].unlock(printed.out().trim())?;
        unlocks_itself(&group.nodes[2])?;
        group.settled()?;
        Ok(())
    })
}
