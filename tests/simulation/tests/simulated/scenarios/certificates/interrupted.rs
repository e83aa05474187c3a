//! Tests nodes that don't have their newest certificate.

use std::{fs, thread::sleep, time::Duration};

use anyhow::{Result, ensure};
use waxseal_simulation::{Node, simulate, skip};
use waxseal_tests::{eventually, node_id};

use crate::scenarios::{
    health::{Code, Critical, Doctor},
    support::{SOON, certificate, copy_dir},
};

#[test]
#[ignore = "slow; run tests/run"]
fn an_interrupted_renewal_is_repeated_once_and_retires_the_old_certificate() -> Result<()> {
    simulate(|| {
        let (manager, mut worker) = (Node::start("manager")?, Node::start("worker")?);
        manager.init(&[])?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        // Let the worker finish the writes that follow a join, so that the slow sync is the one
        // that saves the new certificate.
        sleep(Duration::from_secs(1));
        let (id, old) = (node_id(&worker.engine)?, certificate(&worker)?);
        let mut copy = Node::prepare("copy");
        copy_dir(&worker.data_root(), &copy.data_root())?;
        worker.host.set_sync_delay(Duration::from_secs(5));
        let path = format!("/waxseal/v1/nodes/{id}/renew");
        let response = manager.engine.call("POST", &path, None)?;
        ensure!(response.status.is_success(), "{response:?}");
        sleep(Duration::from_secs(2));
        worker.power_off();
        worker.host.set_sync_delay(Duration::ZERO);
        worker.up()?;
        ensure!(certificate(&worker)? == old, "the renewal finished");
        sleep(5 * SOON);
        ensure!(certificate(&worker)? != old, "the renewal wasn't repeated");
        let log = fs::read_to_string(manager.log())?;
        ensure!(
            log.matches("requesting another renewal").count() == 1,
            "{log}"
        );
        ensure!(!log.contains("two hosts"), "{log}");
        copy.up()?;
        eventually("the copy is reported", SOON, || {
            let status = manager.cli.ok(&["status"])?;
            ensure!(status.contains("may have been cloned"), "{status}");
            Ok(())
        })?;
        let doctor = Doctor::on(&manager);
        let found = doctor.finds(Code::PossibleClone, Critical, "node worker", "node returns")?;
        // The finding lasts until the copy hasn't been seen for 20 minutes.
        copy.power_off();
        skip(Duration::from_mins(20));
        found.says("(worker)")?.clears()
    })
}
