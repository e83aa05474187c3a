//! Tests a restore after a variable was rotated, which replaced the task that the backup lists.

use std::{fs, path::Path};

use anyhow::{Result, ensure};
use waxseal_tests::{EngineSwarm, GatedLayout, scenario};

use super::{create, prints};
use crate::secrets::versions::update;

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_printed_commands_save_a_rotated_value_from_its_container() -> Result<()> {
    scenario("variables-restore", |scene| {
        let layout = GatedLayout {
            managers: 1,
            workers: 1,
            first_engine: 1,
            ..GatedLayout::default()
        };
        let swarm = EngineSwarm::gated_with(scene, layout, |_, _| {})?;
        let [manager, worker] = [0, 1].map(|it| &swarm.managers.nodes[it]);
        let (cli, directory) = (&manager.cli, scene.dir().display());
        cli.ok_with_input(&["secret", "create", "pw", "-"], b"one")?;
        let command = ["bb:1", "sh", "-c", "echo \"PW=$PW;\"; exec sleep 999"];
        create(
            &manager.docker,
            "db",
            "--secret pw --stop-signal KILL",
            &command,
        )?;
        prints(&manager.docker, "service ls", "1/1")?;
        fs::write(scene.dir().join("pass"), "correct horse battery staple")?;
        let backup = format!("--passphrase-file {directory}/pass {directory}/backup");
        cli.ok_line(&format!("backup create {backup}"))?;
        update(cli, "pw", b"rotated-marker\n")?;
        let container = worker.docker.ok_line("ps --quiet")?;

        let address = manager.remote();
        cli.ok_line("swarm leave --force")?;
        cli.ok_line(&format!(
            "backup restore --advertise-addr {address} --listen-addr {address} {backup}"
        ))?;
        let approval = cli.run(&["node", "approve", "--restored"])?;
        let steps = approval.out();
        ensure!(
            approval.code == 1 && !steps.contains("marker"),
            "{approval:?}"
        );
        ensure!(worker.docker.ok_line("ps --quiet")? == container);

        let shell = swarm.engines[0].docker.by(Path::new("/bin/sh"));
        for line in steps.lines().filter_map(|it| it.strip_prefix("    ")) {
            if line.starts_with("(umask") {
                shell.ok(&["-c", &format!("cd {directory} && {line}")])?;
            } else if let Some(update) = line.strip_prefix("waxseal secret ") {
                cli.ok_line(
                    &format!("secret {update}").replace(" pw.", &format!(" {directory}/pw.")),
                )?;
            }
        }
        prints(&manager.docker, "service logs db", "PW=rotated-marker;")?;
        prints(&manager.docker, "service ls", "1/1")?;
        worker.docker.ok_line("swarm leave --force").map(drop)
    })
}
