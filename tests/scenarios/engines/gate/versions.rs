//! Tests new versions of a secret in containers that the host's Docker Engine runs.

use std::{fs, os::unix::fs::PermissionsExt};

use anyhow::{Result, ensure};
use waxseal_tests::{EngineSwarm, eventually, scenario};

use super::{SOON, create, say, tasks_are};
use crate::secrets::versions::{READ, has_said, lines, running, update};

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn containers_see_new_versions_of_a_secret() -> Result<()> {
    scenario("gate-versions", |scene| {
        let swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        let (node, docker) = (&swarm.managers.nodes[0], swarm.docker());
        let engine = &swarm.engines[0].docker;
        docker.ok_with_input(&["secret", "create", "key", "-"], &lines("one", 3000))?;
        let words = "--secret key --network host --stop-signal KILL --read-only --user 1000 \
                     --label waxseal.secrets.signal=HUP";
        create(docker, "web", words, &["bb:1", "sh", "-c", READ])?;
        has_said(docker, "web", &["one"])?;
        let (tasks, container) = (running(docker, "web")?, &swarm.containers("web", 1)?[0]);
        let pid = container.pid()?;
        let mounts = say(engine, &format!("exec {} cat /proc/mounts", container.id))?;
        // 1. The same process gets the new content and a signal.
        let said = update(&node.cli, "key", &lines("two", 9000))?;
        ensure!(said.contains("version 2 (HUP sent)"), "{said}");
        has_said(docker, "web", &["hup", "one", "two"])?;
        ensure!(container.pid()? == pid && running(docker, "web")? == tasks);
        // 2. A paused container gets the new content later.
        say(engine, &format!("pause {}", container.id))?;
        let data = lines("three", 10);
        node.cli
            .ok_with_input(&["secret", "update", "--detach", "key", "-"], &data)?;
        eventually("the node reports the paused container", SOON, || {
            let listed = say(&node.cli, "secret ps key")?;
            ensure!(listed.contains("paused"), "{listed}");
            Ok(())
        })?;
        // The data hasn't changed, so this command waits for the version that was just created.
        let told = ["secret", "update", "--wait", "--timeout=3s", "key", "-"];
        let said = node.cli.fails_with_input(&told, &data)?;
        ensure!(said.contains("paused"), "{said}");
        say(engine, &format!("unpause {}", container.id))?;
        has_said(docker, "web", &["hup", "hup", "one", "three", "two"])?;
        // 3. No mounts are left behind, and a restarted container gets the new content.
        let now = say(engine, &format!("exec {} cat /proc/mounts", container.id))?;
        ensure!(now == mounts, "{mounts}\nand now\n{now}");
        docker.ok(&["service", "update", "-d", "--force", "web"])?;
        has_said(
            docker,
            "web",
            &["hup", "hup", "one", "three", "three", "two"],
        )?;
        // 4. A container that is waiting for its first successful health check gets the data that
        //    it needs.
        docker.ok_with_input(&["secret", "create", "pw", "-"], b"wrong")?;
        let flags = "--secret pw --network host --stop-signal KILL --health-interval 500ms \
                     --health-start-period 10m";
        let check = "--health-cmd=busybox grep -q right /run/secrets/pw";
        let script = "echo started; exec busybox sleep 1000";
        create(docker, "db", flags, &[check, "bb:1", "sh", "-c", script])?;
        eventually("the container starts", SOON, || {
            let listed = say(engine, "ps")?;
            ensure!(listed.contains("health: starting"), "{listed}");
            Ok(())
        })?;
        update(&node.cli, "pw", b"right")?;
        tasks_are(docker, "db", "{{.DesiredState}}", &["Running"])?;
        eventually("the container is healthy", SOON, || {
            let replicas = say(docker, "service ls --filter name=db --format {{.Replicas}}")?;
            ensure!(replicas == "1/1", "{replicas}");
            Ok(())
        })?;
        docker.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn passed_health_checks_end_a_safe_rollout_but_a_late_failure_is_still_caught() -> Result<()> {
    scenario("gate-passed-checks", |scene| {
        let swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        let (node, docker) = (&swarm.managers.nodes[0], swarm.docker());
        docker.ok_with_input(&["secret", "create", "pw", "-"], b"right")?;
        // Without the checks' results, each task would be watched for six hours.
        let flags = "--secret pw --network host --replicas 2 --stop-grace-period 6s \
                     --health-interval 200ms --health-timeout 1h --health-retries 6";
        // Many checks pass before the program reacts to a bad value. They start passing again while
        // the engine waits for the program to stop.
        let script = "trap 'busybox rm /dev/shm/bad' TERM; \
                      while busybox grep -q right /run/secrets/pw; do busybox sleep 0.2; done; \
                      busybox sleep 3; busybox touch /dev/shm/bad; \
                      while :; do busybox sleep 0.2; done";
        let check = "--health-cmd=[ ! -e /dev/shm/bad ]";
        create(docker, "db", flags, &[check, "bb:1", "sh", "-c", script])?;
        eventually("both replicas run", SOON, || {
            let replicas = say(docker, "service ls --format {{.Replicas}}")?;
            ensure!(replicas == "2/2", "{replicas}");
            Ok(())
        })?;
        let update = ["secret", "update", "--safe", "pw", "-"];
        node.cli.ok_with_input(&update, b"right again")?;
        let said = node.cli.fails_with_input(&update, b"wrong")?;
        ensure!(said.contains("rolled back to version 2"), "{said}");
        docker.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn checks_that_passed_before_a_program_read_its_value_dont_excuse_a_failure() -> Result<()> {
    scenario("gate-late-read", |scene| {
        let swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        let (node, docker) = (&swarm.managers.nodes[0], swarm.docker());
        docker.ok_with_input(&["secret", "create", "pw", "-"], b"right")?;
        let flags = "--secret pw --network host --replicas 2 --stop-signal KILL \
                     --health-interval 500ms --health-timeout 1h --health-cmd=: \
                     --label waxseal.secrets=inplace";
        // The program reads its file only when it's told to, and then looks for the given word.
        // Its policy keeps it from being replaced in the meantime.
        // Without that word, it fails after several more checks have passed.
        let script = "cd /dev/shm; while busybox sleep 0.2; do for word in *; do \
                      [ -e $word ] || continue; busybox rm $word; \
                      busybox grep -q $word /run/secrets/pw || { busybox sleep 3; exit 1; }; \
                      done; done";
        create(docker, "db", flags, &["bb:1", "sh", "-c", script])?;
        let both_run = || {
            eventually("both replicas run", SOON, || {
                let replicas = say(docker, "service ls --format {{.Replicas}}")?;
                ensure!(replicas == "2/2", "{replicas}");
                swarm.containers("db", 2)
            })
        };
        let exec = |container: &str, command: &str| {
            let line = format!("exec {container} busybox {command}");
            say(&swarm.engines[0].docker, &line)
        };
        // Waits until enough checks have passed. Returns the trial's container and the other one.
        let start_trial = |value: &str| {
            let ids = both_run()?.into_iter().map(|container| container.id);
            let update = ["secret", "update", "--safe", "--timeout=15s", "pw", "-"];
            let said = node.cli.fails_with_input(&update, value.as_bytes())?;
            ensure!(said.contains("missing from 1 of its 2 tasks"), "{said}");
            let (mut trial, mut other) = (Vec::new(), Vec::new());
            for id in ids {
                // Unlike a read, this doesn't open the file.
                let size: usize = exec(&id, "stat -c %s /run/secrets/pw")?.parse()?;
                if size == value.len() {
                    &mut trial
                } else {
                    &mut other
                }
                .push(id);
            }
            ensure!(trial.len() == 1, "{trial:?} have the value");
            Ok((trial.remove(0), other.remove(0)))
        };
        let rolls_back = || {
            eventually("the secret is rolled back", SOON, || {
                let history = node.cli.ok_line("secret history pw")?;
                ensure!(history.ends_with("current"), "{history}");
                Ok(())
            })
        };
        // 1. The trial waits for the read, so a bad value breaks only one replica.
        let (trial, _) = start_trial("mistyped")?;
        exec(&trial, "touch /dev/shm/right")?;
        rolls_back()?;
        // 2. Once the trial's task has read a good value, the command doesn't wait for more reads.
        let (trial, other) = start_trial("right again")?;
        exec(&trial, "touch /dev/shm/right")?;
        let update = ["secret", "update", "--safe", "pw", "-"];
        node.cli.ok_with_input(&update, b"right again")?;
        // 3. A task that reads the value later and crashes still causes a rollback.
        exec(&other, "touch /dev/shm/missing")?;
        rolls_back()?;
        docker.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn an_unhealthy_container_that_exits_with_0_fails_its_trial() -> Result<()> {
    scenario("gate-unhealthy", |scene| {
        let swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        let (node, docker) = (&swarm.managers.nodes[0], swarm.docker());
        docker.ok_with_input(&["secret", "create", "pw", "-"], b"right")?;
        let flags = "--secret pw --network host --restart-condition on-failure --restart-delay 1s \
                     --health-interval 500ms --health-timeout 2s --health-retries 2";
        let check = "--health-cmd=busybox grep -q right /run/secrets/pw";
        let script = "trap 'exit 0' TERM; while :; do busybox sleep 0.2; done";
        create(docker, "db", flags, &[check, "bb:1", "sh", "-c", script])?;
        let has_replicas = |expected: &str| {
            eventually("the number of replicas", SOON, || {
                let replicas = say(docker, "service ls --format {{.Replicas}}")?;
                ensure!(replicas == expected, "{replicas}");
                Ok(())
            })
        };
        has_replicas("1/1")?;
        // This leaves a completed task in the history, as a one-off service would have.
        let container = &swarm.containers("db", 1)?[0];
        say(&swarm.engines[0].docker, &format!("stop {}", container.id))?;
        has_replicas("0/1")?;
        docker.ok(&["service", "update", "-d", "--force", "db"])?;
        has_replicas("1/1")?;
        let update = ["secret", "update", "--safe", "pw", "-"];
        let said = node.cli.fails_with_input(&update, b"wrong")?;
        ensure!(said.contains("became unhealthy"), "{said}");
        has_replicas("1/1")?;
        // This check passes again while the container is stopping.
        let check = "--health-cmd=busybox grep -q right /run/secrets/pw || [ -e /dev/shm/stop ]";
        let script = "trap ': >/dev/shm/stop; busybox sleep 2; exit 0' TERM; \
                      while :; do busybox sleep 0.2; done";
        docker.ok(&["service", "rm", "db"])?;
        create(docker, "db", flags, &[check, "bb:1", "sh", "-c", script])?;
        has_replicas("1/1")?;
        let said = node.cli.fails_with_input(&update, b"also wrong")?;
        ensure!(said.contains("became unhealthy"), "{said}");
        // This task gets the value before its first successful health check.
        docker.ok(&["service", "rm", "db"])?;
        let flags = "--secret pw --network host --stop-signal KILL --health-cmd=false \
                     --health-start-period 10m";
        let script = "while busybox grep -q right /run/secrets/pw; do \
                      busybox sleep 0.2; done; busybox sleep 3; exit 1";
        create(docker, "slow", flags, &["bb:1", "sh", "-c", script])?;
        eventually("the container starts", SOON, || {
            let listed = say(&swarm.engines[0].docker, "ps --filter name=slow")?;
            ensure!(listed.contains("health: starting"), "{listed}");
            Ok(())
        })?;
        let said = node.cli.fails_with_input(&update, b"still wrong")?;
        ensure!(said.contains("rolled back"), "{said}");
        docker.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

/// Root in such a container is `nobody` outside it, including on the engine's file system for
/// secrets.
#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn containers_in_user_namespaces_see_new_versions() -> Result<()> {
    scenario("gate-userns", |scene| {
        // The remapped user must be able to reach the engine's data under this directory.
        fs::set_permissions(scene.dir(), fs::Permissions::from_mode(0o711))?;
        let swarm = EngineSwarm::gated(scene, 1, 0, &[], &["--userns-remap=nobody:nogroup"])?;
        let (node, docker) = (&swarm.managers.nodes[0], swarm.docker());
        docker.ok_with_input(&["secret", "create", "key", "-"], &lines("one", 3000))?;
        let words = "--secret key --stop-signal KILL --label waxseal.secrets.signal=HUP";
        create(docker, "web", words, &["bb:1", "sh", "-c", READ])?;
        has_said(docker, "web", &["one"])?;
        let container = &swarm.containers("web", 1)?[0];
        let pid = container.pid()?;
        let outside = fs::read_to_string(format!("/proc/{pid}/uid_map"))?;
        ensure!(
            outside.split_whitespace().eq(["0", "500000", "65536"]),
            "{outside}"
        );
        // The container must read each version and receive its signal before the next update.
        for (word, count, expected) in [
            ("two", 9000, &["hup", "one", "two"][..]),
            ("three", 10, &["hup", "hup", "one", "three", "two"][..]),
        ] {
            let said = update(&node.cli, "key", &lines(word, count))?;
            ensure!(said.contains("(HUP sent)"), "{said}");
            has_said(docker, "web", expected)?;
        }
        ensure!(container.pid()? == pid, "the container was replaced");
        docker.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}
