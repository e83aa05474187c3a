//! Tests that `doctor` raises no alarm at any moment of healthy work, in a seeded order.

use anyhow::{Context, Result};
use serde_json::json;
use waxseal_simulation::{Node, Tasks, simulate};
use waxseal_tests::{EverydayWork, Random, node_id, seed, stays_quiet};

use super::{Doctor, add_worker};
use crate::scenarios::support::Managers;

/// Until it has finished, replacing leaked keys is a security risk.
const DURING_A_COMPROMISE: &[&str] = &["key_rotation_unfinished", "node_ca_compromised"];
/// A manager reports itself as not ready until it serves requests, because scripts wait for that.
const ON_A_NEW_MANAGER: &[&str] = &["node_starting"];

fn start() -> Result<(Managers, Node)> {
    let managers = Managers::start(3, &["--autolock"])?;
    let worker = add_worker(&managers.nodes[0])?;
    managers.nodes[0].cli.ok_line("unlock-key peers --enable")?;
    Doctor::on(&managers.nodes[0]).is_green()?;
    Ok((managers, worker))
}

#[test]
#[ignore = "slow; run tests/run"]
fn everyday_work_raises_no_alarm() -> Result<()> {
    simulate(|| {
        let (managers, worker) = start()?;
        let [first, second] = [&managers.nodes[0], &managers.nodes[1]];
        let work = EverydayWork {
            api: &first.engine,
            run: &|words, input| first.cli.ok_with_input(words, input),
            worker: node_id(&worker.engine)?,
            server: json!({"Image": "host", "Command": ["server"], "Env": [Tasks::SLOW]}),
            job: json!({"Image": "host", "Command": ["job"], "Env": [Tasks::COMPLETE]}),
        };
        let watched = [second.engine.clone(), worker.engine.clone()];
        stays_quiet(&watched, &[], || work.deploy())?;
        let (mut random, mut left) = (Random::new(seed()?, 0), EverydayWork::ACTIVITIES.to_vec());
        while !left.is_empty() {
            let activity = left.swap_remove(random.below(left.len()));
            stays_quiet(&watched, &[], || work.perform(activity, left.len())).context(activity)?;
        }
        let activity = "swarm rotate-keys --compromised --yes";
        stays_quiet(&watched, DURING_A_COMPROMISE, || work.perform(activity, 0))
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn joins_and_role_changes_raise_no_alarm() -> Result<()> {
    simulate(|| {
        let (managers, worker) = start()?;
        let first = &managers.nodes[0];
        let mut watched = managers.engines();
        watched.push(worker.engine.clone());
        let new = [Node::start("w2")?, Node::start("m3")?];
        stays_quiet(&watched, &[], || {
            new[0].join(&first.worker_token()?, &first.remote())?;
            new[1].join(&first.manager_token()?, &first.remote())?;
            Ok(())
        })?;
        for line in [
            "node promote worker",
            "node demote m3",
            "node renew m1",
            "node demote worker",
        ] {
            let expected = if line.contains("promote") {
                ON_A_NEW_MANAGER
            } else {
                &[]
            };
            stays_quiet(&watched, expected, || {
                first.cli.ok_line(line)?;
                std::thread::sleep(std::time::Duration::from_secs(15));
                Ok(())
            })
            .context(line)?;
        }
        Ok(())
    })
}
