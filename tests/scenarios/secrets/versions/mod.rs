//! Tests giving secrets and configs new data under the same name, which running tasks see without a
//! restart.

mod defaults;
mod deploy;
mod evidence;
mod inotify;
mod kept;
mod late_start;
mod nginx;
mod reads;
mod restore;
mod safe;
mod scripts;
mod unopened;

use std::time::Duration;

use anyhow::{Result, ensure};
use waxseal_tests::{Cli, Waxseal, eventually, scenario};

/// Timeout for anything that happens automatically, even on a busy machine.
const SOON: Duration = Duration::from_secs(40);

/// A script that reads a secret in a loop, and prints each new value and each SIGHUP. All lines of
/// the secret are identical, so a torn read shows up as two different lines or none.
pub(crate) const READ: &str = "trap 'echo hup' HUP; while :; do now=$(busybox uniq /run/secrets/key); \
                               case $now in ''|*' '*|*'\n'*) echo torn;; esac; \
                               test \"$now\" = \"$last\" || echo \"$now\"; last=$now; busybox usleep 30000; done";

/// Returns data for the reader script, repeating `word` so that it can span several pages.
pub(crate) fn lines(word: &str, count: usize) -> Vec<u8> {
    format!("{word}\n").repeat(count).into_bytes()
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn native_tasks_see_new_versions_of_a_secret() -> Result<()> {
    scenario("versions", |scene| {
        let mut node = scene.waxseal("node")?;
        node.init(&[])?;
        node.docker
            .ok_with_input(&["secret", "create", "key", "-"], &lines("one", 3000))?;
        refusals(&node)?;
        let labels = "waxseal.secrets.signal=HUP";
        create(
            &node.docker,
            "web",
            &["--replicas=2", "--label", labels],
            READ,
        )?;
        has_said(&node.docker, "web", &["one", "one"])?;
        let tasks = running(&node.docker, "web")?;
        changes(&node)?;
        // Check tasks that an earlier daemon started, and the versions in its log.
        node.restart()?;
        node.reaches("active")?;
        update(&node.cli, "key", &lines("three", 5000))?;
        has_said(
            &node.docker,
            "web",
            &[
                "hup", "hup", "hup", "hup", "one", "one", "three", "three", "two", "two",
            ],
        )?;
        ensure!(
            running(&node.docker, "web")? == tasks,
            "tasks were replaced"
        );
        goes_back(&node)?;
        pinned_and_rolling(&node)?;
        bad_data_is_rolled_back(&node)?;
        node.docker.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

fn refusals(node: &Waxseal) -> Result<()> {
    for (words, text) in [
        (&["secret", "update", "nothing", "-"][..], "nothing"),
        (&["secret", "rollback", "key"], "no such version"),
        (
            &["secret", "rollback", "key", "--to", "7"],
            "no such version",
        ),
    ] {
        let said = node.cli.fails_with_input(words, b"x")?;
        ensure!(said.contains(text), "{words:?}: {said}");
    }
    let label = ["--label", "waxseal.secrets=sometimes"];
    let start = ["service", "create", "-d", "--network", "host"];
    let said = node
        .docker
        .fails(&[&start[..], &label, &["host", "true"]].concat())?;
    ensure!(said.contains("pin, inplace, or rolling"), "{said}");
    Ok(())
}

/// Updates a secret and waits until all tasks have the new data.
pub(crate) fn update(cli: &Cli, name: &str, data: &[u8]) -> Result<String> {
    cli.ok_with_input(&["secret", "update", name, "-"], data)
}

fn changes(node: &Waxseal) -> Result<()> {
    let said = update(&node.cli, "key", &lines("two", 100))?;
    ensure!(said.starts_with("key: version 2\n"), "{said}");
    ensure!(said.matches("version 2 (HUP sent)").count() == 2, "{said}");
    // Sending the same data again doesn't create a new version.
    let said = update(&node.cli, "key", &lines("two", 100))?;
    ensure!(said.starts_with("key: version 2"), "{said}");
    let label = "{{index .Spec.Labels \"waxseal.version\"}}";
    let shown = node
        .docker
        .ok(&["secret", "inspect", "--format", label, "key"])?;
    ensure!(shown == "2", "{shown}");
    has_said(
        &node.docker,
        "web",
        &["hup", "hup", "one", "one", "two", "two"],
    )
}

fn goes_back(node: &Waxseal) -> Result<()> {
    let said = node.cli.ok(&["secret", "rollback", "--wait", "key"])?;
    ensure!(said.starts_with("key: version 2\n"), "{said}");
    let history = node.cli.ok(&["secret", "history", "key"])?;
    let rows: Vec<Vec<&str>> = history
        .lines()
        .map(|row| row.split_whitespace().collect())
        .collect();
    let versions: Vec<&str> = rows.iter().skip(1).map(|row| row[0]).collect();
    ensure!(
        versions == ["3", "2", "1"] && rows[2].last() == Some(&"current"),
        "{history}"
    );
    node.cli.ok(&["secret", "prune", "--keep", "1", "key"])?;
    let history = node.cli.ok(&["secret", "history", "key"])?;
    ensure!(
        history.lines().count() == 2 && history.contains("current"),
        "{history}"
    );
    // Update several secrets together, and check a template that uses them.
    node.docker
        .ok_with_input(&["secret", "create", "user", "-"], b"ann")?;
    let template = [
        "config",
        "create",
        "--template-driver",
        "golang",
        "url",
        "-",
    ];
    node.docker
        .ok_with_input(&template, b"{{ secret \"user\" }}:{{ secret \"key\" }}")?;
    let uses = [
        "--secret=user",
        "--secret=key",
        "--config=source=url,target=/etc/url",
    ];
    let show = "while :; do now=$(cat /etc/url); test \"$now\" = \"$last\" || echo $now; last=$now; busybox usleep 30000; done";
    create(&node.docker, "url", &uses, show)?;
    has_said(
        &node.docker,
        "url",
        &[&format!("ann:{}", ["two"; 100].join(" "))],
    )?;
    let dir = node.data_root().join("new");
    std::fs::create_dir(&dir)?;
    let file = |name: &str, data: &str| {
        let path = dir.join(name);
        std::fs::write(&path, data)?;
        Ok::<_, anyhow::Error>(format!("{name}={}", path.display()))
    };
    let (user, key) = (file("user", "bob")?, file("key", "four")?);
    node.cli.ok(&["secret", "update", "--wait", &user, &key])?;
    let first = format!("ann:{}", ["two"; 100].join(" "));
    has_said(&node.docker, "url", &[&first, "bob:four"])
}

/// Checks that a pinned service keeps its data, while a rolling service's tasks are replaced.
fn pinned_and_rolling(node: &Waxseal) -> Result<()> {
    for mode in ["pin", "rolling"] {
        let label = format!("waxseal.secrets={mode}");
        create(
            &node.docker,
            mode,
            &["--secret=key", "--label", &label],
            READ,
        )?;
        has_said(&node.docker, mode, &["four"])?;
    }
    let pinned = running(&node.docker, "pin")?;
    let rolling = running(&node.docker, "rolling")?;
    let said = (node.cli).run_with_input(&["secret", "update", "key", "-"], b"five")?;
    ensure!(said.code == 0 && said.err().contains("warning"), "{said:?}");
    has_said(&node.docker, "rolling", &["five", "four"])?;
    ensure!(running(&node.docker, "rolling")? != rolling, "not replaced");
    ensure!(running(&node.docker, "pin")? == pinned, "replaced");
    has_said(&node.docker, "pin", &["four"])?;
    let tasks = node.cli.ok(&["secret", "ps", "key"])?;
    let kept = tasks.lines().find(|row| row.starts_with("pin."));
    ensure!(
        kept.is_some_and(|row| row.contains("keeps each task on the versions")),
        "{tasks}"
    );
    Ok(())
}

/// The program exits as soon as it is signaled, which can be before its node confirms the change.
fn bad_data_is_rolled_back(node: &Waxseal) -> Result<()> {
    node.docker
        .ok_with_input(&["secret", "create", "pw", "-"], b"good")?;
    let flags = [
        "--secret=pw",
        "--restart-delay=100ms",
        "--label=waxseal.secrets.signal=HUP",
        "--label=waxseal.secrets.monitor=1m",
        "--label=waxseal.secrets.failure-action=rollback",
    ];
    let script = "check() { grep -q good /run/secrets/pw || exit 1; }; trap check HUP; check; \
                  echo ready; while :; do busybox usleep 10000; done";
    create(&node.docker, "picky", &flags, script)?;
    has_said(&node.docker, "picky", &["ready"])?;
    for (data, lines) in [("bad", 2), ("worse", 3)] {
        node.cli
            .fails_with_input(&["secret", "update", "pw", "-"], data.as_bytes())?;
        has_said(&node.docker, "picky", &vec!["ready"; lines])?;
    }
    let history = node.cli.ok(&["secret", "history", "pw"])?;
    let current = history.lines().find(|row| row.ends_with("current"));
    ensure!(
        current.is_some_and(|row| row.starts_with("1 ")),
        "{history}"
    );
    ensure!(
        history.matches("failed with this version").count() == 2,
        "{history}"
    );
    Ok(())
}

/// Creates a service whose tasks run this script, with the secret `key` unless others are given.
fn create(docker: &Cli, name: &str, words: &[&str], script: &str) -> Result<()> {
    let start = "service create --detach --network host --stop-signal KILL --name";
    let mut all: Vec<&str> = start.split(' ').chain([name]).collect();
    if !words.iter().any(|word| word.starts_with("--secret")) {
        all.push("--secret=key");
    }
    all.extend(words);
    all.extend(["host", "sh", "-c", script]);
    docker.ok(&all).map(drop)
}

/// Waits until a service's tasks have printed these lines, in any order.
pub(crate) fn has_said(docker: &Cli, service: &str, expected: &[&str]) -> Result<()> {
    eventually(format!("{service} says {expected:?}"), SOON, || {
        let said = docker.ok(&["service", "logs", "--raw", service])?;
        let mut lines: Vec<&str> = said.lines().collect();
        lines.sort_unstable();
        ensure!(lines == expected, "{said}");
        Ok(())
    })
}

/// Returns the IDs of the running tasks.
pub(crate) fn running(docker: &Cli, service: &str) -> Result<Vec<String>> {
    let filter = "desired-state=running";
    let said = docker.ok(&[
        "service",
        "ps",
        "-q",
        "--no-trunc",
        "--filter",
        filter,
        service,
    ])?;
    let mut tasks: Vec<String> = said.lines().map(str::to_owned).collect();
    tasks.sort_unstable();
    Ok(tasks)
}
