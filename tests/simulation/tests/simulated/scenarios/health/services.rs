//! Tests the findings about services and jobs.

use std::time::Duration;

use anyhow::{Result, ensure};
use waxseal_simulation::{Node, Tasks, simulate};
use waxseal_tests::{eventually, holds_for};

use super::{Code, Critical, Doctor, Notice, Warning, pair};

const WEB: &str = "service web";

#[test]
fn a_service_is_reported_until_its_tasks_run() -> Result<()> {
    simulate(|| {
        let (manager, _worker) = pair("")?;
        let (doctor, run) = (Doctor::on(&manager), |line: &str| manager.cli.ok_line(line));
        let (slow, fail) = (Tasks::SLOW, Tasks::FAIL);
        // 1. A normal start isn't a problem.
        run(&format!("service create -d --name web -e {slow} -- web"))?;
        let found = doctor.finds(Code::ServiceStarting, Notice, WEB, "service ps web")?;
        ensure!(found.finding.in_progress);
        doctor.lacks(Code::ServiceBelowReplicas)?;
        found.clears()?;

        // 2. An update makes the task fail.
        run(&format!("service update -d --env-add {fail} web"))?;
        let paused = doctor.finds(Code::ServiceUpdatePaused, Warning, WEB, "roll it back")?;
        let missing = doctor.finds(Code::ServiceBelowReplicas, Critical, WEB, "service ps web")?;
        let restarts = Duration::from_secs(6);
        holds_for("the crash loop is reported", restarts, || {
            manager.cli.fails(&["doctor"]).map(drop)
        })?;
        run("service update -d --rollback web")?;
        paused.clears()?;
        missing
            .says("has 0 of 1 task, and a task failed")?
            .clears()?;

        // 3. No node matches the constraint.
        let constraint = "--constraint node.labels.disk==ssd";
        run(&format!("service create -d --name db {constraint} -- db"))?;
        run(&format!(
            "service create -d --name agent --mode global {constraint} -- agent"
        ))?;
        let db = doctor.finds(Code::ServiceBelowReplicas, Critical, "service db", "ps db")?;
        let agent = doctor.finds(
            Code::ServiceWithoutNodes,
            Notice,
            "service agent",
            "ps agent",
        )?;
        run("node update --label-add disk=ssd worker")?;
        db.says("can't be scheduled")?.clears()?;
        agent.clears()?;

        // 4. A job fails, and its next run completes.
        run(&format!(
            "service create -d --name job --mode replicated-job -e {fail} -- job"
        ))?;
        let found = doctor.finds(Code::JobFailing, Warning, "service job", "service ps job")?;
        run(&format!("service update --env-add {} job", Tasks::COMPLETE))?;
        found.clears()?;
        doctor.is_green()
    })
}

#[test]
fn an_update_fails_if_its_task_crashes_while_it_is_monitored() -> Result<()> {
    simulate(|| {
        let manager = Node::start("manager")?;
        manager.init(&[])?;
        manager.cli.ok_line("service create --name web -- web")?;
        manager.cli.ok_line("service update --force web")?;
        let (old, tasks) = (manager.tasks.running(), &manager.tasks);
        std::thread::scope(|scope| {
            let update =
                scope.spawn(|| manager.cli.fails(&["service", "update", "--force", "web"]));
            eventually("the new task runs", Duration::from_secs(30), || {
                ensure!(!tasks.running().is_empty() && tasks.running() != old);
                Ok(())
            })?;
            std::thread::sleep(Duration::from_secs(4));
            tasks.crash();
            let error = update.join().expect("the command doesn't panic")?;
            ensure!(error.contains("the update stopped"), "{error}");
            Ok(())
        })
    })
}
