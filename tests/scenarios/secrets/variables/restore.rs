//! Tests a restore after a variable was rotated, which replaced the task that the backup lists.

use std::fs;

use anyhow::{Result, ensure};
use waxseal_tests::{EngineSwarm, GatedLayout, scenario};

use super::{create, prints};
use crate::secrets::versions::update;

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_printed_commands_save_a_rotated_value_from_its_container() -> Result<()> {
    restore("variables-restore", false)
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_node_does_not_wait_for_a_container_that_is_gone() -> Result<()> {
    restore("variables-restore-gone", true)
}

fn restore(name: &str, restarts: bool) -> Result<()> {
    scenario(name, |scene| {
        let layout = GatedLayout {
            managers: 1,
            workers: 1,
            first_engine: 1,
            ..GatedLayout::default()
        };
        let mut swarm = EngineSwarm::gated_with(scene, layout, |_, _| {})?;
        let [manager, worker] = [0, 1].map(|index| &swarm.managers.nodes[index]);
        let (cli, directory) = (&manager.cli, scene.dir().display());
        cli.ok_with_input(&["secret", "create", "pw", "-"], b"one")?;
        // In the image, the secret's path contains a link that would lead to the host's files.
        worker
            .docker
            .ok_line("run --name base --network none bb:1 busybox ln -s /run /linked")?;
        worker.docker.ok_line("commit base linked:1")?;
        let command = ["linked:1", "sh", "-c", "echo \"PW=$PW;\"; exec sleep 999"];
        let flags = "--secret source=pw,target=/linked/pw --label waxseal.env.PW=/linked/pw \
                     --stop-signal KILL";
        create(&manager.docker, "db", flags, &command)?;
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

        ensure!(steps.contains("waxseal node export-values "), "{steps}");
        let format = "{{.State.Pid}}";
        let pid = worker
            .docker
            .ok_line(&format!("inspect -f {format} {container}"))?;
        worker
            .cli
            .ok_line(&format!("node copy-file {pid} /linked/pw {directory}/copy"))?;
        ensure!(fs::read(scene.dir().join("copy"))? == b"rotated-marker\n");
        worker
            .cli
            .ok_line(&format!("node export-values {directory}/values"))?;
        if restarts {
            swarm.managers.nodes[1].restart()?;
            swarm.engines[0].stop()?;
            swarm.engines[0].up()?;
            prints(swarm.docker(), "service logs db", "PW=one;")?;
        }
        let [manager, worker] = [0, 1].map(|index| &swarm.managers.nodes[index]);
        // Even if the node has rejoined, the managers still know that they lack the value.
        manager
            .cli
            .ok_line(&format!("node import-values {directory}/values"))?;
        prints(&manager.docker, "service logs db", "PW=rotated-marker;")?;
        prints(&manager.docker, "service ls", "1/1")?;
        worker.docker.ok_line("swarm leave --force").map(drop)
    })
}
