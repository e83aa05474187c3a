//! Tests a deployer's work on a confined stack, and the commands that confine it.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use waxseal_tests::{Cli, EngineSwarm, eventually, holds_for, local_scenario, scenario};

const SOON: Duration = Duration::from_secs(90);

const SHOP: &str = r#"
version: '3.8'
services:
  web:
    image: bb:1
    command: ["sh", "-c", "cat /run/secrets/pw /run/secrets/global /page; exec sleep 1000"]
    hostname: db
    networks: {default: {}, proxy: {aliases: [impostor]}}
    secrets: [pw, global]
    configs: [page]
    volumes: ["data:/data"]
    stop_signal: KILL
    deploy:
      update_config: {monitor: 1s}
      rollback_config: {monitor: 1s}
networks:
  proxy: {external: true}
volumes:
  data: {}
secrets:
  pw: {file: ./file}
  global: {external: true}
configs:
  page: {file: ./file}
"#;

const BANK: &str = r#"
version: '3.8'
services:
  web:
    image: bb:1
    command: ["sleep", "1000"]
    secrets: [pw]
    configs: [page]
    stop_signal: KILL
secrets:
  pw: {file: ./file}
configs:
  page: {file: ./file}
"#;

fn words(command: &str) -> Vec<&str> {
    command.split(' ').collect()
}

fn deploy(file: &Path, stack: &str) -> String {
    let file = file.display();
    format!("stack deploy --resolve-image never -c {file} {stack}")
}

/// Runs the `waxseal` commands that an error suggests.
fn follow_hint(admin: &Cli, error: &str) -> Result<()> {
    let commands = error.rsplit('`').nth(1);
    for command in commands.with_context(|| error.to_owned())?.split(" && ") {
        admin.ok(&words(command)[1..])?;
    }
    Ok(())
}

/// Returns a client that runs `program` on the manager's host, from which it reaches the user API.
fn on_first_host(swarm: &EngineSwarm, client: &Cli, program: &Path) -> Result<Cli> {
    let name = program.file_name().context("no program name")?;
    let script = swarm.managers.nodes[0]
        .dir()
        .join(name)
        .with_extension("sh");
    let (enter, program) = (swarm.switch.space(0).enter().join(" "), program.display());
    fs::write(
        &script,
        format!("#!/bin/sh\nexec {enter} {program} \"$@\"\n"),
    )?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    Ok(client.by(&script))
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_deployer_manages_its_own_stack_and_sees_no_other() -> Result<()> {
    scenario("deployer", |scene| {
        let swarm = EngineSwarm::gated(scene, 1, 0, &["--user-api", "10.99.0.1:2376"], &[])?;
        let admin = &swarm.managers.nodes[0];
        let (shop, bank) = (scene.dir().join("shop.yml"), scene.dir().join("bank.yml"));
        fs::write(&shop, SHOP)?;
        fs::write(&bank, BANK)?;
        fs::write(scene.dir().join("file"), "from the file\n")?;
        admin.docker.ok(&words(&deploy(&bank, "bank")))?;
        admin.docker.ok(&words("network create -d overlay proxy"))?;
        let create = words("secret create global -");
        admin.cli.ok_with_input(&create, b"from outside\n")?;
        admin.cli.ok(&words("stack confine shop --network proxy"))?;
        admin.cli.ok(&words("secret allow global --stack shop"))?;
        let alice = admin.add_user("alice", &words("--role deployer --stack shop"))?;
        let waxseal = on_first_host(&swarm, &alice.cli, &scene.machine().waxseal)?;
        let alice = &on_first_host(&swarm, &alice.docker, &scene.machine().docker()?.cli)?;
        admin.cli.ok(&words("stack confine bank"))?;
        ensure!(waxseal.ok(&words("stack ls -q"))? == "shop");
        ensure!(
            waxseal
                .fails(&words("stack inspect bank"))?
                .contains("not found")
        );
        waxseal.fails(&words("stack confine shop --port 22"))?;

        alice.ok(&words(&deploy(&shop, "shop")))?;
        eventually("the task has read its files", SOON, || {
            let logs = alice.ok(&words("service logs --raw shop_web"))?;
            ensure!(
                logs == "from the file\nfrom outside\nfrom the file",
                "{logs}"
            );
            let replicas = alice.ok(&words("stack services shop --format {{.Replicas}}"))?;
            ensure!(replicas == "1/1", "{replicas}");
            Ok(())
        })?;
        check_overrides(&swarm)?;
        let tasks = alice.ok(&words("stack ps shop -q"))?;
        alice.ok(&words(&deploy(&shop, "shop")))?;
        holds_for("the task is kept", Duration::from_secs(2), || {
            ensure!(alice.ok(&words("stack ps shop -q"))? == tasks);
            Ok(())
        })?;

        check_changes(alice, &admin.cli)?;
        check_bank_is_invisible(alice, &deploy(&bank, "bank"))?;

        alice.ok(&words("stack rm shop"))?;
        for kind in ["service", "secret", "config", "network"] {
            let list = format!("{kind} ls --format {{{{.Name}}}}");
            let left = admin.docker.ok(&words(&list))?;
            ensure!(left.contains("bank_") && !left.contains("shop_"), "{left}");
        }
        Ok(())
    })
}

/// Checks what the engine received for a task on a shared network.
fn check_overrides(swarm: &EngineSwarm) -> Result<()> {
    let task = &swarm.containers("shop_web", 1)?[0];
    let id = &task.id;
    let engine = &swarm.engines[0].engine;
    let container = engine.get(&format!("/containers/{id}/json"))?;
    ensure!(container["Config"]["Hostname"] == **id, "{container}");
    let dropped = &container["HostConfig"]["CapDrop"];
    ensure!(dropped[0] == "CAP_NET_RAW", "{dropped}");
    // The engine doesn't list a task's aliases, so ask its DNS server.
    eventually("the stack's own alias resolves", SOON, || {
        task.addresses("web")
    })?;
    ensure!(task.addresses("impostor").is_err());
    Ok(())
}

fn check_changes(alice: &Cli, admin: &Cli) -> Result<()> {
    let inspect = |field: &str| {
        let format = format!("{{{{.Spec.{field}}}}}");
        alice.ok(&["service", "inspect", "shop_web", "--format", &format])
    };
    alice.ok(&words("service scale shop_web=2"))?;
    ensure!(inspect("Mode.Replicated.Replicas")? == "2");
    // The Docker CLI expresses this flag only by removing the entry that confinement added.
    let error = alice.fails(&words("service update --cap-add NET_RAW shop_web"))?;
    ensure!(error.contains("--cap NET_RAW"), "{error}");
    let add_capability = words("service update --cap-add NET_ADMIN shop_web");
    let error = alice.fails(&add_capability)?;
    ensure!(error.contains("ContainerSpec.CapabilityAdd"), "{error}");
    follow_hint(admin, &error)?;
    alice.ok(&add_capability)?;
    let capabilities = "TaskTemplate.ContainerSpec.CapabilityAdd";
    ensure!(inspect(capabilities)? == "[CAP_NET_ADMIN]");
    let revoke = words("stack confine shop --remove --cap NET_ADMIN");
    admin.fails(&revoke)?;
    alice.ok(&words("service rollback --detach shop_web"))?;
    ensure!(inspect(capabilities)? == "[]");
    eventually("the grant is unused", SOON, || admin.ok(&revoke))?;
    let error = alice.fails(&words("service rollback shop_web"))?;
    ensure!(error.contains("does not have a previous spec"), "{error}");
    Ok(())
}

fn check_bank_is_invisible(alice: &Cli, deploy_bank: &str) -> Result<()> {
    for kind in ["stack", "service", "secret", "config", "network"] {
        let listed = alice.ok(&[kind, "ls"])?;
        ensure!(
            listed.contains("shop") && !listed.contains("bank"),
            "{listed}"
        );
    }
    for command in [
        "stack ps bank",
        "service inspect bank_web",
        "service logs bank_web",
        "service scale bank_web=0",
        "service rm bank_web",
        "secret inspect bank_pw",
        "config inspect bank_page",
        "network rm bank_default",
        "service update --secret-add bank_pw shop_web",
        "service update --network-add bank_default shop_web",
    ] {
        let existing = alice.fails(&words(command))?;
        let missing = alice.fails(&words(&command.replace("bank", "nosuch")))?;
        ensure!(existing.replace("bank", "nosuch") == missing, "{existing}");
    }
    let error = alice.fails(&words(deploy_bank))?;
    ensure!(
        error.contains("doesn't belong to one of your stacks"),
        "{error}"
    );
    Ok(())
}

#[test]
fn an_existing_stack_is_confined_with_the_commands_from_a_dry_run() -> Result<()> {
    local_scenario("confine", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&[])?;
        let run = |command: &str| node.cli.ok(&words(command));
        let fails = |command: &str, expected: &str| {
            let error = node.cli.fails(&words(command))?;
            ensure!(error.contains(expected), "{command}: {error}");
            Ok(())
        };
        node.cli.ok_with_input(&words("secret create pw"), b"x")?;
        let create = "service create --detach --no-resolve-image --replicas 0 --secret pw --name";
        run(&format!("{create} shop_web --image bb:1"))?;
        run(&format!("{create} shop_tool -- true"))?;

        let dry_run = words("stack confine shop --dry-run --port 80");
        let report = node.cli.run(&dry_run)?;
        let blocked = "change them first:\n  service shop_tool: ContainerSpec.Image: native tasks";
        ensure!(
            report.code == 1 && report.out().contains(blocked),
            "{}",
            report.out()
        );
        ensure!(!report.out().contains("To confine"), "{}", report.out());
        run("service rm shop_tool")?;
        fails("stack confine shop", "nothing was changed")?;
        let report = node.cli.ok(&dry_run)?;
        ensure!(run("stack ls -q")?.is_empty());
        let (_, commands) = report.split_once("run:\n").context("no commands")?;
        for command in commands.lines() {
            node.cli.ok(&words(command.trim())[1..])?;
        }

        let report = run("stack confine shop --dry-run --max-memory 4m")?;
        let last = report.rsplit("\n\n").nth(1).unwrap_or_default();
        ensure!(
            last.starts_with("WARNING") && last.contains("shop_web will fail to start"),
            "{report}"
        );
        run("stack confine shop --max-memory 2g")?;
        run("service scale --detach shop_web=0")?;
        let lowered = run("stack confine shop --max-memory 1g")?;
        let expected = "service shop_web will have the memory limit 1g";
        ensure!(lowered.contains(expected), "{lowered}");
        run("stack confine shop --remove --port 80")?;
        let listed = run("stack ls")?;
        ensure!(
            listed.ends_with("ago   --max-memory 1g --network bridge"),
            "{listed}"
        );
        let policy = run("secret allow pw")?;
        ensure!(policy.contains("Stacks:   shop"), "{policy}");
        fails("secret allow pw --reset", "service shop_web")?;
        fails("secret allow pw --remove --stack a", "doesn't list")?;
        let preview = run("stack release --dry-run shop")?;
        ensure!(preview.contains("shop_web will keep"), "{preview}");
        ensure!(run("stack release shop")? == "shop");
        fails("stack inspect shop", "not found")?;
        let policy = run("secret allow pw --reset")?;
        ensure!(policy.contains("all services outside"), "{policy}");
        Ok(())
    })
}
