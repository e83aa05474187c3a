//! Tests the findings about identities that aren't renewed, or that were signed at the wrong time.

use anyhow::{Result, ensure};
use serde_json::json;
use time::Duration;
use waxseal_tests::{DaemonClock, Waxseal, eventually, scenario};

use super::{NATIVE, SOON, create, leave, running_task, status};

/// More than half of a certificate's default lifetime of 72 hours.
const LATER: Duration = Duration::hours(40);

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn findings_about_identities_clear_after_their_fixes() -> Result<()> {
    scenario("identity-health", |scene| {
        let manager_clock = DaemonClock::new(scene, "manager", Duration::ZERO)?;
        let worker_clock = DaemonClock::new(scene, "worker", Duration::ZERO)?;
        let mut manager = Waxseal::start(scene, "manager", &manager_clock.options())?;
        let mut worker = Waxseal::start(scene, "worker", &worker_clock.options())?;
        manager.init(&[])?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        create(&manager, "web", "--constraint node.role==worker", &NATIVE)?;
        running_task(&manager, "web")?;
        // 1. A rotation waits for a task until its node is back.
        worker.kill()?;
        for (command, list) in [("renew web", ""), ("rotate", "/waiting_for")] {
            let line = format!("identity {command} --timeout 1ms --format json");
            let output = manager.cli.run(&line.split(' ').collect::<Vec<_>>())?;
            let result: serde_json::Value = serde_json::from_slice(&output.stdout)?;
            let task = result.pointer(&format!("{list}/0/task_id"));
            ensure!(output.code == 1 && task.is_some(), "{line}: {result}");
        }
        manager.finds("identity_rotation_waiting")?;
        worker.up()?;
        eventually("the rotation ends", SOON, || {
            let status = status(&manager)?;
            ensure!(status["rotation"].is_null(), "{status}");
            Ok(())
        })?;
        manager.clears("identity_rotation_waiting")?;
        // 2. The manager and the worker each notice a late renewal, which needs the manager.
        is_current(&manager)?;
        manager_clock.set(LATER)?;
        manager.finds("identities_expiring")?;
        manager.stop()?;
        worker_clock.set(LATER)?;
        worker.finds("identity_renewal_overdue")?;
        manager.up()?;
        worker.clears("identity_renewal_overdue")?;
        is_current(&manager)?;
        manager.clears("identities_expiring")?;
        // 3. After the clocks are corrected, the new certificate is from the future.
        manager_clock.set_right()?;
        worker_clock.set_right()?;
        let finding = manager.finds("identities_not_yet_valid")?;
        let fix = ["identity", "renew", "web"];
        ensure!(finding["command"] == json!(fix), "{finding}");
        manager.cli.ok(&fix)?;
        manager.clears("identities_not_yet_valid")?;
        leave(&worker)?;
        leave(&manager)
    })
}

/// Waits until the manager knows that the only task has a current certificate.
fn is_current(manager: &Waxseal) -> Result<()> {
    eventually("the task has a current certificate", SOON, || {
        let status = status(manager)?;
        ensure!(
            status["tasks"] == 1 && status["pending_tasks"] == 0,
            "{status}"
        );
        Ok(())
    })
}
