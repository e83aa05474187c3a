//! Tests that nodes report which values tasks have read, and that updates warn about unread ones.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use waxseal_api_types::versions::TaskVersion;
use waxseal_tests::{Cli, EngineSwarm, eventually, scenario};

use super::{SOON, update};

const IDLE: &str = "while :; do busybox sleep 0.05; done";
const READ_KEY: &str = "cat /run/secrets/key >/dev/null";

/// Creates services that use the secrets `key` and `other` in different ways.
fn create_services(docker: &Cli, flags: &str, image: &str) -> Result<()> {
    for name in ["key", "other"] {
        docker.ok_with_input(&["secret", "create", name, "-"], b"one")?;
    }
    let template = ["config", "create", "--template-driver=golang", "url", "-"];
    docker.ok_with_input(&template, b"db://{{ secret \"key\" }}")?;
    let signal = "--label=waxseal.secrets.signal=HUP";
    let in_place = "--label=waxseal.secrets=inplace";
    let reload = format!("trap '{READ_KEY}' HUP; {IDLE}");
    let variable = "--label=waxseal.env.KEY=key";
    let (url, read_url) = (
        "--config=source=url,target=/etc/url",
        "while cat /etc/url >/dev/null; do busybox sleep 0.05; done",
    );
    for (name, own_flags, script) in [
        ("never", "", IDLE),
        (
            "startup",
            in_place,
            &format!("busybox sleep 1; {READ_KEY}; {IDLE}"),
        ),
        ("signal", signal, &reload),
        (
            "opener",
            in_place,
            &format!("exec 3</run/secrets/key; {IDLE}"),
        ),
        ("template", url, read_url),
        ("variable", variable, IDLE),
    ] {
        let line = format!(
            "service create --quiet --name {name} --network host --stop-signal KILL --secret key \
             --secret other {flags} {own_flags} {image} sh -c"
        );
        docker.ok(&line.split_whitespace().chain([script]).collect::<Vec<_>>())?;
    }
    Ok(())
}

/// Waits until these services' tasks show these results for a secret.
fn shows(cli: &Cli, secret: &str, expected: &[(&str, &str)]) -> Result<()> {
    eventually(format!("the reads of {secret}"), SOON, || {
        let listed = cli.ok(&["secret", "ps", "--format=json", secret])?;
        let tasks: Vec<TaskVersion> = serde_json::from_str(&listed)?;
        let found = tasks
            .iter()
            .map(|version| (&*version.service, version.read.label()));
        let found: BTreeMap<_, _> = found.collect();
        let is_shown = |(service, read): &(&str, &str)| found.get(service) == Some(read);
        ensure!(expected.iter().all(is_shown), "{found:?}");
        Ok(())
    })
}

fn update_warns(cli: &Cli) -> Result<()> {
    let said = cli.run_with_input(&["secret", "update", "key", "-"], b"typo")?;
    let err = said.err();
    ensure!(said.code == 0, "{said:?}");
    for expected in [
        "warning: service never hasn't read version 2 of key",
        "warning: service startup hasn't read version 2 of key",
    ] {
        ensure!(err.contains(expected), "{err}");
    }
    for tested in ["signal", "template", "variable"] {
        ensure!(
            !err.contains(&format!("warning: service {tested}")),
            "{err}"
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn native_tasks_show_which_values_they_have_read() -> Result<()> {
    scenario("versions-reads", |scene| {
        let mut node = scene.waxseal("node")?;
        node.init(&[])?;
        create_services(&node.docker, "", "host")?;
        // 1. Tasks are watched from their start.
        let at_start = [
            ("never", "no"),
            ("startup", "yes"),
            ("signal", "no"),
            ("opener", "unknown"),
            ("template", "yes"),
            ("variable", "yes"),
        ];
        shows(&node.cli, "key", &at_start)?;
        // 2. An update compares the files of `other`, which isn't a read by the task.
        update_warns(&node.cli)?;
        let unread = at_start.map(|(service, _)| (service, "no"));
        shows(&node.cli, "other", &unread)?;
        let table = node.cli.ok_line("secret ps other")?;
        ensure!(table.matches(" no").count() >= unread.len(), "{table}");
        // 3. A program that ignored the update still has the value that a rollback restores.
        node.cli.ok_line("secret rollback --wait key")?;
        shows(&node.cli, "key", &[("never", "no"), ("startup", "yes")])?;
        // 4. A restarted daemon may have missed reads, but it sees later ones.
        node.restart()?;
        node.reaches("active")?;
        let restarted = [("never", "unknown"), ("startup", "yes")];
        shows(&node.cli, "key", &restarted)?;
        update(&node.cli, "key", b"three")?;
        let updated = [("never", "no"), ("startup", "no"), ("signal", "yes")];
        shows(&node.cli, "key", &updated)?;
        shows(&node.cli, "other", &[("startup", "unknown")])?;
        node.docker.ok_line("swarm leave --force").map(drop)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn unprivileged_containers_show_which_values_they_have_read() -> Result<()> {
    scenario("gate-reads", |scene| {
        let mut swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        create_services(swarm.docker(), "--user 1000 --read-only", "bb:1")?;
        let cli = &swarm.managers.nodes[0].cli;
        shows(cli, "key", &[("startup", "yes"), ("variable", "yes")])?;
        update_warns(cli)?;
        update(cli, "other", b"two")?;
        shows(cli, "other", &[("never", "no"), ("template", "no")])?;
        shows(cli, "key", &[("never", "no"), ("signal", "yes")])?;

        let node = &mut swarm.managers.nodes[0];
        node.restart()?;
        node.reaches("active")?;
        shows(&node.cli, "key", &[("never", "unknown"), ("signal", "yes")])?;
        let container = swarm.containers("never", 1)?.remove(0);
        let (engine, cli) = (&swarm.engines[0].docker, &swarm.managers.nodes[0].cli);
        // The new daemon reports "unknown" first, and watches the files afterward.
        eventually("a read after the restart is seen", SOON, || {
            engine.ok(&["exec", &container.id, "cat", "/run/secrets/key"])?;
            let table = cli.ok_line("secret ps key")?;
            let mut rows = table.lines();
            ensure!(
                rows.any(|line| line.starts_with("never.") && line.contains(" yes")),
                "{table}"
            );
            Ok(())
        })?;
        swarm.docker().ok_line("swarm leave --force").map(drop)
    })
}
