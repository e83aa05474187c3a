//! Tests that native tasks outlive their daemon, exit with their shim, and leave nothing behind.

use std::{
    fs::{self, File},
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use waxseal_tests::{Scene, Waxseal, eventually, holds_for, processes_below, run, scenario};

const SOON: Duration = Duration::from_secs(30);
const SECRET: &[u8] = b"s3cret of a native task\n";
/// Prints a counter to the log, so that any gap is visible.
const COUNT: &str =
    "cat /run/secrets/db_pass; n=0; while :; do n=$((n+1)); echo $n; sleep 0.2; done";

/// A task as the API shows it.
#[derive(Debug, Clone, PartialEq)]
struct Task {
    id: String,
    state: String,
    pid: u32,
}

fn tasks(node: &Waxseal) -> Result<Vec<Task>> {
    let list = node.engine.get("/tasks")?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let task = |object: &Value| Task {
        id: text(&object["ID"]),
        state: text(&object["Status"]["State"]),
        pid: object["Status"]["ContainerStatus"]["PID"]
            .as_u64()
            .and_then(|pid| u32::try_from(pid).ok())
            .unwrap_or(0),
    };
    Ok(list
        .as_array()
        .context("no list")?
        .iter()
        .map(task)
        .collect())
}

/// Creates a node with one task that prints a counter.
fn counting(scene: &Scene, init: &[&str], policy: &[&str]) -> Result<(Waxseal, Task)> {
    let node = scene.waxseal("node")?;
    node.init(init)?;
    node.docker
        .ok_with_input(&["secret", "create", "db_pass", "-"], SECRET)?;
    let mut words = vec![
        "service",
        "create",
        "--name",
        "count",
        "--network",
        "host",
        "--secret",
        "db_pass",
        "--update-monitor",
        "1s",
        "--stop-signal",
        "KILL",
    ];
    words.extend(policy);
    words.extend(["host", "sh", "-c", COUNT]);
    node.docker.ok(&words)?;
    let task = tasks(&node)?
        .into_iter()
        .find(|task| task.state == "running")
        .context("no task")?;
    ensure!(
        Path::new(&format!("/proc/{}", task.pid)).exists(),
        "{task:?}"
    );
    Ok((node, task))
}

/// Returns the path at which root can read the secret as the task sees it.
fn file_of(pid: u32) -> PathBuf {
    PathBuf::from(format!("/proc/{pid}/root/run/secrets/db_pass"))
}

/// Returns the PID of the only task's shim.
fn shim(node: &Waxseal) -> Result<u32> {
    let tasks = node.exec_root().join("tasks");
    let found = processes_below(&tasks)?;
    let found: Vec<u32> = found
        .into_iter()
        .filter(|(_, words)| words.starts_with("waxseal shim "))
        .map(|(pid, _)| pid)
        .collect();
    ensure!(!found.is_empty(), "no shim");
    // The shim's child in the task's namespaces has the same command line until it runs the
    // program.
    Ok(found[0])
}

fn kill(pid: u32) -> Result<()> {
    let pid = i32::try_from(pid)
        .ok()
        .and_then(Pid::from_raw)
        .context("no process")?;
    Ok(kill_process(pid, Signal::KILL)?)
}

fn is_alive(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(") ")
        .next()
        .is_some_and(|rest| !rest.is_empty() && !rest.starts_with(['Z', 'X']))
}

/// Returns the task's last count, and checks that the log has no gaps.
fn counted(node: &Waxseal) -> Result<u64> {
    let text = node.docker.ok(&["service", "logs", "--raw", "count"])?;
    let mut lines = text.lines().filter(|line| line.parse::<u64>().is_ok());
    let mut last = 0;
    for line in lines.by_ref() {
        let number: u64 = line.parse()?;
        ensure!(number == last + 1, "{last} is followed by {number}");
        last = number;
    }
    ensure!(last > 0, "nothing was counted: {text:?}");
    Ok(last)
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_task_outlives_its_daemon() -> Result<()> {
    scenario("adopt", |scene| {
        let (mut node, task) = counting(scene, &["--autolock"], &[])?;
        let key = node.unlock_key()?;
        // 1. While the daemon is killed or locked, the task keeps running with its secret.
        node.kill()?;
        ensure!(is_alive(task.pid) && fs::read(file_of(task.pid))? == SECRET);
        node.up()?;
        node.reaches("locked")?;
        holds_for(
            "the task runs under a locked manager",
            Duration::from_secs(3),
            || {
                ensure!(is_alive(task.pid) && fs::read(file_of(task.pid))? == SECRET);
                Ok(())
            },
        )?;
        // 2. After the unlock, the same task is running and its log has no gaps.
        node.unlock(&key)?;
        let same = |node: &Waxseal| {
            let now = tasks(node)?;
            ensure!(now == [task.clone()], "{now:?} is not {task:?}");
            Ok(())
        };
        eventually("the task is as it was", SOON, || same(&node))?;
        let before = eventually("the log is there again", SOON, || counted(&node))?;
        eventually("the log goes on", SOON, || {
            let now = counted(&node)?;
            ensure!(now > before + 5, "{now}");
            Ok(())
        })?;
        holds_for("no other task is made", Duration::from_secs(5), || {
            same(&node)
        })?;
        // 3. The task also survives a clean stop of the daemon.
        node.stop()?;
        ensure!(is_alive(task.pid), "a stop of the daemon ended the task");
        node.up()?;
        node.reaches("locked")?;
        node.unlock(&key)?;
        eventually("the task is adopted again", SOON, || same(&node))?;
        // 4. Leaving the swarm stops the task and removes all traces of it.
        node.docker.ok(&["swarm", "leave", "--force"])?;
        eventually("the task has exited", SOON, || {
            ensure!(!is_alive(task.pid));
            nothing_left(&node)
        })
    })
}

/// Checks that no task socket, log, process, or mount is left.
fn nothing_left(node: &Waxseal) -> Result<()> {
    for dir in [node.exec_root(), node.data_root().to_owned()] {
        let dir = dir.join("tasks");
        let left: Vec<_> = fs::read_dir(&dir)?
            .filter_map(Result::ok)
            .map(|e| e.path())
            .collect();
        ensure!(left.is_empty(), "{left:?}");
    }
    let left = processes_below(&node.exec_root().join("tasks"))?;
    ensure!(left.is_empty(), "{left:?}");
    no_mount_anywhere()
}

/// Checks that a task's secrets mount hasn't leaked into the host's mount table.
fn no_mount_anywhere() -> Result<()> {
    // Check only the host, because the tasks of other scenarios have their own secrets mounts.
    let host = fs::read_to_string("/proc/self/mountinfo")?;
    ensure!(
        !host.contains(" /run/secrets "),
        "the host has a mount at /run/secrets: {host}"
    );
    ensure!(
        !Path::new("/run/secrets").exists(),
        "the host has /run/secrets"
    );
    Ok(())
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_task_that_ends_while_the_daemon_is_away_leaves_nothing() -> Result<()> {
    scenario("away", |scene| {
        let none = ["--restart-condition", "none"];
        let (mut node, task) = counting(scene, &[], &none)?;
        let namespace = File::open(format!("/proc/{}/ns/mnt", task.pid))?;
        node.kill()?;
        kill(task.pid)?;
        eventually("the task is gone", SOON, || {
            ensure!(!is_alive(task.pid));
            nobody_in(&namespace)
        })?;
        drop(namespace);
        node.up()?;
        node.reaches("active")?;
        // The exit is reported with its code, and then the task is cleaned up.
        eventually("the task has failed", SOON, || {
            let object = node.engine.get(&format!("/tasks/{}", task.id))?;
            ensure!(
                object["Status"]["State"] == "failed",
                "{}",
                object["Status"]
            );
            ensure!(
                object["Status"]["ContainerStatus"]["ExitCode"] == 137,
                "{}",
                object["Status"]
            );
            Ok(())
        })?;
        node.docker.ok(&["service", "rm", "count"])?;
        eventually("nothing is left", SOON, || nothing_left(&node))?;
        node.docker.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

/// Checks that no process is in this mount namespace, so that its mounts are unreachable.
///
/// The open file keeps the kernel from reusing the namespace's number for a new namespace.
fn nobody_in(namespace: &File) -> Result<()> {
    let namespace = fs::read_link(format!("/proc/self/fd/{}", namespace.as_raw_fd()))?;
    for entry in fs::read_dir("/proc")? {
        let path = entry?.path();
        let inside = fs::read_link(path.join("ns/mnt")).is_ok_and(|link| link == namespace);
        ensure!(!inside, "{} is in the task's namespace", path.display());
    }
    Ok(())
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_killed_shim_takes_its_task_along() -> Result<()> {
    scenario("shim", |scene| {
        let (node, task) = counting(scene, &[], &["--restart-delay", "100ms"])?;
        let namespace = File::open(format!("/proc/{}/ns/mnt", task.pid))?;
        kill(shim(&node)?)?;
        eventually("the task went with its shim", SOON, || {
            ensure!(!is_alive(task.pid), "it runs");
            nobody_in(&namespace)
        })?;
        drop(namespace);
        // The manager notices and starts a replacement.
        eventually("another task runs", SOON, || {
            let now = tasks(&node)?;
            let running = now
                .iter()
                .any(|found| found.state == "running" && found.id != task.id);
            let failed = now
                .iter()
                .any(|found| found.state == "failed" && found.id == task.id);
            ensure!(running && failed, "{now:?}");
            Ok(())
        })?;
        node.docker.ok(&["service", "rm", "count"])?;
        eventually("nothing is left", SOON, || nothing_left(&node))?;
        node.docker.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

/// The user, environment, working directory, hostname, and stop signal match the spec.
#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_task_is_what_was_asked_for() -> Result<()> {
    scenario("asked", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&[])?;
        let docker = &node.docker;
        let script = "id -u; id -g; pwd; echo $LEVEL; hostname; echo pid $$; \
                      grep -c . /proc/self/cgroup >/dev/null; grep NoNewPrivs /proc/self/status; \
                      trap 'echo stopped; exit 0' USR1; while :; do sleep 0.1; done";
        docker.ok(&[
            "service",
            "create",
            "--name",
            "asked",
            "--network",
            "host",
            "--user",
            "65534:65534",
            "--env",
            "LEVEL=7",
            "--workdir",
            "/usr",
            "--hostname",
            "inside",
            "--stop-signal",
            "USR1",
            "--update-monitor",
            "1s",
            "host",
            "sh",
            "-c",
            script,
        ])?;
        let text = eventually("the task has told", SOON, || {
            let text = docker.ok(&["service", "logs", "--raw", "asked"])?;
            ensure!(text.contains("NoNewPrivs"), "{text}");
            Ok(text)
        })?;
        let lines: Vec<&str> = text.lines().collect();
        ensure!(
            lines[..5] == ["65534", "65534", "/usr", "7", "inside"],
            "{text}"
        );
        ensure!(lines[5] == "pid 1" && lines[6].ends_with("\t1"), "{text}");
        // The task exits on its own when it gets the stop signal that it asked for.
        docker.ok(&["service", "scale", "-d", "asked=0"])?;
        eventually("the task has exited", SOON, || {
            let text = docker.ok(&["service", "ps", "asked", "--format", "{{.CurrentState}}"])?;
            ensure!(text.is_empty() || text.starts_with("Shutdown"), "{text}");
            ensure!(processes_below(&node.exec_root().join("tasks"))?.is_empty());
            Ok(())
        })?;
        docker.ok(&["service", "rm", "asked"])?;
        eventually("nothing is left", SOON, || nothing_left(&node))?;
        docker.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

/// Runs the single-machine demo as root and as `nobody`.
#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_demo_runs_with_and_without_root() -> Result<()> {
    scenario("demo", |scene| {
        let limit = Duration::from_secs(60);
        let waxseal = &scene.machine().waxseal;
        for wrapper in [
            &[][..],
            &[
                "setpriv",
                "--reuid=65534",
                "--regid=65534",
                "--clear-groups",
            ],
        ] {
            let home = scene.dir().join(format!("demo{}", wrapper.len()));
            fs::create_dir(&home)?;
            std::os::unix::fs::chown(scene.dir(), Some(65534), Some(65534))?;
            std::os::unix::fs::chown(&home, Some(65534), Some(65534))?;
            let mut words: Vec<&str> = wrapper.to_vec();
            let program = waxseal.display().to_string();
            words.extend([program.as_str(), "demo"]);
            let mut command = Command::new(words[0]);
            command
                .args(&words[1..])
                .env("TMPDIR", &home)
                .current_dir(&home);
            let output = run(&mut command, limit)?;
            ensure!(
                output.code == 0,
                "{words:?}: {}\n{}",
                output.out(),
                output.err()
            );
            let left: Vec<_> = fs::read_dir(&home)?.filter_map(Result::ok).collect();
            ensure!(left.is_empty(), "{words:?} left {left:?}");
            let identity = match wrapper {
                [] => ".swarm.internal/service/reader",
                _ => "needs root to deliver identities",
            };
            for step in [
                identity,
                "secret",
                "lock",
                "the task now reads",
                "new root",
                "backup is intact",
            ] {
                ensure!(
                    output.out().to_lowercase().contains(step),
                    "{}",
                    output.out()
                );
            }
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_demo_that_is_kept_can_be_used_and_removed() -> Result<()> {
    scenario("demo-kept", |scene| {
        let limit = Duration::from_secs(60);
        let waxseal = &scene.machine().waxseal;
        let demo = |words: &[&str]| -> Result<String> {
            // Run under a parent process whose command line has the same arguments, as with sudo.
            let mut command = Command::new("timeout");
            command
                .arg("60")
                .arg(waxseal)
                .arg("demo")
                .args(words)
                .env("TMPDIR", scene.dir());
            let output = run(&mut command, limit)?;
            ensure!(output.code == 0, "{}\n{}", output.out(), output.err());
            Ok(output.out())
        };
        let said = demo(&["--keep"])?;
        let last_word_after = |start: &str| {
            let line = said
                .lines()
                .find_map(|line| line.trim().strip_prefix(start));
            line.map(str::to_owned).with_context(|| said.clone())
        };
        let host = last_word_after("export DOCKER_HOST=")?;
        let dir = last_word_after("waxseal demo --remove ")?;
        let mut list = Command::new(&scene.machine().docker()?.cli);
        let nodes = run(list.args(["-H", &host, "node", "ls", "-q"]), limit)?;
        ensure!(nodes.out().lines().count() == 2, "{}", nodes.out());
        // A directory that isn't a demo is not removed.
        let other = scene.dir().join("other");
        fs::create_dir(&other)?;
        ensure!(demo(&["--remove", &other.display().to_string()]).is_err() && other.exists());
        demo(&["--remove", &dir])?;
        ensure!(!Path::new(&dir).exists());
        Ok(())
    })
}
