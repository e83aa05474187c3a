//! Tests that a node reports a shortage of inotify instances or watches, and recovers from it.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use waxseal_api_types::versions::TaskVersion;
use waxseal_tests::{Running, Waxseal, eventually, require, scenario};

use super::{READ, SOON, create};

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn reads_are_detected_again_after_an_inotify_shortage() -> Result<()> {
    scenario("versions-inotify", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&[])?;
        node.docker
            .ok_with_input(&["secret", "create", "key", "-"], b"one")?;
        for (service, call, errno, sysctl) in [
            ("first", "inotify_init1", "EMFILE", "max_user_instances"),
            ("second", "inotify_add_watch", "ENOSPC", "max_user_watches"),
        ] {
            let mut shortage = fail_calls(&node, call, errno)?;
            create(&node.docker, service, &[], READ)?;
            let finding = node.finds("read_detection_off")?;
            let sysctl = format!("fs.inotify.{sysctl}");
            let explanation = finding["explanation"].to_string();
            ensure!(explanation.contains(&sysctl), "{finding}");
            eventually("the log names the limit", SOON, || {
                ensure!(fs::read_to_string(node.log())?.contains(&sysctl));
                Ok(())
            })?;
            shows(&node, service, "unknown")?;
            shortage.kill()?;
            shows(&node, service, "yes")?;
            node.clears("read_detection_off")?;
        }
        node.docker.ok_line("swarm leave --force").map(drop)
    })
}

/// Makes one of the daemon's system calls fail until the returned process is killed. The real
/// limits are shared with the other tests.
fn fail_calls(node: &Waxseal, call: &str, errno: &str) -> Result<Running> {
    let log = node.dir().join(format!("{call}.log"));
    let mut strace = Command::new(require("strace", "strace")?);
    strace.args(["-f", "-b", "execve", "-p", &node.pid()?.to_string()]);
    strace.arg(format!("--trace={call}"));
    strace.arg(format!("--inject={call}:error={errno}"));
    let running = Running::start_command(&mut strace, &log)?;
    eventually("strace has attached", SOON, || {
        let said = fs::read_to_string(&log)?;
        ensure!(said.contains(" attached"), "{said}");
        Ok(())
    })?;
    Ok(running)
}

fn shows(node: &Waxseal, service: &str, read: &str) -> Result<()> {
    eventually(format!("{service} shows {read}"), SOON, || {
        let listed = node.cli.ok_line("secret ps --format=json key")?;
        let tasks: Vec<TaskVersion> = serde_json::from_str(&listed)?;
        let is_shown = |task: &TaskVersion| task.service == service && task.read.label() == read;
        ensure!(tasks.iter().any(is_shown), "{listed}");
        Ok(())
    })
}
