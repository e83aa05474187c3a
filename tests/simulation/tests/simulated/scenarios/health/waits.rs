//! Tests that commands report the true outcome for their tasks.

use std::{
    thread::{scope, sleep},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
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

#[test]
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
fn a_command_succeeds_once_its_task_has_recovered() -> Result<()> {
    simulate(|| {
        let manager = Node::start("manager")?;
        manager.init(&[])?;
        for (flags, exits) in [
            ("--name once --restart-condition on-failure", [1, 0]),
            ("--name server", [1, 1]),
        ] {
            let line = format!("service create --restart-delay 1ms {flags} -- web");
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
