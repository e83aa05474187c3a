//! Tests a daemon that is stopped, paused, or locked while its engine keeps running.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use waxseal_tests::{EngineSwarm, Waxseal, eventually, holds_for, scenario};

use super::{SOON, WAIT, create, pids, tasks_are};

/// Time for an engine to reconnect to the gate.
const RECONNECT: Duration = Duration::from_secs(8);
/// Time limit for an engine to start. An engine that can't reach its gate takes 20 s.
const PROMPT: Duration = Duration::from_secs(12);
/// Longer than an engine is allowed to be silent.
const PAUSE: Duration = Duration::from_secs(17);
/// A command that exits with code 7 once `/end` exists.
const UNTIL_TOLD: [&str; 4] = [
    "bb:1",
    "sh",
    "-c",
    "until [ -e /end ]; do sleep 0.1; done; exit 7",
];

/// Makes a service's task exit, using only the engine.
fn end_task(swarm: &EngineSwarm, service: &str) -> Result<()> {
    let engine = &swarm.engines[0].docker;
    let label = format!("label=com.docker.swarm.service.name={service}");
    let id = engine.ok(&["ps", "-q", "--filter", &label])?;
    // Detach, because the task may exit and kill this command before it returns.
    engine.ok(&["exec", "-d", &id, "sh", "-c", ": > /end"])?;
    eventually("it ends", SOON, || {
        let left = engine.ok(&["ps", "-q", "--filter", &label])?;
        ensure!(left.is_empty(), "{left}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn containers_outlive_restarts_and_locks_of_the_daemon() -> Result<()> {
    scenario("gate-daemon", |scene| {
        let mut swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        let docker = swarm.docker().clone();
        create(&docker, "web", "--network host --replicas 2", &WAIT)?;
        let once = "--network host --restart-condition none";
        for name in ["stopped", "killed", "locked"] {
            create(&docker, name, once, &UNTIL_TOLD)?;
        }
        let web = swarm.containers("web", 2)?;
        for name in ["stopped", "killed", "locked"] {
            swarm.containers(name, 1)?;
        }
        let before = pids(&web)?;
        let same_processes = || -> Result<()> {
            let now = pids(&web)?;
            ensure!(now == before, "{now:?}, not {before:?}");
            Ok(())
        };
        // 1. Tasks that exited while the daemon was down report their real status afterward.
        let has_failed = |service: &str| {
            let format = "{{.DesiredState}} {{.CurrentState}} {{.Error}}";
            eventually(format!("{service} has failed"), SOON, || {
                let ps = ["service", "ps", "--no-trunc", "--format", format, service];
                let said = docker.ok(&ps)?;
                ensure!(
                    said.starts_with("Shutdown Failed ")
                        && said.ends_with("\"task: non-zero exit (7)\"")
                        && said.lines().count() == 1,
                    "{said}"
                );
                Ok(())
            })
        };
        swarm.managers.nodes[0].stop()?;
        end_task(&swarm, "stopped")?;
        swarm.managers.nodes[0].up()?;
        has_failed("stopped")?;
        swarm.managers.nodes[0].kill()?;
        end_task(&swarm, "killed")?;
        swarm.managers.nodes[0].up()?;
        has_failed("killed")?;
        same_processes()?;
        // 2. A paused daemon doesn't mistake its own pause for silence from the engine.
        pause(&swarm.managers.nodes[0], PAUSE)?;
        holds_for("containers live", RECONNECT, same_processes)?;
        tasks_are(&docker, "web", "{{.DesiredState}}", &["Running"; 2])?;
        // 3. Containers keep running while the manager is locked.
        docker.ok(&["swarm", "update", "--autolock=true"])?;
        let key = swarm.managers.nodes[0].unlock_key()?;
        swarm.managers.nodes[0].restart()?;
        swarm.managers.nodes[0].reaches("locked")?;
        end_task(&swarm, "locked")?;
        holds_for("containers live", RECONNECT, same_processes)?;
        swarm.managers.nodes[0].unlock(&key)?;
        has_failed("locked")?;
        same_processes()?;
        docker.ok(&["service", "scale", "--detach", "web=3"])?;
        swarm.containers("web", 3)?;
        same_processes()?;
        // 4. An engine starts while the manager is locked.
        swarm.managers.nodes[0].restart()?;
        swarm.managers.nodes[0].reaches("locked")?;
        swarm.engines[0].stop()?;
        let begin = Instant::now();
        swarm.engines[0].up()?;
        let took = begin.elapsed();
        println!("an engine answers {took:?} after its start behind a locked manager");
        ensure!(took < PROMPT, "the engine answered after {took:?}");
        swarm.managers.nodes[0].unlock(&key)?;
        swarm.containers("web", 3)?;
        let format = "{{.DesiredState}}";
        for name in ["stopped", "killed", "locked"] {
            tasks_are(&docker, name, format, &["Shutdown"])?;
        }
        Ok(())
    })
}

fn pause(node: &Waxseal, span: Duration) -> Result<()> {
    let pid = Pid::from_raw(i32::try_from(node.pid()?)?).context("no pid")?;
    kill_process(pid, Signal::STOP)?;
    sleep(span);
    kill_process(pid, Signal::CONT)?;
    Ok(())
}
