//! Tests that a recovery that can undo a revocation warns about it and starts a new origin.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use waxseal_cluster::FEATURE_LEVEL;
use waxseal_tests::{
    DaemonOptions, Managers, Waxseal, eventually, fault::LEVEL_VARIABLE, local_scenario, run,
};

use super::{SOON, list, save};

/// Stops the daemon, and replaces its data directory with a copy.
fn replace_with_copy(node: &mut Waxseal) -> Result<()> {
    node.stop()?;
    let (root, original) = (node.data_root(), node.dir().join("original"));
    fs::rename(root, &original)?;
    let copied = run(Command::new("cp").arg("-a").arg(&original).arg(root), SOON)?;
    ensure!(copied.code == 0, "{}", copied.err());
    Ok(fs::remove_dir_all(original)?)
}

fn warns(node: &Waxseal) -> Result<bool> {
    let status = node.engine.get("/waxseal/v1/status")?;
    Ok(status["concerns"]
        .to_string()
        .contains("credentials_may_be_stale"))
}

#[test]
fn a_manager_that_starts_from_a_copy_warns_until_an_operator_dismisses_it() -> Result<()> {
    local_scenario("audit-copy", |scene| {
        let mut node = scene.waxseal("node")?;
        node.init(&[])?;
        let key = node.cli.ok(&["audit", "key"])?;
        let start = |node: &mut Waxseal| {
            node.up()?;
            eventually("the manager is back", SOON, || {
                node.cli.ok(&["audit", "key"])
            })
        };
        node.stop()?;
        ensure!(start(&mut node)? == key && !warns(&node)?);
        let checkpoint = save(&node, "checkpoint", scene.dir())?;
        replace_with_copy(&mut node)?;
        let new_key = start(&mut node)?;
        ensure!(new_key != key && warns(&node)?);
        let export = save(&node, "export", scene.dir())?;
        let verify = format!("audit verify {export} --key {new_key} --checkpoint {checkpoint}");
        ensure!(node.cli.ok_line(&verify)?.contains("extends"));
        node.stop()?;
        ensure!(start(&mut node)? == new_key && warns(&node)?);
        node.cli.ok(&["swarm", "dismiss-recovery"])?;
        ensure!(!warns(&node)? && list(&node, &["--action", "recovery"])?.len() == 2);
        Ok(())
    })
}

#[test]
fn a_recovery_is_recorded_after_a_restart_that_interrupted_it() -> Result<()> {
    local_scenario("audit-late", |scene| {
        // At this level, the command can't commit.
        let options = DaemonOptions {
            faults: true,
            environment: vec![(LEVEL_VARIABLE, "13".to_owned())],
            ..DaemonOptions::default()
        };
        let mut node = Waxseal::start(scene, "node", &options)?;
        node.init(&[])?;
        replace_with_copy(&mut node)?;
        node.up()?;
        eventually("the manager is back", SOON, || list(&node, &[]))?;
        ensure!(!warns(&node)?);
        node.set_variable(LEVEL_VARIABLE, FEATURE_LEVEL.to_string());
        node.restart()?;
        eventually("the manager warns", SOON, || {
            ensure!(warns(&node)?);
            Ok(())
        })
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn several_managers_warn_only_if_a_quorum_may_have_lost_changes() -> Result<()> {
    local_scenario("audit-copies", |scene| {
        let mut group = Managers::start(scene, 3, &[])?;
        for copies in [1, 3] {
            for (index, node) in group.nodes.iter_mut().enumerate() {
                if index < copies {
                    replace_with_copy(node)?;
                } else {
                    node.stop()?;
                }
            }
            group.nodes.iter_mut().try_for_each(Waxseal::up)?;
            group.settled()?;
            eventually("the warning is right", SOON, || {
                ensure!(warns(&group.nodes[0])? == (copies == 3));
                Ok(())
            })?;
        }
        group.nodes[0].cli.ok(&["swarm", "dismiss-recovery"])?;
        group.nodes[1..].iter_mut().try_for_each(Waxseal::kill)?;
        let forced = group.nodes[0]
            .cli
            .run(&["swarm", "init", "--force-new-cluster"])?;
        let said = forced.err();
        ensure!(
            forced.code == 0 && said.contains("re-created with --force-new-cluster"),
            "{said}"
        );
        Ok(())
    })
}
