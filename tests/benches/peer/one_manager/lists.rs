//! Measures listing many objects of each kind.

use anyhow::{Context, Result, ensure};
use waxseal_tests::Scene;

use crate::{
    clients::http,
    one_manager::{
        joins,
        secrets::{self, Creations},
    },
    report::{self, Pairs},
    servers::server::{Server, Side, order},
};

/// Number of objects of each kind.
const OBJECTS: usize = 10_000;
/// The target ratio.
const TARGET: f64 = 3.0;
/// The paths that `docker secret|service|node ls` requests. The node count includes the manager.
const LISTS: [(&str, usize); 3] = [
    ("/secrets", OBJECTS),
    ("/services?status=true", OBJECTS),
    ("/nodes", OBJECTS + 1),
];

/// Measures listing secrets, services without tasks, and nodes.
pub(crate) fn objects(scene: &Scene, rounds: usize) -> Result<()> {
    let ours = Server::start(scene, Side::Ours, "lists", false)?;
    let stock = Server::start(scene, Side::Stock, "lists", false)?;
    for server in [&ours, &stock] {
        secrets::fill(server, OBJECTS)?;
        let services = Creations::of("/services/create", 0, |name| {
            format!(
                r#"{{"Name":"{name}","TaskTemplate":{{"ContainerSpec":{{"Image":"bench"}}}},"Mode":{{"Replicated":{{"Replicas":0}}}}}}"#
            )
        })?;
        http::run(server.engine.socket(), 16, OBJECTS, services)?;
        joins::fill(server, OBJECTS)?;
        println!("({OBJECTS} of each kind with {})", server.program);
    }
    for (path, count) in LISTS {
        for server in [&ours, &stock] {
            let list = server.engine.get(path)?;
            let listed = list.as_array().context("not a list")?.len();
            ensure!(listed == count, "{listed} in {path}");
        }
        let mut pairs = Pairs::default();
        for round in 0..rounds {
            for side in order(round) {
                let (server, runs) = match side {
                    Side::Ours => (&ours, &mut pairs.ours),
                    Side::Stock => (&stock, &mut pairs.other),
                };
                runs.push(secrets::list(server, path)?);
            }
        }
        report::rates(&format!("{count} in GET {path}"), &pairs, Some(TARGET));
    }
    Ok(())
}
