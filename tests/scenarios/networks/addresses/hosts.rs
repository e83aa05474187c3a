//! Builds the networks. Every host starts with `eth0` on a switch, which is its public interface.

use anyhow::Result;
use waxseal_tests::{Scene, Switch};

/// Whether a host behind NAT can connect to its own public address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hairpinning {
    On,
    Off,
}

/// Returns the address on the interface of a host behind NAT.
pub(super) fn private_address(host: u8) -> String {
    format!("192.168.{host}.2")
}

/// Returns the address that the router translates to a host's private address.
pub(super) fn public_address(host: u8) -> String {
    format!("203.0.113.{}", host + 1)
}

/// Creates two hosts behind 1:1 NAT, which can't reach each other's private addresses. A third host
/// is the router.
pub(super) fn behind_nat(scene: &Scene, hairpinning: Hairpinning) -> Result<Switch> {
    let switch = Switch::new(scene, 3)?;
    let router = switch.space(2);
    router.shell(
        "cd /proc/sys/net/ipv4
         echo 1 >ip_forward
         echo 0 >conf/all/send_redirects
         echo 0 >conf/eth0/send_redirects
         iptables -A FORWARD -m conntrack ! --ctstate DNAT -j DROP",
    )?;
    for host in 0..2 {
        let (private, public) = (private_address(host), public_address(host));
        router.shell(&format!(
            "ip address add 192.168.{host}.1/24 dev eth0
             ip address add {public}/32 dev eth0
             iptables -t nat -A PREROUTING -d {public} -j DNAT --to-destination {private}
             iptables -t nat -A POSTROUTING -s {private} -j SNAT --to-source {public}"
        ))?;
        if hairpinning == Hairpinning::Off {
            router.shell(&format!(
                "iptables -A FORWARD -s {private} -d {private} -j DROP"
            ))?;
        }
        switch.space(host).shell(&format!(
            "ip -4 address flush dev eth0
             ip address add {private}/24 dev eth0
             ip route add default via 192.168.{host}.1"
        ))?;
    }
    Ok(switch)
}

/// Returns a host's address on the second network.
pub(super) fn second_address(host: u8) -> String {
    format!("10.77.0.{}", host + 1)
}

/// Creates hosts that are also on a second network, through an interface with this name.
pub(super) fn on_two_networks(scene: &Scene, hosts: u8, interface: &str) -> Result<Switch> {
    let switch = Switch::new(scene, hosts)?;
    switch.segment().shell("ip link add br1 up type bridge")?;
    for host in 0..hosts {
        connect(&switch, host, interface)?;
    }
    Ok(switch)
}

/// Creates a host's interface on the second network.
pub(super) fn connect(switch: &Switch, host: u8, interface: &str) -> Result<()> {
    let (space, address) = (switch.space(host), second_address(host));
    // A tunnel has no hardware address, so its peers can't have an outdated one.
    switch.segment().shell(&format!(
        "ip link add s{host} type veth peer name {interface} address 02:00:00:00:77:0{host} netns {}
         ip link set s{host} master br1 up",
        space.pid()
    ))?;
    space.shell(&format!(
        "ip address add {address}/24 dev {interface}
         ip link set {interface} up"
    ))?;
    Ok(())
}

/// Drops the overlay networks' packets on a host's `eth0`.
pub(super) fn block_overlay_on_eth0(switch: &Switch, host: u8) -> Result<()> {
    let rule = "iptables -A INPUT -i eth0 -p udp --dport 4789 -j DROP";
    switch.space(host).shell(rule).map(drop)
}

/// Returns the addresses on which a host listens on the cluster's port, except for loopback.
pub(super) fn listeners(switch: &Switch, host: u8) -> Result<Vec<String>> {
    let sockets = switch.space(host).shell("ss -Hltn sport = :2377")?;
    let addresses = sockets
        .lines()
        .filter_map(|line| line.split_whitespace().nth(3));
    let external = addresses.filter(|one| !one.starts_with("127.") && !one.starts_with("[::1]"));
    Ok(external.map(str::to_owned).collect())
}
