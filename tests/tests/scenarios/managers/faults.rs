//! Tests managers with slow links, slow disks, and full disks.

use std::{
    thread::{self, sleep},
    time::Duration,
};

use anyhow::{Result, ensure};
use serde_json::json;
use waxseal_tests::{
    DaemonOptions, Managers, Workload, eventually,
    fault::{Fault, Op},
    local_scenario, next_write, node_id, scenario,
};

use super::{FAILOVER, SOON, on_switch};

/// Duration of a slow sync. Even with a heartbeat interval added, it is below a follower's timeout.
const STALL: Duration = Duration::from_secs(1);
const CLIENTS: usize = 2;

#[test]
#[ignore = "slow; run tests/run"]
fn slow_and_full_disks_lose_nothing() -> Result<()> {
    local_scenario("disks", |scene| {
        let options = DaemonOptions {
            faults: true,
            quiet: true,
            ..DaemonOptions::default()
        };
        let group = Managers::with(scene, vec![options; 3], &[])?;
        let all = group.engines(0..3);
        let load = Workload::start(&all, CLIENTS, &[])?;
        sleep(STALL);
        // 1. Each of the leader's syncs takes a second, but writes are acknowledged throughout.
        let leader = group.leader(0)?;
        let fault = Fault::on(&group.nodes[leader]);
        fault.delay("raft/log-", Op::Sync, STALL)?;
        for round in 0..3 {
            let other = &group.nodes[(leader + 1) % 3].engine;
            next_write(other, &format!("slow{round}"), FAILOVER)?;
        }
        fault.clear()?;
        group.settled()?;
        // 2. A follower's disk fills up. The others continue, and the follower recovers afterward.
        let follower = group.followers()?[0];
        let fault = Fault::on(&group.nodes[follower]);
        for op in [Op::Write, Op::Allocate, Op::Open] {
            fault.full("raft/", op)?;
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
        fault.clear()?;
        let mut group = group;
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
        let count = load.finish(&all, scene.dir())?;
        ensure!(count > 10, "{count}");
        Ok(())
    })
}

#[test]
fn a_demoted_node_can_leave_as_soon_as_it_shows_as_a_worker() -> Result<()> {
    local_scenario("demoted-leave", |scene| {
        let options = DaemonOptions {
            faults: true,
            ..DaemonOptions::default()
        };
        let group = Managers::with(scene, vec![options; 2], &[])?;
        let leader = &group.nodes[group.leader(0)?];
        let demoted = &group.nodes[group.followers()?[0]];
        Fault::on(demoted).delay("swarm-node.key.tmp", Op::Write, STALL)?;
        let id = node_id(&demoted.engine)?;
        leader.cli.ok(&["node", "demote", &id])?;
        eventually("the node shows as a worker", SOON, || {
            let swarm = &demoted.engine.get("/info")?["Swarm"];
            ensure!(swarm["ControlAvailable"] == false, "{swarm}");
            Ok(())
        })?;
        demoted.cli.ok_line("swarm leave").map(drop)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_large_entry_crosses_a_slow_link() -> Result<()> {
    scenario("slow-link", |scene| {
        let (switch, group) = on_switch(scene, 3)?;
        let leader = &group.nodes[group.leader(0)?].engine;
        for follower in group.followers()? {
            switch.limit_rate(u8::try_from(follower)?, 4)?;
        }
        // These 900 kB take two seconds, which is longer than the timeout for ordinary entries.
        let body = json!({"Name": "large", "Data": "eHh4".repeat(300_000)});
        let created = leader.call("POST", "/configs/create", Some(&body))?;
        created.expect(201)?;
        for node in &group.nodes {
            eventually("every manager has the config", SOON, || {
                node.engine.get("/configs/large")
            })?;
        }
        next_write(leader, "next", FAILOVER).map(drop)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_new_leader_does_not_resend_entries_that_the_followers_have() -> Result<()> {
    scenario("no-resend", |scene| {
        let (switch, mut group) = on_switch(scene, 3)?;
        let (leader, followers) = (group.leader(0)?, group.followers()?);
        let leading = &group.nodes[leader].engine;
        for number in 0..32 {
            let body = json!({"Name": format!("large{number}"), "Data": "eHh4".repeat(150_000)});
            let created = leading.call("POST", "/configs/create", Some(&body))?;
            created.expect(201)?;
        }
        for &follower in &followers {
            eventually("the follower has the configs", SOON, || {
                group.nodes[follower].engine.get("/configs/large31")
            })?;
            // At this rate, each config would take four seconds.
            switch.limit_rate(u8::try_from(follower)?, 1)?;
        }
        group.nodes[leader].kill()?;
        next_write(&group.nodes[followers[0]].engine, "next", FAILOVER).map(drop)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_follower_on_a_slow_link_catches_up_while_writes_continue() -> Result<()> {
    scenario("slow-follower", |scene| {
        let (switch, group) = on_switch(scene, 3)?;
        let leader = &group.nodes[group.leader(0)?].engine;
        let slow = group.followers()?[0];
        switch.limit_rate(u8::try_from(slow)?, 4)?;
        // Each of these entries crosses the link in time, but a batch of them doesn't.
        for number in 0..12 {
            let body = json!({"Name": format!("large{number}"), "Data": "eHh4".repeat(50_000)});
            let created = leader.call("POST", "/configs/create", Some(&body))?;
            created.expect(201)?;
        }
        thread::scope(|threads| {
            let reader = threads.spawn(|| {
                eventually("the slow follower has the configs", SOON, || {
                    group.nodes[slow].engine.get("/configs/large11")
                })
            });
            for number in (0..).take_while(|_| !reader.is_finished()) {
                next_write(leader, &format!("small{number}"), FAILOVER)?;
                sleep(Duration::from_millis(100));
            }
            reader.join().expect("the reader panicked").map(drop)
        })
    })
}
