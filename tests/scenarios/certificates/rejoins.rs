//! Tests nodes whose certificates expired while they were offline.

use std::{process::Command, time::Duration};

use anyhow::{Result, ensure};
use serde_json::Value;
use waxseal_tests::{DaemonClock, Scene, Waxseal, eventually, node_id, run, scenario};

const SOON: Duration = Duration::from_secs(60);
/// Longer than the lifetime of a one-hour certificate.
const LATER: Duration = Duration::from_mins(90);

/// A wall clock shared by several daemons, which a test advances while they run.
struct WallClock {
    clock: DaemonClock,
    ahead: Duration,
}

impl WallClock {
    fn new(scene: &Scene) -> Result<WallClock> {
        Ok(WallClock {
            clock: DaemonClock::new(scene, "all", time::Duration::ZERO)?,
            ahead: Duration::ZERO,
        })
    }

    fn advance(&mut self, by: Duration) -> Result<()> {
        self.ahead += by;
        self.clock.set(time::Duration::try_from(self.ahead)?)
    }

    fn daemon(&self, scene: &Scene, name: &str) -> Result<Waxseal> {
        Waxseal::start(scene, name, &self.clock.options())
    }
}

/// Returns the warnings that a node reports, except for the one about this machine's free space.
fn warnings(node: &Waxseal) -> Result<String> {
    let status = node.engine.get("/waxseal/v1/status")?;
    let details = status["warning_details"].as_array().into_iter().flatten();
    let texts = status["warnings"].as_array().into_iter().flatten();
    let kept = details
        .zip(texts)
        .filter(|(it, _)| it["code"] != "disk_filling");
    Ok(serde_json::to_string(&Vec::from_iter(
        kept.map(|(_, text)| text),
    ))?)
}

fn seen(manager: &Waxseal, id: &str) -> Result<Value> {
    manager.engine.get(&format!("/nodes/{id}"))
}

fn serial(node: &Waxseal) -> Result<String> {
    let leaf = node.data_root().join("swarm/certificates/swarm-node.crt");
    let mut openssl = Command::new("openssl");
    openssl.args(["x509", "-noout", "-serial", "-in"]).arg(leaf);
    Ok(run(&mut openssl, SOON)?.out())
}

/// Gives a node a one-hour certificate. Later certificates get the normal lifetime.
fn shorten(manager: &Waxseal, id: &str) -> Result<()> {
    manager
        .cli
        .ok(&["swarm", "update", "--cert-expiry", "1h"])?;
    manager.cli.ok(&["node", "renew", id])?;
    manager
        .cli
        .ok(&["swarm", "update", "--cert-expiry", "2160h"])?;
    Ok(())
}

/// Keeps a node offline until its certificate has expired.
fn miss(clock: &mut WallClock, manager: &Waxseal, node: &mut Waxseal, id: &str) -> Result<()> {
    shorten(manager, id)?;
    manager.engine.sees_ready(id)?;
    node.stop()?;
    clock.advance(LATER)?;
    eventually("it is known to be away", SOON, || {
        let seen = seen(manager, id)?;
        let message = seen["Status"]["Message"].as_str().unwrap_or_default();
        ensure!(message.contains("its certificate expired"), "{seen}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_worker_whose_certificate_expired_returns_once_and_not_for_ever() -> Result<()> {
    scenario("returns", |scene| {
        let mut clock = WallClock::new(scene)?;
        let manager = clock.daemon(scene, "manager")?;
        manager.init(&[])?;
        let mut worker = clock.daemon(scene, "worker")?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        let id = node_id(&worker.engine)?;
        manager.engine.sees_ready(&id)?;

        // 1. Within the window, the node rejoins automatically with the same ID and a new key.
        miss(&mut clock, &manager, &mut worker, &id)?;
        let old = serial(&worker)?;
        let copy = copied(scene, &worker, &clock)?;
        worker.up()?;
        manager.engine.sees_ready(&id)?;
        ensure!(serial(&worker)? != old, "{old}");
        ensure!(node_id(&worker.engine)? == id, "another node");
        eventually("it says that all is well", SOON, || {
            let warnings = warnings(&worker)?;
            ensure!(warnings == "[]", "{warnings}");
            Ok(())
        })?;

        // 2. An earlier copy of its disk is rejected and reported.
        clone_is_refused(&manager, &worker, copy, &id)?;

        // 3. Outside the window, an operator has to approve the node.
        manager.cli.ok(&["node", "return-window", "0s"])?;
        miss(&mut clock, &manager, &mut worker, &id)?;
        worker.up()?;
        eventually("it waits", SOON, || {
            let warnings = warnings(&worker)?;
            ensure!(warnings.contains("waxseal node approve"), "{warnings}");
            Ok(())
        })?;
        let returns = manager.cli.ok(&["node", "returns"])?;
        ensure!(
            returns.contains(&id) && returns.contains("key sha256:"),
            "{returns}"
        );
        let other = ["node", "approve", &id, "--key", "00ff00ff"];
        let refused = manager.cli.fails(&other)?;
        ensure!(refused.contains("is waiting with key"), "{refused}");
        manager.cli.ok(&["node", "approve", &id])?;
        manager.engine.sees_ready(&id)?;

        // 4. A removed node can never rejoin.
        manager.cli.ok(&["node", "return-window", "30d"])?;
        miss(&mut clock, &manager, &mut worker, &id)?;
        manager.docker.ok(&["node", "rm", "--force", &id])?;
        worker.up()?;
        eventually("it is told that it was removed", SOON, || {
            let warnings = warnings(&worker)?;
            ensure!(warnings.contains("was removed from swarm"), "{warnings}");
            Ok(())
        })
    })
}

/// Sets up a daemon with a copy of another daemon's disk and its own address.
fn copied(scene: &Scene, node: &Waxseal, clock: &WallClock) -> Result<Waxseal> {
    let copy = Waxseal::prepare(scene, "copy", &clock.clock.options())?;
    let mut cp = Command::new("cp");
    cp.arg("-a").arg(node.data_root()).arg(copy.data_root());
    let copying = run(&mut cp, SOON)?;
    ensure!(copying.code == 0, "cp: {}", copying.err());
    Ok(copy)
}

fn clone_is_refused(
    manager: &Waxseal,
    worker: &Waxseal,
    mut copy: Waxseal,
    id: &str,
) -> Result<()> {
    copy.up()?;
    eventually("the copy is refused", SOON, || {
        let warnings = warnings(&copy)?;
        ensure!(
            warnings.contains("may be a copy of that node"),
            "{warnings}"
        );
        Ok(())
    })?;
    eventually("it is shown", SOON, || {
        let listed = manager.cli.ok(&["node", "ls"])?;
        ensure!(listed.contains("may have been cloned"), "{listed}");
        let returns = manager.cli.ok(&["node", "returns"])?;
        ensure!(returns.contains("may have been cloned"), "{returns}");
        Ok(())
    })?;
    copy.kill()?;
    // The host that rejoined first is still a member.
    manager.engine.sees_ready(id)?;
    ensure!(warnings(worker)? == "[]", "{}", warnings(worker)?);
    Ok(())
}
