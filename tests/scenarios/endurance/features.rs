//! The features that need a higher feature level than any earlier release has.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use waxseal_tests::{Console, Waxseal, eventually};

/// Timeout for anything that happens automatically, even on a busy machine.
pub(super) const SOON: Duration = Duration::from_secs(120);

/// Each feature's level and `waxseal` command, in an order that works. `FILE` stands for a `.env`
/// file, and `SECRET` for an existing secret.
const FEATURES: [(u32, &str); 22] = [
    (11, "audit ls"),
    (11, "audit checkpoint"),
    (11, "audit export"),
    (11, "user add alice --role viewer"),
    (11, "user rotate-ca --yes"),
    (11, "stack confine shop"),
    (11, "secret allow SECRET --service identified"),
    (12, "identity update --lifetime 2h"),
    (12, "identity bundle"),
    (12, "identity rotate-jwt"),
    (
        12,
        "service create --detach --name identified --label waxseal.identity=true --replicas 0 \
         --stop-signal KILL -- sleep 1000",
    ),
    (12, "identity rotate --detach"),
    (13, "source add store --exec"),
    (13, "source key"),
    (13, "secret create generated --driver generate"),
    (13, "secret seal-key"),
    (13, "secret seal sealed FILE"),
    (13, "secret import --prefix imported_ FILE"),
    (15, "secret update --safe imported_NAME FILE"),
    (15, "swarm update --secret-rollout immediate"),
    (15, "swarm update --secret-rollout safe"),
    (19, "secret update --immediate imported_NAME FILE"),
];

/// The console's pages, except for the audit log.
const PAGES: [&str; 5] = ["", "nodes", "certificates", "secrets", "services"];

/// Verifies that a manager rejects every new feature, and names the level that it's waiting for.
pub(super) fn wait_for_the_level(node: &Waxseal, secret: &str, level: u32) -> Result<()> {
    let message =
        |needed| format!("requires feature level {needed}, but this cluster is at level {level}");
    let mut wrong = Vec::new();
    for (needed, line) in commands(node, secret)? {
        // The import was rejected, and a missing secret is reported before the level is checked.
        let line = line.replace("imported_NAME", secret);
        let output = node.cli.run(&line.split_whitespace().collect::<Vec<_>>())?;
        let said = output.err();
        if output.code != 1 || !said.contains(&message(needed)) || !said.contains("upgrade") {
            wrong.push(format!("`{line}` exited with {}: {said}", output.code));
        }
    }
    ensure!(wrong.is_empty(), "{wrong:#?}");
    let status = node.cli.run(&["status"])?.out();
    ensure!(status.contains(&format!("{level}; rises to")), "{status}");
    let audit = console_works(node)?;
    ensure!(audit.contains(&message(11)), "{audit}");
    Ok(())
}

/// Waits until the feature level has risen, and uses every new feature.
pub(super) fn work(node: &Waxseal, secret: &str) -> Result<()> {
    // The leader creates these keys right after it raises the level.
    for line in ["audit key", "secret seal-key"] {
        eventually("the level rises", SOON, || node.cli.ok_line(line))?;
    }
    for (_, line) in commands(node, secret)? {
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

fn commands(node: &Waxseal, secret: &str) -> Result<[(u32, String); FEATURES.len()]> {
    let file = node.dir().join("import.env");
    fs::write(&file, "NAME=value\n")?;
    let path = file.to_str().context("the path is not UTF-8")?;
    let fill = |line: &str| line.replace("SECRET", secret).replace("FILE", path);
    Ok(FEATURES.map(|(level, line)| (level, fill(line))))
}

/// Signs in to the console, which works at every level, and opens each page. Returns the audit
/// log's page.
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
