//! The steps that a cluster must get through on every network.

use std::{collections::BTreeSet, ops::Range, thread, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::Value;
use waxseal_tests::{
    Container, DaemonOptions, Dockerd, EngineSwarm, GatedLayout, Scene, Switch, eventually, node_id,
};

use super::{advertises, init, join};

/// Engines that miss each other retry after a minute, and some findings are checked once a minute.
const TWO_RETRIES: Duration = Duration::from_secs(150);
/// Findings that depend on the machine that runs the tests.
const MACHINE_FINDINGS: [&str; 2] = ["disk_filling", "slow_disk"];
/// Number of hosts that have an engine.
const ENGINES: u8 = 2;

/// A host's role, and how it joins.
pub(super) struct Member {
    pub(super) role: &'static str,
    /// The address flags for `docker swarm init` or `join`.
    pub(super) flags: String,
    /// The address that the node and its engine must advertise.
    pub(super) address: String,
}

impl Member {
    /// Returns a member that joins with `--advertise-addr`.
    pub(super) fn new(role: &'static str, address: impl Into<String>) -> Member {
        let address = address.into();
        Member {
            role,
            flags: format!("--advertise-addr {address}"),
            address,
        }
    }

    /// Adds a flag that takes an address.
    pub(super) fn with(mut self, flag: &str, address: &str) -> Member {
        self.flags = format!("{} {flag} {address}", self.flags);
        self
    }
}

/// A cluster whose last two hosts have engines, and run a service on an overlay network.
pub(super) struct Cluster {
    pub(super) swarm: EngineSwarm,
    pub(super) members: Vec<Member>,
}

impl Cluster {
    pub(super) fn start(scene: &Scene, switch: Switch, members: Vec<Member>) -> Result<Cluster> {
        Cluster::start_with(scene, switch, members, |_| {})
    }

    /// Like `start`. `adjust` can change the options of each daemon.
    pub(super) fn start_with(
        scene: &Scene,
        switch: Switch,
        members: Vec<Member>,
        adjust: impl Fn(&mut DaemonOptions),
    ) -> Result<Cluster> {
        let hosts = u8::try_from(members.len())?;
        let layout = GatedLayout {
            managers: hosts,
            first_engine: hosts - ENGINES,
            ..GatedLayout::default()
        };
        let swarm = EngineSwarm::prepare_gated(scene, switch, layout, adjust)?;
        let nodes = &swarm.managers.nodes;
        init(&nodes[0], &members[0].flags)?;
        for (node, member) in nodes.iter().zip(&members).skip(1) {
            join(node, &nodes[0], member.role, &member.flags)?;
        }
        for host in layout.first_engine..hosts {
            swarm.runs_containers(usize::from(host))?;
        }
        swarm.docker().ok_line("network create -d overlay front")?;
        swarm.docker().ok_line(
            "service create --detach --no-resolve-image --name web --mode global --network front \
             --endpoint-mode dnsrr --restart-delay 1s --stop-signal KILL \
             bb:1 busybox httpd -f -p 80 -h /etc",
        )?;
        Ok(Cluster { swarm, members })
    }

    /// Runs all steps, with a reboot of every host.
    pub(super) fn life_cycle(&mut self) -> Result<()> {
        self.life_cycle_with(|cluster| cluster.reboot(0..cluster.members.len(), |_| Ok(())))
    }

    /// Runs all steps, with the scenario's own reboot.
    pub(super) fn life_cycle_with(
        &mut self,
        reboot: impl FnOnce(&mut Cluster) -> Result<()>,
    ) -> Result<()> {
        self.overlay_works().context("before the reboot")?;
        self.addresses_are_kept().context("before the reboot")?;
        self.renew()?;
        reboot(self)?;
        self.overlay_works().context("after the reboot")?;
        self.addresses_are_kept().context("after the reboot")?;
        self.doctor_finds_only(&[])
    }

    /// Waits until each container can resolve both containers, and gets a response from each.
    pub(super) fn overlay_works(&self) -> Result<()> {
        eventually("the containers reach each other", TWO_RETRIES, || {
            let containers = self.containers()?;
            let all: BTreeSet<_> = containers.iter().map(|one| one.id.clone()).collect();
            for container in &containers {
                let addresses = container.addresses("tasks.web")?;
                let fetch = |address| container.fetch(&format!("http://{address}/hostname"));
                let reached = addresses
                    .iter()
                    .map(fetch)
                    .collect::<Result<BTreeSet<_>>>()?;
                ensure!(reached == all, "reached {reached:?}, not {all:?}");
            }
            Ok(())
        })
    }

    /// Returns the service's container on each engine.
    pub(super) fn containers(&self) -> Result<Vec<Container>> {
        let mut all = Vec::new();
        for engine in 0..self.swarm.engines.len() {
            let found = self.swarm.containers_of(engine, "web")?;
            ensure!(found.len() == 1, "engine {engine} runs {found:?}");
            all.extend(found);
        }
        Ok(all)
    }

    /// Waits until both containers run, and returns their PIDs.
    pub(super) fn pids(&self) -> Result<Vec<String>> {
        let containers = self.swarm.containers("web", usize::from(ENGINES))?;
        containers.iter().map(Container::pid).collect()
    }

    /// Checks that every node and every engine advertises its member's address.
    pub(super) fn addresses_are_kept(&self) -> Result<()> {
        let nodes = self.swarm.managers.nodes.iter();
        for (host, (node, member)) in nodes.zip(&self.members).enumerate() {
            advertises(&node.engine, &member.address).context(format!("daemon {host}"))?;
        }
        for (index, engine) in self.swarm.engines.iter().enumerate() {
            let host = usize::from(self.swarm.host(index));
            let address = &self.members[host].address;
            advertises(&engine.engine, address).context(format!("engine {host}"))?;
        }
        Ok(())
    }

    /// Renews every certificate twice. A renewal starts a new session, which must then deliver the
    /// second request.
    pub(super) fn renew(&self) -> Result<()> {
        let nodes = &self.swarm.managers.nodes;
        let ids = nodes.iter().map(|node| node_id(&node.engine));
        let line = format!("node renew {}", ids.collect::<Result<Vec<_>>>()?.join(" "));
        nodes[0].cli.ok_line(&line).context("the first renewal")?;
        nodes[0].cli.ok_line(&line).context("the second renewal")?;
        Ok(())
    }

    /// Stops the engines and daemons on these hosts, calls `while_off`, and starts them again.
    pub(super) fn reboot(
        &mut self,
        hosts: Range<usize>,
        while_off: impl FnOnce(&Switch) -> Result<()>,
    ) -> Result<()> {
        let swarm = &mut self.swarm;
        let first = usize::from(swarm.host(0));
        let engines = hosts.start.saturating_sub(first)..hosts.end.saturating_sub(first);
        let (engines, nodes) = (
            &mut swarm.engines[engines],
            &mut swarm.managers.nodes[hosts],
        );
        thread::scope(|scope| {
            let stopping = engines.iter_mut().map(|one| scope.spawn(|| one.stop()));
            let stopping: Vec<_> = stopping.collect();
            stopping.into_iter().try_for_each(|one| {
                one.join()
                    .map_err(|_| anyhow!("stopping an engine panicked"))?
            })
        })?;
        for node in &mut *nodes {
            node.stop()?;
        }
        while_off(&swarm.switch)?;
        for node in nodes {
            node.up()?;
        }
        Dockerd::all_up(engines)
    }

    /// Waits until `doctor` has only notices on every node, apart from findings with these codes.
    pub(super) fn doctor_finds_only(&self, codes: &[&str]) -> Result<()> {
        for (host, node) in self.swarm.managers.nodes.iter().enumerate() {
            eventually(
                format!("doctor is clean on host {host}"),
                TWO_RETRIES,
                || {
                    let output = node.cli.run(&["doctor", "--format", "json"])?;
                    let diagnosis: Value =
                        serde_json::from_slice(&output.stdout).context(output.err())?;
                    for finding in diagnosis["findings"].as_array().context("no findings")? {
                        let mut allowed = codes.iter().chain(&MACHINE_FINDINGS);
                        let is_allowed = allowed.any(|code| finding["code"] == *code);
                        let is_complete = finding["code"] != "check_incomplete";
                        let is_notice = finding["severity"] == "notice" && is_complete;
                        ensure!(is_notice || is_allowed, "{finding}");
                    }
                    Ok(())
                },
            )?;
        }
        Ok(())
    }
}
