//! Tests managers that come back after `--force-new-cluster`.

use std::{thread::sleep, time::Duration};

use anyhow::{Result, ensure};
use waxseal_simulation::{Node, simulate};
use waxseal_tests::{eventually, next_write, node_id};

use crate::scenarios::{
    health::{Code, Critical, Doctor},
    support::{FAILOVER, Managers, SOON, api_error},
};

/// Time within which managers that can elect a leader have done so.
const ELECTION: Duration = Duration::from_secs(6);
const FORCE: [&str; 3] = ["swarm", "init", "--force-new-cluster"];

fn says(node: &Node, words: &str) -> Result<()> {
    eventually(words, SOON, || {
        let said = node.cli.ok(&["status"])?;
        ensure!(said.contains(words), "{said}");
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn former_managers_begin_no_second_swarm() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        let former = [0, 2];
        let ids: Vec<String> = former
            .iter()
            .map(|index| node_id(&group.nodes[*index].engine))
            .collect::<Result<_>>()?;
        for index in former {
            group.nodes[index].kill();
        }
        let forced = &group.nodes[1];
        forced.cli.ok(&FORCE)?;
        // 1. The status doesn't advise starting the old managers as they are.
        says(forced, "in a different swarm since --force-new-cluster")?;
        let said = forced.cli.ok(&["status"])?;
        ensure!(!said.contains("  start "), "{said}");
        // 2. Two of the three come back. They form a quorum of the old swarm, but they stop. The
        //    same happens after the new swarm has removed them.
        for round in 0..2 {
            for index in former {
                group.nodes[index].up()?;
            }
            for index in former {
                says(
                    &group.nodes[index],
                    "this manager is no longer part of the swarm",
                )?;
            }
            sleep(ELECTION);
            for index in former {
                let refused = api_error(&group.nodes[index], "/secrets")?;
                ensure!(
                    refused.contains("this manager is no longer part of the swarm"),
                    "{refused}"
                );
                let shown = group.nodes[index].cli.fails(&["secret", "ls"])?;
                ensure!(shown.contains("no longer part of the swarm"), "{shown}");
                group.nodes[index].kill();
            }
            for id in ids.iter().filter(|_| round == 0) {
                group.nodes[1].cli.ok(&["node", "demote", id])?;
                eventually("its record is removed", SOON, || {
                    let forced = &group.nodes[1];
                    forced.cli.ok(&["node", "rm", "--force", id]).map(drop)
                })?;
            }
        }
        next_write(&group.nodes[1].engine, "after", FAILOVER)?;
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn two_swarms_say_so_and_neither_stops() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        group.nodes[1].host.isolate();
        eventually("it is forced", SOON, || {
            group.nodes[1].cli.ok(&FORCE).map(drop)
        })?;
        next_write(&group.nodes[0].engine, "majority", FAILOVER)?;
        next_write(&group.nodes[1].engine, "forced", FAILOVER)?;
        // 1. The two swarms discover each other.
        group.nodes[1].host.reconnect();
        for node in &group.nodes {
            says(node, "there are two swarms")?;
            says(node, "decide which of the two swarms to keep")?;
        }
        // 2. The swarm that continued with a leader still works after all of its managers restart.
        sleep(Duration::from_secs(2));
        for index in [0, 2] {
            group.nodes[index].kill();
        }
        for index in [0, 2] {
            group.nodes[index].up()?;
        }
        next_write(&group.nodes[2].engine, "restarted", SOON)?;
        says(&group.nodes[2], "there are two swarms")?;
        // 3. Follow the advice and keep the majority.
        let doctor = Doctor::on(&group.nodes[0]);
        let found = doctor.finds(Code::SplitCluster, Critical, "cluster", "decide which")?;
        let id = node_id(&group.nodes[1].engine)?;
        group.nodes[1].cli.ok(&["swarm", "leave", "--force"])?;
        let kept = &group.nodes[0];
        kept.cli.ok(&["node", "demote", &id])?;
        eventually("its record is removed", SOON, || {
            kept.cli.ok(&["node", "rm", "--force", &id]).map(drop)
        })?;
        let token = kept.manager_token()?;
        group.nodes[1].join(&token, &kept.remote())?;
        group.settled()?;
        found.clears()?;
        eventually("nothing is said any more", SOON, || {
            let said = kept.cli.ok(&["status"])?;
            ensure!(!said.contains("swarms"), "{said}");
            Ok(())
        })
    })
}
