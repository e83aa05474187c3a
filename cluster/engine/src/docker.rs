//! A minimal Docker Engine API client, mainly for reading the swarm state, joining, and leaving.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use tokio::{net::UnixStream, time::timeout};
use waxseal_ca::{Clock, SystemClock};
use waxseal_cluster::objects::{ExitHealth, HealthConfig};
use waxseal_net::http1::{self, Incoming};

/// Response timeout. The engine stops waiting for a join after 20 s and continues it in the
/// background, and a leave waits for containers to stop.
const TIMEOUT: Duration = Duration::from_secs(60);
const UNHEALTHY_EVENT: &str = "health_status: unhealthy";

/// `HUP`, `USR1`, and `USR2`, which ask a program to reload. Their events are named `kill` too.
const RELOAD_SIGNALS: [&str; 3] = ["1", "10", "12"];
/// Maximum response size. The largest is the list of nodes, at about 3 KiB per node.
const MAX_BYTES: usize = 32 << 20;

/// The path of an engine's API socket.
#[derive(Clone, Debug)]
pub struct DockerSocket(PathBuf);

/// An error from calling the engine.
#[derive(Debug, thiserror::Error)]
pub enum DockerError {
    /// The engine didn't respond, or its response couldn't be parsed.
    #[error("cannot reach the Docker Engine at {}: {reason}", socket.display())]
    Unreachable {
        /// Path of the engine's socket.
        socket: PathBuf,
        /// The underlying error.
        reason: String,
    },
    /// The engine returned an error.
    #[error("{message}")]
    Refused {
        /// The engine's error message.
        message: String,
    },
}

/// The fields that the gate reads from `/info`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Info {
    /// The engine's data root.
    pub docker_root_dir: String,
    pub(crate) server_version: String,
    /// The engine's swarm membership.
    pub swarm: SwarmInfo,
    pub(crate) plugins: Plugins,
    pub(crate) live_restore_enabled: bool,
    security_options: Option<Vec<String>>,
}

impl Info {
    /// Returns the host's UID and GID for root in a container. Under `--userns-remap`, the engine's
    /// data root ends with them, as in `/var/lib/docker/100000.100000`.
    pub(crate) fn root_user(&self) -> (u32, u32) {
        let is_remapped = self.has_security_option("name=userns");
        let ids = || {
            let (uid, gid) = self.docker_root_dir.rsplit('/').next()?.split_once('.')?;
            Some((uid.parse().ok()?, gid.parse().ok()?))
        };
        ids().filter(|_| is_remapped).unwrap_or_default()
    }

    /// Returns true if the engine confines its containers with SELinux.
    pub(crate) fn uses_selinux(&self) -> bool {
        self.has_security_option("name=selinux")
    }

    fn has_security_option(&self, option: &str) -> bool {
        (self.security_options.iter().flatten()).any(|it| it == option)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Plugins {
    pub(crate) authorization: Option<Vec<String>>,
}

/// An engine's swarm membership.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmInfo {
    /// Empty if the engine isn't in a swarm.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    pub(crate) node_addr: String,
    /// `inactive`, `pending`, `active`, `error`, or `locked`.
    pub local_node_state: String,
    /// True if the engine is running a manager.
    pub control_available: bool,
    /// The cause of the `error` state.
    pub error: String,
    /// True if the swarm component failed and then recovered. The engine still runs its tasks.
    #[serde(skip)]
    pub(crate) is_degraded: bool,
    pub(crate) remote_managers: Option<Vec<RemoteManager>>,
}

impl SwarmInfo {
    /// Returns a warning if the engine must be restarted before it works fully again.
    #[must_use]
    pub fn degradation(&self) -> Option<&'static str> {
        self.is_degraded.then_some(
            "this host's Docker Engine can't start tasks on new or existing overlay networks, \
             because its swarm component restarted after an error. Running containers aren't \
             affected",
        )
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct RemoteManager {
    #[serde(rename = "NodeID")]
    pub(crate) node_id: String,
    pub(crate) addr: String,
}

/// The body of `POST /swarm/join`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Join<'a> {
    pub(crate) listen_addr: String,
    pub(crate) advertise_addr: String,
    pub(crate) data_path_addr: &'a str,
    pub(crate) remote_addrs: [String; 1],
    pub(crate) join_token: &'a str,
    pub(crate) availability: &'a str,
}

/// The container that runs a task.
#[derive(Clone, Debug, Default)]
pub struct TaskContainer {
    /// The container's ID.
    pub id: String,
    /// The node that the engine belonged to when it created the container.
    pub node_id: String,
    pub(crate) service_id: String,
    pub(crate) task_name: String,
    pub(crate) is_renamed: bool,
    pub(crate) is_paused: bool,
}

/// The state of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ContainerState {
    /// The container is running.
    Running {
        /// PID of the container's main process.
        pid: u32,
        /// The start time, as formatted by the engine.
        started_at: String,
        /// How long its health check can take to fail, in milliseconds, or 0 if it has none.
        health_check_millis: u64,
    },
    /// All of the container's processes are frozen.
    Paused,
    /// The container isn't running.
    Stopped,
}

/// The results of a container's latest health checks.
#[derive(Clone, Debug, Default)]
pub struct HealthLog {
    /// How many checks in a row must fail before the container is unhealthy.
    pub retries: i32,
    /// When each check started and whether it passed, oldest first. The engine keeps the last five.
    pub checks: Vec<(OffsetDateTime, bool)>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Inspected {
    state: InspectedState,
    config: InspectedConfig,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct InspectedConfig {
    healthcheck: Option<InspectedCheck>,
}

impl InspectedConfig {
    fn failures_needed(&self) -> i32 {
        let check = HealthConfig {
            retries: self.healthcheck.as_ref().map_or(0, |check| check.retries),
            ..HealthConfig::default()
        };
        check.failures_needed()
    }
}

/// A health check after the engine has merged it with the image's. Times are in nanoseconds.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct InspectedCheck {
    test: Option<Vec<String>>,
    interval: u64,
    timeout: u64,
    retries: i32,
}

impl InspectedCheck {
    fn millis_to_fail(self) -> Option<u64> {
        let [interval, timeout] =
            [self.interval, self.timeout].map(|nanos| Duration::from_nanos(nanos).try_into().ok());
        let check = HealthConfig {
            test: self.test?,
            interval,
            timeout,
            retries: self.retries,
            ..HealthConfig::default()
        };
        check.time_to_fail().whole_milliseconds().try_into().ok()
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct InspectedState {
    running: bool,
    paused: bool,
    pid: u32,
    started_at: String,
    finished_at: String,
    /// Why the engine couldn't start the container; empty if it could.
    error: String,
    health: Option<InspectedHealth>,
}

/// The status isn't read, because the engine sets it to `unhealthy` whenever a container stops.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct InspectedHealth {
    failing_streak: i32,
    log: Option<Vec<InspectedProbe>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectedProbe {
    #[serde(default)]
    start: String,
    exit_code: i64,
}

#[derive(Deserialize)]
struct ErrorBody {
    message: String,
}

impl DockerSocket {
    /// Creates a client without connecting.
    pub fn new(path: &Path) -> DockerSocket {
        DockerSocket(path.to_owned())
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// Returns information about the engine.
    ///
    /// # Errors
    /// See [`DockerError`].
    pub async fn info(&self) -> Result<Info, DockerError> {
        let mut info: Info = self.get("/info").await?;
        // A degraded engine reports `error` without a cause.
        let swarm = &mut info.swarm;
        swarm.is_degraded = swarm.local_node_state == "error"
            && swarm.error.is_empty()
            && !swarm.node_id.is_empty();
        if swarm.is_degraded {
            "active".clone_into(&mut swarm.local_node_state);
        }
        Ok(info)
    }

    pub(crate) async fn join(&self, join: &Join<'_>) -> Result<(), DockerError> {
        let body = serde_json::to_vec(join).map_err(|error| self.unreachable(&error))?;
        self.call(Method::POST, "/swarm/join", body.into()).await?;
        Ok(())
    }

    /// Makes the engine leave its swarm, even if it is a manager.
    ///
    /// # Errors
    /// See [`DockerError`].
    pub async fn leave(&self) -> Result<(), DockerError> {
        self.call(Method::POST, "/swarm/leave?force=true", Bytes::new())
            .await?;
        Ok(())
    }

    pub(crate) async fn container_state(&self, id: &str) -> Result<ContainerState, DockerError> {
        let path = format!("/containers/{id}/json");
        let Inspected { state, config } = match self.call(Method::GET, &path, Bytes::new()).await {
            Ok(body) => self.parse::<Inspected>(&body)?,
            // The container was removed in the meantime.
            Err(DockerError::Refused { .. }) => Inspected::default(),
            Err(error) => return Err(error),
        };
        Ok(match state {
            InspectedState { paused: true, .. } => ContainerState::Paused,
            InspectedState {
                running: true,
                pid,
                started_at,
                ..
            } => ContainerState::Running {
                pid,
                started_at,
                health_check_millis: config
                    .healthcheck
                    .and_then(InspectedCheck::millis_to_fail)
                    .unwrap_or(0),
            },
            InspectedState { .. } => ContainerState::Stopped,
        })
    }

    pub(crate) async fn health_log(&self, id: &str) -> Result<HealthLog, DockerError> {
        let Inspected { state, config } = self.get(&format!("/containers/{id}/json")).await?;
        let probes = state.health.and_then(|it| it.log).into_iter().flatten();
        let checks = probes.map(|probe| {
            let start = OffsetDateTime::parse(&probe.start, &Rfc3339);
            Ok((
                start.map_err(|error| self.unreachable(&error))?,
                probe.exit_code == 0,
            ))
        });
        Ok(HealthLog {
            retries: config.failures_needed(),
            checks: checks.collect::<Result<_, DockerError>>()?,
        })
    }

    /// Returns a path to the directory where the engine puts a container's secrets and configs.
    pub(crate) async fn files_directory(&self, data_root: &Path, name: &str) -> Option<PathBuf> {
        // Unlike a list, an inspection would block until the container has started.
        let filters = serde_json::json!({"name": [name], "is-task": ["true"]});
        let filters = serde_urlencoded::to_string([("filters", filters.to_string())]).ok()?;
        let path = format!("/containers/json?all=1&{filters}");
        let [listed]: [serde_json::Value; 1] = self.get(&path).await.ok()?;
        let (id, data_root) = (listed["Id"].as_str()?, data_root.to_str()?);
        let pid = self.pid().await?;
        Some(format!("/proc/{pid}/root{data_root}/containers/{id}/mounts/secrets").into())
    }

    /// Returns the ID of the process that listens on the socket. The engine can have its own mount
    /// namespace, so its files are reached through this process.
    pub(crate) async fn pid(&self) -> Option<u32> {
        let engine = UnixStream::connect(&self.0).await.ok()?;
        engine.peer_cred().ok()?.pid()?.try_into().ok()
    }

    /// Returns the names of a running container's processes. The engine runs `ps` to find them.
    pub(crate) async fn process_names(&self, id: &str) -> Result<Vec<String>, DockerError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Top {
            processes: Vec<(String, String)>,
        }
        let top: Top = self
            .get(&format!("/containers/{id}/top?ps_args=-eo+pid,comm"))
            .await?;
        Ok(top.processes.into_iter().map(|(_, name)| name).collect())
    }

    /// Returns the health of a container that has exited, or whether someone stopped it.
    /// `started_at` is when the engine's process first connected, if that is known.
    pub(crate) async fn exit_health(
        &self,
        id: &str,
        started_at: Option<OffsetDateTime>,
    ) -> Result<ExitHealth, DockerError> {
        let Inspected { state, config } = self.get(&format!("/containers/{id}/json")).await?;
        if !state.error.is_empty() {
            return Ok(ExitHealth::Stopped);
        }
        let health = state.health.unwrap_or_default();
        // Probes continue while the container stops, and a success resets the count of failures.
        let finished_at = OffsetDateTime::parse(&state.finished_at, &Rfc3339);
        let finished_at = finished_at.map_err(|error| self.unreachable(&error))?;
        // The engine records a kill after it sends the signal, which can be after the exit.
        let until = finished_at.max(SystemClock.now());
        let (seconds, nanos) = (until.unix_timestamp(), until.nanosecond());
        let filters = serde_json::json!({"container": [id], "event": [UNHEALTHY_EVENT, "kill"]});
        let filters = serde_urlencoded::to_string([("filters", filters.to_string())]);
        let filters = filters.map_err(|error| self.unreachable(&error))?;
        let events = format!("/events?since=1&until={seconds}.{nanos:09}&{filters}");
        let events = self.call(Method::GET, &events, Bytes::new()).await?;
        let events = serde_json::Deserializer::from_slice(&events).into_iter::<serde_json::Value>();
        let events: Vec<_> = events.map_while(Result::ok).collect();
        // The engine keeps only its latest events, so the count is needed too.
        let is_unhealthy = health.failing_streak >= config.failures_needed()
            || events.iter().any(|fields| {
                let at = fields["timeNano"].as_i64().map(i128::from);
                fields["Action"] == UNHEALTHY_EVENT
                    && at <= Some(finished_at.unix_timestamp_nanos())
            });
        let is_killed = events.iter().any(|fields| {
            let signal = fields["Actor"]["Attributes"]["signal"].as_str();
            fields["Action"] == "kill" && !RELOAD_SIGNALS.contains(&signal.unwrap_or_default())
        });
        // Before an engine connects, it stops the containers that its previous process left behind.
        let has_restarted = Some(finished_at) <= started_at;
        Ok(if is_unhealthy {
            ExitHealth::Unhealthy
        } else if is_killed || has_restarted {
            ExitHealth::Stopped
        } else if health.log.iter().flatten().any(|it| it.exit_code == 0) {
            ExitHealth::Healthy
        } else {
            ExitHealth::Unchecked
        })
    }

    /// Sends a GET request and parses the response.
    ///
    /// # Errors
    /// See [`DockerError`].
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, DockerError> {
        self.parse(&self.call(Method::GET, path, Bytes::new()).await?)
    }

    /// Returns the running and paused containers of tasks, by task ID.
    ///
    /// # Errors
    /// See [`DockerError`].
    pub async fn running_tasks(&self) -> Result<BTreeMap<String, TaskContainer>, DockerError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Listed {
            id: String,
            names: Vec<String>,
            state: String,
            labels: BTreeMap<String, String>,
        }
        // Labels can't identify a task's container, because a copy of the container has them too.
        let filters = serde_json::json!({"is-task": ["true"]});
        let filters = serde_urlencoded::to_string([("filters", filters.to_string())]);
        let filters = filters.map_err(|error| self.unreachable(&error))?;
        let listed: Vec<Listed> = self.get(&format!("/containers/json?{filters}")).await?;
        let task = |mut task: Listed| {
            let mut label = |name: &str| task.labels.remove(&format!("com.docker.swarm.{name}"));
            let task_name = label("task.name")?;
            let container = TaskContainer {
                id: task.id,
                node_id: label("node.id")?,
                service_id: label("service.id").unwrap_or_default(),
                is_renamed: !task.names.contains(&format!("/{task_name}")),
                is_paused: task.state == "paused",
                task_name,
            };
            Some((label("task.id")?, container))
        };
        Ok(listed.into_iter().filter_map(task).collect())
    }

    /// Subscribes to the engine's events. The returned future yields `Some` when a container is
    /// paused, unpaused, or renamed, and `None` if the subscription ends first.
    pub(crate) async fn next_manual_change(&self) -> Option<impl Future<Output = Option<()>>> {
        let filters = serde_json::json!({
            "label": ["com.docker.swarm.task.id"],
            "event": ["pause", "unpause", "rename"],
        });
        self.next_event(&filters, "").await
    }

    /// Waits until the engine has created a task's container, unless that happened so long ago that
    /// the engine has forgotten the event. Returns `None` if the subscription ends first.
    pub(crate) async fn wait_for_container(&self, task_id: &str) -> Option<()> {
        let label = format!("com.docker.swarm.task.id={task_id}");
        let filters = serde_json::json!({"label": [label], "event": ["create"]});
        self.next_event(&filters, "&since=1").await?.await
    }

    async fn next_event(
        &self,
        filters: &serde_json::Value,
        query: &str,
    ) -> Option<impl Future<Output = Option<()>> + use<>> {
        let filters = serde_urlencoded::to_string([("filters", filters.to_string())]).ok()?;
        let path = format!("/events?{filters}{query}");
        let response = self.send(Method::GET, &path, Bytes::new()).await.ok();
        let mut events = response
            .filter(|response| response.status().is_success())?
            .into_body();
        Some(async move { events.frame().await?.ok().map(drop) })
    }

    /// Sends a container its stop signal, and kills it after the grace period.
    ///
    /// # Errors
    /// See [`DockerError`].
    pub async fn stop_container(&self, id: &str, grace_secs: u64) -> Result<(), DockerError> {
        let path = format!("/containers/{id}/stop?t={grace_secs}");
        // Some engines kill the container as soon as the client disconnects.
        let limit = TIMEOUT.saturating_add(Duration::from_secs(grace_secs));
        let stopping = self.call_within(limit, Method::POST, &path, Bytes::new());
        stopping.await.map(drop)
    }

    pub(crate) async fn start_container(&self, id: &str) -> Result<(), DockerError> {
        let path = format!("/containers/{id}/start");
        self.call(Method::POST, &path, Bytes::new()).await.map(drop)
    }

    fn parse<T: DeserializeOwned>(&self, body: &[u8]) -> Result<T, DockerError> {
        serde_json::from_slice(body).map_err(|error| self.unreachable(&error))
    }

    fn unreachable(&self, reason: &dyn std::fmt::Display) -> DockerError {
        DockerError::Unreachable {
            socket: self.0.clone(),
            reason: reason.to_string(),
        }
    }

    /// Sends a request with a JSON body, and returns the body of a successful response.
    ///
    /// # Errors
    /// See [`DockerError`].
    pub async fn call(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<Bytes, DockerError> {
        self.call_within(TIMEOUT, method, path, body).await
    }

    async fn call_within(
        &self,
        limit: Duration,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<Bytes, DockerError> {
        let exchange = async {
            let response = self.send(method, path, body).await?;
            let status = response.status();
            let body = http1::read_body(response.into_body(), MAX_BYTES).await;
            let body = body.map_err(|error| self.unreachable(&error))?;
            // Starting a container that is already running returns 304.
            if status.is_success() || status == StatusCode::NOT_MODIFIED {
                return Ok(body);
            }
            let message = match serde_json::from_slice::<ErrorBody>(&body) {
                Ok(error) => error.message,
                Err(_) => format!("the Docker Engine responded with {status}"),
            };
            Err(DockerError::Refused { message })
        };
        match timeout(limit, exchange).await {
            Ok(reply) => reply,
            Err(_) => Err(self.unreachable(&"the request timed out")),
        }
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<Response<Incoming>, DockerError> {
        let failed = |error: &dyn std::fmt::Display| self.unreachable(error);
        let stream = UnixStream::connect(&self.0)
            .await
            .map_err(|error| failed(&error))?;
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, "docker")
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::new(body))
            .map_err(|error| failed(&error))?;
        http1::send_once(stream, request)
            .await
            .map_err(|error| failed(&error))
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::UnixListener,
    };

    use super::*;

    /// Starts a fake engine that sends one fixed response.
    async fn responding(response: &'static str) -> (tempfile::TempDir, DockerSocket) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let listener = UnixListener::bind(&path).unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = vec![0; 4096];
            let _ = stream.read(&mut request).await.unwrap();
            stream.write_all(response.as_bytes()).await.unwrap();
        });
        (dir, DockerSocket::new(&path))
    }

    #[tokio::test]
    async fn refusals_keep_the_engines_words() {
        let gone = DockerSocket::new(Path::new("/nowhere/docker.sock"));
        let error = gone.info().await.unwrap_err().to_string();
        assert!(error.contains("/nowhere/docker.sock"), "{error}");
        let (_dir, docker) = responding(
            "HTTP/1.1 503 Service Unavailable\r\nContent-Length: 21\r\n\r\n{\"message\":\"in swarm\"}",
        )
        .await;
        let error = docker.leave().await.unwrap_err();
        assert!(!error.to_string().is_empty());
    }

    /// Starts a fake engine with one recorded event and a container that exited at second 100.
    fn with_event(
        action: &'static str,
        second: i64,
        signal: u8,
    ) -> (tempfile::TempDir, DockerSocket) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let listener = UnixListener::bind(&path).unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = vec![0; 4096];
                let _ = stream.read(&mut request).await.unwrap();
                let request = String::from_utf8_lossy(&request);
                let until = request.split_once("until=").map(|(_, rest)| {
                    let (seconds, _) = rest.split_once('.').unwrap();
                    seconds.parse::<i64>().unwrap()
                });
                let body = match until {
                    None => r#"{"State":{"FinishedAt":"1970-01-01T00:01:40Z"},"Config":{}}"#.into(),
                    Some(until) if until < second => String::new(),
                    Some(_) => serde_json::json!({
                        "Action": action,
                        "timeNano": second * 1_000_000_000,
                        "Actor": {"Attributes": {"signal": signal.to_string()}},
                    })
                    .to_string(),
                };
                let length = body.len();
                let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        (dir, DockerSocket::new(&path))
    }

    #[tokio::test]
    async fn a_crash_is_told_apart_from_a_reload_and_an_engine_restart() {
        for (started_at, expected) in [
            (None, ExitHealth::Unchecked),
            (Some(99), ExitHealth::Unchecked),
            (Some(101), ExitHealth::Stopped),
        ] {
            let (_dir, docker) = with_event("kill", 99, 1);
            let at = started_at.map(|at| OffsetDateTime::from_unix_timestamp(at).unwrap());
            assert_eq!(docker.exit_health("c", at).await.unwrap(), expected);
        }
    }

    #[tokio::test]
    async fn a_kill_is_detected_even_if_it_is_recorded_after_the_exit() {
        for (action, second, expected) in [
            ("kill", 99, ExitHealth::Stopped),
            ("kill", 101, ExitHealth::Stopped),
            (UNHEALTHY_EVENT, 99, ExitHealth::Unhealthy),
            (UNHEALTHY_EVENT, 101, ExitHealth::Unchecked),
        ] {
            let (_dir, docker) = with_event(action, second, 15);
            let health = docker.exit_health("c", None).await.unwrap();
            assert_eq!(health, expected, "{second}");
        }
    }

    #[test]
    fn owners_are_shifted_only_under_userns_remap() {
        let root_user = |options: &[&str]| {
            let info =
                serde_json::json!({"DockerRootDir": "/d/500.600", "SecurityOptions": options});
            serde_json::from_value::<Info>(info).unwrap().root_user()
        };
        assert_eq!(root_user(&["name=cgroupns"]), (0, 0));
        assert_eq!(root_user(&["name=cgroupns", "name=userns"]), (500, 600));
    }

    #[tokio::test]
    async fn an_engine_without_swarm_fields_is_read() {
        let (_dir, docker) = responding(
            "HTTP/1.1 200 OK\r\nContent-Length: 43\r\n\r\n{\"ID\":\"x\",\"Swarm\":{\"RemoteManagers\":null} }",
        )
        .await;
        let info = docker.info().await.unwrap();
        assert!(info.swarm.remote_managers.is_none());
    }
}
