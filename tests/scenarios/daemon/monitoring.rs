//! Tests health probes and Prometheus metrics.

use std::{
    fs,
    io::{Read, Write},
    net::{Ipv4Addr, TcpStream},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_tests::{DaemonOptions, Waxseal, eventually, scenario};

pub(crate) const PORT: u16 = 9323;
const LIMIT: Duration = Duration::from_secs(20);

/// The swarm metrics that dockerd 20.10 exports, with their types.
const OF_DOCKERD: [(&str, &str); 18] = [
    ("engine_daemon_engine_info", "gauge"),
    ("engine_daemon_engine_cpus_cpus", "gauge"),
    ("swarm_dispatcher_scheduling_delay_seconds", "histogram"),
    ("swarm_manager_configs_total", "gauge"),
    ("swarm_manager_leader", "gauge"),
    ("swarm_manager_networks_total", "gauge"),
    ("swarm_manager_nodes", "gauge"),
    ("swarm_manager_secrets_total", "gauge"),
    ("swarm_manager_services_total", "gauge"),
    ("swarm_manager_tasks_total", "gauge"),
    ("swarm_node_info", "gauge"),
    ("swarm_node_manager", "gauge"),
    ("swarm_raft_snapshot_latency_seconds", "histogram"),
    ("swarm_raft_transaction_latency_seconds", "histogram"),
    ("swarm_store_batch_latency_seconds", "histogram"),
    ("swarm_store_lookup_latency_seconds", "histogram"),
    (
        "swarm_store_memory_store_lock_duration_seconds",
        "histogram",
    ),
    ("swarm_store_write_tx_latency_seconds", "histogram"),
];

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn probes_and_scrapers_are_told_how_the_node_is() -> Result<()> {
    scenario("monitoring", |scene| {
        let address = scene.address();
        let options = DaemonOptions {
            arguments: vec!["--metrics-addr".to_owned(), format!("{address}:{PORT}")],
            address: Some(address),
            ..DaemonOptions::default()
        };
        let mut node = Waxseal::start(scene, "node", &options)?;
        health(&node, 503, "inactive")?;
        let other = scrape(address, "/")?;
        ensure!(other.starts_with("HTTP/1.1 404 "), "{other}");
        ensure!(value(&scrape(address, "/metrics")?, "swarm_node_manager")? == 0.0);
        // If the port is in use, the daemon reports it and exits instead of running without
        // metrics.
        let mut second = Waxseal::prepare(scene, "second", &options)?;
        second.launch()?;
        ensure!(second.ends()? != 0);
        let said = fs::read_to_string(second.log())?;
        ensure!(
            said.contains("choose another address with --metrics-addr"),
            "{said}"
        );

        node.init(&["--autolock"])?;
        let key = node.unlock_key()?;
        health(&node, 200, "healthy")?;
        let docker = node.docker.clone();
        docker.ok_with_input(&["secret", "create", "marker-name", "-"], b"marker-payload")?;
        let service = [
            "service",
            "create",
            "-d",
            "--name",
            "marker-service",
            "host",
            "sleep",
            "600",
        ];
        docker.ok(&service)?;
        eventually("the task's start is counted", LIMIT, || {
            let text = scrape(address, "/metrics")?;
            let count = value(&text, "swarm_dispatcher_scheduling_delay_seconds_count")?;
            ensure!(count == 1.0, "{count}");
            ensure!(value(&text, "swarm_manager_tasks_total{state=\"running\"}")? == 1.0);
            Ok(())
        })?;
        let text = scrape(address, "/metrics")?;
        ensure!(
            text.contains("content-type: text/plain; version=0.0.4"),
            "{text}"
        );
        for (name, kind) in OF_DOCKERD {
            ensure!(
                text.contains(&format!("\n# TYPE {name} {kind}\n")),
                "{name}: {text}"
            );
        }
        for (name, least) in [
            ("swarm_manager_leader", 1.0),
            ("swarm_manager_nodes{state=\"ready\"}", 1.0),
            ("swarm_manager_secrets_total", 1.0),
            ("swarm_raft_transaction_latency_seconds_count", 3.0),
            ("waxseal_disk_sync_seconds_count", 3.0),
            ("waxseal_disk_has_room", 1.0),
            ("waxseal_raft_has_leader", 1.0),
            ("waxseal_sessions", 1.0),
            ("waxseal_sealed_bytes{place=\"log\"}", 100.0),
            ("waxseal_sealed_bytes{place=\"memory\"}", 14.0),
            (
                "waxseal_certificate_expiry_timestamp_seconds{certificate=\"node\"}",
                1.0e9,
            ),
        ] {
            ensure!(value(&text, name)? >= least, "{name}: {text}");
        }
        ensure!(!text.contains("marker"), "{text}");
        unused_secrets(&node, address)?;
        earlier_secrets(&node, address)?;

        node.restart()?;
        node.reaches("locked")?;
        health(&node, 503, "locked")?;
        let text = scrape(address, "/metrics")?;
        ensure!(value(&text, "waxseal_node_state{state=\"locked\"}")? == 1.0);
        node.unlock(&key)?;
        health(&node, 200, "healthy")?;
        docker.ok(&["swarm", "leave", "--force"])?;
        health(&node, 503, "inactive")
    })
}

/// Creates a service that runs on this node, and waits for it to start.
fn serve(node: &Waxseal, name: &str, words: &[&str]) -> Result<()> {
    let start = ["service", "create", "--network", "host", "--name", name];
    let work = ["--update-monitor", "1s", "host", "sleep", "600"];
    node.docker.ok(&[&start[..], words, &work].concat())?;
    Ok(())
}

/// Checks three secrets: one whose service was removed, one that was never used, and one in use.
fn unused_secrets(node: &Waxseal, address: Ipv4Addr) -> Result<()> {
    for name in ["former", "present"] {
        let create = ["secret", "create", name, "-"];
        node.docker.ok_with_input(&create, b"one")?;
        serve(node, &format!("with-{name}"), &["--secret", name])?;
    }
    node.docker.ok(&["service", "rm", "with-former"])?;
    let unused = |time: &str| -> Result<Vec<(String, String, bool)>> {
        let words = ["secret", "ls", "--format", "json", "--unused-for", time];
        let listed: Vec<Value> = serde_json::from_str(&node.cli.ok(&words)?)?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let row = |one: &Value| {
            let is_on_record = one["last_used"].is_string();
            (text(&one["name"]), text(&one["service"]), is_on_record)
        };
        Ok(listed.iter().map(row).collect())
    };
    let expected = [("former", "with-former", true), ("marker-name", "", false)];
    let expected = expected.map(|(name, by, known)| (name.to_owned(), by.to_owned(), known));
    eventually("the former service's secret is unused", LIMIT, || {
        let mut now = unused("0s")?;
        now.sort_unstable();
        ensure!(now == expected, "{now:?}");
        Ok(())
    })?;
    let long = unused("1h")?;
    ensure!(long.is_empty(), "for an hour: {long:?}");
    let page = scrape(address, "/metrics")?;
    for (days, expected) in [(0, 2.0), (30, 0.0)] {
        let count = value(&page, &format!("waxseal_unused_secrets{{days=\"{days}\"}}"))?;
        ensure!(count == expected, "{count} for {days} days");
    }
    Ok(())
}

/// Checks the metric for tasks that don't have the current version of a secret.
fn earlier_secrets(node: &Waxseal, address: Ipv4Addr) -> Result<()> {
    let name = "waxseal_tasks_with_earlier_secrets";
    let lag = |count: f64| {
        eventually(format!("{count} tasks lag"), LIMIT, || {
            let now = value(&scrape(address, "/metrics")?, name)?;
            ensure!(now == count, "{now}");
            Ok(())
        })
    };
    let mode = |mode: &str| {
        let label = format!("waxseal.secrets={mode}");
        let update = ["service", "update", "-d", "--label-add", &label];
        node.docker.ok(&[&update[..], &["with-present"]].concat())
    };
    lag(0.0)?;
    mode("pin")?;
    let update = ["secret", "update", "present", "-"];
    node.cli.ok_with_input(&update, b"two")?;
    lag(1.0)?;
    mode("inplace")?;
    lag(0.0)
}

fn health(node: &Waxseal, status: u16, state: &str) -> Result<()> {
    // A manager that was just unlocked or created takes a moment to learn who the leader is.
    eventually("the node's health", LIMIT, || {
        let response = node.engine.call("GET", "/waxseal/v1/healthz", None)?;
        let told = response.expect(status)?.json()?;
        ensure!(told["state"] == state, "{told}");
        Ok(())
    })
}

/// Returns an HTTP response, including its headers.
pub(crate) fn scrape(address: Ipv4Addr, path: &str) -> Result<String> {
    let mut stream = TcpStream::connect((address, PORT))?;
    stream.set_read_timeout(Some(LIMIT))?;
    write!(
        stream,
        "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
    )?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

pub(crate) fn value(text: &str, name: &str) -> Result<f64> {
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(value
        .with_context(|| format!("no {name}: {text}"))?
        .parse()?)
}
