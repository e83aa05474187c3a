//! Tests a follower whose disk is full.

use std::{thread::sleep, time::Duration};

use anyhow::{Result, ensure};
use waxseal_simulation::simulate;
use waxseal_tests::{
    eventually,
    fault::{Effect, Op, Rule},
};

use crate::scenarios::support::{Managers, SOON};

#[test]
#[ignore = "slow; run tests/run"]
fn a_snapshot_that_does_not_fit_is_resent_less_and_less_often() -> Result<()> {
    simulate(|| {
        let group = Managers::start(3, &[])?;
        let (leader, follower) = (&group.nodes[0], &group.nodes[2]);
        sleep(Duration::from_secs(3));
        // Removing a secret makes the leader purge its log a minute later.
        follower.host.isolate();
        leader
            .cli
            .ok_with_input(&["secret", "create", "old", "-"], b"x")?;
        leader.cli.ok_line("secret rm old")?;
        sleep(Duration::from_secs(70));
        follower
            .faults
            .add(Rule::new(Effect::Full, Op::Write, "snapshot-"));
        follower.host.reconnect();
        sleep(SOON);
        let attempts = follower.faults.hits();
        ensure!((2..=8).contains(&attempts), "{attempts} attempts");
        follower.faults.clear();
        eventually("it catches up", SOON, || follower.secret_names().map(drop))
    })
}
