//! Tests clusters that lose several managers.

use std::{path::Path, thread::sleep, time::Duration};

use anyhow::{Result, ensure};
use waxseal_simulation::{ROOT, simulate};
use waxseal_tests::{eventually, next_write, node_id, standings};

use crate::scenarios::support::{FAILOVER, Managers, SOON, api_error, start_load};

/// How long the load runs before a manager is killed.
const LOAD: Duration = Duration::from_millis(700);

#[test]
#[ignore = "slow; run tests/run"]
fn without_a_quorum_nothing_is_answered_as_if_there_were() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        let leader = group.leader(0)?;
        for index in (0..3).filter(|index| *index != leader) {
            group.nodes[index].kill();
        }
        let left = &group.nodes[leader];
        let no_leader = "The swarm does not have a leader. It's possible that too few managers are \
                         online. Make sure more than half of the managers are online.";
        for path in ["/nodes", "/secrets", "/services", "/swarm"] {
            eventually(format!("{path} is rejected"), SOON, || {
                let said = api_error(left, path)?;
                ensure!(said.contains(no_leader), "{said}");
                Ok(())
            })?;
        }
        let info = left.engine.get("/info")?;
        ensure!(
            info["Swarm"]["LocalNodeState"] == "active",
            "{}",
            info["Swarm"]
        );
        ensure!(
            info["Swarm"]["Error"]
                .as_str()
                .unwrap_or_default()
                .contains(no_leader),
            "{}",
            info["Swarm"]["Error"]
        );
        // Restarting one of the two is enough.
        let back = (leader + 1) % 3;
        group.nodes[back].up()?;
        next_write(&group.nodes[leader].engine, "again", SOON)?;
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn five_managers_lose_two() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(5, &[])?;
        let all = group.engines();
        let load = start_load(&all, 1)?;
        sleep(LOAD);
        let leader = group.leader(0)?;
        let dead = [leader, (leader + 1) % 5];
        for index in dead {
            group.nodes[index].kill();
        }
        let asked = (leader + 2) % 5;
        let time = next_write(&group.nodes[asked].engine, "three", FAILOVER)?;
        println!("next write after two of five died: {time:?}");
        // Once both are marked as unreachable, a third manager can't be demoted.
        let engine = group.nodes[asked].engine.clone();
        eventually("two are away", SOON, || {
            let all = standings(&engine)?;
            let away = all.iter().filter(|one| one.reachability == "unreachable");
            ensure!(away.count() == 2, "{all:?}");
            Ok(())
        })?;
        let id = node_id(&group.nodes[(leader + 3) % 5].engine)?;
        let said = group.nodes[asked].cli.fails(&["node", "demote", &id])?;
        ensure!(
            said.contains("this would result in a loss of quorum"),
            "{said}"
        );
        for index in dead {
            group.nodes[index].up()?;
        }
        group.settled()?;
        load.finish(&all, Path::new(ROOT))?;
        Ok(())
    })
}
