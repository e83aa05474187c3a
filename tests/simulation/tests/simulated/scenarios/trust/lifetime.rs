//! Runs one cluster for 25 years.

use anyhow::{Context, Result};
use time::Duration;
use waxseal_ca::{Clock, SystemClock};
use waxseal_simulation::{Node, simulate};
use waxseal_tests::{eventually, next_write};

use super::{RECOVERY, are_healthy, cluster, skip_days};
use crate::scenarios::own_ca::Ca;

const HALF_YEAR_DAYS: u64 = 183;

/// Approves the nodes that ask for it, until all running nodes are healthy.
fn settle(nodes: &[Node]) -> Result<()> {
    let running: Vec<_> = nodes.iter().filter(|node| node.is_running()).collect();
    eventually("the nodes recover", RECOVERY, || {
        for node in &running {
            if super::status(node)?
                .to_string()
                .contains("waiting for approval")
            {
                running
                    .iter()
                    .find_map(|other| other.cli.ok(&["node", "approve", &node.name]).ok());
            }
        }
        are_healthy(&running)
    })
}

/// Every year, a different node is offline, and one worker is offline for all 25 years. The
/// operator extends or replaces the intermediate every 18 months, and always lets the root expire.
#[test]
#[ignore = "slow; run tests/run"]
fn a_cluster_survives_25_years() -> Result<()> {
    simulate(|| {
        let end = SystemClock.now() + Duration::days(25 * 366);
        let mut root = Ca::new("root", 7 * 365, None)?;
        let (mut name, mut half_year) = ("issuer".to_owned(), 0);
        let mut issuer = Ca::new(&name, 700, Some(&root))?;
        let mut nodes: [Node; 5] =
            cluster(3, &format!("{} --cert-expiry 5200h", issuer.flags("--ca-")))?;
        nodes[4].stop()?;
        while SystemClock.now() < end {
            let absent = half_year / 2 % 4;
            if half_year % 2 == 0 {
                nodes[absent].stop()?;
            }
            skip_days(HALF_YEAR_DAYS);
            let manager = &nodes[(absent + 1) % 3];
            next_write(&manager.engine, &format!("half{half_year}"), RECOVERY)?;
            let has_expired = root.end < SystemClock.now();
            if has_expired {
                root = Ca::new(&format!("root{half_year}"), 7 * 365, None)?;
            }
            if has_expired || half_year % 3 == 2 {
                issuer = if half_year % 2 == 0 {
                    Ca::with_key(&name, 700, Some(&root), issuer.key()?)?
                } else {
                    name = format!("issuer{half_year}");
                    Ca::new(&name, 700, Some(&root))?
                };
                manager
                    .cli
                    .ok_line(&format!("ca rotate --detach {}", issuer.flags("--")))?;
            }
            if half_year % 2 == 1 {
                nodes[absent].up()?;
            }
            settle(&nodes).with_context(|| format!("half year {half_year}"))?;
            half_year += 1;
        }
        nodes[4].up()?;
        settle(&nodes)
    })
}
