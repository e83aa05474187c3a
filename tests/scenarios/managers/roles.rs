//! Tests promoting and demoting nodes.

use std::fs;

use anyhow::{Result, ensure};
use waxseal_tests::{Waxseal, eventually, next_write, node_id, scenario};

use super::{FAILOVER, SOON};

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_worker_is_promoted_and_demoted() -> Result<()> {
    scenario("promote", |scene| {
        let first = scene.waxseal("first")?;
        first.init(&[])?;
        let node = scene.waxseal("node")?;
        node.join(&first.worker_token()?, &first.remote())?;
        let (own, id) = (node_id(&first.engine)?, node_id(&node.engine)?);
        let last = "rpc error: code = FailedPrecondition desc = attempting to demote the last \
                    manager of the swarm";
        first.docker.refused(&["node", "demote", &own], last)?;
        for round in 0..2 {
            // 1. After promotion, the node serves requests, and its key is encrypted like the
            //    others.
            let said = first.docker.ok(&["node", "promote", &id])?;
            ensure!(
                said.contains("promoted to a manager in the swarm"),
                "{said}"
            );
            first.engine.sees_role(&node.engine, "reachable")?;
            ensure!(node_id(&node.engine)? == id, "the node id changed");
            let name = format!("made-{round}");
            node.docker
                .ok_with_input(&["secret", "create", &name, "-"], b"x")?;
            first.docker.ok(&["secret", "inspect", &name])?;
            ensure!(has_log(&node)?, "no log");
            for force in [&["node", "rm", &id][..], &["node", "rm", "--force", &id]] {
                let said = first.docker.fails(force)?;
                ensure!(
                    said.contains(
                        "is a cluster manager and is a member of the raft cluster. It must \
                                   be demoted to worker before removal"
                    ),
                    "{said}"
                );
            }
            // 2. After demotion, the node is a worker without a Raft log.
            let said = first.docker.ok(&["node", "demote", &id])?;
            ensure!(said.contains("demoted in the swarm"), "{said}");
            first.engine.sees_role(&node.engine, "")?;
            eventually("its log is gone", SOON, || {
                ensure!(!has_log(&node)?, "there is a log");
                Ok(())
            })?;
            // The node stops its manager before it installs the worker certificate.
            eventually("the demoted node has the worker role", SOON, || {
                let status = node.engine.get("/waxseal/v1/status")?;
                ensure!(status["role"] == "worker", "{status}");
                Ok(())
            })?;
            ensure!(
                node.docker
                    .fails(&["node", "ls"])?
                    .contains("not a swarm manager")
            );
            next_write(&first.engine, &format!("alone{round}"), FAILOVER)?;
        }
        first.docker.refused(&["node", "demote", &own], last)?;
        node.docker.ok(&["swarm", "leave"])?;
        first.docker.ok(&["node", "rm", "--force", &id])?;
        Ok(())
    })
}

fn has_log(node: &Waxseal) -> Result<bool> {
    let dir = node.data_root().join("swarm/raft");
    Ok(dir.exists() && fs::read_dir(dir)?.next().is_some())
}
