//! Tests managers that come back at different addresses.

use std::path::Path;

use anyhow::{Result, ensure};
use waxseal_simulation::{ROOT, simulate};
use waxseal_tests::{eventually, next_write, node_id};

use crate::scenarios::support::{FAILOVER, Managers, SOON, api_error, start_load};

/// Stops some managers, gives their hosts new addresses, and starts them again.
fn move_some(group: &mut Managers, who: &[(usize, u8)]) -> Result<()> {
    for (index, _) in who {
        group.nodes[*index].kill();
    }
    for (index, last) in who {
        group.nodes[*index].host.renumber(*last);
    }
    for (index, _) in who {
        group.nodes[*index].up()?;
    }
    Ok(())
}

/// Waits until every manager reports the current address of every other manager.
fn all_know(group: &Managers) -> Result<()> {
    group.settled()?;
    for node in &group.nodes {
        for other in &group.nodes {
            let path = format!("/nodes/{}", node_id(&other.engine)?);
            eventually("its address is known", SOON, || {
                let shown = node.engine.get(&path)?["ManagerStatus"]["Addr"].clone();
                ensure!(
                    shown == other.remote(),
                    "{shown} is to be {}",
                    other.remote()
                );
                Ok(())
            })?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "slow; run tests/run"]
fn one_a_minority_and_all_managers_move() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(5, &[])?;
        let all = group.engines();
        let load = start_load(&all, 1)?;
        // 1. Move the leader.
        let leader = group.leader(0)?;
        move_some(&mut group, &[(leader, 101)])?;
        next_write(&group.nodes[(leader + 1) % 5].engine, "one", FAILOVER)?;
        all_know(&group)?;
        // 2. Move two managers, one of them to the other's old address.
        let (one, other) = ((leader + 1) % 5, (leader + 2) % 5);
        let former = group.nodes[one].host.address().octets()[3];
        move_some(&mut group, &[(one, 102), (other, former)])?;
        next_write(&group.nodes[leader].engine, "two", FAILOVER)?;
        all_know(&group)?;
        // 3. Move all managers. None can find the others, but giving each one peer address is
        //    enough.
        let everybody: Vec<_> = (0..5).zip(201..).collect();
        move_some(&mut group, &everybody)?;
        let said = api_error(&group.nodes[0], "/nodes")?;
        ensure!(said.contains("does not have a leader"), "{said}");
        for (index, node) in group.nodes.iter().enumerate() {
            let known = group.nodes[(index + 1) % 5].remote();
            node.cli.ok(&["manager", "peer", &known])?;
        }
        next_write(&group.nodes[0].engine, "all", SOON)?;
        all_know(&group)?;
        load.finish(&all, Path::new(ROOT))?;
        Ok(())
    })
}
