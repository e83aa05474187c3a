//! Tests that a bad value is noticed, and that a safe rollout limits it to one replica.

use anyhow::{Result, ensure};
use waxseal_api_types::versions::TaskVersion;
use waxseal_tests::{Cli, Dockerd, EngineSwarm, Registry, eventually, scenario};

use super::{SOON, create, has_said, running};

const PICKY: &str =
    "echo ready; while grep -q good /run/secrets/key; do sleep 0.1; done; sleep 1; exit 7";
const SAFE: [&str; 5] = ["secret", "update", "--safe", "key", "-"];
const DETACH: [&str; 5] = ["secret", "update", "--detach", "key", "-"];

fn survivors(docker: &Cli, before: &[String]) -> Result<usize> {
    Ok(running(docker, "web")?
        .iter()
        .filter(|task| before.contains(task))
        .count())
}

fn three_tasks(docker: &Cli) -> Result<Vec<String>> {
    eventually("three tasks run", SOON, || {
        let replicas = docker.ok_line("service ls --format {{.Replicas}}")?;
        ensure!(replicas == "3/3", "{replicas}");
        running(docker, "web")
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_bad_value_stops_one_native_task() -> Result<()> {
    scenario("versions-safe", |scene| {
        let mut node = scene.waxseal("node")?;
        node.init(&[])?;
        node.docker
            .ok_with_input(&["secret", "create", "key", "-"], b"good")?;
        create(
            &node.docker,
            "web",
            &["--replicas=3", "--restart-delay=1s"],
            PICKY,
        )?;
        let tasks = three_tasks(&node.docker)?;
        // 1. The second attempt starts while the first one's task is still down.
        for data in ["bad", "worse"] {
            let said = node.cli.fails_with_input(&SAFE, data.as_bytes())?;
            ensure!(
                said.contains("task web.1.") && said.contains("exit (7)"),
                "{said}"
            );
            ensure!(survivors(&node.docker, &tasks)? == 2);
        }
        // 2. The cluster's default needs no client, and continues after a restart.
        node.cli.ok_with_input(&DETACH, b"worst")?;
        node.restart()?;
        node.reaches("active")?;
        eventually("the value is rolled back", SOON, || {
            let history = node.cli.ok_line("secret history key")?;
            ensure!(history.ends_with("current"), "{history}");
            Ok(())
        })?;
        node.cli.ok_with_input(&SAFE, b"good again")?;
        let listed = node.cli.ok_line("secret ps key")?;
        ensure!(
            listed.matches(" 5 ").count() >= 3 && !listed.contains("monitoring"),
            "{listed}"
        );
        ensure!(survivors(&node.docker, &tasks)? == 2);
        // 3. Without a safe rollout, `--wait` still reports the failure.
        node.cli
            .ok_line("swarm update --secret-rollout immediate")?;
        let said = node
            .cli
            .fails_with_input(&["secret", "update", "--wait", "key", "-"], b"bad again")?;
        ensure!(said.contains("not rolled back"), "{said}");
        ensure!(said.contains("failed with this version"), "{said}");
        node.docker.ok_line("swarm leave --force").map(drop)
    })
}

/// The managers can't see this health check, and it takes longer to fail than the default period.
#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_safe_rollout_waits_for_the_health_check_of_the_image() -> Result<()> {
    scenario("versions-health", |scene| {
        let swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        let (docker, engine) = (swarm.docker(), &swarm.engines[0].docker);
        engine.ok_line("create --name base bb:1 sh")?;
        let check =
            "HEALTHCHECK --interval=2s --retries=8 CMD busybox grep -q good /run/secrets/key";
        engine.ok(&["commit", "--change", check, "base", "checked:1"])?;
        docker.ok_with_input(&["secret", "create", "key", "-"], b"good")?;
        docker.ok_line(
            "service create -d --name web --replicas 3 --secret key --network host \
             --stop-signal KILL --no-resolve-image checked:1 busybox sleep 1000",
        )?;
        let tasks = three_tasks(docker)?;
        let cli = &swarm.managers.nodes[0].cli;
        cli.ok_with_input(&DETACH, b"bad")?;
        eventually("the value is rolled back", 2 * SOON, || {
            let history = cli.ok_line("secret history key")?;
            ensure!(
                history.contains("unhealthy") && history.ends_with("current"),
                "{history}"
            );
            Ok(())
        })?;

        ensure!(survivors(docker, &tasks)? == 2);
        // The other containers never had the bad value, so none of their checks failed.
        for id in engine.ok_line("ps -q")?.lines() {
            let codes = engine.ok(&[
                "inspect",
                "--format",
                "{{range .State.Health.Log}}{{.ExitCode}}{{end}}",
                id,
            ])?;
            ensure!(!codes.contains('1'), "{codes}");
        }
        // A replacement task has the same monitoring period.
        docker.ok_line(
            "service update -d --no-resolve-image --label-add waxseal.secrets=rolling web",
        )?;
        three_tasks(docker)?;
        cli.ok_with_input(&DETACH, b"good too")?;
        eventually("the node reports the health check", SOON, || {
            let tasks: Vec<TaskVersion> =
                serde_json::from_str(&cli.ok_line("secret ps --format json key")?)?;
            ensure!(
                tasks
                    .iter()
                    .any(|version| version.monitoring_secs > Some(200)),
                "{tasks:?}"
            );
            Ok(())
        })?;
        docker.ok_line("swarm leave --force").map(drop)
    })
}

/// The check passes once with the bad value and then takes much longer than estimated to fail.
#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_safe_rollout_on_a_stock_engine_reads_the_health_check_from_the_registry() -> Result<()> {
    scenario("versions-registry", |scene| {
        let manager = scene.waxseal("manager")?;
        manager.init(&["--availability", "drain"])?;
        let engine = Dockerd::start_pulling(scene, "engine")?;
        engine.join(&manager.worker_token()?, &manager.remote())?;
        let registry = Registry::start(scene.address(), scene.dir())?;
        registry.set_password("first");
        // Use a few slow checks, because many quick checks take much longer on a busy machine.
        let probe = "busybox grep -q good /run/secrets/key || busybox mkdir /probed || \
                     { busybox sleep 5; exit 1; }";
        registry.push_with_health_check(serde_json::json!({
            "Test": ["CMD", "sh", "-c", probe], "Interval": 200_000_000, "Retries": 3,
        }))?;
        let config = registry.client_config(&scene.dir().join("client"), "first")?;
        let (docker, cli) = (&manager.docker, &manager.cli);
        docker.ok_with_input(&["secret", "create", "key", "-"], b"good")?;
        docker.ok_line(&format!(
            "--config {config} service create -d --name web --replicas 3 --secret key \
             --network host --stop-signal KILL --with-registry-auth {}/private/bb:1",
            registry.host
        ))?;
        let tasks = three_tasks(docker)?;
        // The credentials expire after the deploy.
        registry.set_password("second");
        let said = cli.fails_with_input(&SAFE, b"bad")?;
        ensure!(
            said.contains("unhealthy") && !said.contains("warning"),
            "{said}"
        );
        ensure!(survivors(docker, &tasks)? == 2);

        // If the leader can't read the image, the rollout finishes with a warning.
        docker.ok_line("service scale -d web=1")?;
        registry.set_password("first");
        registry.push_with_health_check(serde_json::Value::Null)?;
        let plain = format!("{}/private/bb:2", registry.host);
        engine.docker.ok(&["--config", &config, "pull", &plain])?;
        registry.set_password("second");
        docker.ok(&[
            "service",
            "update",
            "--no-resolve-image",
            "--image",
            &plain,
            "web",
        ])?;
        let said = cli.run_with_input(&SAFE, b"good too")?;
        let warnings = said
            .err()
            .matches("can't read the image of service web")
            .count();
        ensure!(said.code == 0 && warnings == 1, "{said:?}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn services_with_the_same_digest_and_credentials_share_one_lookup() -> Result<()> {
    scenario("versions-pulls", |scene| {
        let manager = scene.waxseal("manager")?;
        manager.init(&["--availability", "drain"])?;
        let engine = Dockerd::start_pulling(scene, "engine")?;
        engine.join(&manager.worker_token()?, &manager.remote())?;
        let registry = Registry::start(scene.address(), scene.dir())?;
        registry.set_password("right");
        let docker = &manager.docker;
        docker.ok_with_input(&["secret", "create", "key", "-"], b"good")?;
        let (host, digest) = (&registry.host, registry.digest());
        for (number, password) in ["wrong", "right", "right", "right"].iter().enumerate() {
            let config = registry.client_config(&scene.dir().join("client"), password)?;
            let detach = *password == "wrong";
            docker.ok_line(&format!(
                "--config {config} service create -q --detach={detach} --name app{number} \
                 --secret key --network host --stop-signal KILL --restart-condition none \
                 --update-monitor 1ms --no-resolve-image --with-registry-auth \
                 {host}/private/bb:{number}@{digest}"
            ))?;
        }
        docker.ok_line("service rm app0")?;
        let said = manager.cli.run_with_input(&SAFE, b"good too")?;
        ensure!(
            said.code == 0 && !said.err().contains("can't read the image"),
            "{said:?}"
        );
        // One request has the wrong password.
        let pulls = registry.daemon_pulls();
        ensure!(pulls == 2, "{pulls} pulls");
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn only_the_current_spec_prevents_a_removal() -> Result<()> {
    scenario("versions-removal", |scene| {
        let mut node = scene.waxseal("node")?;
        node.init(&[])?;
        let docker = &node.docker;
        for kind in ["secret", "config"] {
            docker.ok_with_input(&[kind, "create", "old", "-"], b"one")?;
        }
        create(
            docker,
            "web",
            &[
                "--replicas=2",
                "--update-delay=1h",
                "--secret=old",
                "--config=source=old,target=/etc/old",
            ],
            "echo ready; sleep 1000",
        )?;
        has_said(docker, "web", &["ready"; 2])?;
        docker.fails(&["secret", "rm", "old"])?;
        docker.ok_line("service update -d --secret-rm old --config-rm old web")?;
        has_said(docker, "web", &["ready"; 3])?;
        let tasks = running(docker, "web")?;
        for kind in ["config", "secret"] {
            docker.ok(&[kind, "rm", "old"])?;
            let said = docker.fails(&["service", "rollback", "-d", "web"])?;
            ensure!(said.contains(&format!("{kind} not found: old")), "{said}");
        }
        // The task that still has the old spec keeps running, even across a restart of the daemon.
        node.restart()?;
        node.reaches("active")?;
        let docker = &node.docker;
        has_said(docker, "web", &["ready"; 3])?;
        ensure!(running(docker, "web")? == tasks);
        let file = scene.dir().join("backup").display().to_string();
        let pass = format!("{file}.pass");
        std::fs::write(&pass, "correct horse battery staple")?;
        for verb in ["create", "verify"] {
            node.cli
                .ok(&["backup", verb, "--passphrase-file", &pass, &file])?;
        }
        docker.ok_line("swarm leave --force").map(drop)
    })
}
