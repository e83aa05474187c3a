//! Checks and steps that both the scenarios and the simulations use.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::{Engine, eventually, long_run, node_id, standings};

const SOON: Duration = Duration::from_secs(60);
/// Timeout for a role change. A node that has the maximum number of certificates must wait a minute
/// for the older ones to be superseded, and then retry.
pub const ROLE_CHANGE: Duration = Duration::from_secs(150);

impl Engine {
    /// Waits for a warning in `docker info`, which `waxseal status` shows too.
    ///
    /// # Errors
    /// Fails if the warning doesn't appear in time.
    pub fn warns(&self, part: &str) -> Result<()> {
        let has_part = |texts: &Value| {
            let mut texts = texts.as_array().into_iter().flatten();
            texts.any(|text| text.as_str().is_some_and(|text| text.contains(part)))
        };
        eventually(format!("a warning about {part}"), SOON, || {
            let info = self.get("/info")?;
            ensure!(has_part(&info["Warnings"]), "{}", info["Warnings"]);
            Ok(())
        })?;
        let status = self.get("/waxseal/v1/status")?;
        ensure!(has_part(&status["warnings"]), "{status}");
        Ok(())
    }

    /// Waits until every unlock method is reported as working.
    ///
    /// # Errors
    /// Fails if there is no method, or if one keeps failing.
    pub fn can_unlock(&self) -> Result<()> {
        eventually("each unlock method works", SOON, || {
            let status = self.get("/waxseal/v1/status")?;
            let methods = status["unlock_ways"].as_array();
            let all_work = |all: &Vec<Value>| all.iter().all(|method| method["works"] == true);
            ensure!(
                methods.is_some_and(|all| !all.is_empty() && all_work(all)),
                "{status}"
            );
            Ok(())
        })
    }

    /// Waits until this manager lists a node as ready.
    ///
    /// # Errors
    /// Fails if that doesn't happen in time.
    pub fn sees_ready(&self, id: &str) -> Result<()> {
        eventually(format!("{id} is ready"), SOON, || {
            let node = self.get(&format!("/nodes/{id}"))?;
            ensure!(node["Status"]["State"] == "ready", "{}", node["Status"]);
            Ok(())
        })
    }

    /// Waits until this manager lists a node with this reachability (`""` for a worker), and the
    /// node itself agrees.
    ///
    /// # Errors
    /// Fails if that doesn't happen in time.
    pub fn sees_role(&self, node: &Engine, reachability: &str) -> Result<()> {
        let id = node_id(node)?;
        eventually(
            format!("{id} becomes {reachability:?}"),
            ROLE_CHANGE,
            || {
                let all = standings(self)?;
                let is_listed =
                    (all.iter()).any(|one| one.id == id && one.reachability == reachability);
                ensure!(is_listed, "{all:?}");
                let swarm = &node.get("/info")?["Swarm"];
                ensure!(
                    (swarm["ControlAvailable"] == true) != reachability.is_empty(),
                    "{swarm}"
                );
                Ok(())
            },
        )
    }
}

/// Returns the delays between a request and its interruption.
#[must_use]
pub fn interruption_delays() -> Vec<Duration> {
    let millis = if long_run() {
        Vec::from_iter((0..24).map(|number| number * 45))
    } else {
        vec![30, 250, 600]
    };
    millis.into_iter().map(Duration::from_millis).collect()
}
