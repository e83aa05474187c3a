//! Tests that all managers hold the same audit log.

use std::{collections::BTreeMap, fs};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_tests::{
    DaemonOptions, Managers, SecretLoad, Waxseal, eventually,
    fault::{Fault, Op},
    local_scenario, manager_token, next_write, node_id,
};

use super::{SOON, list, save};
use crate::storage::snapshots::{compact_often, wait_for, write_until_purged};

#[test]
#[ignore = "slow; run tests/run"]
fn all_managers_hold_every_acknowledged_change_exactly_once() -> Result<()> {
    local_scenario("audit", |scene| {
        let mut group = Managers::start(scene, 3, &[])?;
        compact_often(&group.nodes[0])?;
        let key = save(&group.nodes[0], "key", scene.dir())?;
        let mut made = Vec::new();
        // 1. Leaders are killed under load. They stay offline until the Raft log has been purged,
        //    so they get a snapshot and must fetch the records that they missed.
        for round in 0..3 {
            let leader = group.leader(0)?;
            let other = (leader + 1) % 3;
            let loads = [leader, other].map(|index| {
                SecretLoad::start(&group.nodes[index].engine, &format!("r{round}m{index}"), 2)
            });
            wait_for(&loads[0], 30)?;
            group.nodes[leader].kill()?;
            made.extend(loads.into_iter().flat_map(SecretLoad::finish));
            next_write(&group.nodes[other].engine, &format!("next{round}"), SOON)?;
            made.extend(write_until_purged(&group.nodes[other], round)?);
            group.nodes[leader].up()?;
            group.settled()?;
        }
        let checkpoint = save(&group.nodes[0], "checkpoint", scene.dir())?;
        // 2. A manager is replaced, and its copy of the log is removed.
        let old = group.nodes.remove(0);
        let old_id = node_id(&old.engine)?;
        let segments = old.data_root().join("swarm/raft/audit");
        ensure!(segments.exists());
        group.nodes[0].cli.ok(&["node", "demote", &old_id])?;
        eventually("the demoted manager has no records", SOON, || {
            ensure!(!segments.exists());
            Ok(())
        })?;
        let new = scene.waxseal("new")?;
        new.join(&manager_token(&group.nodes[0])?, &group.nodes[0].remote())?;
        group.nodes.push(new);
        group.settled()?;
        // 3. All managers export the same bytes, which extend the earlier checkpoint.
        let export = eventually("the exports are identical", SOON, || {
            let export = |node: &Waxseal| node.cli.ok(&["audit", "export"]);
            let exports = group.nodes.iter().map(export);
            let mut exports = exports.collect::<Result<Vec<_>>>()?;
            exports.dedup();
            ensure!(exports.len() == 1, "the exports differ");
            Ok(exports.remove(0))
        })?;
        let log = fs::read_to_string(group.nodes[2].log())?;
        ensure!(log.contains("fetched missing audit records"));
        let verify = [
            "audit",
            "verify",
            "--key",
            &key,
            "--checkpoint",
            &checkpoint,
        ];
        let words = [&verify[..], &["-"]].concat();
        old.cli.ok_with_input(&words, export.as_bytes())?;
        // 4. The log has exactly one record for each secret, acknowledged or not.
        let mut created = BTreeMap::new();
        for line in export.lines().filter(|line| line.contains("secret.create")) {
            let record: Value = serde_json::from_str(line)?;
            let name = record["secret"].as_str().context("no name")?.to_owned();
            let earlier = created.insert(name, record["secret_id"].clone());
            ensure!(earlier.is_none(), "recorded twice: {line}");
        }
        let mut names = group.nodes[2].secret_names()?;
        names.sort();
        ensure!(created.keys().eq(&names), "the log and the state differ");
        for secret in made {
            ensure!(created.get(&secret.name).is_some_and(|id| *id == secret.id));
        }
        Ok(())
    })
}

#[test]
fn the_log_reports_disk_problems() -> Result<()> {
    local_scenario("audit-disk", |scene| {
        let options = DaemonOptions {
            faults: true,
            ..DaemonOptions::default()
        };
        let mut node = Waxseal::start(scene, "node", &options)?;
        node.init(&[])?;
        eventually("the log starts", SOON, || list(&node, &[]))?;
        // 1. A full disk causes a warning until there is space again.
        let fault = Fault::on(&node);
        let warns = |expected: bool| {
            eventually("the warning is current", SOON, || {
                let status = node.cli.run(&["status"])?.out();
                let is_shown = status.contains("no disk space for this manager's audit log");
                ensure!(is_shown == expected, "{status}");
                Ok(())
            })
        };
        fault.full("audit/", Op::Write)?;
        node.cli
            .ok_with_input(&["secret", "create", "full", "-"], b"x")?;
        warns(true)?;
        fault.clear()?;
        warns(false)?;
        // 2. Any other error stops the manager, and a restart recovers the records.
        fault.broken("audit/", Op::Write)?;
        // The change is committed, but the manager may stop before it responds.
        node.cli
            .run_with_input(&["secret", "create", "broken", "-"], b"x")?;
        node.reaches("error")?;
        let error = node.engine.get("/info")?["Swarm"]["Error"].to_string();
        ensure!(error.contains("raft/audit/"), "{error}");
        node.restart()?;
        node.reaches("active")?;
        let records = list(&node, &["--action", "secret.create"])?;
        ensure!(records.len() == 2, "{records:?}");
        Ok(())
    })
}
