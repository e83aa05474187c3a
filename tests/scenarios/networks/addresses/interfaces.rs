//! Tests hosts that have several addresses, or only an IPv6 address.

use std::time::Duration;

use anyhow::{Result, ensure};
use waxseal_tests::{Switch, eventually, holds_for, node_id, scenario};

use super::{
    SOON,
    command::{change, rejected, shown, uses},
    hosts::{block_overlay_on_eth0, on_two_networks, second_address},
    life_cycle::{Cluster, Member},
    manager_address, reports_missing_address,
};

fn floating_address(host: u8) -> String {
    format!("10.99.0.{}", host + 101)
}

/// Gives a host its floating address, which is also the source of its packets to other floating
/// addresses. Engines drop overlay packets from any address but the advertised one.
fn gain(switch: &Switch, host: u8) -> Result<()> {
    let address = floating_address(host);
    switch.space(host).shell(&format!(
        "ip address add {address}/32 dev eth0
         ip route add 10.99.0.96/28 dev eth0 src {address}"
    ))?;
    Ok(())
}

fn lose(switch: &Switch, host: u8) -> Result<()> {
    let line = format!("ip address delete {}/32 dev eth0", floating_address(host));
    switch.space(host).shell(&line).map(drop)
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn overlay_traffic_uses_the_data_path_address() -> Result<()> {
    scenario("data-path", |scene| {
        let switch = on_two_networks(scene, 2, "eth1")?;
        (0..2).try_for_each(|host| block_overlay_on_eth0(&switch, host))?;
        let member = |role, host| Member::new(role, switch.address(host).to_string());
        let members = vec![
            member("manager", 0).with("--data-path-addr", &second_address(0)),
            member("worker", 1).with("--data-path-addr", "eth1"),
        ];
        Cluster::start(scene, switch, members)?.life_cycle()
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_worker_that_gains_a_floating_address_can_be_promoted() -> Result<()> {
    scenario("floating-gained", |scene| {
        let switch = Switch::new(scene, 3)?;
        // Neither of these flags would select one address after the interface gains another.
        let member = |role, host, flags: &str| Member {
            role,
            flags: flags.to_owned(),
            address: switch.address(host).to_string(),
        };
        let members = vec![
            member("manager", 0, "--advertise-addr eth0"),
            member("worker", 1, "--advertise-addr eth0"),
            member("worker", 2, ""),
        ];
        let mut cluster = Cluster::start(scene, switch, members)?;
        let (swarm, nodes) = (&cluster.swarm, &cluster.swarm.managers.nodes);
        for host in 1..3 {
            gain(&swarm.switch, host)?;
            let id = node_id(&nodes[usize::from(host)].engine)?;
            swarm.docker().ok(&["node", "promote", &id])?;
        }
        swarm.managers.settled()?;
        for node in nodes {
            let address = manager_address(&nodes[0], node)?;
            ensure!(address == node.remote(), "{address}");
        }
        cluster.life_cycle()
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_lost_floating_address_is_not_replaced_by_the_hosts_own() -> Result<()> {
    scenario("floating-lost", |scene| {
        let switch = Switch::new(scene, 2)?;
        (0..2).try_for_each(|host| gain(&switch, host))?;
        let members = vec![
            Member::new("manager", floating_address(0)),
            Member::new("worker", floating_address(1)),
        ];
        Cluster::start(scene, switch, members)?.life_cycle_with(|cluster| {
            // The worker loses its address while it runs, and the manager boots without its own.
            lose(&cluster.swarm.switch, 1)?;
            cluster.reboot(0..1, |switch| lose(switch, 0))?;
            let swarm = &cluster.swarm;
            holds_for(
                "the other addresses aren't used",
                Duration::from_secs(10),
                || {
                    for (node, engine) in swarm.managers.nodes.iter().zip(&swarm.engines) {
                        for api in [&node.engine, &engine.engine] {
                            let info = &api.get("/info")?["Swarm"];
                            ensure!(info["NodeAddr"] != *node.address.to_string(), "{info}");
                        }
                    }
                    Ok(())
                },
            )?;
            swarm
                .managers
                .nodes
                .iter()
                .try_for_each(reports_missing_address)?;
            (0..2).try_for_each(|host| gain(&swarm.switch, host))
        })
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_secondary_address_is_reported_until_it_has_a_data_path() -> Result<()> {
    scenario("secondary-address", |scene| {
        let switch = Switch::new(scene, 2)?;
        let (primary, secondary) = (switch.address(1), floating_address(1));
        let line = format!("ip address add {secondary}/24 dev eth0");
        switch.space(1).shell(&line)?;
        let members = vec![
            Member::new("manager", switch.address(0).to_string()),
            Member::new("worker", secondary),
        ];
        let cluster = Cluster::start(scene, switch, members)?;
        let worker = &cluster.swarm.managers.nodes[1];
        let advice = format!("--data-path-addr {primary}");
        eventually("the source is reported", Duration::from_secs(150), || {
            let found = worker.engine.get("/waxseal/v1/findings")?.to_string();
            ensure!(found.contains("overlay_source_differs"), "{found}");
            ensure!(found.contains(&advice), "{found}");
            Ok(())
        })?;
        change(worker, &format!("{advice} --yes"))?;
        cluster.overlay_works()?;
        cluster.doctor_finds_only(&[])
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_cluster_works_with_only_ipv6() -> Result<()> {
    scenario("ipv6", |scene| {
        let switch = Switch::new(scene, 2)?;
        let members = vec![
            Member::new("manager", "fd00:99::1"),
            Member::new("worker", "fd00:99::2"),
        ];
        for (host, Member { address, .. }) in (0..).zip(&members) {
            switch.space(host).shell(&format!(
                "ip -4 address flush dev eth0
                 ip address add {address}/64 dev eth0 nodad"
            ))?;
        }
        let mut cluster = Cluster::start(scene, switch, members)?;
        if scene.machine().docker()?.version != "20.10" {
            return cluster.life_cycle();
        }
        // This engine can't carry overlay traffic between IPv6 hosts, even in stock Swarm.
        cluster.renew()?;
        cluster.reboot(0..2, |_| Ok(()))?;
        for node in &cluster.swarm.managers.nodes {
            eventually("the engine's limit is reported", SOON, || {
                let findings = node.engine.get("/waxseal/v1/findings")?.to_string();
                ensure!(findings.contains("only over IPv4"), "{findings}");
                Ok(())
            })?;
        }
        cluster.addresses_are_kept()?;
        cluster.doctor_finds_only(&["engine_unavailable"])
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_change_that_restarts_containers_needs_confirmation() -> Result<()> {
    scenario("address-engines", |scene| {
        let switch = on_two_networks(scene, 2, "eth1")?;
        let member = |role, host| Member::new(role, switch.address(host).to_string());
        let members = vec![member("manager", 0), member("worker", 1)];
        let mut cluster = Cluster::start(scene, switch, members)?;
        cluster.overlay_works()?;
        let (before, nodes) = (cluster.pids()?, &cluster.swarm.managers.nodes);
        for node in nodes {
            let said = rejected(node, "--advertise-addr eth1")?;
            ensure!(said.contains("restart") && said.contains("--yes"), "{said}");
            let plan = change(node, "--advertise-addr eth1 --dry-run")?;
            ensure!(plan.contains("restart"), "{plan}");
        }
        ensure!(cluster.pids()? == before, "a container restarted");
        cluster.addresses_are_kept()?;

        // Either flag moves a node's overlay traffic to the second network.
        change(&nodes[0], "--advertise-addr eth1 --yes")?;
        uses(
            &shown(&nodes[0])?["engine"],
            &second_address(0),
            "eth1",
            "local",
        )?;
        change(&nodes[1], "--data-path-addr eth1 --yes")?;
        uses(
            &shown(&nodes[1])?["data_path"],
            &second_address(1),
            "eth1",
            "local",
        )?;
        (0..2).try_for_each(|host| block_overlay_on_eth0(&cluster.swarm.switch, host))?;
        cluster.members[0].address = second_address(0);
        cluster.addresses_are_kept()?;
        cluster.overlay_works()?;
        cluster.doctor_finds_only(&[])
    })
}
