//! Tests managers that come back at different addresses.

use std::{path::Path, thread::sleep, time::Duration};

use anyhow::{Result, ensure};
use waxseal_api_types::{WarningCode as Code, findings::Severity::Critical};
use waxseal_simulation::{Node, ROOT, simulate};
use waxseal_tests::{eventually, next_write, node_id};

use crate::scenarios::{
    health::Doctor,
    support::{FAILOVER, Managers, SOON, api_error, start_load},
};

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

/// Waits until a manager has a session, and the cluster has recorded its advertised address.
fn is_at(node: &Node, address: &str) -> Result<()> {
    let path = format!("/nodes/{}", node_id(&node.engine)?);
    eventually(format!("the manager is at {address}"), SOON, || {
        let shown = node.engine.get(&path)?;
        let ip = shown["AdvertiseAddr"].as_str().unwrap_or("none");
        ensure!(
            shown["Status"]["State"] == "ready"
                && shown["ManagerStatus"]["Addr"] == address
                && address.starts_with(&format!("{ip}:")),
            "{shown}"
        );
        Ok(())
    })
}

#[test]
fn a_manager_on_another_interface_waits_until_it_is_told_to_move() -> Result<()> {
    simulate(|| {
        let mut node = Node::start("node")?;
        node.init(&[])?;
        let (id, former) = (node_id(&node.engine)?, node.remote());
        let last = node.host.address().octets()[3];
        for is_late in [true, false] {
            node.stop()?;
            node.host.renumber(77);
            node.host.rename_interface(c"public0");
            node.up()?;
            let doctor = Doctor::on(&node);
            let found =
                doctor.finds(Code::AddressMissing, Critical, "node node", "node address")?;
            sleep(SOON);
            let said = api_error(&node, "/nodes")?;
            ensure!(said.contains("waxseal node address"), "{said}");
            if is_late {
                node.host.renumber(last);
                node.host.rename_interface(c"sim0");
                is_at(&node, &former)?;
            } else {
                let said = node
                    .cli
                    .fails(&["node", "address", "--advertise-addr", "public0"])?;
                ensure!(said.contains("--listen-addr"), "{said}");
                (node.cli)
                    .ok_line("node address --advertise-addr public0 --listen-addr public0")?;
                is_at(&node, &node.remote())?;
            }
            found.clears()?;
        }
        ensure!(node_id(&node.engine)? == id, "the node has a new ID");
        Ok(())
    })
}

#[test]
fn an_unreachable_address_does_not_cost_the_quorum() -> Result<()> {
    simulate(|| {
        let group = Managers::start(2, &[])?;
        for node in [&group.nodes[0], &group.nodes[1], &group.nodes[0]] {
            let said = node
                .cli
                .fails(&["node", "address", "--advertise-addr", "203.0.113.1"])?;
            ensure!(said.contains("went back"), "{said}");
            next_write(&node.engine, "after", FAILOVER)?;
            all_know(&group)?;
        }
        Ok(())
    })
}

#[test]
fn a_manager_changes_its_port_with_and_without_a_quorum() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        let move_to = |node: &Node, port: u16| {
            let address = format!("{}:{port}", node.host.address());
            let flags = format!("--advertise-addr {address} --listen-addr {address}");
            (node.cli.ok_line(&format!("node address {flags}"))).map(|_| address)
        };
        for node in &group.nodes {
            is_at(node, &move_to(node, 7000)?)?;
        }
        group.nodes[1].stop()?;
        group.nodes[2].stop()?;
        sleep(SOON);
        let address = move_to(&group.nodes[0], 7001)?;
        group.nodes[1].up()?;
        is_at(&group.nodes[0], &address)?;
        group.nodes[0].restart()?;
        is_at(&group.nodes[0], &address)
    })
}

#[test]
fn a_locked_manager_changes_its_address() -> Result<()> {
    simulate(|| {
        let mut node = Node::start("node")?;
        node.init(&["--autolock"])?;
        let key = node.unlock_key()?;
        node.restart()?;
        node.reaches("locked")?;
        (node.cli).ok_line("node address --advertise-addr sim0 --listen-addr sim0:7000")?;
        node.unlock(&key)?;
        is_at(&node, &format!("{}:7000", node.host.address()))
    })
}

#[test]
fn a_worker_follows_the_only_manager_through_mistakes_and_moves() -> Result<()> {
    simulate(|| {
        let (manager, mut worker) = (Node::start("manager")?, Node::start("worker")?);
        manager.init(&[])?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        let (own, path) = (
            manager.host.address(),
            format!("/nodes/{}", node_id(&worker.engine)?),
        );
        for flags in [
            "--advertise-addr 203.0.113.1".to_owned(),
            format!("--advertise-addr {own}"),
            format!("--listen-addr {own}:7000"),
        ] {
            manager.cli.ok_line(&format!("node address {flags}"))?;
            sleep(SOON);
            worker.restart()?;
            sleep(Duration::from_secs(60));
            let shown = manager.engine.get(&path)?;
            ensure!(
                shown["Status"]["State"] == "ready",
                "after {flags}: {shown}"
            );
        }
        is_at(&manager, &format!("{own}:7000"))
    })
}

#[test]
fn the_only_manager_stays_ready_while_its_interface_is_down() -> Result<()> {
    simulate(|| {
        let node = Node::start("node")?;
        node.init(&[])?;
        node.host.renumber(77);
        node.host.rename_interface(c"public0");
        node.host.reset_connections();
        for _ in 0..60 {
            sleep(Duration::from_secs(1));
            let shown = node.engine.get("/nodes/node")?;
            ensure!(shown["Status"]["State"] != "down", "{shown}");
        }
        Ok(())
    })
}
