//! Tests what scripts rely on: exit codes, JSON outcomes, `--create`, and `--dry-run`.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_tests::{Cli, eventually, scenario};

use super::{SOON, create, has_said, running};

/// Keeps reading its secret, and fails as soon as the value is bad.
const PICKY: &str = "echo ready; while grep -q good /run/secrets/key; do sleep 0.1; done; exit 7";

struct Run {
    code: i32,
    /// Each object's outcome and version.
    outcomes: String,
    err: String,
}

fn run(cli: &Cli, line: &str, input: &str) -> Result<Run> {
    let words = Vec::from_iter(line.split_whitespace().chain(["--format", "json"]));
    let output = cli.run_with_input(&words, input.as_bytes())?;
    let results: Vec<Value> = match output.out().as_str() {
        "" => Vec::new(),
        json => serde_json::from_str(json)?,
    };
    let describe = |result: &Value| {
        let outcome = result["outcome"].as_str().unwrap_or_default();
        format!("{outcome} {}", result["version"])
    };
    Ok(Run {
        code: output.code,
        outcomes: Vec::from_iter(results.iter().map(describe)).join(", "),
        err: output.err(),
    })
}

impl Run {
    fn is(&self, expected_code: i32, expected_outcomes: &str, text: &str) -> Result<()> {
        let Run {
            code,
            outcomes,
            err,
        } = self;
        ensure!(
            *code == expected_code && outcomes == expected_outcomes && err.contains(text),
            "exit code {code}, outcomes {outcomes:?}: {err}"
        );
        Ok(())
    }
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn concurrent_runs_create_and_update_an_object_once() -> Result<()> {
    scenario("scripts-create", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&[])?;
        let cli = &node.cli;
        for kind in ["secret", "config"] {
            run(cli, &format!("{kind} update key"), "one")?.is(1, "", "--create")?;
            let line = format!("{kind} update --create key");
            run(cli, &format!("{line} --dry-run"), "one")?.is(0, "created 1", "")?;
            ensure!(cli.ok(&[kind, "ls", "-q"])?.is_empty());
            for (data, change, version) in [("one", "created", 1), ("two", "updated", 2)] {
                let mut outcomes = std::thread::scope(|scope| {
                    let threads = [(); 4].map(|()| scope.spawn(|| run(cli, &line, data)));
                    let outcomes = threads.into_iter().map(|thread| {
                        let run = thread.join().ok().context("the thread panicked")??;
                        ensure!(run.code == 0, "{}", run.err);
                        Ok(run.outcomes)
                    });
                    outcomes.collect::<Result<Vec<_>>>()
                })?;
                outcomes.retain(|outcome| *outcome != format!("unchanged {version}"));
                ensure!(outcomes == [format!("{change} {version}")], "{outcomes:?}");
            }
            let said = cli.ok_with_input(&[kind, "update", "--dry-run", "key"], b"three")?;
            ensure!(said == "key: would be updated", "{said}");
            run(cli, &line, "two")?.is(0, "unchanged 2", "")?;
        }
        let sealed = cli.ok_with_input(&["secret", "seal", "token"], b"value")?;
        let line = "secret update --create token";
        run(cli, line, &sealed)?.is(0, "created 1", "")?;
        run(cli, line, "value")?.is(0, "unchanged 1", "")
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_exit_code_and_the_json_say_what_happened_to_a_value() -> Result<()> {
    scenario("scripts-outcomes", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&[])?;
        let (cli, docker) = (&node.cli, &node.docker);
        let (import, update) = ("secret import -", "secret update key");
        run(cli, import, "key=good\nother=same\n")?.is(0, "created 1, created 1", "")?;
        create(
            docker,
            "web",
            &["--replicas=2", "--restart-delay=1s"],
            PICKY,
        )?;
        has_said(docker, "web", &["ready"; 2])?;
        let tasks = running(docker, "web")?;

        // 1. A good value is delivered before the command exits, and a second run does nothing.
        run(cli, update, "good 2")?.is(0, "updated 2", "")?;
        let listed = cli.ok_line("secret ps key")?;
        ensure!(!listed.contains("monitoring"), "{listed}");
        run(cli, update, "good 2")?.is(0, "unchanged 2", "")?;
        ensure!(running(docker, "web")? == tasks, "tasks were replaced");

        // 2. A bad value is rolled back, and isn't tried again.
        let bad = "key=bad\nother=same\n";
        run(cli, import, bad)?.is(1, "rolled_back 2, unchanged 1", "rolled back to version 2")?;
        for flag in ["", "--dry-run"] {
            run(cli, &format!("{import} {flag}"), bad)?.is(1, "", "already rejected")?;
            run(cli, &format!("{update} {flag}"), "bad")?.is(1, "", "rollback key --to 3")?;
        }
        eventually("the failed replica runs again", SOON, || {
            let replicas = docker.ok_line("service ls --format {{.Replicas}}")?;
            ensure!(replicas == "2/2", "{replicas}");
            Ok(())
        })?;

        // 3. Only a command that waits can time out, even if the data is already current.
        docker.ok_line("service update -d --label-add waxseal.secrets.monitor=10m web")?;
        run(cli, &format!("{update} --detach"), "good 4")?.is(0, "updated 4", "")?;
        let timed_out = run(cli, &format!("{update} --timeout 2s"), "good 4")?;
        timed_out.is(1, "unchanged 4", "timed out")?;
        timed_out.is(1, "unchanged 4", "not rolled back")?;

        // 4. With --immediate, a bad value fails the command but stays current.
        run(cli, &format!("{update} --immediate"), "worse")?.is(
            1,
            "updated 5",
            "not rolled back",
        )?;
        docker.ok_line("swarm leave --force").map(drop)
    })
}
