//! Tests `waxseal node address` on hosts without an engine.

use std::net::TcpListener;

use anyhow::{Result, ensure};
use serde_json::Value;
use waxseal_tests::{DaemonOptions, Managers, Switch, Waxseal, eventually, node_id, scenario};

use super::{
    SOON, advertises,
    hosts::{listeners, on_two_networks, public_address, second_address},
    init, inspect, join, manager_address, reports_missing_address, runs_job, start_daemon,
};

/// Returns the addresses that the command shows.
pub(super) fn shown(node: &Waxseal) -> Result<Value> {
    Ok(serde_json::from_str(
        &node.cli.ok_line("node address --format json")?,
    )?)
}

/// Changes a node's addresses.
pub(super) fn change(node: &Waxseal, flags: &str) -> Result<String> {
    node.cli.ok_line(&format!("node address {flags}"))
}

/// Runs a change that must fail and must not change anything. Returns everything that it printed.
pub(super) fn rejected(node: &Waxseal, flags: &str) -> Result<String> {
    let before = shown(node)?;
    let words = ["node", "address"].into_iter().chain(flags.split(' '));
    let output = node.cli.run(&words.collect::<Vec<_>>())?;
    let text = format!("{}\n{}", output.out(), output.err());
    ensure!(
        [1, 2].contains(&output.code),
        "`{flags}` exited with {}: {text}",
        output.code
    );
    let after = shown(node)?;
    ensure!(after == before, "`{flags}` changed {before} to {after}");
    Ok(text)
}

/// Checks one of the shown addresses, whose port is ignored.
pub(super) fn uses(entry: &Value, ip: &str, interface: &str, state: &str) -> Result<()> {
    let address = entry["address"].as_str().unwrap_or_default();
    let is_expected = address.split(':').next() == Some(ip)
        && entry["interface"] == interface
        && entry["state"] == state;
    ensure!(is_expected, "{entry}, not {ip} on {interface:?} ({state})");
    Ok(())
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn nodes_change_their_addresses_and_keep_their_identity() -> Result<()> {
    scenario("address-change", |scene| {
        let switch = on_two_networks(scene, 2, "eth1")?;
        let mut nodes = [
            start_daemon(scene, &switch, 0)?,
            start_daemon(scene, &switch, 1)?,
        ];
        let [manager, worker] = &nodes;
        init(manager, "--advertise-addr eth0")?;
        join(worker, manager, "worker", "--advertise-addr eth0")?;
        let mut before = Vec::new();
        for node in &nodes {
            let id = node_id(&node.engine)?;
            eventually("the node is ready", SOON, || {
                ensure!(inspect(manager, node)?["Status"]["State"] == "ready");
                Ok(())
            })?;
            manager
                .cli
                .ok_line(&format!("node update --label-add zone=a {id}"))?;
            before.push((id, inspect(manager, node)?["Spec"].take()));
            let addresses = shown(node)?;
            uses(
                &addresses["advertise"],
                &node.address.to_string(),
                "eth0",
                "local",
            )?;
            let is_expected = addresses["advertise"]["requested"] == "eth0"
                && addresses["listen"]["state"] == "any"
                && addresses.get("data_path").is_none()
                && addresses.get("engine").is_none();
            ensure!(is_expected, "{addresses}");
            let table = node.cli.ok_line("node address")?;
            ensure!(table.contains(&node.address.to_string()), "{table}");
            change(node, "--advertise-addr eth1 --dry-run")?;
            ensure!(shown(node)? == addresses, "the dry run changed an address");
        }

        change(worker, "--advertise-addr eth1")?;
        // The worker learns the manager's new address while the old one still works.
        change(manager, "--advertise-addr eth1")?;
        eventually("the worker knows the new address", SOON, || {
            let known = worker.engine.get("/info")?["Swarm"]["RemoteManagers"].to_string();
            ensure!(known.contains(&second_address(0)), "{known}");
            Ok(())
        })?;
        change(manager, "--listen-addr eth1")?;
        let are_in_effect = |nodes: &[Waxseal; 2], job| {
            for (host, (node, (id, spec))) in (0..).zip(nodes.iter().zip(&before)) {
                uses(
                    &shown(node)?["advertise"],
                    &second_address(host),
                    "eth1",
                    "local",
                )?;
                advertises(&node.engine, &second_address(host))?;
                ensure!(node_id(&node.engine)? == *id, "the ID changed");
                runs_job(&nodes[0], node, job)?;
                let current = &inspect(&nodes[0], node)?["Spec"];
                ensure!(current == spec, "{spec} became {current}");
            }
            let (expected, found) = (second_address(0) + ":2377", listeners(&switch, 0)?);
            ensure!(found == [&*expected], "the manager listens on {found:?}");
            let address = manager_address(&nodes[0], &nodes[0])?;
            ensure!(address == expected, "{address}");
            Ok(())
        };
        are_in_effect(&nodes, "changed")?;
        for node in &mut nodes {
            node.restart()?;
            node.reaches("active")?;
        }
        are_in_effect(&nodes, "restarted")?;

        // If the only manager changes both addresses together, a connected worker follows it.
        let [manager, worker] = &nodes;
        let both = [
            "node",
            "address",
            "--advertise-addr=eth0",
            "--listen-addr=eth0",
        ];
        let output = manager.cli.run(&both)?;
        let said = output.err();
        ensure!(
            output.code == 0 && said.contains("waxseal manager peer"),
            "{said}"
        );
        runs_job(manager, worker, "redirected")
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn addresses_that_cannot_work_are_rejected() -> Result<()> {
    scenario("address-rejected", |scene| {
        let switch = on_two_networks(scene, 1, "eth1")?;
        let manager = start_daemon(scene, &switch, 0)?;
        manager.init(&[])?;
        let said = rejected(&manager, "--listen-addr 10.99.0.200")?;
        ensure!(said.contains("10.99.0.200"), "{said}");
        let busy = format!("{}:2400", manager.address);
        let _other_program = switch.space(0).run(|| Ok(TcpListener::bind(&busy)?))?;
        let said = rejected(
            &manager,
            &format!("--listen-addr {busy} --advertise-addr {busy}"),
        )?;
        ensure!(said.contains(&busy), "{said}");
        let said = rejected(&manager, &format!("--advertise-addr {}", second_address(0)))?;
        ensure!(said.contains("--listen-addr"), "{said}");
        let found = listeners(&switch, 0)?;
        ensure!(
            found == [manager.remote()],
            "the manager listens on {found:?}"
        );
        runs_job(&manager, &manager, "unchanged")?;

        // An address that isn't local may be translated to the listen address.
        change(&manager, &format!("--advertise-addr {}", public_address(0)))?;
        uses(
            &shown(&manager)?["advertise"],
            &public_address(0),
            "",
            "external",
        )?;
        runs_job(&manager, &manager, "external")
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_manager_changes_its_address_without_a_quorum() -> Result<()> {
    scenario("address-quorum", |scene| {
        let switch = Switch::new(scene, 3)?;
        let options = (0..3).map(|host| switch.options(host)).collect();
        let mut managers = Managers::with(scene, options, &[])?;
        managers.nodes[1].kill()?;
        managers.nodes[2].kill()?;
        managers.nodes[0].finds("no_quorum")?;
        let new = "10.99.0.50";
        switch
            .space(0)
            .shell(&format!("ip address add {new}/32 dev eth0"))?;
        change(
            &managers.nodes[0],
            &format!("--advertise-addr {new} --listen-addr {new}"),
        )?;
        uses(
            &shown(&managers.nodes[0])?["advertise"],
            new,
            "eth0",
            "local",
        )?;
        // The quorum now needs the manager that moved.
        managers.nodes[1].up()?;
        eventually("the cluster has the new address", SOON, || {
            let address = manager_address(&managers.nodes[1], &managers.nodes[0])?;
            ensure!(address == format!("{new}:2377"), "{address}");
            Ok(())
        })?;
        managers.nodes[2].up()?;
        managers.settled()
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_command_completes_a_move_to_a_host_with_another_interface() -> Result<()> {
    scenario("address-moved", |scene| {
        let switch = Switch::new(scene, 2)?;
        switch
            .space(1)
            .shell("ip link set eth0 down; ip link set eth0 name ens3; ip link set ens3 up")?;
        let mut old = start_daemon(scene, &switch, 0)?;
        old.init(&[])?;
        let id = node_id(&old.engine)?;
        old.stop()?;
        let options = DaemonOptions {
            data_root: Some(old.data_root().to_owned()),
            ..switch.options(1)
        };
        let moved = Waxseal::start(scene, "moved", &options)?;
        reports_missing_address(&moved)?;
        uses(
            &shown(&moved)?["advertise"],
            &old.address.to_string(),
            "eth0",
            "missing",
        )?;
        let found = listeners(&switch, 1)?;
        ensure!(found.is_empty(), "the manager listens on {found:?}");

        change(&moved, "--advertise-addr ens3 --listen-addr ens3")?;
        moved.clears("address_missing")?;
        runs_job(&moved, &moved, "moved")?;
        ensure!(node_id(&moved.engine)? == id, "the ID changed");
        let address = manager_address(&moved, &moved)?;
        ensure!(address == moved.remote(), "{address}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_worker_that_would_not_listen_on_its_address_is_not_promoted() -> Result<()> {
    scenario("address-promotion", |scene| {
        let switch = on_two_networks(scene, 2, "eth1")?;
        let manager = start_daemon(scene, &switch, 0)?;
        let worker = start_daemon(scene, &switch, 1)?;
        init(&manager, "--advertise-addr eth0")?;
        join(
            &worker,
            &manager,
            "worker",
            "--advertise-addr eth0 --listen-addr eth1",
        )?;
        let id = node_id(&worker.engine)?;
        let said = manager.cli.fails(&["node", "promote", &id])?;
        let flag = format!("--listen-addr {}:2377", worker.address);
        ensure!(said.contains(&flag) && !said.contains("disk"), "{said}");
        let node = inspect(&manager, &worker)?;
        ensure!(
            node["Spec"]["Role"] == "worker" && node["Status"]["State"] == "ready",
            "{node}"
        );
        change(&worker, &flag)?;
        manager.cli.ok(&["node", "promote", &id])?;
        eventually("the node is a manager", SOON, || {
            worker.cli.ok_line("node ls").map(drop)
        })
    })
}
