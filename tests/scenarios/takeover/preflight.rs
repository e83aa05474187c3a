//! Tests `waxseal takeover check` and `cancel`, which leave the swarm as it is.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_tests::{Move, StockSwarm, eventually, scenario};

use super::{SOON, create, node_is, runs, say, snapshot::Snapshot};

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn check_names_each_blocker_and_changes_nothing() -> Result<()> {
    scenario("takeover-check", |scene| {
        let mut swarm = StockSwarm::start(scene, 1, 1, false)?;
        create(
            swarm.docker(),
            "web",
            "--constraint node.role==manager",
            ":",
        )?;
        runs(swarm.docker(), "web", 1)?;
        // 1. Without blockers, the plan lists what would move.
        let before = Snapshot::settled(&swarm)?;
        let plan = check(&swarm, 0)?;
        for (kind, count) in [("nodes", 2), ("services", 1), ("tasks", 1), ("secrets", 0)] {
            ensure!(plan["counts"][kind] == count, "{kind}: {plan}");
        }
        ensure!(codes(&plan, "blockers")?.is_empty(), "{plan}");
        ensure!(codes(&plan, "replaced")?.is_empty(), "{plan}");
        before.equals(&Snapshot::take(&swarm)?)?;
        // 2. A root rotation can't finish while a node is offline.
        swarm.engines[1].stop()?;
        node_is(&swarm, 1, "Down")?;
        say(swarm.docker(), "swarm ca --rotate --detach")?;
        say(swarm.docker(), "network create -d overlay --ipv6 external")?;
        let before = Snapshot::settled(&swarm)?;
        let plan = check(&swarm, 1)?;
        let blockers = codes(&plan, "blockers")?;
        ensure!(blockers == ["ipv6-overlay", "root-rotation"], "{plan}");
        // 3. The text names the blockers too, and `run` doesn't start.
        for words in [&["takeover", "check"][..], &["takeover", "run", "--yes"]] {
            let output = swarm.daemons[0].cli.run(words)?;
            let text = format!("{}\n{}", output.out(), output.err());
            ensure!(output.code == 1, "{text}");
            ensure!(
                text.contains("rotation") && text.contains("external"),
                "{text}"
            );
        }
        ensure!(swarm.phase(0)? == "none", "the takeover has started");
        before.equals(&Snapshot::take(&swarm)?)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_move_that_waits_for_another_manager_can_be_canceled() -> Result<()> {
    scenario("takeover-cancel", |scene| {
        let mut swarm = StockSwarm::start(scene, 2, 0, false)?;
        create(swarm.docker(), "all", "--mode global", ":")?;
        runs(swarm.docker(), "all", 2)?;
        cancel(&swarm, Move::Run, "waiting", "none")?;
        swarm.perform(Move::Run)?;
        cancel(&swarm, Move::Back, "back-waiting", "taken")?;
        say(swarm.docker(), "service rm all").map(drop)
    })
}

/// Runs `check`, which must exit with `code`, and returns the plan.
fn check(swarm: &StockSwarm, code: i32) -> Result<Value> {
    let words = ["takeover", "check", "--format", "json"];
    let output = swarm.daemons[0].cli.run(&words)?;
    ensure!(output.code == code, "{} {}", output.out(), output.err());
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// Returns the sorted codes of the findings in one of the plan's lists. Each must have a fix.
fn codes<'a>(plan: &'a Value, list: &str) -> Result<Vec<&'a str>> {
    let mut codes = Vec::new();
    for finding in plan[list].as_array().context("no list")? {
        ensure!(finding["fix"] != "", "no fix: {finding}");
        codes.push(finding["code"].as_str().context("no code")?);
    }
    codes.sort_unstable();
    Ok(codes)
}

/// Starts a move on the first host only, and cancels it in the phase `waiting`. The host must then
/// return to the phase `previous`.
fn cancel(swarm: &StockSwarm, direction: Move, waiting: &str, previous: &str) -> Result<()> {
    let before = Snapshot::settled(swarm)?;
    let mut command = swarm.begin_on(0, direction)?;
    eventually("the command names the other host", SOON, || {
        let (phase, output) = (swarm.phase(0)?, command.tail());
        ensure!(
            phase == waiting && output.contains("e1"),
            "{phase}: {output}"
        );
        Ok(())
    })?;
    say(&swarm.daemons[0].cli, "takeover cancel")?;
    let status = command.wait(SOON)?;
    ensure!(!status.success(), "it succeeded: {}", command.tail());
    let phase = swarm.phase(0)?;
    ensure!(phase == previous, "the phase is {phase}, not {previous}");
    before.equals(&Snapshot::settled(swarm)?)
}
