//! Tests hosts whose VPN comes up after the daemon and the engine. They must recover unattended.

use std::time::Duration;

use anyhow::{Result, ensure};
use waxseal_tests::{Scene, Switch, holds_for, scenario};

use super::{
    hosts::{connect, listeners, on_two_networks, second_address},
    life_cycle::{Cluster, Member},
};

const VPN: &str = "wg0";
/// How long the VPN stays down after the engines respond.
const DELAY: Duration = Duration::from_secs(8);

/// Creates hosts on a VPN, whose public interfaces don't accept connections. Without the VPN, their
/// packets for it take the default route and get lost.
fn firewalled_hosts(scene: &Scene, hosts: u8) -> Result<Switch> {
    let switch = on_two_networks(scene, hosts, VPN)?;
    switch.segment().shell(
        "ip address add 10.99.0.254/24 dev br0
         echo 0 >/proc/sys/net/ipv4/ip_forward",
    )?;
    for host in 0..hosts {
        switch.space(host).shell(
            "ip route add default via 10.99.0.254
             iptables -A INPUT -i eth0 -m conntrack --ctstate NEW -j DROP",
        )?;
    }
    Ok(switch)
}

fn disconnect(switch: &Switch, host: u8) -> Result<()> {
    let line = format!("ip link delete {VPN}");
    switch.space(host).shell(&line).map(drop)
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn managers_wait_for_a_late_vpn() -> Result<()> {
    scenario("vpn-managers", |scene| {
        let member = |host| Member::new("manager", second_address(host));
        let private = |host| member(host).with("--listen-addr", &second_address(host));
        let members = vec![private(0), member(1), private(2)];
        let listen_only_on_the_vpn = |switch: &Switch| {
            for host in [0, 2] {
                let (found, own) = (listeners(switch, host)?, second_address(host) + ":2377");
                let is_private = found.iter().all(|address| *address == own);
                ensure!(is_private, "host {host} listens on {found:?}");
            }
            Ok(())
        };
        let mut cluster = Cluster::start(scene, firewalled_hosts(scene, 3)?, members)?;
        cluster.life_cycle_with(|cluster| {
            cluster.reboot(0..3, |switch| {
                (0..3).try_for_each(|host| disconnect(switch, host))
            })?;
            let switch = &cluster.swarm.switch;
            holds_for("the port isn't public", DELAY, || {
                listen_only_on_the_vpn(switch)
            })?;
            (0..3).try_for_each(|host| connect(switch, host, VPN))?;
            cluster.swarm.managers.settled()
        })?;
        listen_only_on_the_vpn(&cluster.swarm.switch)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_worker_waits_for_a_late_vpn() -> Result<()> {
    scenario("vpn-worker", |scene| {
        worker_gets_its_vpn_late(scene, firewalled_hosts(scene, 2)?)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_worker_that_reaches_its_manager_without_the_vpn_keeps_its_address() -> Result<()> {
    scenario("vpn-bypass", |scene| {
        let switch = firewalled_hosts(scene, 2)?;
        let allow = "iptables -I INPUT -i eth0 -p tcp --dport 2377 -j ACCEPT";
        switch.space(0).shell(allow)?;
        // The VPN's own route is more specific, so this route applies only while the VPN is down.
        let route = format!("ip route add 10.77.0.0/16 via {}", switch.address(0));
        switch.space(1).shell(&route)?;
        worker_gets_its_vpn_late(scene, switch)
    })
}

fn worker_gets_its_vpn_late(scene: &Scene, switch: Switch) -> Result<()> {
    let members = vec![
        Member::new("manager", second_address(0)),
        Member::new("worker", second_address(1)),
    ];
    Cluster::start(scene, switch, members)?.life_cycle_with(|cluster| {
        cluster.reboot(1..2, |switch| disconnect(switch, 1))?;
        let (swarm, public) = (&cluster.swarm, cluster.swarm.switch.address(1).to_string());
        holds_for("the public address isn't advertised", DELAY, || {
            for api in [&swarm.managers.nodes[1].engine, &swarm.engines[1].engine] {
                let info = api.get("/info")?;
                ensure!(info["Swarm"]["NodeAddr"] != *public, "{}", info["Swarm"]);
            }
            Ok(())
        })?;
        connect(&swarm.switch, 1, VPN)
    })
}
