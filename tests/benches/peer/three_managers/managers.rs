//! Measures secret writes and reads with three managers, compared with three stock managers and
//! with a single Waxseal manager.

use std::path::Path;

use anyhow::Result;
use waxseal_tests::Scene;

use crate::{
    clients::http,
    measure::{Measured, measure},
    one_manager::secrets::{self, Creations, LISTED},
    report::{self, Pairs},
    servers::{
        group::Group,
        server::{Server, Side, order},
    },
};

/// Number of connections, secrets per run for Waxseal and for Docker, and the target ratio.
const CREATIONS: [(usize, [usize; 2], f64); 3] = [
    (1, [1_500, 600], 2.0),
    (16, [6_000, 1_200], 2.0),
    (64, [12_000, 2_000], 8.0),
];

/// Measures reads while there are few secrets, and then the creation of many.
pub(crate) fn measure_all(scene: &Scene, rounds: usize) -> Result<()> {
    let ours = Group::start(scene, Side::Ours, "three", false)?;
    let stock = Group::start(scene, Side::Stock, "three", false)?;
    read(scene, rounds, &ours, &stock)?;
    create(rounds, &ours, &stock)
}

fn read(scene: &Scene, rounds: usize, ours: &Group, stock: &Group) -> Result<()> {
    let alone = Server::start(scene, Side::Ours, "alone", false)?;
    let leader = &ours.servers[ours.leader(0)?];
    let follower = &ours.servers[(ours.leader(0)? + 1) % ours.servers.len()];
    let stock = &stock.servers[stock.leader(0)?];
    for server in [leader, stock, &alone] {
        secrets::fill(server, LISTED)?;
    }
    let sides = [leader, stock, &alone, follower];
    let mut runs: [Vec<(Measured, Measured)>; 4] = Default::default();
    for round in 0..rounds {
        for step in 0..sides.len() {
            let side = (round + step) % sides.len();
            let server = sides[side];
            runs[side].push((
                secrets::list(server, "/secrets")?,
                secrets::inspect(server)?,
            ));
        }
    }
    for (names, [left, right], target) in [
        (["leader of 3", "stock of 3"], [0, 1], None),
        (["leader of 3", "alone"], [0, 2], Some(1.0)),
        (["follower", "alone"], [3, 2], None),
    ] {
        let (mut lists, mut inspections) = (Pairs::of(names), Pairs::of(names));
        let part = |side: usize, of: fn(&(Measured, Measured)) -> &Measured| {
            runs[side].iter().map(of).cloned().collect::<Vec<_>>()
        };
        lists.ours = part(left, |run| &run.0);
        lists.other = part(right, |run| &run.0);
        inspections.ours = part(left, |run| &run.1);
        inspections.other = part(right, |run| &run.1);
        report::rates(&format!("{LISTED} secrets listed"), &lists, target);
        report::rates("secrets inspected, 64 connections", &inspections, target);
    }
    Ok(())
}

fn create(rounds: usize, ours: &Group, stock: &Group) -> Result<()> {
    let mut first = LISTED;
    for (connections, [our_count, stock_count], target) in CREATIONS {
        let mut results: [Pairs<Measured>; 2] = Default::default();
        let mut run = |group: &Group, socket: &Path, count| {
            let creations = Creations::from(first)?;
            first += count;
            measure(&group.all(), || {
                http::run(socket, connections, count, creations)
            })
        };
        for round in 0..rounds {
            for (role, pairs) in results.iter_mut().enumerate() {
                for side in order(round) {
                    match side {
                        Side::Ours => pairs
                            .ours
                            .push(run(ours, ours.sockets()?[role], our_count)?),
                        Side::Stock => {
                            pairs
                                .other
                                .push(run(stock, stock.sockets()?[role], stock_count)?)
                        }
                    }
                }
            }
        }
        for (role, pairs) in ["the leader", "a follower"].iter().zip(&results) {
            let title = format!("secrets created through {role} of 3, {connections} connections");
            report::rates(&title, pairs, Some(target));
        }
    }
    Ok(())
}
