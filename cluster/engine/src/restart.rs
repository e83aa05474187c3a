//! Starts standalone containers whose restart policy failed because the cluster was unavailable.
//!
//! A container needs a manager to attach to a cluster network. If no manager responds, for example
//! because the managers are locked or still booting, the engine gives up and never retries. The
//! engine's own record of the failure identifies these containers, so the gate stores nothing.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use serde::Deserialize;
use tokio::time::sleep;

use crate::{
    context::GateContext,
    docker::{DockerError, DockerSocket},
};

/// Delay before each attempt. The first delay lets the engine finish its own attempt. The last one
/// outlasts any attachment in progress, which the engine abandons after 20 seconds.
const DELAYS: [Duration; 3] = [
    Duration::from_secs(1),
    Duration::from_secs(5),
    Duration::from_secs(20),
];
/// Lists containers with the filter `{"status":["exited"]}`.
const LIST_EXITED: &str = "/containers/json?all=1&filters=%7B%22status%22%3A%5B%22exited%22%5D%7D";
/// The label that marks the containers of service tasks.
const TASK_LABEL: &str = "com.docker.swarm.task.id";
/// Length of a cluster network ID. The engine's local networks have 64-character IDs.
const CLUSTER_ID_LENGTH: usize = 25;

/// Restarts containers whenever the engine or a manager has reconnected. Never returns.
pub(crate) async fn keep(context: Arc<GateContext>, docker: DockerSocket) {
    let mut delays = [].iter();
    loop {
        let next_attempt = async {
            match delays.next() {
                Some(delay) => sleep(*delay).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = next_attempt => {}
            () = context.restart_due.notified() => {
                delays = DELAYS.iter();
                continue;
            }
        }
        let is_connected = context.manager.borrow().is_some() && context.status.borrow().connected;
        if is_connected && let Err(error) = restart_all(&docker).await {
            // This is expected while the engine shuts down.
            tracing::info!(%error, "can't check for containers that failed to restart");
        }
    }
}

async fn restart_all(docker: &DockerSocket) -> Result<(), DockerError> {
    let exited: Vec<Listed> = docker.get(LIST_EXITED).await?;
    for Listed { id, .. } in exited
        .iter()
        .filter(|listed| listed.is_standalone_in_cluster())
    {
        // Inspect right before starting, in case a user has removed or started the container.
        let inspected = docker.get(&format!("/containers/{id}/json")).await;
        if !inspected.is_ok_and(|inspected: Inspected| inspected.failed_to_restart()) {
            continue;
        }
        match docker.start_container(id).await {
            Ok(()) => tracing::info!(container = %id, "restarted a container in a cluster network"),
            Err(error) => {
                tracing::warn!(container = %id, %error, "can't restart a container in a cluster network");
            }
        }
    }
    Ok(())
}

/// An entry in the response to `GET /containers/json`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Listed {
    id: String,
    labels: Option<BTreeMap<String, String>>,
    network_settings: Option<NetworkSettings>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct NetworkSettings {
    networks: Option<BTreeMap<String, Endpoint>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Endpoint {
    #[serde(rename = "NetworkID")]
    network_id: String,
}

impl Listed {
    /// Returns true for a standalone container in a cluster network.
    fn is_standalone_in_cluster(&self) -> bool {
        let is_task = self.labels.iter().any(|all| all.contains_key(TASK_LABEL));
        let networks = self.network_settings.iter().flat_map(|all| &all.networks);
        let mut endpoints = networks.flat_map(BTreeMap::values);
        !is_task && endpoints.any(|endpoint| endpoint.network_id.len() == CLUSTER_ID_LENGTH)
    }
}

/// The response to `GET /containers/{id}/json`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Inspected {
    state: State,
    host_config: HostConfig,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct State {
    status: String,
    /// The error from the last start. A successful start clears it.
    error: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct HostConfig {
    restart_policy: RestartPolicy,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct RestartPolicy {
    name: String,
}

impl Inspected {
    /// Returns true if the container has a restart policy and its last start failed with a network
    /// error. A container that a user stopped has no error.
    fn failed_to_restart(&self) -> bool {
        let policy = self.host_config.restart_policy.name.as_str();
        self.state.status == "exited"
            && self.state.error.contains("network")
            && !matches!(policy, "" | "no")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_standalone_containers_in_cluster_networks_are_inspected() {
        let is_standalone_in_cluster = |labels, id_length| {
            let networks = json!({"Networks": {"home": {"NetworkID": "a".repeat(id_length)}}});
            let listed = json!({"Labels": labels, "NetworkSettings": networks});
            from_value::<Listed>(listed)
                .unwrap()
                .is_standalone_in_cluster()
        };
        assert!(is_standalone_in_cluster(json!(null), 25));
        assert!(!is_standalone_in_cluster(json!(null), 64));
        assert!(!is_standalone_in_cluster(json!({TASK_LABEL: "t1"}), 25));
    }

    #[test]
    fn only_restarts_that_failed_on_a_network_are_repeated() {
        let detached = "Could not attach to network home: rpc error: code = Unavailable";
        for (status, error, policy, expected) in [
            ("exited", detached, "always", true),
            ("exited", detached, "unless-stopped", true),
            ("exited", detached, "on-failure", true),
            ("exited", detached, "no", false),
            ("exited", detached, "", false),
            ("created", detached, "always", false),
            ("exited", "", "always", false),
            ("exited", "executable file not found", "always", false),
        ] {
            let inspected = json!({
                "State": {"Status": status, "Error": error},
                "HostConfig": {"RestartPolicy": {"Name": policy}},
            });
            let inspected: Inspected = from_value(inspected).unwrap();
            assert_eq!(
                inspected.failed_to_restart(),
                expected,
                "{status} {error} {policy}"
            );
        }
    }
}
