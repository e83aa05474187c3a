//! Tests taking over a stock swarm, giving it back, and importing a stopped manager's state.

mod caller;
mod guest;
mod import;
mod kills;
pub(crate) mod live;
mod lost_hosts;
mod port;
mod preflight;
mod recorded;
mod release;
mod roles;
mod snapshot;
mod stack;
mod workers;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use waxseal_tests::{Cli, StockSwarm, eventually};

/// Timeout for anything that happens automatically. Engines that join a network together wait up to
/// 30 s for each other.
const SOON: Duration = Duration::from_secs(90);

/// Runs a command whose arguments are separated by spaces, and returns its output.
fn say(cli: &Cli, words: &str) -> Result<String> {
    cli.ok(&words.split_whitespace().collect::<Vec<_>>())
}

/// Creates a service whose tasks run `script` and then wait.
fn create(docker: &Cli, name: &str, flags: &str, script: &str) -> Result<()> {
    let start = "service create --detach --no-resolve-image --stop-signal KILL \
                 --endpoint-mode dnsrr --restart-delay 1s --name";
    let script = format!("{script}; exec sleep 100000");
    let words = start.split(' ').chain([name]);
    let words = words.chain(flags.split_whitespace());
    let words: Vec<&str> = words.chain(["bb:1", "sh", "-c", &script]).collect();
    docker.ok(&words).map(drop)
}

/// Waits until a service has exactly `count` running tasks.
fn runs(docker: &Cli, service: &str, count: usize) -> Result<()> {
    eventually(format!("{service} runs {count} tasks"), SOON, || {
        let list = "service ps --filter desired-state=running --format {{.CurrentState}}{{.Error}}";
        let states = say(docker, &format!("{list} {service}"))?;
        ensure!(states.matches("Running").count() == count, "{states}");
        Ok(())
    })
}

/// Checks that a new task on `host` reads the expected data from each secret. The API never returns
/// the data.
fn task_reads(
    swarm: &StockSwarm,
    service: &str,
    host: &str,
    secrets: &[(&str, &str)],
) -> Result<()> {
    let flags = secrets.iter().map(|(name, _)| format!("--secret {name} "));
    let script = "for file in /run/secrets/*; do echo \"$file=$(cat $file).\"; done";
    let flags = format!(
        "--constraint node.hostname=={host} {}",
        String::from_iter(flags)
    );
    create(swarm.docker(), service, &flags, script)?;
    runs(swarm.docker(), service, 1)?;
    eventually(format!("{service} logs its secrets"), SOON, || {
        check_logs(swarm, service, |logs| {
            for (name, data) in secrets {
                let line = format!("/run/secrets/{name}={data}.");
                ensure!(logs.contains(&line), "{name} is wrong in: {logs}");
            }
            Ok(())
        })
    })
}

/// Reads a service's logs through the manager, and passes them to `check`.
///
/// With a stock manager, this uses `--follow`. Without that flag, a stock manager reports a node as
/// unavailable if the node's previous log stream closed after its new stream opened.
fn check_logs(swarm: &StockSwarm, service: &str, check: impl Fn(&str) -> Result<()>) -> Result<()> {
    if swarm.is_taken {
        return check(&swarm.docker().ok(&["service", "logs", "--raw", service])?);
    }
    let output = swarm.engines[0].dir().join("service.log");
    fs::write(&output, "")?;
    let command = ["service", "logs", "--raw", "--follow", service];
    let _reader = swarm.docker().start(&command, b"", &output)?;
    eventually(format!("the logs of {service} arrive"), SOON, || {
        check(fs::read_to_string(&output)?.trim())
    })
}

/// Waits until the node on a host has this status, such as `Ready` or `Down`.
fn node_is(swarm: &StockSwarm, host: usize, status: &str) -> Result<()> {
    eventually(format!("e{host} is {status}"), SOON, || {
        let nodes = say(swarm.docker(), "node ls --format {{.Hostname}}={{.Status}}")?;
        ensure!(nodes.contains(&format!("e{host}={status}")), "{nodes}");
        Ok(())
    })
}

/// Returns the content of every file at or below `path`. A directory has no content.
fn files(path: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    if !path.is_dir() {
        return Ok([(path.to_owned(), fs::read(path)?)].into());
    }
    let mut found = BTreeMap::from([(path.to_owned(), Vec::new())]);
    for entry in fs::read_dir(path).with_context(|| path.display().to_string())? {
        found.extend(files(&entry?.path())?);
    }
    Ok(found)
}
