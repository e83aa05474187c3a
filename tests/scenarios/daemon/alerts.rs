//! Runs the shipped scrape configuration, alert rules, and dashboard queries in a real Prometheus.

use std::{collections::BTreeSet, fs, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_tests::{EngineSwarm, eventually, scenario};

use crate::access::discovery::{fetch, start};

const PROMETHEUS_PORT: u16 = 9090;
const SOON: Duration = Duration::from_secs(60);
/// The critical alerts fire after a minute.
const FIRING: Duration = Duration::from_secs(150);

fn shipped(name: &str) -> Result<String> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../dist/monitoring");
    Ok(fs::read_to_string(dir.join(name))?)
}

fn query(swarm: &EngineSwarm, expression: &str) -> Result<Vec<Value>> {
    let encoded: String = expression
        .bytes()
        .map(|byte| format!("%{byte:02x}"))
        .collect();
    let response = fetch(
        swarm,
        PROMETHEUS_PORT,
        &format!("/api/v1/query?query={encoded}"),
    )?;
    let series = response["data"]["result"].as_array();
    series
        .cloned()
        .with_context(|| format!("{expression}: {response}"))
}

/// Waits until exactly these alerts are in a state, each as its name followed by any code.
fn alerts_are(swarm: &EngineSwarm, state: &str, limit: Duration, expected: &[&str]) -> Result<()> {
    eventually(format!("{state}: {expected:?}"), limit, || {
        // The free space on this machine isn't part of the scenario.
        let labels = format!("alertstate=~\"{state}\",code!=\"disk_filling\"");
        let series = query(swarm, &format!("ALERTS{{{labels}}}"))?;
        let name = |other: &Value| {
            let [alert, code] = ["alertname", "code"].map(|key| other["metric"][key].as_str());
            [alert, code]
                .into_iter()
                .flatten()
                .collect::<Vec<_>>()
                .join(" ")
        };
        let found: BTreeSet<String> = series.iter().map(name).collect();
        ensure!(found.iter().eq(expected), "{found:?}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_alerts_fire_for_a_broken_service_and_for_a_dead_cluster() -> Result<()> {
    scenario("alerts", |scene| {
        let mut swarm = EngineSwarm::gated(scene, 1, 0, &["--metrics-addr=127.0.0.1:9324"], &[])?;
        // Only the targets and the intervals differ from the shipped configuration.
        let config = shipped("prometheus.yml")?.replace("15s", "2s");
        let (config, _) = config
            .split_once("node1.example.com")
            .context("no target")?;
        let file = scene.dir().join("prometheus.yml");
        fs::write(&file, format!("{config}127.0.0.1:9324\n"))?;
        let rules = "waxseal-rules.yml";
        fs::write(scene.dir().join(rules), shipped(rules)?)?;
        let words = [
            format!("--config.file={}", file.display()),
            format!("--storage.tsdb.path={}", scene.dir().join("data").display()),
            format!("--web.listen-address=127.0.0.1:{PROMETHEUS_PORT}"),
        ];
        let _prometheus = start(scene, &swarm, "prometheus", &words)?;

        let dashboard: Value = serde_json::from_str(&shipped("dashboard.json")?)?;
        for panel in dashboard["panels"].as_array().context("no panels")? {
            let expression = panel["targets"][0]["expr"].as_str().context("no query")?;
            eventually(format!("{} has data", panel["title"]), SOON, || {
                ensure!(!query(&swarm, &expression.replace("$job", "waxseal"))?.is_empty());
                Ok(())
            })?;
        }
        alerts_are(&swarm, "pending|firing", SOON, &[])?;

        let create = "service create --detach --name broken --replicas 2 host false";
        swarm.docker().ok(&create.split(' ').collect::<Vec<_>>())?;
        alerts_are(
            &swarm,
            "firing",
            FIRING,
            &["WaxsealBroken service_below_replicas"],
        )?;
        // A second service raises its own alert.
        let create = create.replace("broken", "second");
        swarm.docker().ok(&create.split(' ').collect::<Vec<_>>())?;
        eventually("each service has an alert", SOON, || {
            let alerts = query(&swarm, "ALERTS{alertname=\"WaxsealBroken\"}")?;
            let is_service = |alert: &Value| alert["metric"]["kind"] == "service";
            ensure!(
                alerts.len() == 2 && alerts.iter().all(is_service),
                "{alerts:?}"
            );
            Ok(())
        })?;
        swarm.docker().ok(&["service", "rm", "broken", "second"])?;
        alerts_are(&swarm, "pending|firing", SOON, &[])?;

        swarm.managers.nodes[0].kill()?;
        alerts_are(
            &swarm,
            "firing",
            FIRING,
            &["WaxsealDaemonDown", "WaxsealNoManager"],
        )
    })
}
