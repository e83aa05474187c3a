//! Measures what authorization costs, and how fast a large audit log can be searched.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use waxseal_tests::{DaemonOptions, Scene};

use crate::{
    clients::http,
    measure::{measure, memory_kib, size},
    one_manager::secrets::{Creations, Gets},
    report::millis,
    servers::server::{Server, Side},
};

/// Number of records to search, unless `WAXSEAL_AUDIT_RECORDS` is set.
const RECORDS: usize = 1_000_000;
/// Number of reads per run when measuring authorization.
const READS: usize = 20_000;
/// Number of secrets that one request prunes. Each adds a record without growing the state.
const BATCH: usize = 500;

pub(crate) fn audit(scene: &Scene, rounds: usize) -> Result<()> {
    let records = size("WAXSEAL_AUDIT_RECORDS", RECORDS)?;
    authorization(scene, rounds)?;
    queries(scene, records)
}

/// Compares the same read on the main socket and on a deployer's socket, where each request needs a
/// lookup of the client's stacks, as a user's request does.
fn authorization(scene: &Scene, rounds: usize) -> Result<()> {
    let restricted = scene.dir().join("deployer/s");
    let flag = format!(
        "--socket=path={},role=deployer,stack=shop",
        restricted.display()
    );
    let options = DaemonOptions {
        arguments: vec![flag],
        ..DaemonOptions::default()
    };
    let server = Server::boot(scene, Side::Ours, "authorize", &options)?;
    server.found(false)?;
    let secret = json!({"Name": "shop_key", "Data": "eA=="});
    for (path, body) in [
        ("/waxseal/v1/stacks/shop", json!({})),
        ("/secrets/create", secret),
    ] {
        let response = server.engine.call("POST", path, Some(&body))?;
        ensure!(response.status.is_success(), "{path}: {}", response.status);
    }
    for _ in 0..rounds {
        let median_micros = |socket| -> Result<f64> {
            let reads = Gets::of(std::iter::once("/secrets/shop_key".to_owned()));
            let mut times = http::run(socket, 1, READS, reads)?;
            times.sort();
            Ok(millis(times[READS / 2]) * 1000.0)
        };
        let (main, checked) = (
            median_micros(server.engine.socket())?,
            median_micros(&restricted)?,
        );
        println!(
            "inspect a secret: main socket {main:.1} µs, deployer {checked:.1} µs, difference \
             {:.1} µs, target < 20 µs",
            checked - main
        );
    }
    Ok(())
}

fn queries(scene: &Scene, records: usize) -> Result<()> {
    let server = Server::start(scene, Side::Ours, "audit", false)?;
    http::run(server.engine.socket(), 8, BATCH, Creations::from(0)?)?;
    let prune = |number| json!({ "name": format!("bench-{number:010}"), "keep": 5 });
    let body = json!({ "changes": (0..BATCH).map(prune).collect::<Vec<_>>() });
    let mut connection = server.engine.connect()?;
    for _ in 0..records.div_ceil(BATCH) {
        let response = connection.call("POST", "/waxseal/v1/secrets/versions", Some(&body))?;
        response.expect(200)?;
    }
    let size = server.audit_records()?;
    println!("search {size} records, target ≤ 1000 ms for the first page:");
    for (title, filter) in [
        ("no filter", ""),
        ("one record in 500", "&secret=bench-0000000007"),
        ("no such user", "&user=nobody"),
        ("no record in that time", "&until=2000-01-01T00:00:00Z"),
    ] {
        let before_kib = memory_kib(server.pid()?, "VmRSS")?;
        let mut first_page = None;
        let all = measure(&[&server], || {
            let (mut times, mut found, mut before) = (Vec::new(), 0, Some(u64::MAX));
            while let Some(cursor) = before.filter(|_| found < 100) {
                let begin = std::time::Instant::now();
                let path = format!("/waxseal/v1/audit/records?before={cursor}{filter}");
                let page = server.engine.get(&path)?;
                times.push(begin.elapsed());
                found += page["records"].as_array().context("no records")?.len();
                before = page["before"].as_u64();
            }
            first_page = times.first().copied();
            Ok(times)
        })?;
        println!(
            "{title:24} first page {:6.1} ms, 100 matches or the entire log {:7.1} ms, \
             {} MiB before, {} MiB at the peak",
            millis(first_page.unwrap_or_default()),
            millis(all.elapsed),
            before_kib / 1024,
            all.peak_kib / 1024,
        );
    }
    Ok(())
}
