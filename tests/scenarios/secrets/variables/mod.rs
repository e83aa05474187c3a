//! Tests secrets that programs read from environment variables.

mod containers;
pub(crate) mod database;
mod native;
mod restore;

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

fn create_template(node: &Waxseal, name: &str, text: &str) -> Result<()> {
    let words = ["secret", "create", "--template-driver", "golang", name, "-"];
    node.docker.ok_with_input(&words, text.as_bytes()).map(drop)
}

/// Checks that an unusable value never reaches a program. A service must have `pw` as a variable,
/// and `command` must print `PW=VALUE;`.
fn unusable_values_are_rejected(node: &Waxseal, command: &[&str]) -> Result<()> {
    node.cli
        .ok_with_input(&["secret", "create", "part", "-"], b"good")?;
    create_template(node, "whole", r#"<{{secret "part"}}>"#)?;
    let flags = "--secret part --secret source=whole,target=pw --stop-grace-period 0s";
    create(&node.docker, "templated", flags, command)?;
    logs(node, "templated", "PW=<good>;")?;
    let too_large = b"hunter2 ".repeat(20_000);
    for (data, reason) in [(&b"hunter2\0"[..], "a NUL byte"), (&too_large, "127 KiB")] {
        // Only the node knows what a template produces.
        for (secret, outcome) in [("pw", "in the requested version"), ("part", "rolled back")] {
            let words = ["secret", "update", "--safe", secret, "-"];
            let error = node.cli.fails_with_input(&words, data)?;
            ensure!(error.contains(reason) && error.contains(outcome), "{error}");
            ensure!(!error.contains("hunter2"), "{error}");
        }
        prints(&node.docker, "service ps --no-trunc templated", reason)?;
        let wanted = "service ps -f desired-state=running --format {{.CurrentState}} templated";
        prints(&node.docker, wanted, "Running")?;
    }
    let output = node.docker.ok_line("service logs templated")?;
    ensure!(
        !output.contains("hunter2") && !output.contains("PW=;"),
        "{output}"
    );
    Ok(())
}
