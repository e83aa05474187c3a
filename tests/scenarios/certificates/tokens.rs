//! Tests limited tokens with Waxseal nodes and a stock Docker Engine.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_tests::{Waxseal, eventually, local_scenario, scenario};

const SOON: Duration = Duration::from_secs(30);

/// Returns a token's entry in `waxseal join-token ls`.
fn token(manager: &Waxseal, label: &str) -> Result<Value> {
    let tokens: Value =
        serde_json::from_str(&manager.cli.ok(&["join-token", "ls", "--format", "json"])?)?;
    let tokens = tokens.as_array().context("no list")?;
    let is_it = |token: &&Value| token["labels"]["for"] == label;
    Ok(tokens.iter().find(is_it).context("no such token")?.clone())
}

fn create(manager: &Waxseal, label: &str, words: &[&str]) -> Result<String> {
    let label = format!("for={label}");
    let mut all = vec!["join-token", "create", "-q", "--label", &label];
    all.extend(words);
    manager.cli.ok(&all)
}

#[test]
fn tokens_that_are_not_made() -> Result<()> {
    local_scenario("no-token", |scene| {
        let manager = scene.waxseal("manager")?;
        manager.init(&[])?;
        for (words, text) in [
            (&["--ttl", "0s"][..], "between one second and one year"),
            (&["--ttl", "400days"], "between one second and one year"),
            (&["--uses", "0"], "between 1 and 10000 uses"),
            (
                &["--cidr", "10.0.0.0/33"],
                "10.0.0.0/33 is not a valid network",
            ),
        ] {
            let mut all = vec!["join-token", "create"];
            all.extend(words);
            let said = manager.cli.fails(&all)?;
            ensure!(said.contains(text), "{words:?}: {said}");
        }
        let said = manager.cli.fails(&["join-token", "revoke", "none"])?;
        ensure!(said.contains("join token none not found"), "{said}");
        manager.cli.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_stock_engine_joins_over_a_limited_token() -> Result<()> {
    scenario("engine-token", |scene| {
        let manager = scene.waxseal("manager")?;
        manager.init(&[])?;
        let engine = scene.dockerd("engine")?;
        let far = create(&manager, "far", &["--cidr", "192.0.2.0/24"])?;
        let words = engine.join_words(&far, &manager.remote());
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let said = engine.docker.fails(&words)?;
        ensure!(said.contains("does not allow joins from 127."), "{said}");
        engine.docker.run(&["swarm", "leave", "--force"])?;
        let once = create(&manager, "once", &[])?;
        engine.join(&once, &manager.remote())?;
        let id = engine.node_id()?;
        eventually("the token is spent", SOON, || {
            let token = token(&manager, "once")?;
            ensure!(token["standing"] == "spent", "{token}");
            Ok(())
        })?;
        let token_id = token(&manager, "once")?["id"].clone();
        let list = manager
            .cli
            .ok(&["cert", "ls", "--node", &id, "--format", "json"])?;
        let list: Value = serde_json::from_str(&list)?;
        let own = &list["certificates"][0];
        ensure!(
            own["token"] == token_id && own["origin"] == "join",
            "{list}"
        );
        engine.docker.ok(&["swarm", "leave"])?;
        manager.docker.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}
