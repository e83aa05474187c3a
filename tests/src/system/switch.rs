//! Hosts with their own addresses, on a network that can be partitioned.

use std::net::Ipv4Addr;

use anyhow::Result;

use crate::{DaemonOptions, NetworkNamespace, Scene, require};

/// Hosts on one Ethernet segment, each in its own network namespace. Unix sockets work across them.
#[derive(Debug)]
pub struct Switch {
    segment: NetworkNamespace,
    hosts: Vec<Host>,
}

#[derive(Debug)]
struct Host {
    space: NetworkNamespace,
    address: Ipv4Addr,
}

impl Switch {
    /// Creates a segment with this many hosts.
    ///
    /// # Errors
    /// Fails if the kernel can't create a bridge, or `ip` or `iptables` is missing.
    pub fn new(scene: &Scene, hosts: u8) -> Result<Switch> {
        require("iptables", "iptables")?;
        let segment = NetworkNamespace::new(scene)?;
        inside(&segment, "ip link add br0 type bridge")?;
        inside(&segment, "ip link set br0 up")?;
        let mut made = Vec::new();
        for index in 0..hosts {
            let host = Host {
                space: NetworkNamespace::new(scene)?,
                address: Ipv4Addr::new(10, 99, 0, index + 1),
            };
            let pid = host.space.pid();
            inside(
                &segment,
                &format!("ip link add h{index} type veth peer name eth0 netns {pid}"),
            )?;
            inside(&segment, &format!("ip link set h{index} master br0 up"))?;
            inside(&host.space, "ip link set eth0 up")?;
            host.take_address()?;
            made.push(host);
        }
        Ok(Switch {
            segment,
            hosts: made,
        })
    }

    /// Returns the namespace that holds the links between hosts. `h0` is the link to the first
    /// host.
    #[must_use]
    pub fn segment(&self) -> &NetworkNamespace {
        &self.segment
    }

    /// Returns a host's network namespace.
    #[must_use]
    pub fn space(&self, host: u8) -> &NetworkNamespace {
        &self.host(host).space
    }

    /// Returns a host's address.
    #[must_use]
    pub fn address(&self, host: u8) -> Ipv4Addr {
        self.host(host).address
    }

    /// Returns the options for running a daemon on a host.
    #[must_use]
    pub fn options(&self, host: u8) -> DaemonOptions {
        DaemonOptions {
            wrapper: self.host(host).space.enter(),
            address: Some(self.host(host).address),
            ..DaemonOptions::default()
        }
    }

    fn host(&self, host: u8) -> &Host {
        &self.hosts[usize::from(host)]
    }

    /// Gives a host a new address, and leaves its previous address unused.
    ///
    /// # Errors
    /// Fails if the address can't be set.
    pub fn renumber(&mut self, host: u8, last: u8) -> Result<Ipv4Addr> {
        let host = &mut self.hosts[usize::from(host)];
        host.address = Ipv4Addr::new(10, 99, 0, last);
        inside(&host.space, "ip address flush dev eth0")?;
        host.take_address()?;
        Ok(host.address)
    }

    /// Drops the overlay interfaces of a host whose engine is stopped, as a reboot does.
    ///
    /// Use this only for a stock worker. It has no daemon that removes the interfaces that Docker
    /// sometimes leaves behind, so its operator has to do that or reboot.
    ///
    /// # Errors
    /// Fails if an interface can't be deleted.
    pub fn reboot_stock_worker(&self, host: u8) -> Result<()> {
        let script = "for name in $(ip -brief link show type vxlan | grep -o '^vx-[^ @]*'); do \
                      ip link delete $name; done";
        self.space(host).shell(script).map(drop)
    }

    /// Silently drops all traffic from `from` to `to`, as if a cable were cut.
    ///
    /// # Errors
    /// Fails if the rule can't be added.
    pub fn cut_one_way(&self, from: u8, to: u8) -> Result<()> {
        let source = self.host(from).address;
        inside(
            &self.host(to).space,
            &format!("iptables -A INPUT -s {source} -j DROP"),
        )
    }

    /// Drops all traffic between two hosts.
    ///
    /// # Errors
    /// Fails if the rules can't be added.
    pub fn cut(&self, one: u8, other: u8) -> Result<()> {
        self.cut_one_way(one, other)?;
        self.cut_one_way(other, one)
    }

    /// Cuts a host off from all other hosts.
    ///
    /// # Errors
    /// Fails if the rules can't be added.
    pub fn isolate(&self, host: u8) -> Result<()> {
        let others = (0..self.hosts.len()).filter_map(|other| u8::try_from(other).ok());
        for other in others.filter(|other| *other != host) {
            self.cut(host, other)?;
        }
        Ok(())
    }

    /// Makes a host reject all connections to this port.
    ///
    /// # Errors
    /// Fails if the rule can't be added.
    pub fn close_port(&self, host: u8, port: u16) -> Result<()> {
        let words = format!("iptables -A INPUT -p tcp --dport {port} -j REJECT");
        inside(&self.host(host).space, &words)
    }

    /// Sends a host's connections to the manager on `old` to the manager on `new` instead.
    ///
    /// # Errors
    /// Fails if the rule can't be added.
    pub fn redirect_manager(&self, host: u8, old: u8, new: u8) -> Result<()> {
        let (old, new) = (self.host(old).address, self.host(new).address);
        let rule = format!("-p tcp -d {old} --dport 2377 -j DNAT --to-destination {new}");
        inside(
            &self.host(host).space,
            &format!("iptables -t nat -A OUTPUT {rule}"),
        )
    }

    /// Limits the traffic to a host, in megabits per second.
    ///
    /// # Errors
    /// Fails if the kernel can't shape traffic.
    pub fn limit_rate(&self, host: u8, megabits: u32) -> Result<()> {
        let bucket = format!("tbf rate {megabits}mbit burst 16k latency 50ms");
        inside(
            &self.segment,
            &format!("tc qdisc add dev h{host} root {bucket}"),
        )
    }

    /// Restores connectivity between all hosts.
    ///
    /// # Errors
    /// Fails if the rules can't be removed.
    pub fn heal(&self) -> Result<()> {
        for host in &self.hosts {
            inside(&host.space, "iptables -F INPUT")?;
        }
        Ok(())
    }
}

impl Host {
    /// Assigns the host's address, which is in a private network that only the namespaces can see.
    fn take_address(&self) -> Result<()> {
        let words = format!("ip address add {}/24 dev eth0", self.address);
        inside(&self.space, &words)
    }
}

fn inside(namespace: &NetworkNamespace, words: &str) -> Result<()> {
    namespace.shell(words).map(drop)
}
