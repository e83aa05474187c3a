//! Tests tasks that hold newer data than a restored backup.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::json;
use waxseal_tests::scenario;

use super::{READ, create, has_said, update};

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_task_keeps_data_that_is_newer_than_the_backup() -> Result<()> {
    restore("versions-restore", false)
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn newer_data_is_saved_through_a_pipe() -> Result<()> {
    restore("versions-restore-import", true)
}

fn restore(name: &str, imports: bool) -> Result<()> {
    scenario(name, |scene| {
        let (mut manager, mut worker) = (scene.waxseal("manager")?, scene.waxseal("worker")?);
        manager.init(&[])?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        for name in ["key", "other"] {
            manager
                .docker
                .ok_with_input(&["secret", "create", name, "-"], b"one")?;
        }
        let flags = [
            "--secret=key",
            "--secret=other",
            "--constraint=node.role==worker",
        ];
        create(&manager.docker, "db", &flags, READ)?;
        has_said(&manager.docker, "db", &["one"])?;
        update(&manager.cli, "key", b"two")?;
        has_said(&manager.docker, "db", &["one", "two"])?;
        let [pass, backup] =
            ["pass", "backup"].map(|name| scene.dir().join(name).display().to_string());
        fs::write(&pass, "correct horse battery staple")?;
        manager
            .cli
            .ok(&["backup", "create", "--passphrase-file", &pass, &backup])?;
        update(&manager.cli, "key", b"three")?;
        has_said(&manager.docker, "db", &["one", "three", "two"])?;
        // 1. The worker's daemon restarts too, so only the task's files have the newest data.
        manager.kill()?;
        worker.restart()?;
        let new = scene.waxseal("new")?;
        let addr = new.remote();
        let restore = [
            "backup",
            "restore",
            "--advertise-addr",
            &addr,
            "--listen-addr",
            &addr,
            "--passphrase-file",
            &pass,
            &backup,
        ];
        let said = new.cli.ok(&restore)?;
        ensure!(said.contains(&format!("manager peer {addr}")), "{said}");
        worker.cli.ok(&["manager", "peer", &addr])?;
        let said = new.cli.ok(&["node", "approve", "--restored"])?;
        ensure!(
            said.contains("until you choose a version") && said.contains("secret key"),
            "{said}"
        );
        ensure!(!said.contains("secret other"), "{said}");
        let shown = new.cli.run(&["secret", "ps", "key"])?;
        ensure!(
            shown.out().contains("unknown") && shown.err().contains("rollback key --to 2"),
            "{shown:?}"
        );
        if imports {
            let values = worker.cli.ok_line("node export-values -")?;
            let import = ["node", "import-values", "-"];
            let said = new.cli.ok_with_input(&import, values.as_bytes())?;
            ensure!(
                said.contains("saved secret key") && !said.contains("other"),
                "{said}"
            );
            ensure!(new.engine.get("/waxseal/v1/restore/tasks")? == json!([]));
            // A new task gets the saved data.
            create(&new.docker, "web", &flags, READ)?;
            has_said(&new.docker, "web", &["three"])?;
            return worker.docker.ok_line("swarm leave --force").map(drop);
        }
        // 2. Changing another secret doesn't overwrite that data.
        let said = new
            .cli
            .fails_with_input(&["secret", "update", "--wait", "other", "-"], b"x")?;
        ensure!(said.contains("newer data for secret key"), "{said}");
        has_said(&new.docker, "db", &["one", "three", "two"])?;
        // 3. The operator's decision does overwrite it, and the lost version's number isn't reused.
        new.cli
            .ok(&["secret", "rollback", "--wait", "key", "--to", "2"])?;
        has_said(&new.docker, "db", &["one", "three", "two", "two"])?;
        let said = update(&new.cli, "key", b"four")?;
        ensure!(!said.contains("version 3\n"), "{said}");
        has_said(&new.docker, "db", &["four", "one", "three", "two", "two"])?;
        worker.docker.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}
