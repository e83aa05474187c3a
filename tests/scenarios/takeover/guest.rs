//! Takes over a swarm that uses virtual IPs, the routing mesh, and an encrypted network.
//!
//! These need IP_VS and ESP, so `tests/run --guest --long` runs this under Debian's kernel.

use anyhow::Result;
use waxseal_tests::{StockSwarm, scenario};

use super::{live::round_trip, stack::Networking};

#[test]
#[ignore = "needs IP_VS and ESP; run `tests/run --guest --long`"]
fn the_mesh_and_encrypted_networks_move_both_ways_without_disruption() -> Result<()> {
    scenario("takeover-mesh", |scene| {
        // An emulated CPU is too slow for the elections of several stock managers.
        let swarm = StockSwarm::start(scene, 1, 1, true)?;
        round_trip(scene, swarm, Networking::Full)
    })
}
