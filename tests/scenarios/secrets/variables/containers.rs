//! Tests the launcher in containers.

use std::{
    fs,
    io::Read,
    os::unix::fs::{PermissionsExt, symlink},
    process::{Command, Stdio},
    thread::sleep,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use waxseal_tests::{EngineSwarm, Scene, eventually, require, run, scenario};

use super::{SOON, create, create_template, deploy, logs, prints, unusable_values_are_rejected};
use crate::secrets::versions::update;

const PRINT: [&str; 4] = [
    "bb:1",
    "sh",
    "-c",
    "echo \"PW=$PW; pid $$\"; exec sleep 999",
];
/// Leaves an orphan, and counts the zombies after it has exited.
const INIT: &str = r#"trap 'echo hup' HUP; trap 'exit 7' USR1; (sleep 0.1 &); sleep 2
    echo "PW=$PW; parent $PPID; zombies $(cat /proc/*/stat | grep -c ') Z ')"
    while :; do sleep 0.1; done"#;

const CONFINED: &str = r#"
version: "3.8"
services:
  app:
    image: bb:1
    command: [sh, -c, 'echo "$${#GENERATED} $$SEALED $$SPIFFE_ENDPOINT_SOCKET"; exec sleep 999']
    user: "1000"
    secrets: [generated, {source: sealed, target: /etc/app/sealed, uid: "1000", mode: 0400}]
    stop_signal: KILL
    deploy:
      endpoint_mode: dnsrr
      labels:
        waxseal.identity: "true"
        waxseal.env.GENERATED: generated
        waxseal.env.SEALED: /etc/app/sealed
secrets:
  generated: {driver: generate, driver_opts: {length: 40}}
  sealed: {file: ./sealed}
"#;

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_launcher_works_with_any_image_and_as_an_init_process() -> Result<()> {
    scenario("variables", |scene| {
        let swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        let node = &swarm.managers.nodes[0];
        node.cli
            .ok_with_input(&["secret", "create", "pw", "-"], b"one\n")?;
        a_program_does_not_start_if_its_user_cannot_read_the_secret(&swarm)?;
        a_job_runs_the_entrypoint_of_an_empty_image(scene, &swarm)?;
        an_image_volume_does_not_hide_the_launcher(scene, &swarm)?;
        an_image_health_check_works_once_the_service_repeats_it(&swarm)?;
        an_init_process_reaps_and_forwards_signals(&swarm)?;
        an_entrypoint_can_use_the_launcher_as_its_init_process(&swarm)?;
        a_confined_stack_gets_generated_and_sealed_secrets(scene, &swarm)?;
        eventually("the launcher is removed", SOON, || {
            ensure!(!node.exec_root().join("launcher").exists());
            Ok(())
        })?;
        create(
            &node.docker,
            "web",
            "--secret pw --stop-signal KILL",
            &PRINT,
        )?;
        logs(node, "web", "PW=one; pid 1")?;
        a_failed_launch_does_not_stop_the_old_task(&swarm)?;
        a_slow_launch_keeps_its_task_starting(scene, &swarm)?;
        unusable_values_are_rejected(node, &PRINT)?;
        a_template_reads_the_version_of_a_config_that_its_task_has(&swarm)?;
        node.cli
            .ok_line("swarm leave --force --discard-unsaved")
            .map(drop)
    })
}

fn a_program_does_not_start_if_its_user_cannot_read_the_secret(swarm: &EngineSwarm) -> Result<()> {
    let node = &swarm.managers.nodes[0];
    let flags = "--secret source=pw,mode=0400 --user 1000 --restart-condition none";
    create(&node.docker, "denied", flags, &PRINT)?;
    prints(
        &node.docker,
        "service ps --no-trunc denied",
        "a variable couldn't be set",
    )?;
    logs(
        node,
        "denied",
        "can't set PW from /run/secrets/pw: permission denied",
    )?;
    ensure!(node.docker.ok_line("service logs denied")?.is_empty());
    node.docker.ok_line("service rm denied").map(drop)
}

fn a_job_runs_the_entrypoint_of_an_empty_image(scene: &Scene, swarm: &EngineSwarm) -> Result<()> {
    let node = &swarm.managers.nodes[0];
    let root = scene.dir().join("empty");
    fs::create_dir(&root)?;
    fs::copy(require("busybox", "busybox-static")?, root.join("env"))?;
    let tar = run(
        Command::new("tar").arg("-C").arg(&root).args(["-c", "."]),
        SOON,
    )?;
    let import = [
        "import",
        "-c",
        r#"ENTRYPOINT ["/env"]"#,
        "-c",
        "ENV PW=default",
        "-",
        "empty:1",
    ];
    node.docker.ok_with_input(&import, &tar.stdout)?;
    let flags = "--secret pw --mode replicated-job --user 1000 --read-only --cap-drop ALL";
    create(&node.docker, "job", flags, &["empty:1"])?;
    prints(&node.docker, "service ps job", "Complete")?;
    logs(node, "job", "PW=one")?;
    let output = node.docker.ok_line("service logs job")?;
    ensure!(
        !output.contains("default") && !output.contains("WAXSEAL"),
        "{output}"
    );
    // The engine needs all of a container's mounts to copy a file.
    let container = node.docker.ok_line("ps --all --quiet --filter name=job")?;
    node.docker
        .ok_line(&format!("cp {container}:/env {}/copy", root.display()))?;
    node.docker.ok_line("service rm job").map(drop)
}

/// The image's own `docker-init` would complete the job without printing anything.
fn an_image_volume_does_not_hide_the_launcher(scene: &Scene, swarm: &EngineSwarm) -> Result<()> {
    let node = &swarm.managers.nodes[0];
    let root = scene.dir().join("volume");
    fs::create_dir_all(root.join("usr/sbin"))?;
    symlink("usr/sbin", root.join("sbin"))?;
    for name in ["env", "true"] {
        fs::copy(require("busybox", "busybox-static")?, root.join(name))?;
    }
    fs::write(root.join("usr/sbin/docker-init"), "#!/true\n")?;
    fs::set_permissions(
        root.join("usr/sbin/docker-init"),
        fs::Permissions::from_mode(0o755),
    )?;
    let tar = run(
        Command::new("tar").arg("-C").arg(&root).args(["-c", "."]),
        SOON,
    )?;
    let import = ["import", "-c", "VOLUME /usr/sbin", "-", "volume:1"];
    node.docker.ok_with_input(&import, &tar.stdout)?;
    // The engine mounts paths of equal depth in random order.
    let flags = "--secret pw --mode replicated-job --replicas 4";
    create(&node.docker, "volume", flags, &["volume:1", "/env"])?;
    prints(&node.docker, "service ls -f name=volume", "4/4 completed")?;
    let output = node.docker.ok_line("service logs volume")?;
    ensure!(output.matches("PW=one").count() == 4, "{output}");
    node.docker.ok_line("service rm volume").map(drop)
}

fn an_image_health_check_works_once_the_service_repeats_it(swarm: &EngineSwarm) -> Result<()> {
    const CHECK: &str = r#"test "$PW" = one"#;
    let docker = swarm.docker();
    docker.ok_line("create --name base --network none bb:1 true")?;
    let change = format!("HEALTHCHECK --interval=1s --retries=1 CMD {CHECK}");
    docker.ok(&["commit", "--change", &change, "base", "checked:1"])?;
    let flags = "--secret pw --stop-signal KILL --restart-delay 1s";
    create(docker, "checked", flags, &["checked:1", "sleep", "999"])?;
    prints(
        docker,
        "service ps --no-trunc checked",
        "the image's health check doesn't get",
    )?;
    let update = [
        "service",
        "update",
        "-d",
        "--no-resolve-image",
        "--health-cmd",
        CHECK,
    ];
    docker.ok(&[&update[..], &["checked"]].concat())?;
    prints(docker, "service ls -f name=checked", "1/1")?;
    docker.ok_line("service rm checked").map(drop)
}

fn a_failed_launch_does_not_stop_the_old_task(swarm: &EngineSwarm) -> Result<()> {
    let docker = swarm.docker();
    prints(docker, "service ls -f name=web", "1/1")?;
    let container = swarm.containers("web", 1)?.remove(0).id;
    for (flags, reason) in [
        ("--entrypoint missing", "a command wasn't found"),
        ("--entrypoint /bin --init", "a command couldn't be executed"),
        (
            "--user 1000 --secret-rm pw --secret-add source=pw,mode=0400",
            "a variable couldn't be set",
        ),
    ] {
        let update = "service update -d --no-resolve-image --update-order start-first";
        docker.ok_line(&format!("{update} {flags} web"))?;
        prints(docker, "service ps --no-trunc web", reason)?;
        let wanted = "service ps --no-trunc -f desired-state=shutdown --format {{.Error}}. web";
        ensure!(
            docker.ok_line(wanted)?.lines().all(|line| line != "."),
            "a task was stopped"
        );
        ensure!(docker.ok_line("ps --quiet")?.contains(&container));
    }
    Ok(())
}

/// A lease on the program's file blocks the launcher until the lease's holder exits.
fn a_slow_launch_keeps_its_task_starting(scene: &Scene, swarm: &EngineSwarm) -> Result<()> {
    const LEASE: &str = "import fcntl, signal, sys; signal.signal(signal.SIGIO, signal.SIG_IGN); \
        file = open(sys.argv[1]); fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK); \
        print(flush=True); sys.stdin.read()";
    let (docker, directory) = (swarm.docker(), scene.dir().join("slow"));
    fs::create_dir(&directory)?;
    let program = directory.join("program");
    fs::write(&program, "#!/bin/sh\nexec sleep 999\n")?;
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
    let mut holder = Command::new(require("python3", "python3")?)
        .args(["-c", LEASE])
        .arg(&program)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    holder
        .stdout
        .take()
        .context("no output")?
        .read_exact(&mut [0])?;
    let mount = format!("type=bind,source={},target=/slow", directory.display());
    let flags = format!("--secret pw --stop-signal KILL --mount {mount}");
    create(docker, "slow", &flags, &["bb:1", "/slow/program"])?;
    prints(docker, "ps --filter name=slow", "Up ")?;
    sleep(Duration::from_secs(4));
    let state = docker.ok_line("service ps --format {{.CurrentState}} slow")?;
    // This closes the holder's standard input.
    holder.wait()?;
    ensure!(state.starts_with("Starting"), "{state}");
    prints(docker, "service ls -f name=slow", "1/1")?;
    docker.ok_line("service rm slow").map(drop)
}

/// All tasks start after the config has changed, but only one per service may get the new version.
fn a_template_reads_the_version_of_a_config_that_its_task_has(swarm: &EngineSwarm) -> Result<()> {
    let node = &swarm.managers.nodes[0];
    node.cli
        .ok_with_input(&["config", "create", "host", "-"], b"old")?;
    create_template(node, "url", r#"{{config "/host"}}"#)?;
    swarm.engines[0].signal(Signal::STOP)?;
    let changed = (|| {
        let flags = "--secret source=url,target=pw --config source=host,target=/host --replicas 2 \
                     --stop-signal KILL --label waxseal.secrets.monitor=1h";
        node.cli.ok_line("swarm update --secret-rollout safe")?;
        create(&node.docker, "pair", flags, &PRINT)?;
        node.docker.ok_line(&format!(
            "service create -d --no-resolve-image --name plain {flags} bb:1 busybox sleep 999"
        ))?;
        eventually("all tasks are assigned", SOON, || {
            for name in ["pair", "plain"] {
                let tasks = node.cli.ok(&["service", "ps", name])?.to_lowercase();
                ensure!(tasks.matches("assigned").count() == 2);
            }
            Ok(())
        })?;
        node.cli
            .ok_with_input(&["config", "update", "-d", "host", "-"], b"new")
    })();
    swarm.engines[0].signal(Signal::CONT)?;
    changed?;
    logs(node, "pair", "PW=new;")?;
    eventually("the other task has the old version", SOON, || {
        let mut values = Vec::new();
        for container in swarm.containers("pair", 2)? {
            let file = fs::read_to_string(format!("/proc/{}/root/host", container.pid()?))?;
            let output = node.docker.ok(&["logs", &container.id])?;
            ensure!(output.starts_with(&format!("PW={file};")), "{output}");
            values.push(file);
        }
        values.sort();
        for container in swarm.containers("plain", 2)? {
            values.push(fs::read_to_string(format!(
                "/proc/{}/root/host",
                container.pid()?
            ))?);
        }
        values[2..].sort();
        ensure!(values == ["new", "old", "new", "old"], "{values:?}");
        Ok(())
    })
}

fn an_entrypoint_can_use_the_launcher_as_its_init_process(swarm: &EngineSwarm) -> Result<()> {
    let node = &swarm.managers.nodes[0];
    for (name, options) in [("nested", &["-s", "-g", "--"][..]), ("bare", &[])] {
        let command = [&["bb:1", "/sbin/docker-init"], options, &["sh", "-c", INIT]].concat();
        create(&node.docker, name, "--secret pw", &command)?;
        logs(node, name, "PW=one; parent 1; zombies 0")?;
        prints(&node.docker, &format!("service ls -f name={name}"), "1/1")?;
    }
    node.docker.ok_line("service rm nested bare").map(drop)
}

fn an_init_process_reaps_and_forwards_signals(swarm: &EngineSwarm) -> Result<()> {
    let node = &swarm.managers.nodes[0];
    node.cli
        .ok_with_input(&["secret", "create", "key", "-"], b"old")?;
    node.cli
        .ok_with_input(&["config", "create", "conf", "-"], b"old")?;
    let flags = "--secret pw --secret key --config conf --init --tty --restart-condition none \
                 --label waxseal.secrets.signal=HUP";
    create(&node.docker, "init", flags, &["bb:1", "sh", "-c", INIT])?;
    let container = swarm.containers("init", 1)?.remove(0);
    let output = format!("logs {}", container.id);
    prints(&node.docker, &output, "PW=one; parent 1; zombies 0")?;
    let environment = fs::read_to_string(format!("/proc/{}/environ", container.pid()?))?;
    ensure!(
        !environment.contains("PW=one"),
        "the init process has the value"
    );
    // Files that aren't variables still change in place.
    node.cli
        .ok_with_input(&["config", "update", "--wait", "conf", "-"], b"new")?;
    ensure!(fs::read(format!("/proc/{}/root/conf", container.pid()?))? == b"new");
    ensure!(update(&node.cli, "key", b"new")?.contains("(HUP sent)"));
    prints(&node.docker, &output, "hup")?;
    node.docker
        .ok(&["kill", "--signal", "USR1", &container.id])?;
    prints(
        &node.docker,
        "service ps --no-trunc init",
        "non-zero exit (7)",
    )?;
    node.docker
        .ok_line("service update -d --no-resolve-image --force init")?;
    let container = swarm.containers("init", 1)?.remove(0);
    node.docker
        .ok(&["kill", "--signal", "TERM", &container.id])?;
    prints(
        &node.docker,
        "service ps --no-trunc init",
        "non-zero exit (143)",
    )?;
    node.docker.ok_line("service rm init").map(drop)
}

fn a_confined_stack_gets_generated_and_sealed_secrets(
    scene: &Scene,
    swarm: &EngineSwarm,
) -> Result<()> {
    let node = &swarm.managers.nodes[0];
    node.cli.ok_line("stack confine shop")?;
    let sealed = node
        .cli
        .ok_with_input(&["secret", "seal", "shop_sealed", "-"], b"opened")?;
    fs::write(scene.dir().join("sealed"), sealed + "\n")?;
    deploy(scene, node, "shop", CONFINED)?;
    logs(
        node,
        "shop_app",
        "40 opened unix:///run/secrets/identity/api.sock",
    )?;
    node.docker.ok_line("stack rm shop").map(drop)
}

/// `/run` is usually mounted with `noexec`. The remapped root user can't enter the exec root.
#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_launcher_works_with_user_namespaces_and_a_noexec_directory() -> Result<()> {
    scenario("variables-userns", |scene| {
        // The remapped user must be able to reach the engine's data under this directory.
        fs::set_permissions(scene.dir(), fs::Permissions::from_mode(0o711))?;
        let mut swarm = EngineSwarm::gated(scene, 1, 0, &[], &["--userns-remap=nobody:nogroup"])?;
        let node = &swarm.managers.nodes[0];
        let mut remount = Command::new("mount");
        let remount = remount
            .args(["-o", "remount,bind,noexec"])
            .arg(node.exec_root());
        ensure!(run(remount, SOON)?.code == 0);
        node.cli
            .ok_with_input(&["secret", "create", "pw", "-"], b"one")?;
        create(
            &node.docker,
            "web",
            "--secret pw --stop-signal KILL --user 1000",
            &PRINT,
        )?;
        logs(node, "web", "PW=one; pid 1")?;

        // A restarted daemon replaces another version's launcher, without affecting containers.
        let container = swarm.containers("web", 1)?.remove(0).id;
        let launcher = node.exec_root().join("launcher/docker-init");
        swarm.managers.nodes[0].stop()?;
        fs::remove_file(&launcher)?;
        fs::write(&launcher, "another version")?;
        swarm.managers.nodes[0].up()?;
        swarm.runs_containers(0)?;
        let node = &swarm.managers.nodes[0];
        let exec = format!("exec {container} /sbin/docker-init -- busybox env");
        prints(&node.docker, &exec, "PW=one")?;
        update(&node.cli, "pw", b"two")?;
        logs(node, "web", "PW=two; pid 1")?;
        node.docker.ok_line("swarm leave --force").map(drop)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_stock_engine_gets_no_task_with_variables() -> Result<()> {
    scenario("variables-stock", |scene| {
        let swarm = EngineSwarm::start(scene, 1, 1, &[])?;
        let node = &swarm.managers.nodes[0];
        node.cli
            .ok_with_input(&["secret", "create", "pw", "-"], b"one")?;
        create(&node.docker, "web", "--secret pw", &PRINT)?;
        let reason = "secrets in environment variables not supported on 1 node";
        prints(&node.docker, "service ps --no-trunc web", reason)?;
        ensure!(swarm.engines[0].containers()?.is_empty());
        Ok(())
    })
}
