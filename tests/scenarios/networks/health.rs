//! Triggers the findings about overlay networks, and follows their fixes.

use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::process::Signal;
use waxseal_tests::{EngineSwarm, eventually, scenario};

/// A manager reports a closed port after two checks, which are a minute apart.
const TWO_CHECKS: Duration = Duration::from_mins(3);

fn replace_ingress(swarm: &EngineSwarm, subnet: &str) -> Result<()> {
    let docker = swarm.docker();
    docker.ok_with_input(&["network", "rm", "ingress"], b"y\n")?;
    let create = format!("network create --ingress -d overlay --subnet {subnet} ingress");
    docker.ok_line(&create).map(drop)
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn findings_about_networks_clear_after_their_fixes() -> Result<()> {
    scenario("network-health", |scene| {
        let swarm = EngineSwarm::start(scene, 1, 2, &[])?;
        let manager = &swarm.managers.nodes[0];
        // Host 1 runs the first engine. The manager detects the closed port during the other steps.
        swarm.switch.close_port(1, 7946)?;

        replace_ingress(&swarm, "10.99.0.0/30")?;
        manager.finds("ingress_network_full")?;
        replace_ingress(&swarm, "10.98.0.0/24")?;
        manager.clears("ingress_network_full")?;

        swarm.engines[1].signal(Signal::STOP)?;
        manager.cli.ok_line("network rotate-keys --detach")?;
        let waiting = manager.finds("network_keys_waiting");
        swarm.engines[1].signal(Signal::CONT)?;
        let fix = waiting?["fix"].to_string();
        ensure!(fix.contains("check the daemon and Docker Engine"), "{fix}");
        manager.clears("network_keys_waiting")?;

        let closed = manager.finds_within("overlay_ports_closed", TWO_CHECKS)?;
        ensure!(closed["explanation"].to_string().contains("e0"), "{closed}");
        swarm.switch.heal()?;
        manager.clears("overlay_ports_closed")?;
        eventually("nothing is broken", TWO_CHECKS, || {
            manager.cli.ok(&["doctor"])
        })
        .map(drop)
    })
}
