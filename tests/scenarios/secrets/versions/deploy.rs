//! Tests `docker stack deploy` with changed and unchanged files.

use std::fs;

use anyhow::{Result, ensure};
use waxseal_tests::{eventually, scenario};

use super::{SOON, has_said, running};

/// The program reads its files only once.
const STACK: &str = r#"
version: "3.8"
services:
  web:
    image: host
    command: [sh, -c, "echo $$(cat /run/secrets/pw /app.conf); grep -qv typo /app.conf && exec sleep 1000"]
    deploy:
      restart_policy: {delay: 2s}
    stop_signal: KILL
    networks: [host]
    secrets: [pw]
    configs: [{source: conf, target: /app.conf}]
networks: {host: {external: true}}
secrets: {pw: {file: ./pw}}
configs: {conf: {file: ./conf}}
"#;

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_deploy_follows_changed_files_and_keeps_rotations() -> Result<()> {
    scenario("versions-deploy", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&["--task-history-limit=20"])?;
        let stack = scene.dir().join("stack.yml").display().to_string();
        fs::write(&stack, STACK)?;
        let deploy = |pw: &str, conf: &str| {
            fs::write(scene.dir().join("pw"), pw)?;
            fs::write(scene.dir().join("conf"), conf)?;
            node.docker.ok(&[
                "stack",
                "deploy",
                "--resolve-image=never",
                "-c",
                &stack,
                "s",
            ])
        };
        deploy("a", "1")?;
        has_said(&node.docker, "s_web", &["a1"])?;
        // 1. Two changed files replace the task once.
        deploy("b", "2")?;
        has_said(&node.docker, "s_web", &["a1", "b2"])?;
        // 2. A manual rotation survives pruning and the next deploy.
        let rotate = ["secret", "update", "--replace", "s_pw", "-"];
        node.cli.ok_with_input(&rotate, b"rotated")?;
        let tasks = running(&node.docker, "s_web")?;
        node.cli.ok(&["secret", "prune", "--keep=1", "s_pw"])?;
        deploy("b", "2")?;
        let history = node.cli.ok(&["secret", "history", "s_pw"])?;
        let versions: Vec<_> = history
            .lines()
            .skip(1)
            .filter_map(|row| row.split(' ').next())
            .collect();
        ensure!(versions == ["3"], "{history}");
        ensure!(
            running(&node.docker, "s_web")? == tasks,
            "the task was replaced"
        );
        // 3. A changed file takes precedence again.
        deploy("c", "2")?;
        has_said(&node.docker, "s_web", &["a1", "b2", "c2", "rotated2"])?;
        // The data is the same, so this command only waits for the trial.
        (node.cli).ok_with_input(&["secret", "update", "s_pw", "-"], b"c")?;
        // 4. A bad file rolls back the entire deploy. Fixing that file delivers the other one too.
        deploy("d", "typo")?;
        has_said(
            &node.docker,
            "s_web",
            &["a1", "b2", "c2", "c2", "dtypo", "rotated2"],
        )?;
        deploy("d", "3")?;
        eventually("both files arrive", SOON, || {
            let said = node.docker.ok(&["service", "logs", "--raw", "s_web"])?;
            ensure!(
                said.lines().any(|line| line == "d3") && !said.contains("c3"),
                "{said}"
            );
            Ok(())
        })?;
        node.docker.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

/// The program fails later than the Docker CLI would wait on its own.
const SLOW_STACK: &str = r#"
version: "3.8"
services:
  web:
    image: host
    command: [sh, -c, "while grep -q good /run/secrets/pw; do sleep 0.1; done; sleep 7; exit 7"]
    deploy:
      mode: MODE
      restart_policy: {delay: 1s}
      labels: {waxseal.secrets: POLICY, waxseal.secrets.monitor: 15s}
    stop_signal: KILL
    networks: [host]
    secrets: [pw]
networks: {host: {external: true}}
secrets: {pw: {file: ./pw}}
"#;

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_deploy_reports_a_safe_rollout_that_replaces_tasks() -> Result<()> {
    safe_deploys("replicated", "rolling")
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_deploy_reports_a_safe_rollout_in_a_global_service() -> Result<()> {
    safe_deploys("global", "inplace")
}

fn safe_deploys(mode: &str, policy: &str) -> Result<()> {
    scenario("versions-wait", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&[])?;
        let worker = scene.waxseal("worker")?;
        worker.join(&node.worker_token()?, &node.remote())?;
        let worker_id = worker.docker.ok_line("info --format {{.Swarm.NodeID}}")?;
        let stack = scene.dir().join("stack.yml").display().to_string();
        fs::write(
            &stack,
            SLOW_STACK.replace("MODE", mode).replace("POLICY", policy),
        )?;
        let deploy = [
            "stack",
            "deploy",
            "--detach=false",
            "--resolve-image=never",
            "-c",
            &stack,
            "s",
        ];
        for data in ["good", "bad", "bad", "good", "good too"] {
            fs::write(scene.dir().join("pw"), data)?;
            if data == "bad" {
                let said = node.docker.fails(&deploy)?;
                ensure!(
                    said.contains("s_pw was rolled back") && said.contains("exit (7)"),
                    "{said}"
                );
            } else {
                node.docker.ok(&deploy)?;
            }
            // A global service's stopped task must not make later deploys wait for its node.
            let drain = format!("node update --availability drain {worker_id}");
            node.docker.ok_line(&drain)?;
            let status = node.cli.ok_line("status --format json")?;
            ensure!(
                status.contains("secret_rolled_back") == (data == "bad"),
                "{status}"
            );
        }
        let tasks = node.cli.ok_line("secret ps s_pw")?;
        ensure!(
            tasks.contains(" 3 ") && !tasks.contains("monitoring"),
            "{tasks}"
        );
        worker.docker.ok_line("swarm leave")?;
        node.docker.ok_line("swarm leave --force").map(drop)
    })
}
