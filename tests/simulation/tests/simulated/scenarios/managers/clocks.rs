//! Tests managers with wrong clocks.

use std::{path::Path, thread::sleep, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use waxseal_ca::{Clock, SystemClock};
use waxseal_simulation::{Node, ROOT, simulate};
use waxseal_tests::{eventually, long_run, next_write, node_id, standings};

use crate::scenarios::support::{FAILOVER, Managers, SOON, certificate, read_leaf, start_load};

/// The cluster is created this far in the past, so that its certificates stay valid for a clock
/// that is set back.
const YOUTH: time::Duration = time::Duration::days(-10);
/// Clock skews to apply in both directions, one within the certificates' validity and one beyond
/// it.
const HOURS: time::Duration = time::Duration::hours(2);
const DAYS: time::Duration = time::Duration::days(100);
/// The offset of a correct clock.
const CORRECT: time::Duration = time::Duration::ZERO;
/// How long a clock stays wrong.
const WRONG: Duration = Duration::from_secs(2);
/// Time limit for a manager to be back in the group after its clock is corrected.
const BACK: Duration = Duration::from_secs(10);
/// Tolerance for recorded times.
const MINUTES: time::Duration = time::Duration::minutes(2);
/// How far certificates are backdated.
const BACKDATE: time::Duration = time::Duration::HOUR;

/// Starts a daemon whose clock is behind by `YOUTH`.
fn start_in_past(name: &str) -> Result<Node> {
    let mut node = Node::prepare(name);
    node.host.set_clock(YOUTH);
    node.up()?;
    Ok(node)
}

/// Checks that recorded times date from either the cluster's creation or this test.
struct Times {
    begin: OffsetDateTime,
}

impl Times {
    fn check(&self, time: OffsetDateTime, what: &str) -> Result<()> {
        let now = SystemClock.now();
        let within = |shift| (self.begin - shift - MINUTES..=now - shift + MINUTES).contains(&time);
        ensure!(
            within(time::Duration::ZERO) || within(-YOUTH),
            "{what} is of {time}"
        );
        Ok(())
    }

    /// Checks the times of all objects that a manager lists.
    fn of_objects(&self, node: &Node) -> Result<()> {
        for kind in ["secrets", "nodes", "services", "tasks"] {
            let list = node.engine.get(&format!("/{kind}"))?;
            for object in list.as_array().context("no list")? {
                self.of_object(object)?;
            }
        }
        self.of_object(&node.engine.get("/swarm")?)
    }

    fn of_object(&self, object: &Value) -> Result<()> {
        for name in ["CreatedAt", "UpdatedAt"] {
            let time = object[name].as_str().context("no time")?;
            let what = format!("{name} of {}", object["ID"]);
            self.check(OffsetDateTime::parse(time, &Rfc3339)?, &what)?;
        }
        Ok(())
    }

    /// Checks the time of a node's certificate.
    fn of_certificate(&self, node: &Node) -> Result<()> {
        self.check(begins(node)? + BACKDATE, "a certificate")
    }
}

/// Returns the time at which a node's certificate becomes valid.
fn begins(node: &Node) -> Result<OffsetDateTime> {
    read_leaf(node, |leaf| leaf.validity().not_before.to_datetime())
}

/// Checks that a manager serves cluster requests, is reachable according to `asked`, and has a
/// session.
fn is_back(node: &Node, asked: &Node) -> Result<()> {
    let hasty = node.engine.clone().with_limit(BACK);
    hasty.get("/secrets")?;
    let id = node_id(&node.engine)?;
    let all = standings(&asked.engine)?;
    let own = all.iter().find(|one| one.id == id).context("unknown")?;
    ensure!(
        own.reachability == "reachable" && own.state == "ready",
        "{own:?}"
    );
    Ok(())
}

#[test]
#[ignore = "slow; run tests/run"]
fn one_wrong_clock_of_three_is_outvoted() -> Result<()> {
    simulate(|| {
        let mut group = Managers::with(3, &[], |_, name| start_in_past(name))?;
        let worker = start_in_past("worker")?;
        worker.join(&group.nodes[0].worker_token()?, &group.nodes[0].remote())?;
        let times = Times {
            begin: SystemClock.now(),
        };
        for node in group.nodes.iter().chain([&worker]) {
            node.host.set_clock(CORRECT);
        }
        group.settled()?;
        let all = group.engines();
        let load = start_load(&all, 1)?;
        let offsets: &[(bool, time::Duration)] = if long_run() {
            &[
                (false, HOURS),
                (true, HOURS),
                (false, -HOURS),
                (true, -HOURS),
                (false, DAYS),
                (true, DAYS),
                (false, -DAYS),
                (true, -DAYS),
            ]
        } else {
            &[(true, DAYS), (true, HOURS), (false, -DAYS)]
        };
        for (round, (leads, offset)) in offsets.iter().enumerate() {
            let leader = group.leader(round % 3)?;
            let wrong = if *leads { leader } else { (leader + 1) % 3 };
            let (one, other) = ((wrong + 1) % 3, (wrong + 2) % 3);
            let what = format!("{offset}, the leader's: {leads}");
            group.nodes[wrong].host.set_clock(*offset);
            // 1. The other two acknowledge writes, and certificates are signed with a correct
            //    clock.
            for asked in [one, other] {
                let name = format!("c{round}-{asked}");
                let took = next_write(&group.nodes[asked].engine, &name, FAILOVER)
                    .with_context(|| what.clone())?;
                println!("{what}: a write took {took:?}");
            }
            let former = certificate(&worker)?;
            let id = node_id(&worker.engine)?;
            eventually("the worker is to renew", SOON, || {
                group.nodes[one]
                    .cli
                    .ok(&["node", "renew", "--detach", &id])
                    .map(drop)
            })?;
            sleep(WRONG);
            let leader = group.leader(one)?;
            ensure!(leader != wrong, "{what}: it still leads");
            eventually("the worker has another certificate", SOON, || {
                ensure!(certificate(&worker)? != former, "the same");
                Ok(())
            })
            .with_context(|| what.clone())?;
            // 2. Once its clock is corrected, the manager is back in the group.
            group.nodes[wrong].host.set_clock(CORRECT);
            eventually("it is back", BACK, || {
                is_back(&group.nodes[wrong], &group.nodes[one])
            })
            .with_context(|| what.clone())?;
            group.settled()?;
            // 3. Nothing was recorded with the wrong time.
            times.of_objects(&group.nodes[one]).context(what.clone())?;
            for node in group.nodes.iter().chain([&worker]) {
                times.of_certificate(node).context(what.clone())?;
            }
        }
        // 4. A manager that starts with a wrong clock is in the error state until the clock is
        //    corrected.
        let wrong = group.followers()?[0];
        let other = (wrong + 1) % 3;
        group.nodes[wrong].kill();
        group.nodes[wrong].host.set_clock(-DAYS);
        group.nodes[wrong].up()?;
        group.nodes[wrong].reaches("error")?;
        group.nodes[wrong].host.set_clock(CORRECT);
        eventually("it starts", BACK, || {
            is_back(&group.nodes[wrong], &group.nodes[other])
        })?;
        load.finish(&all, Path::new(ROOT))?;
        worker.cli.ok(&["swarm", "leave"])?;
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn alone_or_two_a_manager_in_the_past_signs_nothing_and_says_so() -> Result<()> {
    simulate(|| {
        let mut group = Managers::with(2, &[], |_, name| start_in_past(name))?;
        let worker = start_in_past("worker")?;
        worker.join(&group.nodes[0].worker_token()?, &group.nodes[0].remote())?;
        for node in group.nodes.iter().chain([&worker]) {
            node.host.set_clock(CORRECT);
        }
        // The leader hands over leadership, because its clock jumped.
        sleep(WRONG);
        group.settled()?;
        // 1. One of two managers has a wrong clock. A leader whose clock jumps would hand over, so
        //    this manager becomes the leader with its clock already wrong.
        let leader = group.leader(0)?;
        let other = 1 - leader;
        next_write(&group.nodes[leader].engine, "now", SOON)?;
        group.nodes[other].host.set_clock(-HOURS);
        group.nodes[leader].restart()?;
        group.settled()?;
        eventually("the other is seen to lead", SOON, || {
            ensure!(group.leader(leader)? == other, "it does not");
            Ok(())
        })?;
        signs_nothing(&group.nodes[other], "two")?;
        // 2. The same applies to a lone manager, even if it starts with the wrong clock.
        group.settled()?;
        let mut alone = group.nodes.remove(other);
        group.nodes[0].cli.ok(&["swarm", "leave", "--force"])?;
        eventually("it is alone", SOON, || {
            let shown = alone.cli.ok(&["manager", "ls"])?;
            ensure!(shown.contains("1 of 1 managers"), "{shown}");
            Ok(())
        })?;
        next_write(&alone.engine, "alone", SOON)?;
        alone.host.set_clock(-HOURS);
        alone.kill();
        alone.up()?;
        alone.reaches("active")?;
        signs_nothing(&alone, "alone")?;
        // 3. A node that needs to renew its certificate also gets the reason.
        alone.host.set_clock(-HOURS);
        let former = certificate(&worker)?;
        let id = node_id(&worker.engine)?;
        alone.cli.ok(&["node", "renew", "--detach", &id])?;
        eventually("the worker is refused", SOON, || {
            let status = worker.cli.ok(&["status"])?;
            ensure!(is_told(&status), "{status}");
            Ok(())
        })?;
        ensure!(certificate(&worker)? == former, "a certificate was signed");
        alone.host.set_clock(CORRECT);
        worker.cli.ok(&["swarm", "leave"])?;
        Ok(())
    })
}

fn is_told(text: &str) -> bool {
    let behind = ["1 h 59 min behind", "2 h 0 min behind"];
    text.contains("is not signing certificates")
        && text.contains("correct it if it is wrong")
        && behind.iter().any(|words| text.contains(words))
}

/// Checks that a manager stops signing when its clock is set back, and resumes when it is
/// corrected.
fn signs_nothing(manager: &Node, name: &str) -> Result<()> {
    manager.host.set_clock(-HOURS);
    // 1. Writes still succeed, and the operator can see the problem.
    let body = json!({"Name": format!("past-{name}"), "Data": "eA=="});
    let response = manager
        .engine
        .call("POST", "/secrets/create", Some(&body))?;
    response.expect(201)?;
    eventually("the operator is told", SOON, || {
        let status = manager.cli.ok(&["status"])?;
        ensure!(is_told(&status), "{status}");
        let warnings = manager.engine.get("/info")?["Warnings"].to_string();
        ensure!(is_told(&warnings), "{warnings}");
        Ok(())
    })?;
    // 2. A joining node is told why it can't get a certificate. Its clock is equally wrong, so it
    //    sees no skew.
    let joiner = start_in_past(&format!("joins-{name}"))?;
    joiner.host.set_clock(-HOURS);
    let token = manager.worker_token()?;
    let said = joiner.join_fails(&token, &manager.remote())?;
    ensure!(is_told(&said), "{said}");
    // 3. With its clock corrected, the manager signs again.
    manager.host.set_clock(CORRECT);
    joiner.host.set_clock(CORRECT);
    eventually("it signs", BACK, || joiner.join(&token, &manager.remote()))?;
    let begins = begins(&joiner)? + BACKDATE;
    ensure!(
        (SystemClock.now() - begins).abs() < MINUTES,
        "it begins at {begins}"
    );
    let status = manager.cli.ok(&["status"])?;
    ensure!(!is_told(&status), "{status}");
    joiner.cli.ok(&["swarm", "leave"])?;
    Ok(())
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_requested_renewal_finishes_soon_after_the_manager_signs_again() -> Result<()> {
    simulate(|| {
        let group = Managers::with(1, &[], |_, name| start_in_past(name))?;
        let (manager, worker) = (&group.nodes[0], start_in_past("worker")?);
        worker.join(&manager.worker_token()?, &manager.remote())?;
        worker.host.set_clock(CORRECT);
        manager.host.set_clock(CORRECT);
        next_write(&manager.engine, "now", SOON)?;
        let before = certificate(&worker)?;
        // The manager doesn't trust a clock that keeps jumping, so the worker fails repeatedly.
        manager.host.set_clock(-HOURS);
        manager.cli.ok_line("node renew --detach worker")?;
        for minute in 0..30 {
            manager.host.set_clock(-HOURS - MINUTES * (minute % 2));
            sleep(Duration::from_secs(60));
        }
        ensure!(certificate(&worker)? == before, "a certificate was signed");
        manager.host.set_clock(CORRECT);
        eventually("the worker renews", Duration::from_secs(70), || {
            ensure!(certificate(&worker)? != before);
            Ok(())
        })
    })
}
