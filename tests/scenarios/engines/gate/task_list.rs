//! Tests the task list that monitors and schedulers poll, for containers and native tasks.

use anyhow::{Result, ensure};
use waxseal_tests::{Cli, EngineSwarm, eventually, processes_below, scenario};

use super::{SOON, create, say, tasks_are};

const DESIRED: &str = "{{.DesiredState}}";

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn exited_tasks_are_listed_as_in_stock_swarm() -> Result<()> {
    scenario("gate-task-list", |scene| {
        let swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        for (name, image) in [("container", "bb:1"), ("native", "host")] {
            scheduled_runs(swarm.docker(), &format!("cron-{name}"), image)?;
            restart_delay(swarm.docker(), &format!("crash-{name}"), image)?;
        }
        let tasks = swarm.managers.nodes[0].exec_root().join("tasks");
        eventually("the native task has stopped", SOON, || {
            ensure!(processes_below(&tasks)?.is_empty());
            Ok(())
        })
    })
}

/// Runs a service twice as a cron scheduler does, and then restores the stack's zero replicas.
fn scheduled_runs(docker: &Cli, name: &str, image: &str) -> Result<()> {
    let flags = "--network host --replicas 0 --restart-condition none";
    create(docker, name, flags, &[image, "echo", "done"])?;
    let run = format!("service update --detach --no-resolve-image --replicas 1 --force {name}");
    for runs in 1..=2 {
        say(docker, &run)?;
        tasks_are(docker, name, DESIRED, &vec!["Shutdown"; runs])?;
    }
    say(
        docker,
        &format!("service update --no-resolve-image --update-monitor 1s --replicas 0 {name}"),
    )?;
    tasks_are(docker, name, DESIRED, &["Shutdown"; 2])?;
    eventually("the logs are kept", SOON, || {
        let logs = say(docker, &format!("service logs --raw {name}"))?;
        ensure!(logs == "done\ndone", "{logs}");
        Ok(())
    })
}

fn restart_delay(docker: &Cli, name: &str, image: &str) -> Result<()> {
    let flags = "--network host --restart-delay 1h --update-monitor 1s";
    create(docker, name, flags, &[image, "false"])?;
    tasks_are(docker, name, DESIRED, &["Ready"])?;
    // The CLI's progress display waits for the repaired task.
    let repair = [
        "service",
        "update",
        "--no-resolve-image",
        "--entrypoint",
        "sleep 1000",
        "--args",
        "",
        name,
    ];
    docker.ok(&repair)?;
    tasks_are(docker, name, DESIRED, &["Running", "Shutdown"])?;
    say(docker, &format!("service rm {name}")).map(drop)
}
