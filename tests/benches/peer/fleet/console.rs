//! Measures how long the console's pages and `waxseal doctor` take in a large cluster, and how
//! large the pages are. Docker has no equivalent.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use waxseal_tests::{Cli, Console, DaemonOptions, Scene, Waxseal};

use super::{Host, contents::run_service, drain_manager, raise_descriptors};
use crate::{
    measure::median,
    one_manager::secrets,
    report::millis,
    servers::server::{Server, Side},
};

/// Default number of members. `WAXSEAL_CONSOLE_NODES` changes it.
const MEMBERS: usize = 1_000;
const SECRETS_PER_MEMBER: usize = 10;
/// Number of members that join concurrently.
const AT_ONCE: usize = 250;
const LOADS_PER_ROUND: usize = 5;
const TARGET_TIME: Duration = Duration::from_millis(300);
const TARGET_BYTES: usize = 200_000;
const PATIENCE: Duration = Duration::from_mins(10);
/// The files that a browser loads with every page.
const ASSETS: [&str; 3] = ["console.css", "console.js", "icon.svg"];
/// Simulated members don't serve logs, so that page is missing.
const PAGES: [&str; 11] = [
    "",
    "nodes",
    "nodes?page=10",
    "certificates",
    "secrets",
    "secrets?q=99",
    "secrets?show=unused&page=100",
    "secret?id=key",
    "services",
    "audit",
    "audit?field=secret&q=key",
];

pub(crate) fn console(scene: &Scene, rounds: usize) -> Result<()> {
    let members =
        std::env::var("WAXSEAL_CONSOLE_NODES").map_or(Ok(MEMBERS), |text| text.parse())?;
    raise_descriptors(members)?;
    let server = Server::start(scene, Side::Ours, "console", false)?;
    secrets::fill(&server, members * SECRETS_PER_MEMBER)?;
    let mut host = Host::gathered(&server, members, AT_ONCE, 1)?;
    host.fleet.runs_tasks.set(true);
    drain_manager(&server)?;
    let secret = json!({ "Name": "key", "Data": "eA==" });
    run_service(&mut host, &server.engine, &secret)?;
    let first_id = |route: &str| {
        let id = server.engine.get(route)?[0]["ID"]
            .as_str()
            .map(str::to_owned);
        id.with_context(|| format!("{route} is empty"))
    };
    let mut pages = PAGES.map(str::to_owned).to_vec();
    pages.push(format!("node?id={}", first_id("/nodes")?));
    pages.push(format!("service?id={}", first_id("/services")?));
    let cli = Waxseal::prepare(scene, "console-cli", &DaemonOptions::default())?
        .cli
        .clone();
    let socket = format!("unix://{}", server.engine.socket().display());
    let words = ["-H", &socket, "console", "--no-browser"];
    let console = Console::start(&cli, &words, &scene.dir().join("console.log"))?;
    println!(
        "{members} members and {} secrets",
        members * SECRETS_PER_MEMBER
    );
    host.during("the pages load", PATIENCE, move || {
        load_pages(&console, &pages, rounds * LOADS_PER_ROUND)?;
        let doctor = time_doctor(&cli, &socket, rounds * LOADS_PER_ROUND)?;
        println!("waxseal doctor: median {:.1} ms\n", millis(doctor));
        console.stop()
    })
}

/// Returns the median time of `waxseal doctor` with every check turned on, from start to exit.
pub(super) fn time_doctor(cli: &Cli, socket: &str, runs: usize) -> Result<Duration> {
    let mut times = Vec::new();
    for _ in 0..runs {
        let begin = Instant::now();
        let said = cli
            .run(&["-H", socket, "doctor", "--production", "--at=90d"])?
            .out();
        times.push(begin.elapsed());
        ensure!(said.contains("Checked the cluster"), "{said}");
    }
    times.sort_unstable();
    Ok(median(&times))
}

/// Prints the time and size of each page, including its assets.
fn load_pages(console: &Console, pages: &[String], loads: usize) -> Result<()> {
    let cookie = console.sign_in()?;
    println!("{:42} median ms   slowest ms       KB", "page");
    for page in pages {
        let (mut times, mut bytes) = (Vec::new(), 0);
        for _ in 0..loads {
            let begin = Instant::now();
            bytes = 0;
            for path in [page.as_str()].into_iter().chain(ASSETS) {
                let reply = console.get(path, &[&cookie])?;
                ensure!(reply.status == 200, "{path}: {}", reply.body);
                bytes += reply.head.len() + reply.body.len();
            }
            times.push(begin.elapsed());
        }
        times.sort_unstable();
        let (middle, slowest) = (millis(median(&times)), millis(times[loads - 1]));
        println!("/{page:41} {middle:9.1} {slowest:12.1} {:8}", bytes / 1000);
    }
    println!(
        "target: < {TARGET_TIME:?} and < {} KB\n",
        TARGET_BYTES / 1000
    );
    Ok(())
}
