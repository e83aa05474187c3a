//! Tests that a node knows when a task hasn't opened a file, so that the task is neither replaced
//! nor taken as evidence against a value.

use std::fs;

use anyhow::{Result, ensure};
use waxseal_tests::{EngineSwarm, scenario};

use super::{has_said, running};

const IDLE: &str = "echo ready; while :; do busybox sleep 0.1; done";
/// Keeps one file open, so that an update mounts covers over both of the task's files.
const HOLD: &str = "exec 3</run/secrets/held; trap 'cat /run/secrets/held >/dev/null' HUP";
/// Fails soon after an update, without having opened the file.
const CRASH: &str = "trap 'busybox sleep 0.5; exit 1' HUP";

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_file_that_was_never_opened_causes_no_replacement_or_rollback() -> Result<()> {
    scenario("gate-unopened", |scene| {
        let swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        let (docker, cli) = (swarm.docker(), &swarm.managers.nodes[0].cli);
        for name in ["key", "held", "other"] {
            docker.ok_with_input(&["secret", "create", name, "-"], b"one")?;
        }
        let services = [
            ("native", "host", "--secret=key --secret=held", HOLD, 1),
            ("container", "bb:1", "--secret=key --secret=held", HOLD, 3),
            ("native-crash", "host", "--secret=other", CRASH, 1),
            ("container-crash", "bb:1", "--secret=other", CRASH, 1),
        ];
        for (name, image, secrets, script, replicas) in services {
            let line = format!(
                "service create --detach --no-resolve-image --name {name} --replicas {replicas} \
                 --network host --stop-signal KILL --restart-delay 100ms --update-parallelism 0 \
                 --label waxseal.secrets.signal=HUP {secrets} {image} sh -c"
            );
            let script = format!("{script}; {IDLE}");
            docker.ok(&line
                .split_whitespace()
                .chain([&*script])
                .collect::<Vec<_>>())?;
        }
        for (name, .., replicas) in services {
            has_said(docker, name, &vec!["ready"; replicas])?;
        }
        let tasks =
            || Ok::<_, anyhow::Error>([running(docker, "native")?, running(docker, "container")?]);
        let before = tasks()?;
        for (data, second) in [("two", "held"), ("three", "other")] {
            let path = scene.dir().join(data);
            fs::write(&path, data)?;
            let [key, second] = ["key", second].map(|name| format!("{name}={}", path.display()));
            cli.ok(&["secret", "update", "--wait", &key, &second])?;
            ensure!(tasks()? == before, "the value {data} replaced a task");
        }
        for name in ["native-crash", "container-crash"] {
            has_said(docker, name, &["ready", "ready"])?;
        }
        docker.ok_line("swarm leave --force").map(drop)
    })
}
