//! Tests a container that starts after its config has changed.

use std::fs;

use anyhow::{Result, ensure};
use rustix::process::Signal;
use waxseal_tests::{EngineSwarm, eventually, scenario};

use super::SOON;

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_stock_engine_starts_a_task_with_its_recorded_config() -> Result<()> {
    scenario("versions-late-start", |scene| {
        let swarm = EngineSwarm::start(scene, 1, 1, &["--availability=drain"])?;
        let (manager, engine) = (&swarm.managers.nodes[0], &swarm.engines[0]);
        let cli = &manager.cli;
        cli.ok_with_input(&["config", "create", "conf", "-"], b"old")?;
        eventually("the worker is ready", SOON, || {
            ensure!(manager.docker.ok_line("node ls")?.matches("Ready").count() == 2);
            Ok(())
        })?;
        // The engine forks iptables while it sets up the ingress network. If a child inherits the
        // open config file, the engine can't remount the directory, and the task fails.
        eventually("the engine has set up the ingress network", SOON, || {
            let bridge = engine.docker.ok_line("network inspect docker_gwbridge")?;
            ensure!(bridge.contains("ingress-sbox"), "{bridge}");
            Ok(())
        })?;
        engine.signal(Signal::STOP)?;
        let changed = (|| {
            manager.docker.ok_line(
                "service create -d --no-resolve-image --name job --mode replicated-job --config \
                 conf --stop-signal KILL bb:1 busybox sleep 999",
            )?;
            eventually("the task is assigned", SOON, || {
                ensure!(
                    cli.ok_line("service ps job")?
                        .to_lowercase()
                        .contains("assigned")
                );
                Ok(())
            })?;
            cli.ok_with_input(&["config", "update", "--detach", "conf", "-"], b"new")
        })();
        engine.signal(Signal::CONT)?;
        changed?;
        let pid = swarm.containers("job", 1)?.remove(0).pid()?;
        ensure!(fs::read_to_string(format!("/proc/{pid}/root/conf"))? == "old");
        Ok(())
    })
}
