//! Tests that commands report the true outcome for their tasks.

use std::{
    thread::{scope, sleep},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waxseal_simulation::{Node, Tasks, simulate};

use super::{Code, Doctor, pair};

/// Runs a command, and calls `each_second` until it exits. Returns its exit code and error output.
fn run(node: &Node, line: &str, mut each_second: impl FnMut()) -> Result<(i32, String)> {
    let words: Vec<_> = line.split_whitespace().collect();
    let output = scope(|scope| {
        let command = scope.spawn(|| node.cli.run(&words));
        while !command.is_finished() {
            each_second();
            sleep(Duration::from_secs(1));
        }
        command.join().expect("the command doesn't panic")
    });
    let output = output.with_context(|| line.to_owned())?;
    Ok((output.code, output.err()))
}

/// Changes settings of the service `web` that have no flags.
fn configure(manager: &Node, edit: impl FnOnce(&mut Value)) -> Result<()> {
    let mut service = manager.engine.get("/services/web")?;
    let path = format!(
        "/services/web/update?version={}",
        service["Version"]["Index"]
    );
    edit(&mut service["Spec"]);
    manager
        .engine
        .call("POST", &path, Some(&service["Spec"]))?
        .expect(200)?;
    Ok(())
}

#[test]
#[ignore = "slow; run tests/run"]
fn an_exit_with_0_is_a_success_only_if_the_program_is_meant_to_exit() -> Result<()> {
    simulate(|| {
        let manager = Node::start("manager")?;
        manager.init(&[])?;
        for (flags, expected) in [
            ("", 1),
            ("--restart-delay 2100ms", 1),
            ("--restart-delay 1ms", 1),
            ("--restart-delay 1h", 0),
            ("--restart-condition none", 0),
            ("--restart-condition on-failure", 0),
            ("--mode replicated-job", 0),
        ] {
            let complete = Tasks::COMPLETE;
            for line in [
                &format!("service create --timeout 15s --name web -e {complete} {flags} -- web"),
                "service scale --timeout 15s web=2",
                "service update --timeout 15s --label-add a=b web",
            ] {
                let (code, error) = run(&manager, line, || {})?;
                ensure!(code == expected, "{flags}: {line}: {error}");
                let doctor = manager.cli.run(&["doctor"])?;
                ensure!(doctor.code == expected, "{flags}: {line}: {}", doctor.out());
            }
            manager.cli.ok_line("service rm web")?;
        }
        Ok(())
    })
}

#[test]
fn a_global_service_or_job_must_succeed_on_every_node() -> Result<()> {
    simulate(|| {
        let (manager, worker) = pair("")?;
        for mode in ["global-job", "global"] {
            let line = format!(
                "service create --name {mode} --mode {mode} --restart-condition none -- web"
            );
            let (code, error) = run(&manager, &line, || {
                worker.tasks.crash();
                if mode == "global-job" {
                    manager.tasks.exit(0);
                }
            })?;
            ensure!(code == 1 && error.contains("has 1 of 2 tasks"), "{error}");
        }
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_command_succeeds_once_its_task_has_recovered() -> Result<()> {
    simulate(|| {
        let manager = Node::start("manager")?;
        manager.init(&[])?;
        for (flags, exits) in [
            ("--name once --restart-condition on-failure", [1, 0]),
            ("--name job --mode replicated-job", [1, 0]),
            ("--name server", [1, 1]),
        ] {
            let line = format!("service create {flags} -- web");
            let mut exits = exits.into_iter();
            let (code, error) = run(&manager, &line, || {
                if !manager.tasks.running().is_empty()
                    && let Some(code) = exits.next()
                {
                    manager.tasks.exit(code);
                }
            })?;
            ensure!(code == 0 && exits.len() == 0, "{error}");
            manager.cli.ok_line("doctor")?;
        }
        manager.cli.ok_line("service rm once")?;
        Doctor::on(&manager).lacks(Code::ServiceBelowReplicas)
    })
}

#[test]
fn a_task_on_a_lost_node_is_not_counted_as_running() -> Result<()> {
    simulate(|| {
        let (manager, mut worker) = pair("")?;
        let cli = &manager.cli;
        cli.ok_line("service create --name db --constraint node.role==worker -- db")?;
        ensure!(cli.ok_line("service ls")?.contains("1/1"));
        worker.power_off();
        sleep(Duration::from_secs(30));
        ensure!(cli.ok_line("service ls")?.contains("0/1"));
        Ok(())
    })
}

#[test]
fn a_wait_ends_if_only_some_replicas_exit() -> Result<()> {
    simulate(|| {
        let (manager, worker) = pair("")?;
        for exit in [0, 1] {
            let line = "service create --name web --replicas 2 --restart-condition none -- web";
            let (code, error) = run(&manager, line, || worker.tasks.exit(exit))?;
            ensure!(
                code == exit && manager.tasks.running().len() == 1,
                "{error}"
            );
            manager.cli.ok_line("service rm web")?;
        }
        Ok(())
    })
}

#[test]
fn an_update_fails_if_it_is_replaced_but_not_if_the_service_is_scaled() -> Result<()> {
    simulate(|| {
        let manager = Node::start("manager")?;
        manager.init(&[])?;
        manager.cli.ok_line("service create --name web -- web")?;
        for (change, expected) in [("--replicas 2", 0), ("--env-rm A", 1), ("--rollback", 1)] {
            let mut seconds = 0;
            let (code, error) = run(&manager, "service update --force --env-add A=1 web", || {
                seconds += 1;
                if seconds == 3 {
                    // The second change erases the status of a rollback.
                    for flags in [change, "--label-add a=b"] {
                        manager
                            .cli
                            .ok_line(&format!("service update -d {flags} web"))
                            .unwrap();
                    }
                }
            })?;
            ensure!(code == expected, "{change}: {error}");
        }
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn an_update_fails_if_it_skips_a_paused_node() -> Result<()> {
    simulate(|| {
        let (manager, worker) = pair("")?;
        manager
            .cli
            .ok_line("service create --name web --mode global -- web")?;
        manager
            .cli
            .ok_line("node update --availability pause worker")?;
        let old = worker.tasks.running();
        let (code, error) = run(&manager, "service update -q --force web", || {})?;
        ensure!(code == 1 && error.contains("skipped 1 node"), "{error}");
        ensure!(worker.tasks.running() == old);
        manager
            .cli
            .ok_line("node update --availability active worker")?;
        manager.cli.ok_line("service update web")?;
        ensure!(worker.tasks.running() != old);
        for node in ["manager", "worker"] {
            manager
                .cli
                .ok_line(&format!("node update --availability pause {node}"))?;
        }
        let (code, error) = run(&manager, "service update --force web", || {})?;
        ensure!(code == 1 && error.contains("skipped 2 nodes"), "{error}");
        Ok(())
    })
}

#[test]
fn a_slow_rollback_is_not_blamed_for_the_failures_that_it_repairs() -> Result<()> {
    simulate(|| {
        let manager = Node::start("manager")?;
        manager.init(&[])?;
        let cli = &manager.cli;
        cli.ok_line("service create --name web --replicas 2 --restart-condition none -- web")?;
        configure(&manager, |spec| {
            spec["UpdateConfig"] = json!({"Parallelism": 0, "FailureAction": "continue"});
            spec["RollbackConfig"] = json!({"Parallelism": 1, "Delay": 40_000_000_000_u64});
        })?;
        cli.fails(&["service", "update", "--env-add", Tasks::FAIL, "web"])?;
        cli.ok_line("service update --rollback web")?;
        ensure!(manager.tasks.running().len() == 2);
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_command_fails_if_its_own_setting_is_overridden() -> Result<()> {
    simulate(|| {
        let manager = Node::start("manager")?;
        manager.init(&[])?;
        manager.cli.ok_line("service create --name web -- web")?;
        for (line, other, setting) in [
            (
                "update --force --label-rm a web",
                "--label-add a=b",
                "Labels.a",
            ),
            ("update --force --env-rm A web", "--env-add A=1", "Env"),
            (
                "update --force --constraint-rm node.id!=x web",
                "--constraint-add node.id!=x",
                "Constraints",
            ),
            ("scale web=2", "--replicas 0", "Replicas"),
            ("update --replicas 2 web", "--replicas 1", "Replicas"),
            (
                "update --force --label-add a=b web",
                "--label-rm a",
                "Labels.a",
            ),
        ] {
            let mut seconds = 0;
            let (code, error) = run(&manager, &format!("service {line}"), || {
                seconds += 1;
                if seconds == 3 {
                    manager
                        .cli
                        .ok_line(&format!("service update -d {other} web"))
                        .unwrap();
                }
            })?;
            ensure!(code == 1 && error.contains(setting), "{line}: {error}");
        }
        manager.cli.ok_line("service scale web=3 web=2").map(drop)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn the_defaults_that_managers_add_are_not_mistaken_for_another_update() -> Result<()> {
    simulate(|| {
        let manager = Node::start("manager")?;
        manager.init(&[])?;
        let cli = &manager.cli;
        for kind in ["secrets", "configs"] {
            let body = json!({"Name": "file", "Data": "YQ=="});
            manager
                .engine
                .call("POST", &format!("/{kind}/create"), Some(&body))?
                .expect(201)?;
        }
        cli.ok_line("service create --name web -e A=1 -u nobody -- web")?;
        for flags in [
            "--restart-delay 0s --stop-grace-period 0s",
            "--restart-max-attempts 0",
            "--restart-condition any --stop-signal HUP --dir /tmp",
            "--user= --env-rm A --args other",
            "--secret-add file --config-add file",
            "--constraint-add node.role==manager --label-add a= --replicas 0",
        ] {
            cli.ok_line(&format!("service update {flags} web"))?;
            cli.ok_line("service update --rollback web")?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn an_update_waits_for_every_replica_of_a_program_that_exits() -> Result<()> {
    simulate(|| {
        let (manager, worker) = pair("")?;
        for flags in [
            "--replicas 2 --restart-condition none",
            "--replicas 2 --restart-delay 40s",
        ] {
            manager
                .cli
                .ok_line(&format!("service create --name web {flags} -- web"))?;
            let config =
                json!({"Parallelism": 1, "Delay": 15_000_000_000_u64, "FailureAction": "continue"});
            configure(&manager, |spec| spec["UpdateConfig"] = config)?;
            // Stagger the replicas, so that one has finished long before the other restarts.
            manager.tasks.exit(0);
            sleep(Duration::from_secs(20));
            let (code, error) = run(&manager, "service update --force web", || {
                manager.tasks.exit(0);
                worker.tasks.exit(0);
            })?;
            ensure!(
                code == 0 && error.matches(" complete").count() == 2,
                "{flags}: {error}"
            );
            manager.cli.ok_line("service rm web")?;
        }
        Ok(())
    })
}
