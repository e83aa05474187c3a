//! Imports the directories that were recorded with each supported engine version.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_tests::{Scene, local_scenario, node_id};

use super::snapshot::Snapshot;

/// Holds each recording's archive, its objects as Docker reported them, and its unlock key.
const DATA: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../cluster/takeover/tests/data"
);

#[test]
fn state_from_engine_20_10_is_imported() -> Result<()> {
    local_scenario("import-20", |scene| {
        import(scene, "20.10-locked")?;
        import(scene, "20.10-snapshot")
    })
}

#[test]
fn state_from_engine_28_5_is_imported() -> Result<()> {
    local_scenario("import-28", |scene| {
        import(scene, "28.5-locked")?;
        import(scene, "28.5-unlocked")
    })
}

fn import(scene: &Scene, name: &str) -> Result<()> {
    let path = |extension: &str| format!("{DATA}/{name}.{extension}");
    let recorded: Value = serde_json::from_slice(&fs::read(path("json"))?)?;
    let is_locked = Path::new(&path("key")).exists();
    let key = is_locked.then(|| fs::read(path("key"))).transpose()?;
    let mut daemon = scene.waxseal(name)?;
    let (archive, remote) = (path("tar.gz"), daemon.remote());
    let import = ["takeover", "import", "--yes", &archive];
    let addresses = ["--listen-addr", &remote, "--advertise-addr", &remote];
    let input = key.as_deref().unwrap_or_default();
    let words = [import, addresses].concat();
    daemon.cli.ok_with_input(&words, input)?;
    // The state must also be on disk.
    daemon.restart()?;
    if let Some(key) = key {
        daemon.reaches("locked")?;
        daemon.unlock(String::from_utf8(key)?.trim())?;
    }
    daemon.reaches("active")?;
    let own = node_id(&daemon.engine)?;
    ensure!(recorded["nodes"][0]["ID"] == own, "the node ID is {own}");
    // The engine stopped its tasks after the recording, so only their IDs are compared.
    for task in recorded["tasks"].as_array().context("no tasks")? {
        let id = task["ID"].as_str().context("no ID")?;
        daemon.engine.get(&format!("/tasks/{id}"))?;
    }
    let before = Snapshot::definitions(|kind| Ok(recorded[kind].clone()))?;
    let after = Snapshot::definitions(|kind| daemon.engine.get(&format!("/{kind}")))?;
    before.survives_as(&after).context(name.to_owned())
}
