//! Applies the restart policies of standalone containers in cluster networks when the engine
//! doesn't.
//!
//! The engine leaves such a container stopped in two cases, and never retries:
//!
//! - No manager responds when the container attaches to its network, for example because the
//!   managers are locked or still booting. The engine records the error.
//! - A starting engine evaluates each policy when it loads the container, and again when it has
//!   joined the cluster. If less than 100 ms pass in between, it skips the container without an
//!   error (`ShouldRestart` in Moby's `restartmanager`). The gate delays its first message to
//!   prevent that, but the engine may have started before the daemon was upgraded.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufReader},
    path::Path,
    sync::Arc,
    time::Duration,
};

use serde::Deserialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use tokio::{task::spawn_blocking, time::sleep};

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
        let outcome = if is_connected {
            restart_all(&context, &docker).await
        } else {
            Ok(())
        };
        if let Err(error) = &outcome {
            // This is expected while the engine starts or shuts down.
            tracing::info!(%error, "can't check for containers that failed to restart");
        }
        // An engine can take any amount of time to serve its API, so repeat the last attempt.
        if (!is_connected || outcome.is_err()) && delays.len() == 0 {
            delays = DELAYS[DELAYS.len() - 1..].iter();
        }
    }
}

/// The gate's first check, after an upgrade or an adoption, ignores an engine that is older than
/// this. Users may rely on its containers staying stopped until it restarts.
const FIRST_CHECK_PERIOD: time::Duration = time::Duration::minutes(10);

async fn restart_all(context: &GateContext, docker: &DockerSocket) -> Result<(), DockerError> {
    let root = docker.info().await?.docker_root_dir;
    let started_at = engine_start(docker, &root).await?;
    let checked = context.restarts_checked();
    let clock = context.certificates.tls.clock();
    let recently = nanos(clock.now() - FIRST_CHECK_PERIOD);
    let engine = EngineProcess {
        started_at,
        is_new: started_at.is_some_and(|at| at != checked && (checked != 0 || Some(at) > recently)),
    };
    let exited: Vec<Listed> = docker.get(LIST_EXITED).await?;
    for Listed { id, .. } in exited
        .iter()
        .filter(|listed| listed.is_standalone_in_cluster())
    {
        // Inspect right before starting, in case a user has removed or started the container.
        let mut inspected: Inspected = match docker.get(&format!("/containers/{id}/json")).await {
            Err(DockerError::Refused { .. }) => continue,
            inspected => inspected?,
        };
        inspected.forget_start_in_future(engine, nanos(clock.now()));
        if !inspected.must_restart(engine, false) {
            continue;
        }
        let was_stopped = was_stopped_by_user(&root, id)
            .await
            .unwrap_or_else(|error| {
                tracing::warn!(container = %id, %error, "can't read why a container stopped");
                !inspected.failed_to_attach()
            });
        if !inspected.must_restart(engine, was_stopped) {
            continue;
        }
        match docker.start_container(id).await {
            Ok(()) => tracing::info!(container = %id, "restarted a container in a cluster network"),
            Err(error @ DockerError::Unreachable { .. }) => return Err(error),
            Err(error) => {
                tracing::warn!(container = %id, %error, "can't restart a container in a cluster network");
            }
        }
    }
    if let Some(started_at) = started_at {
        context.change_record(|record| record.restarts_checked = started_at);
    }
    Ok(())
}

#[derive(Clone, Copy)]
struct EngineProcess {
    /// In nanoseconds since the Unix epoch.
    started_at: Option<i64>,
    /// True until the gate has checked for containers that this process skipped.
    is_new: bool,
}

/// Returns when the engine's process started. The API doesn't report that, and a new session
/// doesn't imply a new process. However, each process recreates the default bridge network, unless
/// it is disabled, and the `tmp` directory in the data root.
async fn engine_start(docker: &DockerSocket, root: &str) -> Result<Option<i64>, DockerError> {
    let networks: Vec<ListedNetwork> = docker.get("/networks").await?;
    let bridge = networks.iter().find(|network| network.name == "bridge");
    if let Some(bridge) = bridge {
        return Ok(parse_nanos(&bridge.created));
    }
    let path = Path::new(root).join("tmp");
    let created = spawn_blocking(|| fs::metadata(path)?.created()).await;
    let created = created.ok().and_then(Result::ok);
    Ok(created.and_then(|at| nanos(at.into())))
}

fn parse_nanos(time: &str) -> Option<i64> {
    nanos(OffsetDateTime::parse(time, &Rfc3339).ok()?)
}

fn nanos(time: OffsetDateTime) -> Option<i64> {
    time.unix_timestamp_nanos().try_into().ok()
}

/// Reads the engine's own record, because the API doesn't report why a container stopped.
async fn was_stopped_by_user(root: &str, id: &str) -> io::Result<bool> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Stored {
        has_been_manually_stopped: bool,
    }
    let path = Path::new(root).join(format!("containers/{id}/config.v2.json"));
    let read = || {
        let stored: Stored = serde_json::from_reader(BufReader::new(File::open(path)?))?;
        Ok(stored.has_been_manually_stopped)
    };
    spawn_blocking(read).await?
}

/// An entry in the response to `GET /networks`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ListedNetwork {
    name: String,
    created: String,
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
    restart_count: i64,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct State {
    status: String,
    /// The error from the last start. A successful start clears it.
    error: String,
    exit_code: i64,
    started_at: String,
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
    /// 0 means no limit.
    maximum_retry_count: i64,
}

impl Inspected {
    fn failed_to_attach(&self) -> bool {
        self.state.error.contains("network")
    }

    /// Clears a start time that is in the future. If the clock went backward during a reboot, the
    /// container would otherwise appear to have started after the reboot.
    fn forget_start_in_future(&mut self, engine: EngineProcess, now: Option<i64>) {
        if engine.started_at <= now && now < parse_nanos(&self.state.started_at) {
            self.state.started_at.clear();
        }
    }

    /// Returns true if the engine would have started the container, had it not skipped it or failed
    /// to attach it. As in Docker, only `unless-stopped` remembers a stop across an engine restart.
    fn must_restart(&self, engine: EngineProcess, was_stopped_by_user: bool) -> bool {
        let has_run = engine.started_at.is_some_and(|engine_start| {
            parse_nanos(&self.state.started_at).is_some_and(|at| at >= engine_start)
        });
        let stays_stopped = was_stopped_by_user && has_run;
        let policy = &self.host_config.restart_policy;
        let is_wanted = match policy.name.as_str() {
            "always" => !stays_stopped,
            "unless-stopped" => !was_stopped_by_user,
            "on-failure" => {
                // The engine has already counted an attempt that failed to attach.
                let attempts = self.restart_count - i64::from(self.failed_to_attach());
                let limit = policy.maximum_retry_count;
                !stays_stopped && self.state.exit_code != 0 && (limit == 0 || attempts < limit)
            }
            _ => false,
        };
        let was_skipped = engine.is_new && !has_run;
        self.state.status == "exited" && is_wanted && (was_skipped || self.failed_to_attach())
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

    const BEFORE: &str = "2026-01-01T11:59:59.999Z";
    const ENGINE_START: &str = "2026-01-01T13:00:00+01:00";
    const AFTER: &str = "2026-01-01T12:00:00.001Z";
    const DETACHED: &str = "Could not attach to network home: rpc error: code = Unavailable";

    fn engine(is_new: bool) -> EngineProcess {
        let started_at = parse_nanos(ENGINE_START);
        EngineProcess { started_at, is_new }
    }

    fn exited(policy: &str, started_at: &str, error: &str) -> Inspected {
        let state =
            json!({"Status": "exited", "Error": error, "ExitCode": 137, "StartedAt": started_at});
        let host_config = json!({"RestartPolicy": {"Name": policy, "MaximumRetryCount": 3}});
        from_value(json!({"State": state, "HostConfig": host_config, "RestartCount": 2})).unwrap()
    }

    #[test]
    fn a_skipped_container_is_restarted_after_the_clock_goes_backward() {
        for (now, expected) in [(ENGINE_START, true), (AFTER, false), (BEFORE, false)] {
            let mut container = exited("always", AFTER, "");
            container.forget_start_in_future(engine(true), parse_nanos(now));
            assert_eq!(
                container.must_restart(engine(true), true),
                expected,
                "{now}"
            );
        }
    }

    #[test]
    fn containers_are_restarted_where_docker_would_restart_them() {
        let all = "always unless-stopped on-failure";
        for (is_new, started_at, error, was_stopped, expected) in [
            // A user stopped the container after the engine had started it.
            (true, AFTER, "", true, ""),
            (true, AFTER, DETACHED, true, ""),
            // The policy was set after the container had exited.
            (true, AFTER, "", false, ""),
            (false, BEFORE, "", false, ""),
            (false, BEFORE, "executable file not found", false, ""),
            // The engine skipped the container.
            (true, BEFORE, "", false, all),
            (true, BEFORE, "", true, "always on-failure"),
            // No manager was available.
            (false, BEFORE, DETACHED, false, all),
            (false, AFTER, DETACHED, false, all),
            (false, BEFORE, DETACHED, true, "always on-failure"),
        ] {
            let mut policies = vec!["", "no", "always", "unless-stopped", "on-failure"];
            policies.retain(|policy| {
                exited(policy, started_at, error).must_restart(engine(is_new), was_stopped)
            });
            let case = format!("{is_new} {started_at} {error:?} {was_stopped}");
            assert_eq!(policies.join(" "), expected, "{case}");
        }
        let mut running = exited("always", BEFORE, DETACHED);
        running.state.status = "running".to_owned();
        assert!(!running.must_restart(engine(true), false));
    }

    #[test]
    fn on_failure_needs_a_failure_and_a_remaining_attempt() {
        for (exit_code, restart_count, limit, error, expected) in [
            (0, 0, 0, "", false),
            (1, 3, 3, "", false),
            (1, 2, 3, "", true),
            (1, 9, 0, "", true),
            (1, 3, 3, DETACHED, true),
        ] {
            let mut container = exited("on-failure", BEFORE, error);
            container.state.exit_code = exit_code;
            container.restart_count = restart_count;
            container.host_config.restart_policy.maximum_retry_count = limit;
            let restarts = container.must_restart(engine(true), false);
            assert_eq!(restarts, expected, "{exit_code} {restart_count} {limit}");
        }
    }
}
