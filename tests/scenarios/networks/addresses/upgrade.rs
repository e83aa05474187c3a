//! Tests an upgrade from 0.4.0, whose engines advertise their private addresses behind NAT.

use std::{fs, os::unix::fs::symlink, time::Duration};

use anyhow::{Result, ensure};
use waxseal_tests::{Waxseal, eventually, scenario};

use super::{
    SOON, advertises,
    command::change,
    hosts::{Hairpinning, behind_nat, private_address, public_address},
    life_cycle::Cluster,
    nat::members,
};

/// A manager reports a closed port after two checks, which are a minute apart.
const TWO_CHECKS: Duration = Duration::from_secs(200);

#[test]
#[ignore = "needs root, Docker Engine, and tests/install/releases; run tests/run --long"]
fn engines_of_47da60b9_keep_their_addresses_until_the_operator_changes_them() -> Result<()> {
    scenario("nat-upgrade", |scene| {
        let program = scene.dir().join("waxseal");
        symlink(scene.machine().release("47da60b9")?, &program)?;
        let switch = behind_nat(scene, Hairpinning::On)?;
        let mut cluster = Cluster::start_with(scene, switch, members(), |options| {
            options.program = Some(program.clone());
        })?;
        let engines_are_private = |cluster: &Cluster| {
            let mut engines = (0..).zip(&cluster.swarm.engines);
            engines.try_for_each(|(host, one)| advertises(&one.engine, &private_address(host)))
        };
        let before = cluster.pids()?;
        engines_are_private(&cluster)?;

        fs::remove_file(&program)?;
        symlink(&scene.machine().waxseal, &program)?;
        // These releases can't run in one cluster, so all managers stop first.
        let managers = &mut cluster.swarm.managers.nodes;
        managers.iter_mut().try_for_each(Waxseal::stop)?;
        managers.iter_mut().try_for_each(Waxseal::up)?;
        cluster.swarm.managers.nodes[0].finds_within("overlay_ports_closed", TWO_CHECKS)?;
        ensure!(cluster.pids()? == before, "a container restarted");
        engines_are_private(&cluster)?;
        for engine in &mut cluster.swarm.engines {
            engine.stop()?;
            engine.up()?;
        }
        eventually("the containers run again", SOON, || cluster.containers())?;
        engines_are_private(&cluster)?;

        for (host, node) in (0..).zip(&cluster.swarm.managers.nodes) {
            change(
                node,
                &format!("--advertise-addr {} --yes", public_address(host)),
            )?;
        }
        cluster.addresses_are_kept()?;
        cluster.overlay_works()?;
        cluster.doctor_finds_only(&[])
    })
}
