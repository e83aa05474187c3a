//! Tests role changes while managers fail.

use std::{path::Path, thread::sleep, time::Duration};

use anyhow::{Result, ensure};
use waxseal_simulation::{Node, ROOT, simulate};
use waxseal_tests::{eventually, long_run, next_write, node_id, standings};

use crate::scenarios::support::{FAILOVER, Managers, SOON, start_load};

const ROUNDS: usize = 2;
const LONG_ROUNDS: usize = 30;

#[test]
#[ignore = "slow; run tests/run"]
fn the_leader_is_demoted_and_a_dead_manager_removed() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        // 1. The leader hands over leadership and is demoted.
        let leader = group.leader(0)?;
        let id = node_id(&group.nodes[leader].engine)?;
        let asked = (leader + 1) % 3;
        group.nodes[asked].cli.ok(&["node", "demote", &id])?;
        group.nodes[asked]
            .engine
            .sees_role(&group.nodes[leader].engine, "")?;
        // The node's record may change between the CLI's two calls, because its certificate is
        // being renewed.
        eventually("it is promoted again", SOON, || {
            group.nodes[asked].cli.ok(&["node", "promote", &id])
        })?;
        group.nodes[asked]
            .engine
            .sees_role(&group.nodes[leader].engine, "reachable")?;
        group.settled()?;
        // 2. While one manager is dead, a live one can't be demoted, but the dead one can.
        let dead = group.followers()?[0];
        let dead_id = node_id(&group.nodes[dead].engine)?;
        group.nodes[dead].kill();
        let alive: Vec<usize> = (0..3).filter(|index| *index != dead).collect();
        let asked = &group.nodes[alive[0]];
        eventually("it is seen to be away", SOON, || {
            let all = standings(&asked.engine)?;
            let away = all
                .iter()
                .any(|one| one.id == dead_id && one.reachability == "unreachable");
            ensure!(away, "{all:?}");
            Ok(())
        })?;
        let other_id = node_id(&group.nodes[alive[1]].engine)?;
        let message = demotion_error(asked, &other_id)?;
        let expected = "rpc error: code = FailedPrecondition desc = can't remove member from the \
                        raft: this would result in a loss of quorum";
        ensure!(message.lines().next() == Some(expected), "{message}");
        asked.cli.ok(&["node", "demote", &dead_id])?;
        eventually("it is no manager any more", SOON, || {
            let all = standings(&asked.engine)?;
            let is = all
                .iter()
                .any(|one| one.id == dead_id && one.reachability.is_empty());
            ensure!(is, "{all:?}");
            asked.cli.ok(&["node", "rm", "--force", &dead_id]).map(drop)
        })?;
        next_write(&asked.engine, "two", FAILOVER)?;
        // 3. The removed manager is no longer a member, and doesn't disrupt the others.
        group.nodes[dead].up()?;
        sleep(Duration::from_secs(3));
        let asked = &group.nodes[alive[0]];
        let all = standings(&asked.engine)?;
        ensure!(
            all.len() == 2 && all.iter().all(|one| one.reachability == "reachable"),
            "{all:?}"
        );
        next_write(&asked.engine, "still", FAILOVER)?;
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn roles_change_in_a_loop_under_load_with_kills() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        let node = Node::start("node")?;
        node.join(&group.nodes[0].worker_token()?, &group.nodes[1].remote())?;
        let id = node_id(&node.engine)?;
        let all = group.engines();
        let load = start_load(&all, 1)?;
        let rounds = if long_run() { LONG_ROUNDS } else { ROUNDS };
        for round in 0..rounds {
            for verb in ["promote", "demote"] {
                let dies = group.leader(0)?;
                let asked = (dies + 1) % 3;
                // Retry, because a status update or another write may change the record after the
                // CLI reads it.
                eventually(verb, SOON, || {
                    group.nodes[asked].cli.ok(&["node", verb, &id]).map(drop)
                })?;
                // Kill a manager in the middle of the role change.
                sleep(Duration::from_millis(50 * (round as u64 % 5)));
                group.nodes[dies].kill();
                let place = if verb == "promote" { "reachable" } else { "" };
                group.nodes[asked].engine.sees_role(&node.engine, place)?;
                group.nodes[dies].up()?;
                next_write(&group.nodes[dies].engine, &format!("{verb}{round}"), SOON)?;
            }
        }
        load.finish(&all, Path::new(ROOT))?;
        Ok(())
    })
}

/// Requests a demotion that must fail, and returns the message that Docker clients get.
fn demotion_error(asked: &Node, id: &str) -> Result<String> {
    let mut node = asked.engine.get(&format!("/nodes/{id}"))?;
    node["Spec"]["Role"] = "worker".into();
    let path = format!("/nodes/{id}/update?version={}", node["Version"]["Index"]);
    let response = asked.engine.call("POST", &path, Some(&node["Spec"]))?;
    ensure!(!response.status.is_success(), "the node was demoted");
    response.message()
}
