//! `GET /info`: information about the daemon and its node's swarm state.

use std::{collections::BTreeMap, sync::Arc};

use axum::{extract::State, response::Response};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Map, Value};
use waxseal_api_types::docker;
use waxseal_cluster::objects;

use crate::{
    cluster::{ClusterError, DaemonInfo, LocalNode, LocalNodeState, Store, WarningCode},
    docker::system::VERSION,
    health::{Reach, Request, check_due, local_warnings},
    http::{
        error::{ApiError, LOCKED},
        event_hub::Hub,
        extract::NamedVersion,
        respond,
        state::ApiState,
        version::ApiVersion,
    },
    json::{common::Time, swarm::Swarm},
    services::generic,
};

const SOCKET_WARNING: &str = "WARNING: anyone who can write to the API socket has root access to this host and can read \
     every secret by running a service; give access only to root and users you trust";
const TWO_MANAGERS: &str = "WARNING: Running Swarm in a two-manager configuration. This configuration provides\n         no fault tolerance, and poses a high risk to lose control over the cluster.\n         Refer to https://docs.docker.com/engine/swarm/admin_guide/ to configure the\n         Swarm for fault-tolerance.";

/// Fields and the API version that removed each. Unversioned requests still get them.
const REMOVED_FIELDS: [(ApiVersion, &str); 4] = [
    (ApiVersion::new(50), "BridgeNfIptables"),
    (ApiVersion::new(50), "BridgeNfIp6tables"),
    (ApiVersion::new(52), "KernelMemory"),
    (ApiVersion::new(52), "KernelMemoryTCP"),
];

/// Information about the daemon and its node.
#[derive(Default, Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SystemInfo<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    name: &'a str,
    labels: &'a [String],
    server_version: &'a str,
    system_time: Time,
    kernel_version: &'a str,
    operating_system: &'a str,
    #[serde(rename = "OSVersion")]
    os_version: &'a str,
    #[serde(rename = "OSType")]
    os_type: &'a str,
    architecture: &'a str,
    #[serde(rename = "NCPU")]
    cpus: usize,
    mem_total: u64,
    docker_root_dir: &'a str,
    debug: bool,
    n_events_listener: usize,
    n_fd: i64,
    n_goroutines: i64,
    experimental_build: bool,
    live_restore_enabled: bool,
    isolation: &'a str,
    runtimes: BTreeMap<&'a str, Runtime>,
    default_runtime: &'a str,
    plugins: Plugins,
    logging_driver: &'a str,
    generic_resources: Option<Vec<docker::GenericResource>>,
    swarm: Option<SwarmInfo<'a>>,
    warnings: Vec<String>,
    // Container fields, which are all empty or zero.
    containers: u64,
    containers_running: u64,
    containers_paused: u64,
    containers_stopped: u64,
    images: u64,
    driver: &'a str,
    driver_status: Vec<Value>,
    init_binary: &'a str,
    containerd_commit: Commit,
    runc_commit: Commit,
    init_commit: Commit,
    security_options: Vec<String>,
    #[serde(rename = "CDISpecDirs")]
    cdi_spec_dirs: Vec<String>,
    // Registry fields, which only matter for images.
    index_server_address: &'a str,
    registry_config: Option<Map<String, Value>>,
    http_proxy: &'a str,
    https_proxy: &'a str,
    no_proxy: &'a str,
    // Kernel feature fields. All are true, since clients warn about any that are false.
    cgroup_driver: &'a str,
    cgroup_version: String,
    memory_limit: bool,
    swap_limit: bool,
    kernel_memory: bool,
    #[serde(rename = "KernelMemoryTCP")]
    kernel_memory_tcp: bool,
    cpu_cfs_period: bool,
    cpu_cfs_quota: bool,
    #[serde(rename = "CPUShares")]
    cpu_shares: bool,
    #[serde(rename = "CPUSet")]
    cpu_set: bool,
    pids_limit: bool,
    oom_kill_disable: bool,
    #[serde(rename = "IPv4Forwarding")]
    ipv4_forwarding: bool,
    bridge_nf_iptables: bool,
    bridge_nf_ip6tables: bool,
}

#[derive(Serialize, JsonSchema)]
struct Runtime {
    path: &'static str,
}

#[derive(Default, Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
struct Plugins {
    volume: &'static [&'static str],
    network: &'static [&'static str],
    authorization: Option<Vec<String>>,
    log: &'static [&'static str],
}

#[derive(Default, Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
struct Commit {
    #[serde(rename = "ID")]
    id: String,
    expected: String,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SwarmInfo<'a> {
    #[serde(rename = "NodeID")]
    node_id: &'a str,
    node_addr: &'a str,
    local_node_state: &'static str,
    control_available: bool,
    error: &'a str,
    remote_managers: Option<Vec<RemoteManager<'a>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    nodes: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    managers: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster: Option<Swarm<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<&'static str>,
}

#[derive(Serialize, JsonSchema)]
struct RemoteManager<'a> {
    #[serde(rename = "NodeID")]
    node_id: &'a str,
    #[serde(rename = "Addr")]
    addr: &'a str,
}

/// Cluster-wide information that only a manager has.
struct ManagerView {
    nodes: usize,
    managers: usize,
    cluster: Option<Arc<objects::Cluster>>,
}

/// Handles `GET /info`, which works in every node state.
pub(crate) async fn info(
    State(api): State<ApiState>,
    NamedVersion(version): NamedVersion,
) -> Result<Response, ApiError> {
    let daemon = api.node.daemon();
    let mut local = api.node.local();
    let mut view = None;
    if api
        .node
        .managers()
        .is_some_and(|group| group.leader.is_none())
    {
        // Reading the state would wait for a leader.
        local.error = ApiError::from(ClusterError::NoLeader).message;
    } else if local.control_available {
        match read_manager_view(&*api.store).await {
            Ok(seen) => view = Some(seen),
            // The node may have just been demoted, or the swarm may have no leader.
            Err(error) => local.error = ApiError::from(error).message,
        }
    }
    if local.state == LocalNodeState::Locked && local.error.is_empty() {
        LOCKED.clone_into(&mut local.error);
    }
    let now = api.node.now();
    let swarm = swarm_info(&local, view.as_ref(), now);
    let mut warnings = vec![SOCKET_WARNING.to_owned()];
    warnings.extend(
        local_warnings(&*api.node, &local)
            .iter()
            .map(|warning| format!("WARNING: {}", warning.text())),
    );
    warnings.extend(local.unlock_methods.iter().map(|method| {
        let (from, protection) = (&method.from, method.protection);
        format!("WARNING: this manager can also be unlocked with {from}: {protection}")
    }));
    warnings.extend(swarm.warnings.iter().map(|&text| text.to_owned()));
    if view.is_some() || !local.control_available {
        let request = Request::new(Reach::Local);
        let findings = check_due(&*api.node, &*api.store, &request, &api.watchlist).await;
        // Docker's own text covers two managers, and the node's own warning covers its rejection.
        let summary = findings.summary().into_iter();
        let summary = summary.filter(|finding| {
            !matches!(
                finding.code,
                WarningCode::TwoManagers | WarningCode::NodeRejected
            )
        });
        warnings.extend(
            summary.map(|finding| format!("WARNING: {}; {}", finding.explanation, finding.fix)),
        );
    }
    let info = SystemInfo {
        swarm: Some(swarm),
        warnings,
        ..engine_info_fields(&daemon, &api.hub, Time::from(now))
    };
    let Ok(Value::Object(mut response)) = serde_json::to_value(info) else {
        return Err(ApiError::internal(
            "failed to encode the system information",
        ));
    };
    for (since, name) in REMOVED_FIELDS {
        if version.is_some_and(|version| version >= since) {
            response.remove(name);
        }
    }
    respond::ok(&response)
}

async fn read_manager_view(store: &dyn Store) -> Result<ManagerView, ClusterError> {
    store
        .read(|state| ManagerView {
            nodes: state.nodes().count(),
            managers: state
                .nodes()
                // Count Raft members, as Docker Engine does.
                .filter(|node| node.manager_status.is_some())
                .count(),
            cluster: state.cluster().cloned(),
        })
        .await
}

fn swarm_info<'a>(
    local: &'a LocalNode,
    view: Option<&'a ManagerView>,
    now: time::OffsetDateTime,
) -> SwarmInfo<'a> {
    let out = !matches!(
        local.state,
        LocalNodeState::Active | LocalNodeState::Pending
    );
    let managers = &local.remote_managers;
    SwarmInfo {
        node_id: if out { "" } else { &local.node_id },
        node_addr: &local.node_addr,
        local_node_state: local_state_name(local.state),
        control_available: local.control_available,
        error: &local.error,
        remote_managers: (!out && !managers.is_empty()).then(|| {
            managers
                .iter()
                .map(|(node_id, addr)| RemoteManager { node_id, addr })
                .collect()
        }),
        nodes: view.map(|view| view.nodes),
        managers: view.map(|view| view.managers),
        cluster: view
            .and_then(|view| view.cluster.as_deref())
            .map(|cluster| Swarm::without_tokens(cluster, now)),
        warnings: match view {
            Some(ManagerView { managers: 2, .. }) => vec![TWO_MANAGERS],
            _ => Vec::new(),
        },
    }
}

pub(super) fn local_state_name(state: LocalNodeState) -> &'static str {
    match state {
        LocalNodeState::Inactive => "inactive",
        LocalNodeState::Pending => "pending",
        LocalNodeState::Active => "active",
        LocalNodeState::Locked => "locked",
        LocalNodeState::Error => "error",
    }
}

/// Returns the fields that are unrelated to the swarm. Clients expect every field that Docker
/// Engine returns, so fields that don't apply to Waxseal are included but empty.
fn engine_info_fields<'a>(daemon: &'a DaemonInfo, hub: &Hub, now: Time) -> SystemInfo<'a> {
    let offers: Vec<_> = daemon.generic_resources.iter().map(generic).collect();
    // Docker Engine returns `null` if there are no generic resources.
    let offers = (!offers.is_empty()).then_some(offers);
    SystemInfo {
        id: &daemon.id,
        name: &daemon.name,
        labels: &daemon.labels,
        server_version: VERSION,
        system_time: now,
        kernel_version: &daemon.kernel_version,
        operating_system: &daemon.operating_system,
        os_type: "linux",
        architecture: &daemon.architecture,
        cpus: daemon.cpus,
        mem_total: daemon.memory_bytes,
        docker_root_dir: &daemon.data_root,
        debug: daemon.debug,
        n_events_listener: hub.listeners(),
        n_fd: -1,
        n_goroutines: -1,
        live_restore_enabled: true,
        runtimes: [("waxseal", Runtime { path: "waxseal" })].into(),
        default_runtime: "waxseal",
        plugins: Plugins {
            network: &["bridge", "host", "null"],
            log: &["json-file", "local"],
            ..Plugins::default()
        },
        logging_driver: "json-file",
        generic_resources: offers,
        driver: "none",
        cgroup_driver: "none",
        cgroup_version: daemon.cgroup_version.to_string(),
        memory_limit: true,
        swap_limit: true,
        kernel_memory: true,
        kernel_memory_tcp: true,
        cpu_cfs_period: true,
        cpu_cfs_quota: true,
        cpu_shares: true,
        cpu_set: true,
        pids_limit: true,
        oom_kill_disable: true,
        ipv4_forwarding: true,
        bridge_nf_iptables: true,
        bridge_nf_ip6tables: true,
        ..SystemInfo::default()
    }
}
