//! Tests that a task is replaced if it keeps using a certificate that is about to expire.

use anyhow::{Context, Result, ensure};
use spiffe::WorkloadApiClient;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use tokio::runtime::Runtime;
use waxseal_tests::{EngineSwarm, Waxseal, eventually, scenario};

use super::{
    SOON, Task, create,
    files::{DIRECTORY, directory},
    leave, replacement, run_line, running_task,
};

const IDLE: &str = "while :; do busybox sleep 1; done";

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn only_a_task_that_keeps_an_old_certificate_is_replaced() -> Result<()> {
    scenario("identity-reads", |scene| {
        let mut swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        let node = &mut swarm.managers.nodes[0];
        run_line(&node.cli, "identity update --lifetime 1m")?;
        let read = |name: &str| format!("cat {DIRECTORY}/{name} >/dev/null");
        let once = |name: &str| format!("{}; {IDLE}", read(name));
        let on_signal = format!("trap '{}' HUP; {}", read("tls.crt"), once("tls.crt"));
        let always = format!("while {}; do busybox sleep 1; done", read("tls.pem"));
        let signal = "--label waxseal.secrets.signal=HUP";
        let inplace = "--label waxseal.secrets=inplace";
        let pkcs12 = "--label waxseal.identity.pkcs12=true";
        // The tasks that must stay get their certificates first, so they would be replaced first.
        let kept = start(
            node,
            &[
                ("stream", "host", "", &once("tls.crt")),
                ("signal", "host", signal, &on_signal),
                ("roots", "host", "", &once("ca.crt")),
                ("rereads", "bb:1", "", &always),
                ("never", "bb:1", "", IDLE),
                ("inplace", "host", inplace, &once("tls.crt")),
            ],
        )?;
        let replaced = start(
            node,
            &[
                ("native", "host", pkcs12, &once("keystore.p12")),
                ("container", "bb:1", "", &once("tls.pem")),
            ],
        )?;
        let expirations = replaced.iter().map(|(name, _)| expiration(node, name));
        let expirations = expirations.collect::<Result<Vec<_>>>()?;

        // 1. A restarted daemon remembers which certificate a task has read.
        eventually("a certificate is renewed", SOON, || {
            ensure!(expiration(node, "container")? > expirations[1]);
            Ok(())
        })?;
        node.restart()?;
        node.reaches("active")?;
        let runtime = Runtime::new()?;
        let socket = format!("unix://{}/api.sock", directory(kept[0].1.pid).display());
        let client = runtime.block_on(WorkloadApiClient::connect_to(socket))?;
        let _stream = runtime.block_on(client.stream_x509_svids())?;

        // 2. Programs that read once get a new task before their certificates expire.
        for ((name, old), expires) in replaced.iter().zip(expirations) {
            let new = replacement(node, name, old)?;
            let task = node.engine.get(&format!("/tasks/{}", new.id))?;
            let created = task["CreatedAt"].as_str().context("no creation time")?;
            let left = expires - OffsetDateTime::parse(created, &Rfc3339)?;
            ensure!((0..=12).contains(&left.whole_seconds()), "{name}: {left}");
        }
        for (name, task) in &kept {
            ensure!(running_task(node, name)? == *task, "{name} was replaced");
        }

        // 3. If the policy forbids the replacement, the operator is told how to do it.
        let finding = node.finds("identity_unread")?;
        ensure!(finding["subject"]["name"] == "inplace", "{finding}");
        let fix: Vec<String> = serde_json::from_value(finding["command"].clone())?;
        node.cli.ok_line(&fix.join(" "))?;
        node.clears("identity_unread")?;
        leave(node)
    })
}

/// Creates services from their names, images, flags, and scripts, and returns their tasks.
fn start<'a>(
    node: &Waxseal,
    services: &[(&'a str, &str, &str, &str)],
) -> Result<Vec<(&'a str, Task)>> {
    for (name, image, flags, script) in services {
        create(node, name, flags, &[image, "sh", "-c", script])?;
    }
    let tasks = services.iter();
    (tasks.map(|(name, ..)| Ok((*name, running_task(node, name)?)))).collect()
}

/// Returns when a service's current certificate expires. Reading its file would count as a read by
/// the task.
fn expiration(node: &Waxseal, service: &str) -> Result<OffsetDateTime> {
    eventually(format!("{service} has a certificate"), SOON, || {
        let rows = run_line(&node.cli, &format!("identity ps --format json {service}"))?;
        let rows: serde_json::Value = serde_json::from_str(&rows)?;
        let expires = rows[0]["not_after"].as_str();
        let expires = expires.with_context(|| rows.to_string())?;
        Ok(OffsetDateTime::parse(expires, &Rfc3339)?)
    })
}
