//! Tests that a worker keeps the values that a recovery has lost, even after their tasks end.

use std::fs;

use anyhow::{Result, ensure};
use waxseal_tests::{Cli, EngineSwarm, GatedLayout, Scene, Waxseal, eventually, scenario};

use super::SOON;

/// Prints the task's files, and exits if the file `crash` appears in the scene's directory.
const SCRIPT: &str = "while ! busybox rm $0/crash 2>/dev/null; do \
                      busybox cat /run/secrets/* /conf; echo; busybox usleep 200000; done; exit 1";

/// A manager and a worker whose task has newer values than the manager's backup.
struct Cluster<'a> {
    scene: &'a Scene,
    manager: &'a Waxseal,
    worker: &'a mut Waxseal,
    is_container: bool,
}

fn write(cli: &Cli, line: &str, data: &str) -> Result<String> {
    let words: Vec<_> = line.split(' ').chain(["-"]).collect();
    cli.ok_with_input(&words, data.as_bytes())
}

impl Cluster<'_> {
    fn backup_args(&self) -> String {
        let directory = self.scene.dir().display();
        format!("--passphrase-file {directory}/pass {directory}/backup")
    }

    fn deploy(&self, name: &str, flags: &str) -> Result<()> {
        let directory = self.scene.dir().display().to_string();
        let image = if self.is_container {
            format!("--mount type=bind,src={directory},dst={directory} bb:1 busybox")
        } else {
            "host".to_owned()
        };
        let line = format!(
            "service create --detach --no-resolve-image --network host --stop-signal KILL \
             --restart-delay 1s --constraint node.role==worker --name {name} {flags} {image} sh -c"
        );
        let words: Vec<_> = line.split(' ').chain([SCRIPT, &directory]).collect();
        self.manager.docker.ok(&words).map(drop)
    }

    fn prints(&self, service: &str, text: &str) -> Result<()> {
        eventually(format!("{service} prints {text}"), SOON, || {
            let line = format!("service logs --raw --tail 1 {service}");
            let said = self.manager.docker.ok_line(&line)?;
            ensure!(said.lines().any(|line| line == text), "{said}");
            Ok(())
        })
    }

    /// Changes a secret and a config in place after a backup, and then erases the manager's state.
    fn lose_changes(&self) -> Result<()> {
        let cli = &self.manager.cli;
        write(cli, "secret create pw", "old")?;
        write(cli, "config create --template-driver golang conf", "-a")?;
        self.deploy("db", "--secret pw --config conf")?;
        self.prints("db", "old-a")?;
        fs::write(
            self.scene.dir().join("pass"),
            "correct horse battery staple",
        )?;
        cli.ok_line(&format!("backup create {}", self.backup_args()))?;
        write(cli, "secret update --immediate --wait pw", "new")?;
        write(
            cli,
            "config update --immediate --wait conf",
            "-{{.Service.Name}}",
        )?;
        self.prints("db", "new-db")?;
        cli.ok_line("swarm leave --force").map(drop)
    }

    fn restore(&self) -> Result<()> {
        let (address, backup) = (self.manager.remote(), self.backup_args());
        self.manager.cli.ok_line(&format!(
            "backup restore --keep-root --advertise-addr {address} --listen-addr {address} {backup}"
        ))?;
        self.manager
            .cli
            .ok_line("node approve --restored")
            .map(drop)
    }

    fn crash(&self) -> Result<()> {
        let file = self.scene.dir().join("crash");
        fs::write(&file, "")?;
        eventually("the task exits", SOON, || {
            ensure!(!file.exists());
            Ok(())
        })
    }

    /// Waits until `doctor` reports newer data with this text, or until it reports none.
    fn finds(&self, text: Option<&str>) -> Result<()> {
        eventually(format!("doctor finds {text:?}"), SOON, || {
            let said = self.manager.cli.run(&["doctor", "--format", "json"])?.out();
            ensure!(
                said.contains("task_has_newer_data") == text.is_some(),
                "{said}"
            );
            ensure!(said.contains(text.unwrap_or("findings")), "{said}");
            Ok(())
        })
    }

    /// Imports the values, and checks that new tasks get them and that the worker drops its copies.
    fn save(&self) -> Result<()> {
        let values = self.worker.cli.ok_line("node export-values -")?;
        write(&self.manager.cli, "node import-values", &values)?;
        self.finds(None)?;
        self.manager.cli.ok_line("service rm db")?;
        self.has_dropped_values()?;
        self.deploy("web", "--secret pw --config conf")?;
        self.prints("web", "new-web")
    }

    fn has_dropped_values(&self) -> Result<()> {
        eventually("the worker has no values", SOON, || {
            let listed = self.worker.engine.get("/waxseal/v1/task-files")?;
            ensure!(listed["files"] == serde_json::json!([]), "{listed}");
            Ok(())
        })
    }
}

fn play(
    name: &str,
    is_container: bool,
    steps: impl Fn(&mut Cluster<'_>) -> Result<()>,
) -> Result<()> {
    scenario(name, |scene| {
        let (mut swarm, mut native);
        let nodes = if is_container {
            let layout = GatedLayout {
                managers: 1,
                workers: 1,
                first_engine: 1,
                ..GatedLayout::default()
            };
            swarm = EngineSwarm::gated_with(scene, layout, |_, _| {})?;
            &mut swarm.managers.nodes
        } else {
            native = vec![scene.waxseal("manager")?, scene.waxseal("worker")?];
            native[0].init(&[])?;
            native[1].join(&native[0].worker_token()?, &native[0].remote())?;
            &mut native
        };
        let [manager, worker] = nodes.get_disjoint_mut([0, 1])?;
        let mut cluster = Cluster {
            scene,
            manager,
            worker,
            is_container,
        };
        steps(&mut cluster)?;
        cluster
            .worker
            .docker
            .ok_line("swarm leave --force")
            .map(drop)
    })
}

const IN_MEMORY: Option<&str> = Some("config conf, secret pw than the managers, only in memory");

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_container_that_crashes_after_the_approval_loses_nothing() -> Result<()> {
    play("kept-container", true, |cluster| {
        cluster.lose_changes()?;
        cluster.restore()?;
        cluster.crash()?;
        cluster.prints("db", "old-a")?;
        cluster.finds(IN_MEMORY)?;
        // Provisioning that runs again, or an attempt to repair the worker, erases nothing.
        write(&cluster.manager.cli, "secret update pw", "old")?;
        let error = cluster.worker.docker.fails(&["swarm", "leave"])?;
        ensure!(error.contains("the only copy"), "{error}");
        cluster.finds(IN_MEMORY)?;
        cluster.save()
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_rollback_discards_the_value_of_a_running_task() -> Result<()> {
    play("kept-rollback", false, |cluster| {
        cluster.lose_changes()?;
        cluster.restore()?;
        let cli = &cluster.manager.cli;
        cli.ok_line("secret rollback pw --to 1 --detach")?;
        cli.ok_line("config rollback conf --to 1 --detach")?;
        cluster.prints("db", "old-a")?;
        // The task had only the template's output, so the daemon's copy remains.
        cluster.finds(Some("a newer value of config conf than the managers"))
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn an_export_from_a_restarted_worker_is_imported_after_a_crash() -> Result<()> {
    play("kept-export", false, |cluster| {
        cluster.lose_changes()?;
        cluster.restore()?;
        cluster.worker.restart()?;
        let values = eventually("the worker exports the value", SOON, || {
            let values = cluster.worker.cli.ok_line("node export-values -")?;
            let export: serde_json::Value = serde_json::from_str(&values)?;
            let check = export["values"][0]["check"].as_u64();
            ensure!(check > Some(0), "the worker hasn't reconnected");
            Ok(values)
        })?;
        cluster.crash()?;
        cluster.finds(Some("secret pw, which is now lost"))?;
        let import = ["node", "import-values", "-"];
        let said = cluster
            .manager
            .cli
            .run_with_input(&import, values.as_bytes())?;
        ensure!(said.out().contains("saved secret pw"), "{said:?}");
        cluster.finds(Some("config conf, which is now lost"))
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_node_forgets_the_values_of_its_previous_cluster() -> Result<()> {
    play("kept-moved", false, |cluster| {
        cluster.lose_changes()?;
        let (manager, worker) = (cluster.manager, &*cluster.worker);
        worker.cli.ok_line("swarm leave")?;
        manager.init(&[])?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        ensure!(manager.cli.ok_line("node returns --quiet")?.is_empty());
        cluster.finds(None)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn values_outlive_a_crash_without_managers_and_a_second_recovery() -> Result<()> {
    play("kept-twice", false, |cluster| {
        cluster.lose_changes()?;
        cluster.crash()?;
        cluster.restore()?;
        cluster.prints("db", "old-a")?;
        cluster.finds(IN_MEMORY)?;
        cluster.manager.cli.ok_line("swarm leave --force")?;
        cluster.restore()?;
        // A worker rejects a second restore of the same backup until it's told to rejoin.
        let (token, address) = (cluster.manager.worker_token()?, cluster.manager.remote());
        let rejoin = format!("node rejoin --detach --token {token} {address}");
        let said = cluster.worker.cli.ok_line(&rejoin)?;
        if let Some(approval) = said
            .split('`')
            .find_map(|it| it.strip_prefix("waxseal node approve"))
        {
            cluster
                .manager
                .cli
                .ok_line(&format!("node approve{approval}"))?;
        }
        cluster.finds(IN_MEMORY)?;
        cluster.save()
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn values_outlive_their_service_and_their_secret() -> Result<()> {
    play("kept-removed", false, |cluster| {
        cluster.lose_changes()?;
        cluster.restore()?;
        for line in ["service rm db", "secret rm pw", "config rm conf"] {
            cluster.manager.docker.ok_line(line)?;
        }
        cluster.finds(IN_MEMORY)?;
        let values = cluster.worker.cli.ok_line("node export-values -")?;
        write(&cluster.manager.cli, "node import-values", &values)?;
        cluster.finds(None)?;
        cluster.has_dropped_values()?;
        cluster.deploy("web", "--secret pw --config conf")?;
        cluster.prints("web", "new-web")
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_lost_value_is_reported_until_it_is_discarded() -> Result<()> {
    play("kept-lost", false, |cluster| {
        cluster.lose_changes()?;
        cluster.restore()?;
        cluster.crash()?;
        cluster.finds(IN_MEMORY)?;
        cluster.worker.restart()?;
        cluster.finds(Some("config conf, secret pw, which is now lost"))?;
        let cli = &cluster.manager.cli;
        let id = cli.ok_line("node returns --quiet")?;
        cli.ok_line(&format!("node rm --force {id}"))?;
        cli.fails(&["node", "approve", &id])?;
        cluster.finds(Some("config conf, secret pw, which is now lost"))?;
        cli.ok_line(&format!("node approve --discard-unsaved {id}"))?;
        cluster.finds(None)
    })
}
