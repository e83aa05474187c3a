//! Tests secrets that programs read from environment variables.

mod containers;
pub(crate) mod database;
mod native;

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use waxseal_tests::{Cli, Scene, Waxseal, eventually};

/// Timeout for anything that happens automatically, even on a busy machine.
const SOON: Duration = Duration::from_secs(90);

/// Runs `docker service create` for a service that has the secret `pw` as the variable `PW`.
fn create(docker: &Cli, name: &str, flags: &str, command: &[&str]) -> Result<()> {
    let start = format!(
        "service create --detach --no-resolve-image --name {name} --label waxseal.env.PW=pw {flags}"
    );
    let words: Vec<&str> = start.split_whitespace().collect();
    docker.ok(&[&words, command].concat()).map(drop)
}

fn deploy(scene: &Scene, node: &Waxseal, name: &str, stack: &str) -> Result<()> {
    let file = scene.dir().join(format!("{name}.yml"));
    fs::write(&file, stack)?;
    let line = format!(
        "stack deploy --resolve-image=never -c {} {name}",
        file.display()
    );
    node.docker.ok_line(&line).map(drop)
}

/// Waits until a command prints a text on either stream.
fn prints(cli: &Cli, line: &str, expected: &str) -> Result<()> {
    eventually(format!("`{line}` prints {expected:?}"), SOON, || {
        let output = cli.run(&line.split(' ').collect::<Vec<_>>())?;
        let text = format!("{}\n{}", output.out(), output.err());
        ensure!(text.contains(expected), "{text}");
        Ok(())
    })
}

fn logs(node: &Waxseal, service: &str, expected: &str) -> Result<()> {
    prints(&node.docker, &format!("service logs {service}"), expected)
}

/// Checks that unusable values are rolled back before a program starts. The service `web` must have
/// `PW` from the current version, and print `PW=VALUE;` when it starts.
fn unusable_values_are_rolled_back(node: &Waxseal) -> Result<()> {
    let too_large = b"hunter2 ".repeat(20_000);
    for (data, reason) in [(&b"hunter2\0"[..], "a NUL byte"), (&too_large, "127 KiB")] {
        let error =
            (node.cli).fails_with_input(&["secret", "update", "--safe", "pw", "-"], data)?;
        ensure!(
            error.contains(reason) && error.contains("rolled back"),
            "{error}"
        );
        ensure!(!error.contains("hunter2"), "{error}");
        prints(&node.docker, "service ps --no-trunc web", reason)?;
        let wanted = "service ps --filter desired-state=running --format {{.CurrentState}} web";
        prints(&node.docker, wanted, "Running")?;
    }
    let output = node.docker.ok_line("service logs web")?;
    ensure!(
        !output.contains("hunter2") && !output.contains("PW=;"),
        "{output}"
    );
    Ok(())
}
