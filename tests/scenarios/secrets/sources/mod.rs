//! Tests secrets that come from Vault, a program, a sealed file, or an import, or that the cluster
//! generates.

mod acme;
mod database;
mod files;
mod lagging;
mod leaks;
mod only_copy;
mod programs;
mod server;
mod vault;

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waxseal_api_types::sources::{Origins, RefreshStatus};
use waxseal_tests::{Cli, DaemonOptions, Scene, Waxseal, eventually};

use crate::daemon::monitoring;

/// Timeout for anything that happens automatically, even on a busy machine.
const SOON: Duration = Duration::from_secs(90);

/// Splits a command line at its spaces.
fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Runs a command that must succeed, and returns its output.
fn ok(cli: &Cli, line: &str) -> Result<String> {
    cli.ok(&words(line))
}

/// Runs a command that must fail with an error that contains `reason`.
fn rejects(cli: &Cli, line: &str, reason: &str) -> Result<()> {
    rejects_input(cli, line, "", reason)
}

fn rejects_input(cli: &Cli, line: &str, input: &str, reason: &str) -> Result<()> {
    let output = cli.run_with_input(&words(line), input.as_bytes())?;
    let text = format!("{}\n{}", output.out(), output.err());
    ensure!(
        output.code != 0 && text.contains(reason),
        "`{line}` must fail with {reason:?}, but exited with {}: {text}",
        output.code
    );
    Ok(())
}

/// Writes a file in the scene's directory, and returns its path.
fn write(scene: &Scene, name: &str, content: &str) -> Result<String> {
    let path = scene.dir().join(name);
    fs::write(&path, content)?;
    Ok(path.display().to_string())
}

/// Returns the options for a manager that serves metrics, accepts users, and logs at trace level.
fn manager_options(scene: &Scene) -> DaemonOptions {
    let address = scene.address();
    let options = DaemonOptions {
        arguments: vec![format!("--metrics-addr={address}:{}", monitoring::PORT)],
        address: Some(address),
        ..DaemonOptions::traced()
    };
    options.with_user_api(scene)
}

fn metric(node: &Waxseal, name: &str) -> Result<f64> {
    monitoring::value(&monitoring::scrape(node.address, "/metrics")?, name)
}

/// Returns the command that creates a secret from a source with the stock CLI, which can pass
/// options only as labels.
fn create_line(name: &str, source: &str, reference: &str) -> String {
    format!("secret create --driver {source} --label waxseal.source.ref={reference} {name}")
}

/// Writes a stack file with these secrets and a native service, `reader`, that has all of them.
/// Returns the command that deploys it.
fn stack(scene: &Scene, name: &str, secrets: &Value) -> Result<String> {
    let names: Vec<_> = secrets.as_object().context("not a map")?.keys().collect();
    let reader = json!({
        "image": "host",
        "command": ["sleep", "1000"],
        "stop_signal": "KILL",
        "networks": ["host"],
        "secrets": names,
        "deploy": {"labels": {"waxseal.secrets": "inplace"}},
    });
    let stack = json!({
        "version": "3.8",
        "services": {"reader": reader},
        "networks": {"host": {"external": true}},
        "secrets": secrets,
    });
    let file = write(scene, &format!("{name}.yml"), &stack.to_string())?;
    Ok(format!(
        "stack deploy --resolve-image=never -c {file} {name}"
    ))
}

/// Returns the file that every `reader` task has for a secret named `STACK_FILE`. The file is read
/// through `/proc`, so that its value doesn't appear in any command's output.
fn read(node: &Waxseal, secret: &str) -> Result<String> {
    let (stack, file) = secret.split_once('_').context("no stack name")?;
    let service = node.engine.get(&format!("/services/{stack}_reader"))?;
    let tasks: Vec<Value> = serde_json::from_value(node.engine.get("/tasks")?)?;
    let mut values = Vec::new();
    for task in tasks {
        if task["ServiceID"] == service["ID"] && task["DesiredState"] == "running" {
            let status = &task["Status"];
            ensure!(status["State"] == "running", "{status}");
            let pid = &status["ContainerStatus"]["PID"];
            values.push(fs::read_to_string(format!(
                "/proc/{pid}/root/run/secrets/{file}"
            ))?);
        }
    }
    let replicas = &service["Spec"]["Mode"]["Replicated"]["Replicas"];
    ensure!(*replicas == values.len(), "{} tasks run", values.len());
    values.dedup();
    ensure!(values.len() == 1, "the tasks have {values:?}");
    Ok(values.remove(0))
}

/// Waits until the `reader` tasks have this value.
fn has_value(node: &Waxseal, secret: &str, expected: &str) -> Result<()> {
    eventually(format!("{secret} is {expected:?}"), SOON, || {
        let value = read(node, secret)?;
        ensure!(value == expected, "it is {value:?}");
        Ok(())
    })
}

/// Returns the number of a secret's current version.
fn version(node: &Waxseal, secret: &str) -> Result<u64> {
    let path = format!("/waxseal/v1/secrets/{secret}/versions");
    let versions = node.engine.get(&path)?;
    versions["version"].as_u64().context("no version")
}

fn origins(node: &Waxseal) -> Result<Origins> {
    let origins = node.engine.get("/waxseal/v1/secrets/origins")?;
    Ok(serde_json::from_value(origins)?)
}

fn refresh_status(node: &Waxseal, secret: &str) -> Result<RefreshStatus> {
    let mut all = origins(node)?.secrets.into_iter();
    let origin = all.find(|origin| origin.name == secret);
    Ok(origin.context("the secret has no driver")?.status)
}

/// Waits for the refresh that the leader starts soon after a secret is created, so that it can't be
/// mistaken for a refresh that the test requested. A secret's status doesn't identify that refresh,
/// because creating a second field of a reference also refreshes both fields.
fn first_refreshes(managers: &[Waxseal]) -> Result<()> {
    eventually("every secret has been refreshed", SOON, || {
        let logs = managers.iter().map(|node| fs::read_to_string(node.log()));
        let logs = logs.collect::<Result<String, _>>()?;
        for origin in origins(&managers[0])?.secrets {
            let line = format!("finished a scheduled refresh secret={} ", origin.name);
            let has_succeeded = origin.status.last_success.is_some();
            ensure!(logs.contains(&line) && has_succeeded, "{origin:?}");
        }
        Ok(())
    })
}

/// Waits until `waxseal status` has, or no longer has, a warning with this code.
fn warns(node: &Waxseal, code: &str, is_expected: bool) -> Result<()> {
    eventually(format!("{code} is {is_expected}"), SOON, || {
        let status = ok(&node.cli, "status --format json")?;
        ensure!(status.contains(code) == is_expected, "{status}");
        Ok(())
    })
}

/// Checks that the audit log has records with all of these actions.
fn audited(node: &Waxseal, actions: &[&str]) -> Result<()> {
    eventually("the audit log has the records", SOON, || {
        let log = ok(&node.cli, "audit export")?;
        for action in actions {
            ensure!(log.contains(&format!("\"{action}\"")), "no {action}: {log}");
        }
        Ok(())
    })
}

/// Leaves the cluster, which stops the node's tasks and discards its generated values.
fn leave(node: &Waxseal) -> Result<()> {
    ok(&node.cli, "swarm leave --force --discard-unsaved").map(drop)
}
