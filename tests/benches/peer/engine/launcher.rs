//! Measures what the launcher for variables from secrets adds to the start of a program, compared
//! with Docker's own init process and with starting the program directly.

use std::{fs, os::unix::fs::PermissionsExt, process::Command, time::Instant};

use anyhow::{Context, Result, ensure};
use waxseal_launcher::{PATH, PROGRAM, instructions};
use waxseal_tests::{Scene, require};

use crate::report::{Comparison, millis};

const VARIABLES: usize = 10;
/// Starts per round.
const PROCESS_STARTS: usize = 300;
const CONTAINER_STARTS: usize = 40;

const LAUNCHER: &str = "launcher";
const LAUNCHER_AS_INIT: &str = "launcher, init";
const DOCKER_INIT: &str = "docker-init";
const DIRECT: &str = "direct";

pub(crate) fn launcher(scene: &Scene, rounds: usize) -> Result<()> {
    let (program, secret) = (scene.dir().join("launcher"), scene.dir().join("secret"));
    fs::write(&program, PROGRAM)?;
    fs::set_permissions(&program, fs::Permissions::from_mode(0o555))?;
    fs::write(&secret, [b'x'; 1024])?;
    let names: Vec<String> = (0..VARIABLES)
        .map(|index| format!("SECRET_{index}"))
        .collect();
    let entry =
        |path: &str, is_init| instructions(names.iter().map(|name| (&**name, path)), is_init);
    println!(
        "the launcher has {} bytes; target: it adds under 5 ms\n",
        PROGRAM.len()
    );

    let (busybox, tini) = (
        require("busybox", "busybox-static")?,
        require("tini-static", "tini")?,
    );
    let sides = [DIRECT, LAUNCHER, LAUNCHER_AS_INIT, DOCKER_INIT];
    let processes = Comparison::run(&sides, rounds * PROCESS_STARTS, |side| {
        // Each side starts as PID 1, as it would in a container.
        let mut command = Command::new("unshare");
        command.args(["--pid", "--fork"]);
        match side {
            DIRECT => &mut command,
            DOCKER_INIT => command.arg(&tini).arg("--"),
            _ => command.arg(&program).arg("--"),
        };
        let entry = entry(&secret.to_string_lossy(), side == LAUNCHER_AS_INIT);
        command
            .envs(entry.split_once('='))
            .arg(&busybox)
            .arg("true");
        let begin = Instant::now();
        ensure!(command.status()?.success(), "{side} failed");
        Ok(begin.elapsed())
    })?;
    processes.costs("a process, from start to exit", "ms", None, |span| {
        millis(*span)
    });

    let engine = scene.dockerd("engine")?;
    let sides = [DIRECT, LAUNCHER, DOCKER_INIT];
    let bind = |source: &str, target| format!("--mount=type=bind,src={source},dst={target},ro");
    for side in sides {
        let mut flags = vec![bind(secret.to_str().context("a path")?, "/run/secrets/a")];
        flags.extend((side != DIRECT).then(|| "--init".to_owned()));
        if side == LAUNCHER {
            let program = program.to_str().context("a path")?;
            flags.extend([PATH, "/usr/sbin/docker-init"].map(|target| bind(program, target)));
            flags.push(format!("--env={}", entry("/run/secrets/a", false)));
        }
        let flags = flags.join(" ");
        (engine.docker).ok_line(&format!(
            "create --name {side} --network none {flags} bb:1 true"
        ))?;
    }
    let containers = Comparison::run(&sides, rounds * CONTAINER_STARTS, |side| {
        let call = |verb| {
            engine
                .engine
                .call("POST", &format!("/containers/{side}/{verb}"), None)
        };
        let begin = Instant::now();
        call("start")?.expect(204)?;
        ensure!(call("wait")?.json()?["StatusCode"] == 0, "{side} failed");
        Ok(begin.elapsed())
    })?;
    containers.costs("a container, from start to exit", "ms", None, |span| {
        millis(*span)
    });
    Ok(())
}
