//! Tests that a safe rollout acts only on evidence, and that `--replace` produces some.

use anyhow::{Result, ensure};
use waxseal_tests::{Cli, EngineSwarm, eventually, scenario};

use super::{SOON, create, running};

/// Reads the secret only at startup, and takes a while to give up.
const READS_ONCE: &str = "grep -q good /run/secrets/key && exec sleep 1000; sleep 8; exit 7";

fn started(docker: &Cli, service: &str, count: usize) -> Result<Vec<String>> {
    eventually("the tasks run", SOON, || {
        let states = docker.ok(&["service", "ps", "--format={{.CurrentState}}", service])?;
        ensure!(states.matches("Running").count() == count, "{states}");
        running(docker, service)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn replace_catches_a_typo_within_the_services_update_monitor() -> Result<()> {
    scenario("versions-replace", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&[])?;
        let (cli, docker) = (&node.cli, &node.docker);
        docker.ok_with_input(&["secret", "create", "key", "-"], b"good")?;
        let flags = ["--replicas=3", "--restart-delay=1h", "--update-monitor=30s"];
        create(docker, "web", &flags, READS_ONCE)?;
        let fixed = ["--label=waxseal.secrets=inplace"];
        create(docker, "fixed", &fixed, "exec sleep 1000")?;
        let (before, kept) = (started(docker, "web", 3)?, started(docker, "fixed", 1)?);
        let replace = ["secret", "update", "--replace", "key", "-"];
        let said = cli.fails_with_input(&replace, b"typo")?;
        for expected in [
            "exit (7)",
            "rolled back to version 1",
            "service fixed isn't",
        ] {
            ensure!(said.contains(expected), "{said}");
        }
        // The failed replica doesn't wait out its restart delay.
        let after = started(docker, "web", 3)?;
        ensure!(after.iter().filter(|task| before.contains(task)).count() == 2);
        ensure!(running(docker, "fixed")? == kept);
        docker.ok_line("swarm leave --force").map(drop)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_crashing_or_unschedulable_service_doesnt_stop_a_good_value() -> Result<()> {
    scenario("versions-neighbor", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&[])?;
        let (cli, docker) = (&node.cli, &node.docker);
        docker.ok_with_input(&["secret", "create", "key", "-"], b"good")?;
        create(docker, "web", &["--replicas=2"], "exec sleep 1000")?;
        create(docker, "broken", &["--restart-delay=1s"], "sleep 1; exit 3")?;
        let nowhere = ["--constraint=node.role==worker"];
        create(docker, "nowhere", &nowhere, "exec sleep 1000")?;
        eventually("a service keeps crashing", SOON, || {
            let tasks = docker.ok_line("service ps --format {{.CurrentState}} broken")?;
            ensure!(tasks.matches("Failed").count() >= 3, "{tasks}");
            Ok(())
        })?;
        let said = cli.run_with_input(&["secret", "update", "--safe", "key", "-"], b"new")?;
        ensure!(said.code == 0, "{}", said.err());
        for expected in ["task broken.1.", "task nowhere.1."] {
            ensure!(said.err().contains(expected), "{}", said.err());
        }
        let history = cli.ok_line("secret history key")?;
        ensure!(!history.contains("failed"), "{history}");
        docker.ok_line("swarm leave --force").map(drop)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_template_that_keeps_its_task_from_starting_is_rolled_back() -> Result<()> {
    scenario("versions-template", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&[])?;
        let (cli, docker) = (&node.cli, &node.docker);
        let template = ["secret", "create", "--template-driver=golang", "key", "-"];
        docker.ok_with_input(&template, b"{{ .Service.Name }}")?;
        create(docker, "web", &["--replicas=2"], "exec sleep 1000")?;
        started(docker, "web", 2)?;
        let replace = ["secret", "update", "--safe", "--replace", "key", "-"];
        let said = cli.fails_with_input(&replace, br#"{{ secret "typo" }}"#)?;
        ensure!(said.contains("rolled back to version 1"), "{said}");
        started(docker, "web", 2)?;
        docker.ok_line("swarm leave --force").map(drop)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_failed_replace_doesnt_roll_back_to_a_value_that_nothing_has_read() -> Result<()> {
    scenario("versions-unread", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&[])?;
        let (cli, docker) = (&node.cli, &node.docker);
        docker.ok_with_input(&["secret", "create", "key", "-"], b"good")?;
        let script = "grep -q good /run/secrets/key && exec sleep 1000";
        create(docker, "web", &["--replicas=2"], script)?;
        started(docker, "web", 2)?;
        // With this policy, the typo passes because nothing reads it.
        docker.ok_line("service update -d --label-add waxseal.secrets=inplace web")?;
        cli.ok_with_input(&["secret", "update", "key", "-"], b"typo")?;
        docker.ok_line("service update -d --label-rm waxseal.secrets web")?;
        let replace = ["secret", "update", "--safe", "--replace", "key", "-"];
        let said = cli.fails_with_input(&replace, b"another typo")?;
        ensure!(said.contains("rolled back to version 1"), "{said}");
        started(docker, "web", 2)?;
        docker.ok_line("swarm leave --force").map(drop)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn an_engine_that_crashes_during_a_trial_doesnt_reject_the_value() -> Result<()> {
    scenario("gate-trial-crash", |scene| {
        let mut swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        let docker = swarm.docker().clone();
        docker.ok_with_input(&["secret", "create", "key", "-"], b"one")?;
        // When the engine starts again, it stops the containers that it finds.
        for code in [0, 1] {
            let script = format!("trap 'exit {code}' TERM; while :; do sleep 0.1; done");
            let line = format!(
                "service create --quiet --name exit{code} --network host --secret key \
                 --restart-delay 1s --label waxseal.secrets.monitor=20s bb:1 sh -c"
            );
            let words: Vec<_> = line.split_whitespace().chain([&*script]).collect();
            docker.ok(&words)?;
        }
        let cli = swarm.managers.nodes[0].cli.clone();
        let safe = ["secret", "update", "--safe", "key", "-"];
        let mut update = cli.start(&safe, b"two", &scene.dir().join("update.log"))?;
        eventually("both trials have started", SOON, || {
            let tasks = cli.ok_line("secret ps --format json key")?;
            let tasks: Vec<serde_json::Value> = serde_json::from_str(&tasks)?;
            ensure!(tasks.iter().all(|task| task["version"] == 2), "{tasks:?}");
            Ok(())
        })?;
        swarm.engines[0].kill_with_containerd()?;
        swarm.engines[0].up()?;
        ensure!(update.wait(SOON * 3)?.success(), "{}", update.tail());
        let history = cli.ok_line("secret history key")?;
        ensure!(!history.contains("failed"), "{history}");
        docker.ok_line("swarm leave --force").map(drop)
    })
}
