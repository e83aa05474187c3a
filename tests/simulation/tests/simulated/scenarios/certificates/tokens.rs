//! Tests the limits of join tokens.

use std::{thread::sleep, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_simulation::{Node, simulate};
use waxseal_tests::eventually;

/// Returns a token's entry in `waxseal join-token ls`.
fn token(manager: &Node, label: &str) -> Result<Value> {
    let tokens: Value =
        serde_json::from_str(&manager.cli.ok(&["join-token", "ls", "--format", "json"])?)?;
    let tokens = tokens.as_array().context("no list")?;
    let is_it = |token: &&Value| token["labels"]["for"] == label;
    Ok(tokens.iter().find(is_it).context("no such token")?.clone())
}

fn create(manager: &Node, label: &str, words: &[&str]) -> Result<String> {
    let label = format!("for={label}");
    let mut all = vec!["join-token", "create", "-q", "--label", &label];
    all.extend(words);
    manager.cli.ok(&all)
}

#[test]
fn joins_are_refused_for_what_limits_their_token() -> Result<()> {
    simulate(|| {
        let manager = Node::start("manager")?;
        manager.init(&[])?;
        let worker = Node::start("worker")?;
        let refused = |token: &str, text: &str| -> Result<()> {
            let remote = manager.remote();
            let said = worker
                .cli
                .fails(&["swarm", "join", "--token", token, &remote])?;
            ensure!(said.contains(text), "{said}");
            worker.reaches("inactive")
        };
        // 1. A token is rejected after it expires, from other networks, or after it is revoked.
        let short = create(&manager, "short", &["--ttl", "1s"])?;
        sleep(Duration::from_secs(2));
        refused(&short, "has expired\nhint: create a new token")?;
        let far = create(&manager, "far", &["--cidr", "198.51.100.0/24"])?;
        refused(&far, "does not allow joins from 192.0.2.")?;
        let revoked = create(&manager, "revoked", &[])?;
        let id = token(&manager, "revoked")?["id"].clone();
        let id = id.as_str().context("no id")?;
        manager.cli.ok(&["join-token", "revoke", &id[..12]])?;
        refused(&revoked, "was revoked\nhint: create a new token")?;
        // 2. A single use admits one node, and the stored record doesn't contain the token.
        let once = create(&manager, "once", &["--cidr", "192.0.2.0/24"])?;
        worker.join(&once, &manager.remote())?;
        ensure!(token(&manager, "once")?["standing"] == "spent");
        let list = manager.cli.ok(&["join-token", "ls", "--format", "json"])?;
        let secret = once.rsplit('-').next().context("no secret")?;
        ensure!(!list.contains(secret), "the list shows a token");
        let table = manager.cli.ok(&["join-token", "ls"])?;
        ensure!(table.contains("spent") && table.contains("1/1"), "{table}");
        worker.cli.ok(&["swarm", "leave"])?;
        refused(&once, "has no uses left (1 of 1 used)")?;
        // 3. The cluster's regular join tokens have no limits.
        worker.join(&manager.worker_token()?, &manager.remote())?;
        worker.cli.ok(&["swarm", "leave"])?;
        manager.cli.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

#[test]
fn the_json_results_are_enough_to_join() -> Result<()> {
    simulate(|| {
        let (manager, worker) = (Node::start("manager")?, Node::start("worker")?);
        let json = |line: &str| -> Result<Value> {
            Ok(serde_json::from_str(
                &manager.cli.ok_line(&format!("{line} --format json"))?,
            )?)
        };
        let cluster = json(&format!("swarm init --advertise-addr {}", manager.remote()))?;
        ensure!(cluster["autolock"] == false);
        let created = json("join-token create")?;
        let field = |name: &'static str| created[name].as_str().context(name);
        worker.join(field("token")?, field("address")?).map(drop)
    })
}

#[test]
fn a_removed_manager_cannot_join_again_with_the_tokens_that_it_knew() -> Result<()> {
    simulate(|| {
        let (first, retired) = (Node::start("first")?, Node::start("retired")?);
        first.init(&[])?;
        let (worker_token, manager_token) = (first.worker_token()?, first.manager_token()?);
        let limited = create(&first, "fleet", &["--role", "manager", "--uses", "5"])?;
        retired.join(&limited, &first.remote())?;
        eventually("the manager is demoted", Duration::from_secs(60), || {
            first.cli.ok_line("node demote retired")
        })?;
        ensure!(first.manager_token()? == manager_token);
        let removal = first.cli.run(&["node", "rm", "--force", "retired"])?;
        let said = removal.err();
        for text in ["replaced the manager join token", "revoked the limited"] {
            ensure!(said.contains(text), "{said}");
        }
        retired.cli.ok_line("swarm leave --force")?;
        let said = retired.join_fails(&manager_token, &first.remote())?;
        let hint = "necessary to join this cluster\nhint: the token may have been replaced";
        ensure!(said.contains(hint), "{said}");
        let said = retired.join_fails(&limited, &first.remote())?;
        ensure!(said.contains("was revoked"), "{said}");
        ensure!(first.worker_token()? == worker_token);
        retired.join(&first.manager_token()?, &first.remote())?;
        Ok(())
    })
}

#[test]
fn a_former_administrators_other_credentials_are_named() -> Result<()> {
    simulate(|| {
        let manager = Node::start("manager")?;
        manager.init(&[])?;
        for (name, role, change, is_named) in [
            ("ann", "admin", &["rm", "ann"][..], true),
            ("bob", "admin", &["update", "bob", "--role", "viewer"], true),
            ("cat", "admin", &["update", "cat", "--role", "admin"], false),
            ("dan", "viewer", &["rm", "dan"], false),
        ] {
            manager.cli.ok(&["user", "add", name, "--role", role])?;
            let output = manager.cli.run(&[&["user"], change].concat())?;
            let said = output.err();
            ensure!(said.contains("unlock-key --rotate") == is_named, "{said}");
        }
        Ok(())
    })
}
