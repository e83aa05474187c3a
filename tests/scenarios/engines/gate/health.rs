//! Tests hosts on which only one of the daemon and the engine has failed.

use std::{fs, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_tests::{
    EngineSwarm, GatedLayout, Waxseal, eventually, holds_for, node_id, run, scenario,
};

use super::{SOON, WAIT, create, pids, say};

/// Time for the managers to mark a node as down and move its tasks, even after an election.
const MOVED: Duration = Duration::from_secs(90);

/// Returns the exit code of `waxseal doctor`, and its critical findings.
fn doctor(node: &Waxseal) -> Result<(i32, Vec<Value>)> {
    let output = node.cli.run(&["doctor", "--format", "json"])?;
    let diagnosis: Value = serde_json::from_str(&output.out())?;
    let findings = diagnosis["findings"].as_array().into_iter().flatten();
    let critical = findings.filter(|finding| finding["severity"] == "critical");
    Ok((output.code, critical.cloned().collect()))
}

fn is_healthy(node: &Waxseal) -> Result<()> {
    eventually("nothing is broken", MOVED, || {
        let (code, critical) = doctor(node)?;
        ensure!(code == 0 && critical.is_empty(), "{critical:?}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_node_with_a_dead_engine_looks_broken_until_the_engine_is_back() -> Result<()> {
    scenario("gate-health", |scene| {
        let mut swarm = EngineSwarm::gated(scene, 1, 1, &[], &[])?;
        let (docker, id) = (
            swarm.docker().clone(),
            node_id(&swarm.managers.nodes[1].engine)?,
        );
        let state_is = |expected: &str| {
            eventually(format!("the node is {expected}"), SOON, || {
                let state = say(
                    &docker,
                    &format!("node inspect -f {{{{.Status.State}}}} {id}"),
                )?;
                ensure!(state == expected, "{state}");
                Ok(())
            })
        };
        is_healthy(&swarm.managers.nodes[0])?;
        swarm.engines[1].kill()?;
        state_is("disconnected")?;
        let is_named = |finding: &Value| {
            finding["code"] == "engine_unavailable" && finding["subject"]["id"] == id
        };
        for node in &swarm.managers.nodes {
            let (code, critical) = doctor(node)?;
            ensure!(code == 1 && critical.iter().any(is_named), "{critical:?}");
        }
        swarm.engines[1].up()?;
        state_is("ready")?;
        is_healthy(&swarm.managers.nodes[0])
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_container_that_does_not_match_its_task_is_reported_until_it_is_fixed() -> Result<()> {
    scenario("gate-containers", |scene| {
        let swarm = EngineSwarm::gated(scene, 1, 1, &[], &[])?;
        let (manager, worker) = (&swarm.managers.nodes[0], &swarm.managers.nodes[1]);
        let on_worker = |line: &str| say(&swarm.engines[1].docker, line);
        let flags = "--network host --constraint node.role==worker --stop-grace-period 1s";
        create(swarm.docker(), "db", flags, &WAIT)?;
        swarm.containers("db", 1)?;
        let id = on_worker("ps -q")?;
        // A copy has the task's labels, but it must never be reported.
        on_worker(&format!("commit {id} copy:1"))?;
        on_worker("run -d --network host --stop-timeout 1 copy:1")?;
        let follow_fix = |code: &str, severity: &str| {
            let found = eventually(format!("{code} is {severity}"), MOVED, || {
                let found = manager.finds(code)?;
                ensure!(found["severity"] == severity, "{found}");
                Ok(found)
            })?;
            ensure!(found["subject"]["name"] == "db", "{found}");
            worker.finds(code)?;
            for path in ["/waxseal/v1/status", "/info"] {
                let text = worker.engine.get(path)?.to_string();
                ensure!(text.contains("the container of task db.1"), "{text}");
            }
            let fix = found["fix"]
                .as_str()
                .and_then(|fix| fix.split_once("run docker "));
            let (command, _) = fix
                .and_then(|pair| pair.1.split_once(" on "))
                .context("no command")?;
            on_worker(command)?;
            manager.clears(code)
        };
        on_worker(&format!("pause {id}"))?;
        let error = manager.cli.fails(&["service", "scale", "db=1"])?;
        ensure!(error.contains("docker unpause"), "{error}");
        follow_fix("container_not_running", "critical")?;
        on_worker(&format!("rename {id} other"))?;
        follow_fix("container_unmanaged", "warning")?;
        on_worker(&format!("rename {id} other"))?;
        let error = manager.cli.fails(&["service", "update", "--force", "db"])?;
        ensure!(error.contains("docker stop"), "{error}");
        follow_fix("container_unmanaged", "critical")?;
        let id = on_worker("ps -q -f is-task=true")?;
        on_worker(&format!("rename {id} leftover"))?;
        manager.finds("container_unmanaged")?;
        let error = manager.cli.fails(&["service", "scale", "db=0"])?;
        ensure!(error.contains("docker stop"), "{error}");
        follow_fix("container_unmanaged", "critical")?;
        is_healthy(manager)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_locked_manager_stops_a_task_before_its_replacement_starts() -> Result<()> {
    scenario("gate-fence", |scene| {
        let layout = GatedLayout {
            managers: 3,
            init: &["--autolock"],
            ..GatedLayout::default()
        };
        let mut swarm = EngineSwarm::gated_with(scene, layout, |_, _| {})?;
        let docker = swarm.docker().clone();
        let key = swarm.managers.nodes[0].unlock_key()?;
        let ids = swarm
            .managers
            .nodes
            .iter()
            .map(|waxseal| node_id(&waxseal.engine));
        let ids = ids.collect::<Result<Vec<_>>>()?;
        let set_others = |availability: &str| {
            let update = |id| {
                say(
                    &docker,
                    &format!("node update --availability {availability} {id}"),
                )
            };
            ids[..2].iter().map(update).collect::<Result<Vec<_>>>()
        };
        set_others("pause")?;
        // Like a database, each task takes a while to stop.
        let script = |log: &str| {
            format!(
                "trap 'sleep 4; echo stop >>{log}; exit' TERM; echo start >>{log}; while :; do sleep 1; done"
            )
        };
        let logs = ["container", "native"].map(|name| scene.dir().join(name));
        let out = format!(
            "--network host --mount type=bind,src={},dst=/out",
            scene.dir().display()
        );
        create(
            &docker,
            "db",
            &out,
            &["bb:1", "sh", "-c", &script("/out/container")],
        )?;
        let native = script(&logs[1].display().to_string());
        create(
            &docker,
            "native",
            "--replicas 1",
            &["host", "sh", "-c", &native],
        )?;
        let pinned = format!("--network host --constraint node.id=={}", ids[2]);
        create(&docker, "pinned", &pinned, &WAIT)?;
        let logs_are = |expected: &str| {
            eventually(format!("both logs have {expected:?}"), MOVED, || {
                for log in &logs {
                    let text = fs::read_to_string(log)?;
                    ensure!(text == expected, "{}: {text}", log.display());
                }
                Ok(())
            })
        };
        logs_are("start\n")?;
        let pinned = swarm.containers("pinned", 1)?;
        let before = pids(&pinned)?;
        set_others("active")?;
        // The container must stop even if it no longer has its task's name.
        let engine = &swarm.engines[2].docker;
        let id = say(engine, "ps -q -f label=com.docker.swarm.service.name=db")?;
        say(engine, &format!("rename {id} renamed"))?;

        swarm.managers.nodes[2].restart()?;
        swarm.managers.nodes[2].reaches("locked")?;
        logs_are("start\nstop\nstart\n")?;
        holds_for(
            "the pinned task keeps running",
            Duration::from_secs(5),
            || {
                ensure!(pids(&pinned)? == before);
                Ok(())
            },
        )?;
        let (code, critical) = doctor(&swarm.managers.nodes[2])?;
        ensure!(
            code == 1 && critical[0]["code"] == "manager_locked",
            "{critical:?}"
        );
        swarm.managers.nodes[2].unlock(&key)?;
        is_healthy(&swarm.managers.nodes[0])?;
        eventually("the stopped task didn't fail", SOON, || {
            let states = say(&docker, "service ps --format {{.CurrentState}} db")?;
            ensure!(states.contains("Shutdown"), "{states}");
            Ok(())
        })?;
        say(&docker, "service rm native")?;
        eventually("the native task has stopped", SOON, || {
            ensure!(fs::read_to_string(&logs[1])?.ends_with("stop\n"));
            Ok(())
        })
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_restarted_engine_gets_the_gossip_port_back_from_its_manager() -> Result<()> {
    scenario("gate-gossip-port", |scene| {
        let mut swarm = EngineSwarm::gated(scene, 2, 0, &[], &[])?;
        let pid = swarm.managers.nodes[0].pid()?;
        // Ignores the gate's listener, which has a loopback address.
        let listens = |protocol: &str| -> Result<bool> {
            let table = fs::read_to_string(format!("/proc/{pid}/net/{protocol}"))?;
            Ok(table
                .lines()
                .any(|line| line.contains(":1F0A 00000000:0000") && !line.contains("7F:1F0A")))
        };
        swarm.engines[0].kill()?;
        eventually("the manager has the port", MOVED, || {
            ensure!(listens("tcp")? && !listens("udp")?);
            Ok(())
        })?;
        // Without a quorum, the manager can't learn that its engine is back.
        swarm.managers.nodes[1].kill()?;
        swarm.engines[0].up()?;
        swarm.managers.nodes[1].up()?;
        eventually("the engine has the port", MOVED, || {
            ensure!(listens("udp")?);
            Ok(())
        })
    })
}

/// An engine that stops during its first gossip exchange doesn't remove its ingress network's VXLAN
/// interface. The gate extends that exchange by 6 seconds if another engine may still be starting.
#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_lone_engine_does_not_wait_for_others() -> Result<()> {
    scenario("gate-gossip-alone", |scene| {
        let swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        let pid = swarm.managers.nodes[0].pid()?.to_string();
        let exchange = "exec 3<>/dev/tcp/127.0.0.2/7946 && echo >&3 && echo sent && cat <&3";
        let mut command = Command::new("nsenter");
        command.args(["-t", &pid, "-n", "timeout", "5", "bash", "-c", exchange]);
        let output = run(&mut command, SOON)?;
        const TIMED_OUT: i32 = 124;
        ensure!(
            output.out().contains("sent") && output.code != TIMED_OUT,
            "{output:?}"
        );
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_scale_down_fails_if_it_leaves_a_container_on_an_excluded_node() -> Result<()> {
    scenario("gate-excluded", |scene| {
        let swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        let (manager, docker) = (&swarm.managers.nodes[0], swarm.docker());
        let node = node_id(&manager.engine)?;
        say(docker, &format!("node update --label-add db=yes {node}"))?;
        let flags = "--network host --constraint node.labels.db==yes --stop-grace-period 1s";
        create(docker, "db", flags, &WAIT)?;
        swarm.containers("db", 1)?;
        // A paused node keeps its tasks even if it no longer satisfies their constraints.
        say(
            docker,
            &format!("node update --availability pause --label-rm db {node}"),
        )?;
        let engine = &swarm.engines[0].docker;
        let id = say(engine, "ps -q")?;
        say(engine, &format!("rename {id} leftover"))?;
        manager.finds("container_unmanaged")?;
        let error = manager.cli.fails(&["service", "scale", "db=0"])?;
        ensure!(error.contains("may still be running"), "{error}");
        say(engine, "stop -t 1 leftover")?;
        is_healthy(manager)
    })
}
