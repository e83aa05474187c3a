//! Restarts a new manager while its port is in use and its engine hasn't moved yet.

use std::net::TcpListener;

use anyhow::{Result, ensure};
use rustix::process::Signal;
use waxseal_tests::{Move, StockSwarm, eventually, scenario};

use super::SOON;

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn an_interrupted_takeover_waits_for_the_manager_port() -> Result<()> {
    scenario("takeover-port", |scene| {
        let mut swarm = StockSwarm::start(scene, 1, 0, false)?;
        let command = swarm.begin_on(0, Move::Run)?;
        let log = swarm.state_dir(0).join("raft/wal-v3-encrypted");
        eventually("Docker's manager has stopped", SOON, || {
            ensure!(!log.exists(), "{} exists", log.display());
            Ok(())
        })?;
        swarm.engines[0].signal(Signal::STOP)?;
        eventually("Waxseal's manager has started", SOON, || {
            let log = swarm.daemons[0].tail();
            ensure!(log.contains("session registered"), "{log}");
            Ok(())
        })?;
        drop(command);
        swarm.daemons[0].kill()?;
        let bind = || Ok(TcpListener::bind("0.0.0.0:2377")?);
        let port = swarm.switch.space(0).run(bind)?;
        swarm.daemons[0].up()?;
        let phase = swarm.phase(0)?;
        ensure!(phase == "switching", "{phase}");
        drop(port);
        swarm.engines[0].signal(Signal::CONT)?;
        swarm.perform(Move::Run)
    })
}
