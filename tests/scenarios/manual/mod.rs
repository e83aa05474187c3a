//! Runs the commands in the tutorial, the quick start, and the automation guide, and checks
//! their output.
//!
//! Each host is a network namespace with a Docker Engine behind a Waxseal daemon, like a host after
//! `waxseal engine attach`. The hosts have no systemd and no internet access, so the test differs
//! from the text in these ways:
//!
//! - `systemctl restart waxseal` restarts the daemon directly.
//! - `busybox` is a local image, and `docker service create` doesn't look it up in a registry.
//! - The addresses are those of the test's network.
//! - The contexts `staging` and `production` both point to the host's own daemon.

mod transcript;

use std::{env, fs, path::Path, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use waxseal_tests::{Dockerd, Scene, Switch, Waxseal, eventually, run, scenario};

use transcript::Step;

/// Time limit for one command, including those that wait for containers to start.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(2);
/// How long a listing may take to show the effect of the previous command.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Gives a program the host name in the first argument.
const WITH_HOST_NAME: [&str; 5] = [
    "unshare",
    "--uts",
    "sh",
    "-c",
    "hostname \"$0\" && exec \"$@\"",
];
/// Creates the contexts that the automation guide expects.
const CONTEXTS: &str = "```console
$ docker context create staging --docker host=$DOCKER_HOST
...
$ docker context create production --docker host=$DOCKER_HOST
...
```";

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_tutorial_works_as_written() -> Result<()> {
    scenario("tutorial", |scene| {
        follow(
            scene,
            "docs/tutorial.md",
            &["manager1", "worker1", "worker2"],
        )
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_quick_start_works_as_written() -> Result<()> {
    scenario("quick-start", |scene| {
        follow(scene, "README.md", &["host1"])
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_automation_guide_works_as_written() -> Result<()> {
    scenario("automation", |scene| {
        follow(scene, "docs/how-to/automation.md", &["host1"])
    })
}

/// Runs the commands on a page. A prompt without a host name means the first host.
fn follow(scene: &Scene, page: &str, names: &[&'static str]) -> Result<()> {
    let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(page))?;
    let switch = Switch::new(scene, u8::try_from(names.len())?)?;
    let mut hosts = Vec::new();
    let mut text = text.replace("service create ", "service create --no-resolve-image ");
    for (index, name) in (0..).zip(names) {
        hosts.push(Host::start(scene, &switch, index, name)?);
        let address = switch.address(index).to_string();
        text = text.replace(&format!("192.0.2.{}", index + 1), &address);
    }
    let steps = transcript::parse(&text)?;
    ensure!(!steps.is_empty(), "{page} has no console blocks");
    let mut token = String::new();
    for step in &steps {
        let mut hosts = hosts.iter_mut();
        let host = hosts.find(|host| step.host.is_empty() || host.name == step.host);
        let host = host.with_context(|| format!("{page}:{}: unknown host", step.line))?;
        let output = host.follow(scene, step, &token);
        let output = output.with_context(|| format!("{page}:{}: {}", step.line, step.command))?;
        let mut words = output.split_whitespace();
        if let Some(printed) = words.find(|word| word.starts_with("SWMTKN-")) {
            printed.clone_into(&mut token);
        }
    }
    Ok(())
}

struct Host {
    name: &'static str,
    daemon: Waxseal,
    _engine: Dockerd,
    /// The command prefix that enters the host's network namespace.
    enter: Vec<String>,
}

impl Host {
    fn start(scene: &Scene, switch: &Switch, index: u8, name: &'static str) -> Result<Host> {
        let engine = Dockerd::on_switch(scene, name, switch, index, &[])?;
        engine.docker.ok(&["tag", "bb:1", "busybox"])?;
        let mut options = switch.options(index);
        options.quiet = true;
        options.wrapper.extend(WITH_HOST_NAME.map(str::to_owned));
        options.wrapper.push(name.to_owned());
        options.arguments = vec![format!(
            "--engine=unix://{}",
            engine.engine.socket().display()
        )];
        let daemon = Waxseal::start(scene, &format!("{name}-waxseal"), &options)?;
        fs::create_dir(daemon.dir().join("home"))?;
        let host = Host {
            name,
            daemon,
            _engine: engine,
            enter: switch.space(index).enter(),
        };
        for step in transcript::parse(CONTEXTS)? {
            host.run(scene, &step, &step.command)?;
        }
        Ok(host)
    }

    /// Runs a step and returns its output. `token` is the join token that was printed last.
    fn follow(&mut self, scene: &Scene, step: &Step, token: &str) -> Result<String> {
        if step.command == "systemctl restart waxseal" {
            self.daemon.restart()?;
            return Ok(String::new());
        }
        let attempt = || self.run(scene, step, &step.command.replace("<token>", token));
        // A reader takes a moment to type the next command, and the cluster settles meanwhile.
        if step.command.split(' ').nth(2) == Some("ls") {
            eventually("the list is up to date", SETTLE_TIMEOUT, attempt)
        } else {
            attempt()
        }
    }

    fn run(&self, scene: &Scene, step: &Step, line: &str) -> Result<String> {
        let programs = scene.machine().waxseal.parent().context("no directory")?;
        let docker = scene.machine().docker()?.programs.display();
        let socket = self.daemon.engine.socket();
        let home = self.daemon.dir().join("home");
        let mut command = Command::new(&self.enter[0]);
        command
            .args(&self.enter[1..])
            .args(["sh", "-c", &format!("exec 2>&1\n{line}")])
            .env_clear()
            .env(
                "PATH",
                format!("{}:{docker}:{}", programs.display(), env::var("PATH")?),
            )
            .env("DOCKER_HOST", format!("unix://{}", socket.display()))
            .env("API_KEY", "example")
            .env("HOME", &home)
            .current_dir(&home);
        let output = run(&mut command, COMMAND_TIMEOUT)?;
        let actual = output.out();
        ensure!(
            step.matches(&actual) && (output.code != 0) == step.expects_error(),
            "the command exited with {}\n--- expected output\n{}\n--- actual output\n{actual}",
            output.code,
            step.expected.join("\n")
        );
        Ok(actual)
    }
}
