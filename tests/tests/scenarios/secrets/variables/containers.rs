//! Tests the launcher in containers.

use std::{fs, os::unix::fs::PermissionsExt, process::Command};

use anyhow::{Result, ensure};
use waxseal_tests::{EngineSwarm, Scene, eventually, require, run, scenario};

use super::{SOON, create, deploy, logs, prints, unusable_values_are_rolled_back};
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
        an_init_process_reaps_and_forwards_signals(&swarm)?;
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
        unusable_values_are_rolled_back(node)?;
        node.docker.ok_line("swarm leave --force").map(drop)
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
    node.docker.ok_line("service rm job").map(drop)
}

fn an_init_process_reaps_and_forwards_signals(swarm: &EngineSwarm) -> Result<()> {
    let node = &swarm.managers.nodes[0];
    node.cli
        .ok_with_input(&["secret", "create", "key", "-"], b"old")?;
    let flags = "--secret pw --secret key --init --tty --restart-condition none \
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
    // A secret that isn't a variable still changes in place.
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
