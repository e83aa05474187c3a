//! Tests engines that are restarted, killed, or stopped permanently.

use std::{fs, path::Path, time::Instant};

use anyhow::{Result, ensure};
use rustix::process::Signal;
use waxseal_tests::{Container, EngineSwarm, eventually, node_id, scenario};

use super::{SOON, WAIT, create, say, tasks_are};

/// Seconds allowed from when an engine stops until its tasks run elsewhere.
const REPLACED: f64 = 30.0;

/// Returns the engines on which the jobs have run, with one entry per run.
fn runs(dir: &Path) -> Result<Vec<String>> {
    let text = fs::read_to_string(dir.join("runs"))?;
    let mut runs: Vec<String> = text.lines().map(str::to_owned).collect();
    runs.sort_unstable();
    Ok(runs)
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_tasks_of_an_engine_come_back_or_move_and_finished_ones_stay_so() -> Result<()> {
    scenario("gate-engine", |scene| {
        let mut swarm = EngineSwarm::gated(scene, 1, 1, &[], &[])?;
        let docker = swarm.docker().clone();
        let out = format!("--mount type=bind,src={},dst=/out", scene.dir().display());
        let job = format!("--mode global-job --network host {out}");
        let run = ["bb:1", "sh", "-c", "cat /etc/hostname >> /out/runs"];
        create(&docker, "job", &job, &run)?;
        let spread = "--replicas 2 --replicas-max-per-node 1 --network host";
        create(&docker, "web", spread, &WAIT)?;
        let is_done = || {
            eventually("the job is complete on both", SOON, || {
                let ps = ["service", "ps", "--format", "{{.CurrentState}}", "job"];
                let said = docker.ok(&ps)?;
                let done = said.lines().filter(|row| row.starts_with("Complete "));
                ensure!(done.count() == 2 && said.lines().count() == 2, "{said}");
                Ok(())
            })
        };
        is_done()?;
        let former = swarm.containers("web", 2)?;
        let once = ["e0", "e1"];
        // 1. The engine comes back after being stopped, and after being killed.
        for kill in [false, true] {
            if kill {
                swarm.engines[1].kill()?
            } else {
                swarm.engines[1].stop()?
            }
            if !kill {
                // New tasks avoid the node well before its running tasks count as failed.
                let pinned = "--constraint node.role==worker --network host";
                let id = node_id(&swarm.managers.nodes[1].engine)?;
                eventually("the worker reports its stopped engine", SOON, || {
                    let said = docker.ok(&["node", "inspect", &id])?;
                    ensure!(said.contains("engine-offline"), "{said}");
                    Ok(())
                })?;
                create(&docker, "waits", pinned, &WAIT)?;
                eventually("the task explains why it waits", SOON, || {
                    let said = say(&docker, "service ps --no-trunc waits")?;
                    ensure!(said.contains("Docker Engine not connected"), "{said}");
                    Ok(())
                })?;
            }
            swarm.engines[1].up()?;
            swarm.runs_containers(1)?;
            swarm.containers("waits", 1)?;
            eventually("another task runs", SOON, || {
                let now = swarm.containers("web", 2)?;
                let is_left = |old: &&Container| now.iter().any(|new| new.id == old.id);
                ensure!(former.iter().filter(is_left).count() == 1, "{now:?}");
                Ok(())
            })?;
            is_done()?;
            ensure!(runs(scene.dir())? == once, "a finished job ran again");
        }
        // 2. The engine hangs, as it would on an unresponsive disk, and then recovers.
        say(
            &docker,
            "service update --detach --replicas-max-per-node 0 web",
        )?;
        swarm.containers("web", 2)?;
        let sleep = ["host", "sleep", "1000"];
        create(&docker, "native", "--mode global --network host", &sleep)?;
        tasks_are(&docker, "native", "{{.DesiredState}}", &["Running"; 2])?;
        let worker = node_id(&swarm.managers.nodes[1].engine)?;
        let begin = Instant::now();
        swarm.engines[1].signal(Signal::STOP)?;
        eventually("the tasks run on the other host", SOON, || {
            let now = swarm.containers_of(0, "web")?;
            ensure!(now.len() == 2, "{now:?}");
            Ok(())
        })?;
        let took = begin.elapsed().as_secs_f64();
        println!("tasks run elsewhere {took:.1} s after their engine was heard last");
        ensure!(took < REPLACED, "the tasks were replaced after {took} s");
        // The log reader doesn't wait for that engine, and is told that output is missing.
        let said = docker.fails(&["service", "logs", "web"])?;
        ensure!(said.contains("incomplete log stream"), "{said}");
        let on_worker = [
            "node",
            "ps",
            "--format",
            "{{.Name}} {{.DesiredState}} {{.CurrentState}}",
            &worker,
        ];
        let said = docker.ok(&on_worker)?;
        ensure!(said.contains(" Shutdown Failed "), "{said}");
        let status = docker.ok(&["node", "inspect", "--format", "{{.Status.State}}", &worker])?;
        ensure!(status == "disconnected", "{status}");
        // The node looks broken, but it still accepts native tasks.
        say(&docker, "service scale --detach web=4")?;
        create(&docker, "other", "--replicas 4 --network host", &sleep)?;
        eventually("containers run on one host", SOON, || {
            let now = swarm.containers_of(0, "web")?;
            ensure!(now.len() == 4, "{now:?}");
            Ok(())
        })?;
        tasks_are(&docker, "other", "{{.DesiredState}}", &["Running"; 4])?;
        eventually("a native task runs on the worker", SOON, || {
            let said = docker.ok(&on_worker)?;
            let runs = |row: &str| row.starts_with("other.") && row.contains(" Running Running ");
            ensure!(said.lines().any(runs), "{said}");
            Ok(())
        })?;
        swarm.engines[1].signal(Signal::CONT)?;
        swarm.runs_containers(1)?;
        eventually("its former containers have ended", SOON, || {
            let left = swarm.containers_of(1, "web")?;
            ensure!(left.is_empty(), "{left:?}");
            Ok(())
        })?;
        say(&docker, "service scale --detach web=8")?;
        eventually("containers run on both hosts", SOON, || {
            let now = swarm.containers_of(1, "web")?;
            ensure!(now.len() >= 2, "{now:?}");
            Ok(())
        })?;
        is_done()?;
        ensure!(runs(scene.dir())? == once, "a finished job ran again");
        for daemon in swarm.managers.nodes.iter().rev() {
            daemon.docker.ok(&["swarm", "leave", "--force"])?;
        }
        Ok(())
    })
}
