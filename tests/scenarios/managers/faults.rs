//! Tests managers with slow links and slow disks.

use std::{
    thread::{self, sleep},
    time::Duration,
};

use anyhow::{Result, ensure};
use serde_json::json;
use waxseal_tests::{
    DaemonOptions, Managers, eventually,
    fault::{Fault, Op},
    local_scenario, next_write, node_id, scenario,
};

use super::{FAILOVER, SOON, on_switch};

/// Duration of a slow write.
const STALL: Duration = Duration::from_secs(1);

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
