//! Imports the state of a stopped stock manager.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use waxseal_tests::{Scene, StockSwarm, Waxseal, run, scenario};

use super::{SOON, create, files, node_is, runs, say, snapshot::Snapshot, task_reads};

/// A well-formed unlock key that belongs to no swarm.
const WRONG_KEY: &str = "SWMKEY-1-AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_directory_is_imported_while_the_worker_keeps_its_containers() -> Result<()> {
    scenario("import", |scene| {
        import_stopped(scene, |directory| Ok(directory.to_owned()))
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn an_archive_is_imported_while_the_worker_keeps_its_containers() -> Result<()> {
    scenario("import-tar", |scene| {
        import_stopped(scene, |directory| {
            let archive = scene.dir().join("swarm.tar");
            let mut tar = Command::new("tar");
            let output = run(tar.arg("-cf").arg(&archive).arg(directory), SOON)?;
            ensure!(output.code == 0, "tar: {}", output.err());
            Ok(archive)
        })
    })
}

/// Stops the manager of an autolocked swarm, and imports the path that `input` returns for the
/// manager's `swarm` directory.
fn import_stopped(scene: &Scene, input: impl Fn(&Path) -> Result<PathBuf>) -> Result<()> {
    let mut swarm = StockSwarm::start(scene, 1, 1, true)?;
    let key = swarm.unlock_key.clone().context("no unlock key")?;
    let docker = swarm.docker();
    docker.ok_with_input(&["secret", "create", "password", "-"], b"swordfish")?;
    docker.ok_with_input(&["config", "create", "settings", "-"], b"color = blue")?;
    say(docker, "network create -d overlay front")?;
    let flags = "--replicas 2 --constraint node.role==worker --network front --secret password \
                 --config settings";
    create(docker, "web", flags, ":")?;
    runs(docker, "web", 2)?;
    let before = Snapshot::settled(&swarm)?.without_host(0);
    swarm.engines[0].stop()?;
    let path = input(&swarm.state_dir(0))?;
    let original = files(&path)?;
    // 1. A wrong key and a dry run change nothing.
    let daemon = &swarm.daemons[0];
    let import = ["takeover", "import", path.to_str().context("not UTF-8")?];
    let confirmed = [&import[..], &["--yes"]].concat();
    let error = daemon
        .cli
        .fails_with_input(&confirmed, WRONG_KEY.as_bytes())?;
    ensure!(error.contains("unlock key"), "{error}");
    let dry_run = [&import[..], &["--dry-run"]].concat();
    daemon.cli.ok_with_input(&dry_run, key.as_bytes())?;
    is_inactive(daemon)?;
    // 2. The worker reconnects, and every object and container is the same.
    daemon.cli.ok_with_input(&confirmed, key.as_bytes())?;
    swarm.is_taken = true;
    node_is(&swarm, 1, "Ready")?;
    before.survives_as(&Snapshot::settled(&swarm)?.without_host(0))?;
    // 3. The secret's data and the unlock key are the same.
    task_reads(&swarm, "read", "e1", &[("password", "swordfish")])?;
    swarm.daemons[0].restart()?;
    swarm.daemons[0].reaches("locked")?;
    swarm.daemons[0].unlock(&key)?;
    ensure!(files(&path)? == original, "the import changed its input");
    Ok(())
}

fn is_inactive(daemon: &Waxseal) -> Result<()> {
    let swarm = &daemon.engine.get("/info")?["Swarm"];
    ensure!(swarm["LocalNodeState"] == "inactive", "{swarm}");
    Ok(())
}
