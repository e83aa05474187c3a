//! Tests clusters with several managers.

mod disks;
mod faults;
mod group;
mod locked;
mod recovery;
mod removal;
mod roles;
mod starts;
mod tasks;

use std::time::Duration;

use anyhow::Result;
use waxseal_tests::{DaemonOptions, Managers, Scene, Switch};

/// Timeout for anything that happens automatically, even on a busy machine.
const SOON: Duration = Duration::from_secs(30);
/// Timeout from killing the leader to the next acknowledged write, on a busy machine. The benchmark
/// measures the real failover time.
const FAILOVER: Duration = Duration::from_secs(15);

/// Starts managers, each on its own host.
fn on_switch(scene: &Scene, count: u8) -> Result<(Switch, Managers)> {
    let switch = Switch::new(scene, count)?;
    let options = (0..count)
        .map(|host| DaemonOptions {
            quiet: true,
            ..switch.options(host)
        })
        .collect();
    let group = Managers::with(scene, options, &[])?;
    Ok((switch, group))
}
