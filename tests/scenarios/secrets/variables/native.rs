//! Tests variables in native tasks.

use std::fs;

use anyhow::{Result, ensure};
use waxseal_tests::scenario;

use super::{create, logs, prints, unusable_values_are_rejected};
use crate::secrets::versions::update;

const PRINT: &str = r#"echo "PW=$PW;"; trap 'echo "key=$(cat /run/secrets/key)"' HUP
    while :; do sleep 0.1; done"#;

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_native_task_is_replaced_only_when_its_variable_changes() -> Result<()> {
    scenario("variables-native", |scene| {
        let mut node = scene.waxseal("node")?;
        node.init(&[])?;
        node.cli
            .ok_with_input(&["secret", "create", "pw", "-"], b"one\r\n")?;
        node.cli
            .ok_with_input(&["secret", "create", "key", "-"], b"old")?;
        let flags = "--secret pw --secret key --label waxseal.secrets.signal=HUP --user 1000 \
                     --stop-grace-period 0s";
        create(&node.docker, "web", flags, &["host", "sh", "-c", PRINT])?;
        logs(&node, "web", "PW=one;")?;
        let first = node.docker.ok_line("service ps -q web")?;

        node.restart()?;
        node.reaches("active")?;
        update(&node.cli, "key", b"new")?;
        logs(&node, "web", "key=new")?;
        ensure!(node.docker.ok_line("service ps -q web")? == first);

        update(&node.cli, "pw", b"two")?;
        logs(&node, "web", "PW=two;")?;
        node.cli.ok_line("secret rollback --wait pw")?;
        let tasks = node.docker.ok_line("service ps -q web")?;
        let newest = tasks.lines().next().unwrap_or_default();
        logs(&node, newest, "PW=one;")?;
        let task = node.engine.get(&format!("/tasks/{newest}"))?;
        let pid = &task["Status"]["ContainerStatus"]["PID"];
        let environment = fs::read_to_string(format!("/proc/{pid}/environ"))?;
        ensure!(environment.split('\0').any(|entry| entry == "PW=one"));

        unusable_values_are_rejected(&node, &["host", "sh", "-c", PRINT])?;
        node.cli
            .ok_line("service update -d --label-add waxseal.secrets=inplace web")?;
        node.cli
            .ok_with_input(&["secret", "update", "pw", "-"], b"three")?;
        prints(
            &node.cli,
            "secret ps pw",
            "only a new task can get new environment variables",
        )?;
        node.docker.ok_line("swarm leave --force").map(drop)
    })
}
