//! Tests that values that only the cluster has survive the removal of their stack and the loss of
//! all managers.

use std::{fs, os::unix::fs::MetadataExt, path::Path};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use waxseal_tests::{EngineSwarm, eventually, scenario};

use super::{SOON, has_value, leave, ok, read, rejects, stack, warns, words, write};

const WARNING: &str = "generated_value_without_backup";

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn every_generated_version_outlives_its_stack() -> Result<()> {
    scenario("sources-retained", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&[])?;
        let generated = json!({"pw": {"driver": "generate"}});
        let from_file = json!({"pw": {"file": write(scene, "pw", "mistake")?}});
        let deploy = |secrets| ok(&node.docker, &stack(scene, "shop", secrets)?);
        deploy(&generated)?;
        let first = eventually("the task runs", SOON, || read(&node, "shop_pw"))?;
        ok(&node.cli, "secret regenerate shop_pw")?;
        deploy(&from_file)?;
        ok(&node.docker, "stack rm shop")?;
        deploy(&generated)?;
        ok(&node.cli, "secret rollback shop_pw")?;
        has_value(&node, "shop_pw", &first)?;

        ok(&node.docker, "stack rm shop")?;
        deploy(&from_file)?;
        warns(&node, WARNING, true)?;
        ok(&node.cli, "secret rm --retained shop_pw")?;
        rejects(&node.cli, "secret rm --retained shop_pw", "not found")?;
        warns(&node, WARNING, false)?;
        has_value(&node, "shop_pw", "mistake")?;
        leave(&node)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn an_updated_value_outlives_its_stack() -> Result<()> {
    scenario("sources-overridden", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&[])?;
        // The secret and the config have the same name and the same file.
        let deploy = |data| {
            let files = json!({"pw": {"file": write(scene, "pw", data)?}});
            let reader = json!({
                "image": "host",
                "command": ["sleep", "1000"],
                "stop_signal": "KILL",
                "networks": ["host"],
                "secrets": ["pw"],
                "configs": [{"source": "pw", "target": "/run/secrets/conf"}],
            });
            let stack = json!({
                "version": "3.8",
                "services": {"reader": reader},
                "networks": {"host": {"external": true}},
                "secrets": files,
                "configs": files,
            });
            let file = write(scene, "shop.yml", &stack.to_string())?;
            ok(
                &node.docker,
                &format!("stack deploy --resolve-image=never -c {file} shop"),
            )
        };
        let has_values = |secret, config| {
            has_value(&node, "shop_pw", secret)?;
            has_value(&node, "shop_conf", config)
        };
        let retained = |kind| ok(&node.cli, &format!("{kind} ls --retained --quiet"));
        deploy("leaked")?;
        has_values("leaked", "leaked")?;
        for kind in ["secret", "config"] {
            let file = write(scene, "new", &format!("new {kind}"))?;
            ok(&node.cli, &format!("{kind} update --detach shop_pw {file}"))?;
        }
        ok(&node.docker, "stack rm shop")?;
        ensure!(retained("secret")?.trim() == "shop_pw" && retained("config")?.trim() == "shop_pw");
        // The first deploy creates the objects, and the second one updates them.
        deploy("leaked")?;
        deploy("leaked")?;
        has_values("new secret", "new config")?;

        ok(&node.docker, "stack rm shop")?;
        ok(&node.cli, "config rm --retained shop_pw")?;
        rejects(&node.cli, "config rm --retained shop_pw", "not found")?;
        deploy("edited")?;
        has_values("edited", "edited")?;
        rejects(&node.cli, "config rollback shop_pw", "no such version")?;
        ok(&node.cli, "secret rollback shop_pw")?;
        has_values("new secret", "edited")?;

        ok(&node.docker, "stack rm shop")?;
        ensure!(retained("secret")?.trim() == "shop_pw" && retained("config")?.trim().is_empty());
        leave(&node)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn an_approval_explains_how_to_save_a_value_that_the_backup_lacks() -> Result<()> {
    rescue("sources-rescue", false)
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_restarted_worker_remembers_its_generated_values() -> Result<()> {
    rescue("sources-rescue-restart", true)
}

fn rescue(name: &str, restarts: bool) -> Result<()> {
    scenario(name, |scene| {
        let (mut manager, mut worker) = (scene.waxseal("manager")?, scene.waxseal("worker")?);
        manager.init(&["--availability=drain"])?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        let pass = write(scene, "pass", "correct horse battery staple")?;
        let backup = format!("--passphrase-file {pass} {pass}.backup");
        let deploy = stack(
            scene,
            "shop",
            &json!({"pw": {"driver": "generate", "driver_opts": {"length": 40}}}),
        )?;
        eventually("the worker is ready", SOON, || {
            ensure!(ok(&manager.docker, "node ls")?.matches("Ready").count() == 2);
            Ok(())
        })?;
        ok(&manager.cli, &format!("backup create {backup}"))?;
        ok(&manager.docker, &deploy)?;
        let value = eventually("the task runs", SOON, || read(&manager, "shop_pw"))?;
        warns(&manager, WARNING, true)?;
        manager.kill()?;
        if restarts {
            worker.restart()?;
        }

        let new = scene.waxseal("new")?;
        let addr = new.remote();
        ok(
            &new.cli,
            &format!("backup restore --advertise-addr {addr} --listen-addr {addr} {backup}"),
        )?;
        ok(&worker.cli, &format!("manager peer {addr}"))?;
        let approval = new.cli.run(&["node", "approve", "--restored"])?;
        let steps = approval.out();
        ensure!(
            approval.code == 1 && !steps.contains(&value),
            "{approval:?}"
        );
        ensure!(steps.contains("can't verify") == restarts, "{steps}");
        for command in ["node export-values ", "node import-values "] {
            ensure!(steps.contains(command), "{steps}");
        }
        let file = scene.dir().join("saved").display().to_string();
        let export = format!("node export-values {file}");
        ok(&worker.cli, &export)?;
        ensure!(fs::metadata(&file)?.mode() & 0o777 == 0o600);
        rejects(&worker.cli, &export, "already exists")?;
        rejects(
            &new.cli,
            &format!("node import-values {pass}"),
            "isn't a complete export",
        )?;
        let preview = ok(&new.cli, &format!("node import-values --dry-run {file}"))?;
        ensure!(preview.contains("would save secret shop_pw"), "{preview}");
        let imported = ok(&new.cli, &format!("node import-values {file}"))?;
        ensure!(
            imported.contains("approved") && !imported.contains(&value),
            "{imported}"
        );
        ok(&new.docker, &deploy)?;
        has_value(&new, "shop_pw", &value)?;
        warns(&new, WARNING, true)?;
        ok(&new.cli, &format!("backup create {backup}2"))?;
        warns(&new, WARNING, false)?;
        leave(&worker)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_restore_names_stock_workers_and_explains_how_to_save_their_secrets() -> Result<()> {
    scenario("sources-rescue-stock", |scene| {
        let mut swarm = EngineSwarm::start(scene, 1, 1, &["--availability=drain"])?;
        let host = ok(&swarm.engines[0].docker, "info --format {{.Name}}")?;
        let manager = &swarm.managers.nodes[0];
        let pass = write(scene, "pass", "correct horse battery staple")?;
        let backup = format!("--passphrase-file {pass} {pass}.backup");
        eventually("the worker is ready", SOON, || {
            ensure!(ok(&manager.docker, "node ls")?.matches("Ready").count() == 2);
            Ok(())
        })?;
        ok(&manager.cli, &format!("backup create {backup}"))?;
        ok(&manager.cli, "secret create pw --driver generate")?;
        let create = "service create -d --name db --secret source=pw,target=/linked/pw \
                      --no-resolve-image --stop-signal KILL";
        // From the host, this link leads to the host's own directory.
        let engine = &swarm.engines[0].docker;
        ok(
            engine,
            "run --name base --network none bb:1 busybox ln -s /run /linked",
        )?;
        ok(engine, "commit base linked:1")?;
        ok(
            &manager.docker,
            &format!("{create} linked:1 busybox sleep 1000"),
        )?;
        // After a chroot, the mount table no longer shows where the files are.
        let jailed = "busybox mkdir /j; busybox cp -a /bin /j; exec busybox chroot /j sleep 999";
        let create = create.replace("--name db", "--name jailed --config conf") + " bb:1 sh -c";
        ok(&manager.cli, &format!("config create conf {pass}"))?;
        manager
            .docker
            .ok(&[&words(&create)[..], &[jailed]].concat())?;
        let pid = swarm.containers("jailed", 1)?.remove(0).pid()?;
        eventually("the task has changed its root", SOON, || {
            ensure!(!Path::new(&format!("/proc/{pid}/root/conf")).exists());
            Ok(())
        })?;
        let id = swarm.containers("db", 1)?.remove(0).id;
        let value = ok(
            &swarm.engines[0].docker,
            &format!("exec {id} busybox cat /linked/pw"),
        )?;
        swarm.managers.nodes[0].kill()?;

        let new = scene.waxseal("new")?;
        let addr = new.remote();
        let restore =
            format!("backup restore --advertise-addr {addr} --listen-addr {addr} {backup}");
        let mut steps = String::new();
        let restored = ok(&new.cli, &restore)?;
        ensure!(
            restored.contains(&format!("3. Copy the secrets from the tasks on {host},")),
            "{restored}"
        );
        for line in ["node returns", "node approve --restored"] {
            let output = new.cli.run(&words(line))?;
            steps = output.err();
            ensure!(
                output.code == 0 && steps.contains(&format!(": {host}\n")),
                "{output:?}"
            );
        }
        let copy = steps
            .split("\n\n")
            .find(|line| line.contains("umask"))
            .context("no command")?;
        let script = format!(
            "cd {} && {copy} >/dev/null && cat saved/db.1.*/run/pw",
            scene.dir().display()
        );
        let shell = swarm.engines[0].docker.by(Path::new("/bin/sh"));
        ensure!(shell.ok(&["-c", &script])? == value);
        let script = format!("cat {}/saved/jailed.1.*/*", scene.dir().display());
        let saved = shell.ok(&["-c", &script])?;
        ensure!(saved.contains(&value) && saved.contains("horse"));
        Ok(())
    })
}
