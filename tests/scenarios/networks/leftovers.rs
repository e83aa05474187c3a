//! Tests the removal of overlay interfaces that an engine leaves behind.

use std::{fs, thread::sleep, time::Duration};

use anyhow::{Result, ensure};
use waxseal_tests::{EngineSwarm, eventually, scenario};

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_leftover_overlay_interface_is_removed() -> Result<()> {
    scenario("leftover-vxlan", |scene| {
        let swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        let docker = swarm.docker();
        docker.ok_line(
            "network create -d overlay -o com.docker.network.driver.overlay.vxlanid_list=5000 back",
        )?;
        // Create the leftover manually, because the engine leaves one behind only in a race. Its
        // name ends with the ID of an earlier swarm's network. The other two interfaces have VXLAN
        // IDs that this cluster doesn't use.
        let (host, leftover) = (swarm.switch.space(0), "vx-001388-older");
        host.shell(&format!(
            "ip link add {leftover} type vxlan id 5000 dstport 4789
             ip link add vx-001389-other type vxlan id 5001 dstport 4789
             ip link add flannel.1 type vxlan id 1 dstport 8472"
        ))?;
        docker.ok_line(
            "service create --detach --no-resolve-image --name db --network back --restart-delay 1s \
             --endpoint-mode dnsrr --stop-signal KILL bb:1 sleep 1d",
        )?;
        eventually("the service runs", Duration::from_secs(90), || {
            ensure!(swarm.containers_of(0, "db")?.len() == 1);
            Ok(())
        })?;
        host.shell("ip link show vx-001389-other && ip link show flannel.1")?;
        let log = fs::read_to_string(swarm.managers.nodes[0].log())?;
        let removed: Vec<_> = log
            .lines()
            .filter(|it| it.contains("left behind"))
            .collect();
        ensure!(
            removed.len() == 1 && removed[0].contains(leftover),
            "{removed:?}"
        );
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_ingress_network_is_set_up_after_its_leftover_is_removed() -> Result<()> {
    scenario("leftover-ingress", |scene| {
        let mut swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        let has_mesh = |swarm: &EngineSwarm| {
            eventually("the mesh is set up", Duration::from_secs(60), || {
                let ingress = swarm.engines[0].docker.ok_line("network inspect ingress")?;
                ensure!(ingress.contains("ingress-sbox"), "{ingress}");
                Ok(())
            })
        };
        has_mesh(&swarm)?;
        let id = swarm
            .docker()
            .ok_line("network inspect -f {{.Id}} ingress")?;
        swarm.engines[0].stop()?;
        // The daemon removes the interface only when it's down, so it outlasts the engine's first
        // attempts.
        let leftover = format!("vx-001000-{id:.5}");
        swarm.switch.space(0).shell(&format!(
            "ip link show {leftover} || ip link add {leftover} type vxlan id 4096 dstport 4789
             ip link set {leftover} up"
        ))?;
        swarm.engines[0].up()?;
        swarm.runs_containers(0)?;
        sleep(Duration::from_secs(8));
        let host = swarm.switch.space(0);
        host.shell(&format!("ip link set {leftover} down"))?;
        has_mesh(&swarm)
    })
}
