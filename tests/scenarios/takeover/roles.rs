//! Changes managers' roles and restarts their engines between moves.

use anyhow::{Result, ensure};
use waxseal_tests::{Move, StockSwarm, eventually, scenario};

use super::{SOON, node_is, say};

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn moves_account_for_demoted_managers_and_restarted_engines() -> Result<()> {
    scenario("takeover-roles", |scene| {
        let mut swarm = StockSwarm::start(scene, 2, 0, false)?;
        // 1. A host that is demoted while it waits says so, and can withdraw.
        let mut waiting = swarm.begin_on(1, Move::Run)?;
        eventually("e1 waits for e0", SOON, || {
            let output = waiting.tail();
            ensure!(output.contains("waiting for the other"), "{output}");
            Ok(())
        })?;
        say(swarm.docker(), "node demote e1")?;
        eventually("e1 reports its demotion", SOON, || {
            ensure!(waiting.tail().contains("demoted"), "{}", waiting.tail());
            Ok(())
        })?;
        say(&swarm.daemons[1].cli, "takeover cancel")?;
        ensure!(!waiting.wait(SOON)?.success(), "{}", waiting.tail());
        say(swarm.docker(), "node promote e1")?;
        is_ready_to(&swarm, 1, "check")?;
        swarm.perform(Move::Run)?;
        // 2. The way back is blocked while the manager through which e1 joined is a worker.
        say(&swarm.daemons[1].cli, "node demote e0")?;
        eventually("the way back is blocked", SOON, || {
            let plan = swarm.daemons[1]
                .cli
                .run(&["takeover", "back", "--dry-run"])?;
            ensure!(plan.code == 1, "{}", plan.out());
            ensure!(plan.out().contains("[engine-restart]"), "{}", plan.out());
            Ok(())
        })?;
        for engine in &mut swarm.engines {
            engine.stop()?;
            engine.up()?;
        }
        is_ready_to(&swarm, 1, "back --dry-run")?;
        // 3. Engines that restarted behind the gate can return, and be taken over again.
        say(&swarm.daemons[1].cli, "node promote e0")?;
        is_ready_to(&swarm, 0, "back --dry-run")?;
        node_is(&swarm, 1, "Ready")?;
        swarm.perform(Move::Back)?;
        swarm.perform(Move::Run)
    })
}

/// Waits until a takeover command that changes nothing succeeds on a host.
fn is_ready_to(swarm: &StockSwarm, host: usize, command: &str) -> Result<()> {
    eventually(format!("{command} succeeds on e{host}"), SOON, || {
        say(&swarm.daemons[host].cli, &format!("takeover {command}")).map(drop)
    })
}
