//! Tests the findings about services and jobs.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::json;
use waxseal_simulation::{Node, Tasks, simulate};
use waxseal_tests::{eventually, holds_for};

use super::{Code, Critical, Doctor, Notice, Warning, pair};

const WEB: &str = "service web";

#[test]
#[ignore = "slow; run tests/run"]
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
            "inspect agent",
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
fn an_update_that_cannot_start_its_task_is_reported_while_the_old_task_runs() -> Result<()> {
    simulate(|| {
        let (manager, _worker) = pair("")?;
        manager.cli.ok_line("service create --name web -- web")?;
        let mut service = manager.engine.get("/services/web")?;
        let path = format!(
            "/services/web/update?version={}",
            service["Version"]["Index"]
        );
        let spec = &mut service["Spec"];
        spec["UpdateConfig"] = json!({"Parallelism": 1, "Order": "start-first"});
        spec["TaskTemplate"]["Resources"] = json!({"Reservations": {"MemoryBytes": 1_u64 << 50}});
        manager
            .engine
            .call("POST", &path, Some(spec))?
            .expect(200)?;
        let doctor = Doctor::on(&manager);
        let found = doctor.finds(Code::ServiceUpdateStalled, Warning, WEB, "service ps web")?;
        doctor.lacks(Code::ServiceBelowReplicas)?;
        manager.cli.ok_line("service update --rollback web")?;
        found.says("can't be scheduled")?.clears()?;
        doctor.is_green()
    })
}

/// Runs a command that replaces the service's task, and crashes the new task after four seconds.
fn fails_after_a_crash(manager: &Node, words: &[&str]) -> Result<()> {
    let (old, tasks) = (manager.tasks.running(), &manager.tasks);
    std::thread::scope(|scope| {
        let update = scope.spawn(|| manager.cli.fails(words));
        eventually("the new task runs", Duration::from_secs(30), || {
            ensure!(!tasks.running().is_empty() && tasks.running() != old);
            Ok(())
        })?;
        std::thread::sleep(Duration::from_secs(4));
        tasks.crash();
        let error = update.join().expect("the command doesn't panic")?;
        ensure!(error.contains("the update stopped"), "{error}");
        // Neither the command nor the finding offers to undo a rollback.
        let is_rollback = words.contains(&"--rollback");
        ensure!(error.contains("--rollback") != is_rollback, "{error}");
        let findings = manager.engine.get("/waxseal/v1/findings")?.to_string();
        ensure!(findings.contains("service_update_paused"), "{findings}");
        ensure!(
            findings.contains("roll it back") != is_rollback,
            "{findings}"
        );
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn an_update_or_rollback_fails_if_its_task_crashes_while_it_is_monitored() -> Result<()> {
    simulate(|| {
        let manager = Node::start("manager")?;
        manager.init(&[])?;
        manager.cli.ok_line("service create --name web -- web")?;
        manager.cli.ok_line("service update --env-add A=1 web")?;
        fails_after_a_crash(&manager, &["service", "update", "--rollback", "web"])?;
        manager.cli.ok_line("service update --env-add A=2 web")?;
        manager.cli.ok_line("service update --rollback web")?;
        let error =
            (manager.cli).fails(&["service", "update", "--force", "--timeout=4s", "web"])?;
        ensure!(
            error.contains("timed out") && error.contains("monitoring period"),
            "{error}"
        );
        std::thread::sleep(Duration::from_secs(10));
        fails_after_a_crash(&manager, &["service", "update", "--force", "web"])
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn an_update_waits_for_every_node_but_not_for_the_last_delay() -> Result<()> {
    simulate(|| {
        let (manager, worker) = pair("")?;
        let cli = &manager.cli;
        cli.ok_line("service create --name web --mode global --restart-condition none -- web")?;
        let mut service = manager.engine.get("/services/web")?;
        let path = format!(
            "/services/web/update?version={}",
            service["Version"]["Index"]
        );
        service["Spec"]["UpdateConfig"] = json!({"Parallelism": 1, "Delay": 60_000_000_000_u64});
        let response = manager.engine.call("POST", &path, Some(&service["Spec"]))?;
        response.expect(200)?;

        let (old, started) = (
            [&manager, &worker].map(|node| node.tasks.running()),
            Instant::now(),
        );
        cli.ok_line("service update --force web")?;
        ensure!(manager.tasks.running() != old[0] && worker.tasks.running() != old[1]);
        let seconds = started.elapsed().as_secs();
        ensure!((60..90).contains(&seconds), "{seconds}");

        // The update also waits for a node whose task has already failed.
        manager.tasks.crash();
        worker.tasks.crash();
        std::thread::sleep(Duration::from_secs(70));
        cli.ok_line("service update --force web")?;
        ensure!([&manager, &worker].map(|node| node.tasks.running().len()) == [1, 1]);

        let error = cli.fails(&["service", "update", "--force", "--timeout=30s", "web"])?;
        ensure!(error.contains("timed out"), "{error}");
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn no_command_succeeds_while_its_tasks_crash_every_three_seconds() -> Result<()> {
    simulate(|| {
        let manager = Node::start("manager")?;
        manager.init(&[])?;
        for line in [
            "service create --timeout 20s --restart-delay 1ms --name web -- web",
            "service scale --timeout 20s web=2",
            "service update --timeout 20s --replicas 3 web",
        ] {
            let words: Vec<_> = line.split(' ').collect();
            let error = std::thread::scope(|scope| {
                let command = scope.spawn(|| manager.cli.fails(&words));
                while !command.is_finished() {
                    std::thread::sleep(Duration::from_secs(3));
                    manager.tasks.crash();
                }
                command.join().expect("the command doesn't panic")
            })?;
            ensure!(error.contains("timed out"), "{error}");
        }
        manager.cli.ok_line("service scale web=3")?;
        // Tasks that have already run for the monitoring period aren't monitored again.
        manager.cli.ok_line("service scale --timeout 4s web=1")?;
        manager.cli.ok_line("service scale web=0")?;
        ensure!(manager.tasks.running().is_empty());
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_service_that_crashes_every_six_minutes_is_reported_between_crashes() -> Result<()> {
    simulate(|| {
        let manager = Node::start("manager")?;
        manager.init(&[])?;
        manager.cli.ok_line("service create --name web -- web")?;
        manager.tasks.crash();
        std::thread::sleep(Duration::from_mins(6));
        let doctor = Doctor::on(&manager);
        doctor.lacks(Code::ServiceUnstable)?;
        manager.tasks.crash();
        std::thread::sleep(Duration::from_mins(1));
        let found = doctor.finds(Code::ServiceUnstable, Warning, WEB, "service ps web")?;
        manager
            .cli
            .ok_line("service update --env-add FIXED=1 web")?;
        found.clears()
    })
}

#[test]
fn a_service_that_publishes_the_managers_port_is_reported() -> Result<()> {
    simulate(|| {
        let manager = Node::start("manager")?;
        manager.init(&[])?;
        let publish = |name: &str, protocol: &str| {
            let port = json!({"Protocol": protocol, "PublishedPort": 2377, "TargetPort": 80});
            let task = json!({"ContainerSpec": {"Image": "nginx"}});
            let spec =
                json!({"Name": name, "TaskTemplate": task, "EndpointSpec": {"Ports": [port]}});
            manager
                .engine
                .call("POST", "/services/create", Some(&spec))?
                .expect(201)
        };
        let doctor = Doctor::on(&manager);
        publish("harmless", "udp")?;
        doctor.lacks(Code::ClusterPortPublished)?;
        publish("web", "tcp")?;
        let found = doctor.finds(
            Code::ClusterPortPublished,
            Critical,
            WEB,
            "remove the service",
        )?;
        manager.cli.ok_line("service rm web")?;
        found.clears()
    })
}

#[test]
fn a_pinned_service_is_told_to_get_its_node_back() -> Result<()> {
    simulate(|| {
        let (manager, mut worker) = pair("")?;
        let (doctor, run) = (Doctor::on(&manager), |line: &str| manager.cli.ok_line(line));
        let id = waxseal_tests::node_id(&worker.engine)?;
        let pinned = "--constraint node.hostname==worker";
        run(&format!("service create --name web {pinned} -- web"))?;
        run(&format!(
            "service create --name agent --mode global {pinned} -- agent"
        ))?;
        let activate = format!("node update --availability active {id}");
        run("node update --availability drain worker")?;
        let found = doctor.finds(Code::ServiceBelowReplicas, Critical, WEB, &activate)?;
        let global = doctor.finds(
            Code::ServiceWithoutNodes,
            Warning,
            "service agent",
            &activate,
        )?;
        ensure!(!found.finding.fix.contains("constraint"));
        drop(found.says("node worker could run it, but is drained")?);
        run("node update --availability pause worker")?;
        let found = doctor.finds(Code::ServiceBelowReplicas, Critical, WEB, &activate)?;
        run(&activate)?;
        found.says("is paused")?.clears()?;
        global.clears()?;

        worker.power_off();
        let found = doctor.finds(
            Code::ServiceBelowReplicas,
            Critical,
            WEB,
            "bring worker back",
        )?;
        worker.up()?;
        found.says("is down")?.clears()?;

        run("service create -d --name db --constraint node.hostname==wroker -- db")?;
        let step = "--constraint-rm node.hostname==wroker";
        let found = doctor.finds(Code::ServiceBelowReplicas, Critical, "service db", step)?;
        found.says("the nodes have: manager, worker").map(drop)
    })
}

#[test]
fn a_new_version_of_a_secret_ends_the_failures_that_came_before_it() -> Result<()> {
    simulate(|| {
        let manager = Node::start("manager")?;
        manager.init(&[])?;
        let write = |line: &str, value: &[u8]| {
            manager
                .cli
                .ok_with_input(&Vec::from_iter(line.split(' ')), value)
        };
        write("secret create key -", b"first")?;
        manager
            .cli
            .ok_line("service create --name web --secret key -- web")?;
        for _ in 0..3 {
            std::thread::sleep(Duration::from_secs(60));
            manager.tasks.crash();
        }
        std::thread::sleep(Duration::from_secs(15));
        let doctor = Doctor::on(&manager);
        let found = doctor.finds(
            Code::ServiceBelowReplicas,
            Critical,
            WEB,
            "service logs web",
        )?;
        drop(found.says("is running again")?);
        write("secret update -d key -", b"second")?;
        doctor.lacks(Code::ServiceBelowReplicas)
    })
}
