//! Tests that updates and deploys are safe without any flag or label.

use std::{collections::BTreeSet, fs};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use waxseal_tests::{Cli, EngineSwarm, eventually, scenario};

use super::{SOON, create, has_said, running};

const UPDATE: [&str; 4] = ["secret", "update", "key", "-"];

/// Reads the secret only at startup, prints it, and exits unless it's good.
const READS_ONCE: &str = "key=$(cat /run/secrets/key); echo $key; \
                          case $key in good*) exec busybox sleep 1000;; esac; exit 7";

fn has_replicas(docker: &Cli, service: &str, count: usize) -> Result<Vec<String>> {
    eventually(format!("{service} has {count} replicas"), SOON, || {
        let line =
            format!("service ps -f desired-state=running --format {{{{.CurrentState}}}} {service}");
        let states = docker.ok_line(&line)?;
        ensure!(states.matches("Running").count() == count, "{states}");
        running(docker, service)
    })
}

fn kept(before: &[String], after: &[String]) -> usize {
    after.iter().filter(|task| before.contains(task)).count()
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_plain_update_rolls_a_bad_value_back() -> Result<()> {
    scenario("defaults-plain", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&[])?;
        let (cli, docker) = (&node.cli, &node.docker);
        docker.ok_with_input(&["secret", "create", "key", "-"], b"good")?;
        let script = "while grep -q good /run/secrets/key; do sleep 0.2; done; exit 1";
        create(docker, "web", &["--replicas=4"], script)?;
        let before = has_replicas(docker, "web", 4)?;
        let said = cli.fails_with_input(&UPDATE, b"oops")?;
        ensure!(said.contains("rolled back to version 1"), "{said}");
        let after = has_replicas(docker, "web", 4)?;
        ensure!(kept(&before, &after) == 3);
        cli.ok_with_input(&UPDATE, b"good too")?;
        ensure!(running(docker, "web")? == after, "a task was replaced");
        docker.ok_line("swarm leave --force").map(drop)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_program_that_reads_once_gets_the_value_on_the_same_node() -> Result<()> {
    scenario("defaults-once", |scene| {
        let (node, worker) = (scene.waxseal("node")?, scene.waxseal("worker")?);
        node.init(&[])?;
        let (cli, docker) = (&node.cli, &node.docker);
        docker.ok_with_input(&["secret", "create", "key", "-"], b"good")?;
        create(docker, "web", &["--replicas=2"], READS_ONCE)?;
        create(docker, "db", &[], READS_ONCE)?;
        create(docker, "idle", &[], "exec sleep 1000")?;
        create(
            docker,
            "fixed",
            &["--label=waxseal.secrets=inplace"],
            READS_ONCE,
        )?;
        let (web, db) = (
            has_replicas(docker, "web", 2)?,
            has_replicas(docker, "db", 1)?,
        );
        let (idle, fixed) = (
            has_replicas(docker, "idle", 1)?,
            has_replicas(docker, "fixed", 1)?,
        );
        // The scheduler would prefer this empty node for any new task.
        worker.join(&node.worker_token()?, &node.remote())?;
        // 1. A bad value stops one task in the whole cluster, in the service that can spare it.
        let said = cli.fails_with_input(&UPDATE, b"typo")?;
        ensure!(
            said.contains("exit (7)") && said.contains("rolled back to version 1"),
            "{said}"
        );
        ensure!(kept(&web, &has_replicas(docker, "web", 2)?) == 1);
        ensure!(running(docker, "db")? == db, "the database was replaced");
        // 2. When the command succeeds, every program that reads the secret has the new value.
        cli.ok_with_input(&UPDATE, b"good2")?;
        let logs = docker.ok_line("service logs --raw web")?;
        ensure!(logs.matches("good2").count() == 2, "{logs}");
        has_said(docker, "db", &["good", "good2"])?;
        ensure!(running(docker, "idle")? == idle && running(docker, "fixed")? == fixed);
        let all = docker.ok_line("service ps -q web db")?;
        let inspect = ["inspect", "--type=task", "--format={{.NodeID}}"].into_iter();
        let nodes = docker.ok(&inspect.chain(all.lines()).collect::<Vec<_>>())?;
        ensure!(BTreeSet::from_iter(nodes.lines()).len() == 1, "{nodes}");
        worker.docker.ok_line("swarm leave")?;
        docker.ok_line("swarm leave --force").map(drop)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_container_that_cant_be_replaced_on_its_node_stays_and_fails_the_command() -> Result<()> {
    scenario("gate-defaults", |scene| {
        let swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        let (cli, docker) = (&swarm.managers.nodes[0].cli, swarm.docker());
        docker.ok_with_input(&["secret", "create", "key", "-"], b"good")?;
        let line = "service create -d --name web --secret key --network host --stop-signal KILL \
                    --update-order start-first --replicas-max-per-node 1 bb:1 sh -c";
        docker.ok(&line
            .split_whitespace()
            .chain([READS_ONCE])
            .collect::<Vec<_>>())?;
        let before = has_replicas(docker, "web", 1)?;
        let said = cli.fails_with_input(&UPDATE, b"good2")?;
        ensure!(
            said.contains("start-first") && said.contains("not rolled back"),
            "{said}"
        );
        ensure!(running(docker, "web")? == before, "the task was replaced");
        let status = cli.ok_line("status --format json")?;
        ensure!(status.contains("version_blocked"), "{status}");
        // The rollout continues once the obstacle is gone.
        docker.ok_line("service update -d --update-order stop-first web")?;
        cli.ok_with_input(&UPDATE, b"good2")?;
        has_said(docker, "web", &["good", "good2"])?;
        docker.ok_line("swarm leave --force").map(drop)
    })
}

const STACK: &str = r#"
version: "3.8"
services:
  web:
    image: host
    command: [sh, -c, "f=$$(cat /run/secrets/f); echo RELEASE$$f; [ $$f != typo ] && exec sleep 1000"]
    deploy:
      replicas: REPLICAS
      restart_policy: {delay: 1s}
      placement: {constraints: ["PLACE"]}
    stop_signal: KILL
    networks: [host]
    secrets: [f]
networks: {host: {external: true}}
secrets: {f: {file: ./f}}
"#;

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_release_keeps_the_files_that_it_was_deployed_with() -> Result<()> {
    scenario("defaults-deploy", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&["--task-history-limit=20"])?;
        let (cli, docker) = (&node.cli, &node.docker);
        let stack = scene.dir().join("stack.yml").display().to_string();
        let deploy = |release: &str, file: &str, place: &str| {
            let text = STACK.replace("RELEASE", release).replace("REPLICAS", "1");
            fs::write(&stack, text.replace("PLACE", place))?;
            fs::write(scene.dir().join("f"), file)?;
            docker.run(&[
                "stack",
                "deploy",
                "--resolve-image=never",
                "-c",
                &stack,
                "s",
            ])
        };
        let restart = || {
            let task = has_replicas(docker, "s_web", 1)?.remove(0);
            let pid = "--format={{.Status.ContainerStatus.PID}}";
            let pid = docker.ok(&["inspect", "--type=task", pid, &task])?;
            let pid = Pid::from_raw(pid.parse()?).context("the task has no process")?;
            anyhow::Ok(kill_process(pid, Signal::KILL)?)
        };
        let (valid, typo) = ("node.role==manager", "node.role=manager");
        ensure!(deploy("a", "1", valid)?.code == 0);
        has_said(docker, "s_web", &["a1"])?;
        // 1. A deploy that fails after it has sent its file doesn't reach the old release.
        ensure!(deploy("b", "2", typo)?.code != 0);
        cli.ok_line("secret prune --keep 1 s_f")?;
        restart()?;
        has_said(docker, "s_web", &["a1", "a1"])?;
        // The program prints before its node reports that the task is running.
        has_replicas(docker, "s_web", 1)?;
        let tasks = cli.ok_line("secret ps s_f")?;
        ensure!(tasks.contains("deploy the stack again"), "{tasks}");
        // 2. A service rollback restores the file, and a later update keeps it.
        ensure!(deploy("b", "2", valid)?.code == 0);
        has_said(docker, "s_web", &["a1", "a1", "b2"])?;
        cli.ok_line("secret prune --keep 1 s_f")?;
        docker.ok_line("service rollback -d s_web")?;
        has_said(docker, "s_web", &["a1", "a1", "a1", "b2"])?;
        docker.ok_line("service update -d --force s_web")?;
        has_said(docker, "s_web", &["a1", "a1", "a1", "a1", "b2"])?;
        docker.ok_line("swarm leave --force").map(drop)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_rejected_file_doesnt_go_to_new_tasks() -> Result<()> {
    scenario("defaults-rejected", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&[])?;
        let (cli, docker) = (&node.cli, &node.docker);
        let stack = scene.dir().join("stack.yml").display().to_string();
        let text = STACK.replace("RELEASE", "").replace("REPLICAS", "3");
        let text = text.replace("PLACE", "node.role==manager");
        let pause = "deploy:\n      labels: {waxseal.secrets.failure-action: pause}";
        for (name, text) in [("a", text.clone()), ("b", text.replace("deploy:", pause))] {
            let (service, secret) = (format!("{name}_web"), format!("{name}_f"));
            fs::write(&stack, text)?;
            let deploy = |file: &str| {
                fs::write(scene.dir().join("f"), file)?;
                docker.ok(&[
                    "stack",
                    "deploy",
                    "--resolve-image=never",
                    "-c",
                    &stack,
                    name,
                ])
            };
            deploy("good")?;
            let before = has_replicas(docker, &service, 3)?;
            deploy("typo")?;
            eventually("the file is rejected", SOON, || {
                let history = cli.ok(&["secret", "history", &secret])?;
                ensure!(history.contains("failed with this version"), "{history}");
                Ok(())
            })?;
            ensure!(kept(&before, &has_replicas(docker, &service, 3)?) == 2);
            docker.ok_line(&format!("service scale -d {service}=5"))?;
            has_replicas(docker, &service, 5)?;
            let mut expected = vec!["good"; 6];
            expected.push("typo");
            has_said(docker, &service, &expected)?;
        }
        docker.ok_line("swarm leave --force").map(drop)
    })
}
