//! Tests managers with slow and full disks.

use std::{path::Path, thread::sleep, time::Duration};

use anyhow::{Result, ensure};
use waxseal_simulation::{ROOT, simulate};
use waxseal_tests::{
    eventually,
    fault::{Effect, Op, Rule},
    next_write,
};

use crate::scenarios::support::{FAILOVER, Managers, SOON, start_load};

/// Duration of a slow sync. Even with a heartbeat interval added, it is below a follower's timeout.
const STALL: Duration = Duration::from_secs(1);
const CLIENTS: usize = 2;

#[test]
#[ignore = "slow; run tests/run"]
fn slow_and_full_disks_lose_nothing() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        let all = group.engines();
        let load = start_load(&all, CLIENTS)?;
        sleep(STALL);
        // 1. Each of the leader's syncs takes a second, but writes are acknowledged throughout.
        let leader = group.leader(0)?;
        let fault = &group.nodes[leader].faults;
        fault.add(Rule::new(Effect::Delay(STALL), Op::Sync, "raft/log-"));
        for round in 0..3 {
            let other = &group.nodes[(leader + 1) % 3].engine;
            next_write(other, &format!("slow{round}"), FAILOVER)?;
        }
        fault.clear();
        group.settled()?;
        // 2. A follower's disk fills up. The others continue, and the follower recovers afterward.
        let follower = group.followers()?[0];
        let fault = &group.nodes[follower].faults;
        for op in [Op::Write, Op::Allocate, Op::Open] {
            fault.add(Rule::new(Effect::Full, op, "raft/"));
        }
        let leader = group.leader((follower + 1) % 3)?;
        for round in 0..5 {
            next_write(
                &group.nodes[leader].engine,
                &format!("full{round}"),
                FAILOVER,
            )?;
        }
        sleep(2 * STALL);
        fault.clear();
        // If the full disk stopped the follower, it reports that and is restarted.
        let state = group.nodes[follower].engine.get("/info")?["Swarm"]["LocalNodeState"].clone();
        if state != "active" {
            println!("the follower was {state}");
            group.nodes[follower].restart()?;
        }
        eventually("it follows again", SOON, || {
            group.nodes[follower].engine.get("/secrets")
        })?;
        group.settled()?;
        let count = load.finish(&all, Path::new(ROOT))?;
        ensure!(count > 10, "{count}");
        Ok(())
    })
}
