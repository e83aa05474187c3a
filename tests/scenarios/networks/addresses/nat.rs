//! Tests hosts behind 1:1 NAT, which advertise addresses that aren't on their interfaces.

use anyhow::Result;
use waxseal_tests::scenario;

use super::{
    hosts::{Hairpinning, behind_nat, public_address},
    life_cycle::{Cluster, Member},
};

/// Returns a manager and a worker that advertise their public addresses.
pub(super) fn members() -> Vec<Member> {
    vec![
        Member::new("manager", public_address(0)),
        Member::new("worker", public_address(1)),
    ]
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_cluster_works_behind_nat_with_hairpinning() -> Result<()> {
    scenario("nat-hairpin", |scene| {
        Cluster::start(scene, behind_nat(scene, Hairpinning::On)?, members())?.life_cycle()
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_cluster_works_behind_nat_without_hairpinning() -> Result<()> {
    scenario("nat", |scene| {
        Cluster::start(scene, behind_nat(scene, Hairpinning::Off)?, members())?.life_cycle()
    })
}
