//! Tests typical stacks that define their own networks.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use waxseal_tests::{Cli, EngineSwarm, eventually, scenario};

/// Timeout for a stack to start. Tasks on a network that reuses a name wait for the old tasks to
/// stop.
const SOON: Duration = Duration::from_mins(2);

const STACK: &str = r#"
version: '3.8'
services:
  web:
    image: bb:1
    command: ["busybox", "httpd", "-f", "-p", "80", "-h", "/etc"]
    networks: {back: {aliases: [shop]}, default: {}}
    ports: ["8080:80", "9000-9001:81-82/udp", "83"]
    stop_signal: KILL
    deploy:
      replicas: 2
      update_config: {order: start-first}
  cache:
    image: bb:1
    command: ["busybox", "httpd", "-f", "-p", "80", "-h", "/etc"]
    networks: [back]
    stop_signal: KILL
    deploy: {mode: global, endpoint_mode: dnsrr}
  alone:
    image: bb:1
    command: ["sleep", "1000"]
    stop_signal: KILL
networks:
  back:
    attachable: true
    driver_opts: {com.docker.network.driver.mtu: "1400"}
    ipam: {config: [{subnet: 10.44.0.0/24}]}
"#;

fn deploy(docker: &Cli, file: &Path, stack: &str) -> Result<()> {
    let file = file.display().to_string();
    let deploy = ["stack", "deploy", "--resolve-image", "never", "-c", &file];
    docker.ok(&[&deploy[..], &[stack]].concat())?;
    Ok(())
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_stack_with_networks_is_removed_and_deployed_again_at_once() -> Result<()> {
    scenario("networks", |scene| {
        let swarm = EngineSwarm::start(scene, 1, 2, &[])?;
        let docker = swarm.docker();
        let file = scene.dir().join("shop.yml");
        fs::write(&file, STACK)?;
        deploy(docker, &file, "shop")?;
        swarm.containers("shop_web", 2)?;
        for _ in 0..3 {
            docker.ok(&["stack", "rm", "shop"])?;
            deploy(docker, &file, "shop")?;
        }
        let services = ["stack", "services", "shop", "--format"];
        let shown = [&services[..], &["{{.Name}} {{.Replicas}} {{.Ports}}"]].concat();
        eventually("all tasks of the last one run", SOON, || {
            let shown = docker.ok(&shown)?;
            let expected = "shop_alone 1/1 \nshop_cache 2/2 \n\
                 shop_web 2/2 *:8080->80/tcp, *:30000->83/tcp, *:9000-9001->81-82/udp";
            ensure!(shown == expected, "{shown}");
            Ok(())
        })?;
        let web = swarm.containers("shop_web", 2)?;
        let caches = swarm.containers("shop_cache", 2)?;
        eventually("its tasks find each other", SOON, || {
            for task in &web {
                let found = task.addresses("cache")?;
                ensure!(found.len() == 2, "{found:?}");
                for address in found {
                    let said = task.fetch(&format!("http://{address}/hostname"))?;
                    ensure!(caches.iter().any(|cache| cache.id == said), "{said}");
                }
            }
            let vip = caches[0].addresses("shop")?;
            let address = vip.first().context("no address")?;
            ensure!(address.starts_with("10.44.0."), "{address}");
            Ok(())
        })?;
        // The stack's networks are removed with it, even if containers are still stopping.
        docker.ok(&["stack", "rm", "shop"])?;
        let left = docker.ok(&["network", "ls", "-q", "--filter", "type=custom"])?;
        ensure!(left.lines().count() <= 1, "{left}");
        Ok(())
    })
}
