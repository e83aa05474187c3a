//! Uses the features that depend on the feature level, to check a cluster after an upgrade.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use waxseal_tests::{Console, Waxseal, eventually};

/// Timeout for anything that happens automatically, even on a busy machine.
pub(super) const SOON: Duration = Duration::from_mins(2);

/// Each feature's `waxseal` command, in an order that works. `FILE` stands for a `.env` file, and
/// `SECRET` for an existing secret.
const FEATURES: [&str; 22] = [
    "audit ls",
    "audit checkpoint",
    "audit export",
    "user add alice --role viewer",
    "user rotate-ca --yes",
    "stack confine shop",
    "secret allow SECRET --service identified",
    "identity update --lifetime 2h",
    "identity bundle",
    "identity rotate-jwt",
    "service create --detach --name identified --label waxseal.identity=true --replicas 0 \
         --stop-signal KILL -- sleep 1000",
    "identity rotate --detach",
    "source add store --exec",
    "source key",
    "secret create generated --driver generate",
    "secret seal-key",
    "secret seal sealed FILE",
    "secret import --prefix imported_ FILE",
    "secret update --safe imported_NAME FILE",
    "swarm update --secret-rollout immediate",
    "swarm update --secret-rollout safe",
    "secret update --immediate imported_NAME FILE",
];

/// The console's pages, except for the audit log.
const PAGES: [&str; 5] = ["", "nodes", "certificates", "secrets", "services"];

/// Waits until the feature level has risen, and uses every new feature.
pub(super) fn work(node: &Waxseal, secret: &str) -> Result<()> {
    // The leader creates these keys right after it raises the level.
    for line in ["audit key", "secret seal-key"] {
        eventually("the level rises", SOON, || node.cli.ok_line(line))?;
    }
    for line in commands(node, secret)? {
        node.cli.ok_line(&line)?;
    }
    node.cli.ok_line("service scale --detach identified=1")?;
    eventually("a task gets its identity", SOON, || {
        let tasks = node.cli.ok_line("identity ps --format json identified")?;
        ensure!(tasks.contains("\"current\""), "{tasks}");
        Ok(())
    })?;
    let audit = console_works(node)?;
    ensure!(audit.contains("imported_NAME"), "{audit}");
    Ok(())
}

fn commands(node: &Waxseal, secret: &str) -> Result<[String; FEATURES.len()]> {
    let file = node.dir().join("import.env");
    fs::write(&file, "NAME=value\n")?;
    let path = file.to_str().context("the path is not UTF-8")?;
    let fill = |line: &str| line.replace("SECRET", secret).replace("FILE", path);
    Ok(FEATURES.map(fill))
}

/// Signs in to the console, and opens each page. Returns the audit log's page.
fn console_works(node: &Waxseal) -> Result<String> {
    let log = node.dir().join("console.log");
    fs::write(&log, "")?;
    let console = Console::start(&node.cli, &["console", "--no-browser"], &log)?;
    let cookie = console.sign_in()?;
    for page in PAGES {
        let reply = console.get(page, &[&cookie])?;
        ensure!(reply.status == 200, "/{page}: {reply:?}");
    }
    let audit = console.get("audit?show=all", &[&cookie])?;
    console.stop()?;
    Ok(audit.body)
}
