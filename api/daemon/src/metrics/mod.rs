//! Prometheus metrics (`--metrics-addr`).
//!
//! Metrics named `swarm_*` and `engine_daemon_*` have the same meaning as in dockerd, so existing
//! dashboards and alerts keep working. Waxseal's own metrics start with `waxseal_`. All values
//! except durations and findings are read on each request. Labels come from fixed sets or are
//! IDs, and nothing here is secret.

mod process;
mod serve;
mod text_format;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use time::OffsetDateTime;
use waxseal_api::health::{Reach, Request, check};
use waxseal_api_types::findings::Finding;
use waxseal_autolock::LocalNodeState;
use waxseal_cluster::{
    PayloadId, State,
    backup::protection,
    objects::{NodeState, Reachability, TaskState},
    plan::shown_state,
};
use waxseal_manager::{Leader, Manager, Measured};

pub(crate) use serve::serve;
use text_format::Page;

use crate::daemon::{
    Daemon,
    cluster::DaemonCluster,
    status::{expiry, view::View},
};

/// Anyone can request metrics, and a check asks the leader, so its result is reused for this long.
const FINDINGS_LIFETIME: Duration = Duration::from_secs(2);

async fn page(daemon: &Arc<Daemon>, cache: &FindingsCache) -> String {
    let mut page = Page::default();
    findings(&mut page, daemon, cache).await;
    let view = daemon.view();
    let manager = view.manager();
    host(&mut page, daemon);
    node(&mut page, daemon, &view, manager.as_deref());
    task_identities(&mut page, daemon);
    if let Some(manager) = manager {
        let measured = manager.measure();
        objects(&mut page, &manager, daemon.context.clock.now());
        durations(&mut page, &measured);
        raft(&mut page, &manager, &measured);
        sealed(&mut page, &manager, &measured);
        sources(&mut page, &measured);
    }
    let started_at = daemon.context.info.started_at.unix_timestamp();
    process::describe(&mut page, started_at);
    page.finish()
}

/// The latest findings, and when they were checked.
type FindingsCache = tokio::sync::Mutex<Option<(Instant, Vec<Finding>)>>;

/// Counts the health model's findings. A manager reports them for the whole cluster.
async fn findings(page: &mut Page, daemon: &Arc<Daemon>, cache: &FindingsCache) {
    let mut cache = cache.lock().await;
    cache.take_if(|(at, _)| at.elapsed() >= FINDINGS_LIFETIME);
    if cache.is_none() {
        let cluster = DaemonCluster(Arc::clone(daemon));
        let findings = check(&cluster, &cluster, &Request::new(Reach::Managers)).await;
        *cache = Some((Instant::now(), findings.into_list()));
    }
    for (name, help, label_count) in [
        (
            "waxseal_findings",
            "Number of findings shown by waxseal doctor",
            2,
        ),
        (
            "waxseal_object_findings",
            "Number of findings about each object",
            4,
        ),
    ] {
        let mut counts = BTreeMap::<_, usize>::new();
        for finding in cache.iter().flat_map(|(_, findings)| findings) {
            let (code, subject) = (finding.code.name(), &finding.subject);
            let id = match (subject.kind.as_str(), subject.id.as_str()) {
                // A locked manager has no node ID, and a source has only a name.
                ("node", "") => daemon.context.info.id.as_str(),
                ("source", _) => subject.name.as_str(),
                (_, id) => id,
            };
            let values = [
                code.as_str(),
                finding.severity.name(),
                subject.kind.as_str(),
                id,
            ];
            let values: Vec<_> = values[..label_count]
                .iter()
                .map(|&value| value.to_owned())
                .collect();
            *counts.entry(values).or_default() += 1;
        }
        page.family(name, "gauge", help);
        for (values, count) in &counts {
            let names = ["code", "severity", "kind", "id"].into_iter();
            let labels = Vec::from_iter(names.zip(values.iter().map(String::as_str)));
            page.sample(name, &labels, count);
        }
    }
}

/// Adds host metrics, using dockerd's names.
fn host(page: &mut Page, daemon: &Daemon) {
    let info = &daemon.context.info;
    let help = "The information related to the engine and the OS it is running on";
    let labels = [
        ("architecture", info.architecture.as_str()),
        ("daemon_id", &info.id),
        ("kernel", &info.kernel_version),
        ("os", &info.operating_system),
        ("os_type", "linux"),
        ("version", env!("CARGO_PKG_VERSION")),
    ];
    page.info_metric("engine_daemon_engine_info", help, &labels);
    let help = "The number of cpus that the host system of the engine has";
    page.gauge("engine_daemon_engine_cpus_cpus", help, info.cpus);
    let help = "The number of bytes of memory that the host system of the engine has";
    page.gauge("engine_daemon_engine_memory_bytes", help, info.memory_bytes);
}

/// Adds metrics for this node, whatever its state.
fn node(page: &mut Page, daemon: &Daemon, view: &View, manager: Option<&Manager>) {
    let tls = view.node_runtime.as_ref().map(|local| &local.tls);
    let identity = tls.and_then(|tls| tls.identity());
    if let Some(identity) = &identity {
        let labels = [
            ("node_id", identity.node_id.as_str()),
            ("swarm_id", &identity.cluster_id),
        ];
        page.info_metric(
            "swarm_node_info",
            "Information related to the swarm",
            &labels,
        );
    }
    let help = "Whether this node is a manager or not";
    page.gauge("swarm_node_manager", help, u8::from(manager.is_some()));
    let states = [
        (LocalNodeState::Inactive, "inactive"),
        (LocalNodeState::Pending, "pending"),
        (LocalNodeState::Active, "active"),
        (LocalNodeState::Locked, "locked"),
        (LocalNodeState::Error, "error"),
    ];
    let states = states.map(|(state, word)| (word, u8::from(state == view.state)));
    let help = "1 for the node's current state, 0 for the other states";
    page.gauges("waxseal_node_state", help, "state", states);
    let help = "Number of warnings shown by waxseal status";
    let problems = daemon.local_node().problems;
    let warnings = problems.iter().filter_map(waxseal_api::health::code);
    page.gauge("waxseal_warnings", help, warnings.count());
    let ends = expiry::expirations(view).into_iter();
    let ends = ends.map(|(label, end)| (label, seconds(end)));
    let help = "Earliest expiration time in the node's chain, and for each kind of CA certificate";
    let name = "waxseal_certificate_expiry_timestamp_seconds";
    page.gauges(name, help, "certificate", ends);
    let Some(agent) = view.agent.as_ref().map(|agent| agent.borrow().clone()) else {
        return;
    };
    if let Some(due) = agent.renewal.due {
        let help = "Time of the node's next certificate renewal";
        let name = "waxseal_certificate_renewal_timestamp_seconds";
        page.gauge(name, help, seconds(due));
    }
    let help = "Whether the last renewal of the node's certificate failed";
    let failed = u8::from(agent.renewal.error.is_some());
    page.gauge("waxseal_certificate_renewal_failed", help, failed);
    let help = "Whether this node has a session with a manager";
    let registered = u8::from(agent.session.is_registered());
    page.gauge("waxseal_session_registered", help, registered);
    let help = "Number of native tasks running on this node";
    page.gauge("waxseal_node_tasks_running", help, agent.running_tasks);
}

/// Adds metrics for the identities of this node's tasks, which don't depend on a manager.
fn task_identities(page: &mut Page, daemon: &Daemon) {
    let summary = daemon.context.identities.summary();
    let help = "Number of tasks on this node that have an identity";
    page.gauge("waxseal_node_identities", help, summary.tasks);
    let ends = [
        ("certificate", summary.certificate_expiration),
        ("token", summary.token_expiration),
    ];
    let ends = ends.into_iter();
    let ends = ends.filter_map(|(kind, end)| Some((kind, seconds(end?))));
    let help = "Earliest expiration time of the certificates and token files of this node's tasks";
    let name = "waxseal_node_identity_expiry_timestamp_seconds";
    page.gauges(name, help, "kind", ends);
    let help = "Number of failed attempts to get or write a task's identity";
    let name = "waxseal_node_identity_renewal_failures_total";
    page.counter(name, help, summary.failures);
}

fn seconds(time: OffsetDateTime) -> i64 {
    time.unix_timestamp()
}

/// Cluster object counts, from this manager's local state.
struct Objects {
    nodes: Vec<(&'static str, usize)>,
    tasks: Vec<(&'static str, usize)>,
    managers: Vec<(&'static str, usize)>,
    services: usize,
    secrets: usize,
    configs: usize,
    networks: usize,
    tasks_with_earlier_versions: usize,
    unused_contents: [(&'static str, usize); UNUSED_DAYS.len()],
}

/// Age thresholds, in days, for counting unused secrets and configs.
const UNUSED_DAYS: [(&str, i64); 3] = [("0", 0), ("30", 30), ("90", 90)];

const NODE_STATES: [(NodeState, &str); 4] = [
    (NodeState::Disconnected, "disconnected"),
    (NodeState::Down, "down"),
    (NodeState::Ready, "ready"),
    (NodeState::Unknown, "unknown"),
];
const TASK_STATES: [(TaskState, &str); 14] = [
    (TaskState::Accepted, "accepted"),
    (TaskState::Assigned, "assigned"),
    (TaskState::Complete, "complete"),
    (TaskState::Failed, "failed"),
    (TaskState::New, "new"),
    (TaskState::Orphaned, "orphaned"),
    (TaskState::Pending, "pending"),
    (TaskState::Preparing, "preparing"),
    (TaskState::Ready, "ready"),
    (TaskState::Rejected, "rejected"),
    (TaskState::Remove, "remove"),
    (TaskState::Running, "running"),
    (TaskState::Shutdown, "shutdown"),
    (TaskState::Starting, "starting"),
];
const REACHABILITIES: [(Reachability, &str); 3] = [
    (Reachability::Reachable, "reachable"),
    (Reachability::Unknown, "unknown"),
    (Reachability::Unreachable, "unreachable"),
];

impl Objects {
    fn count(state: &State, now: OffsetDateTime) -> Objects {
        let nodes = state.nodes().map(|node| shown_state(node).0);
        let tasks = state.tasks().map(|task| task.status().state());
        let managers = state
            .nodes()
            .filter_map(|node| node.manager_status.as_ref());
        Objects {
            nodes: tally(nodes, NODE_STATES),
            tasks: tally(tasks, TASK_STATES),
            managers: tally(managers.map(|of| of.reachability()), REACHABILITIES),
            services: state.services().count(),
            secrets: state.secrets().count(),
            configs: state.configs().count(),
            networks: state.networks().count(),
            tasks_with_earlier_versions: state.versions().tasks_with_earlier_versions(),
            unused_contents: unused_contents(state, now),
        }
    }
}

fn unused_contents(
    state: &State,
    now: OffsetDateTime,
) -> [(&'static str, usize); UNUSED_DAYS.len()] {
    let secrets = state.secrets().map(|of| PayloadId::secret(&of.id));
    let configs = state.configs().map(|of| PayloadId::config(&of.id));
    let since = secrets.chain(configs);
    let since = since.filter_map(|object| state.unused_since(object));
    let mut counts = UNUSED_DAYS.map(|(days, _)| (days, 0));
    for since in since {
        for ((_, count), (_, days)) in counts.iter_mut().zip(UNUSED_DAYS) {
            *count += usize::from(seconds(now) - since.seconds >= days * 86_400);
        }
    }
    counts
}

/// Counts the occurrences of each state in `words`, including states that never occur.
fn tally<S: PartialEq, const N: usize>(
    seen: impl Iterator<Item = S>,
    words: [(S, &'static str); N],
) -> Vec<(&'static str, usize)> {
    let mut counts = [0; N];
    for state in seen {
        if let Some(place) = words.iter().position(|(of, _)| *of == state) {
            counts[place] += 1;
        }
    }
    let words = words.into_iter().map(|(_, word)| word);
    words.zip(counts).collect()
}

/// Adds cluster object metrics, using dockerd's names.
fn objects(page: &mut Page, manager: &Manager, now: OffsetDateTime) {
    let objects = manager.read(|state| Objects::count(state, now));
    let help = "Indicates if this manager node is a leader";
    let leads = matches!(&*manager.raft.leader().borrow(), Leader::Me { .. });
    page.gauge("swarm_manager_leader", help, u8::from(leads));
    page.gauges(
        "swarm_manager_nodes",
        "The number of nodes",
        "state",
        objects.nodes,
    );
    let help = "The number of tasks in the cluster object store";
    page.gauges("swarm_manager_tasks_total", help, "state", objects.tasks);
    let kinds = [
        ("services", objects.services),
        ("secrets", objects.secrets),
        ("configs", objects.configs),
        ("networks", objects.networks),
    ];
    for (kind, count) in kinds {
        let help = format!("The number of {kind} in the cluster object store");
        page.gauge(&format!("swarm_manager_{kind}_total"), &help, count);
    }
    let help =
        "Number of tasks that don't have the current version of all their secrets and configs";
    let count = objects.tasks_with_earlier_versions;
    page.gauge("waxseal_tasks_with_earlier_secrets", help, count);
    let help = "Number of secrets and configs that have been unused for at least this many days";
    page.gauges(
        "waxseal_unused_secrets",
        help,
        "days",
        objects.unused_contents,
    );
    let help = "When the last backup that can still be decrypted was stored, or 0 if there is none";
    let last_backup = manager
        .read(|state| protection(state).stored_at)
        .map_or(0, |at| at.seconds);
    page.gauge("waxseal_last_backup_timestamp_seconds", help, last_backup);
    let help = "Number of managers by reachability, as seen by the leader";
    page.gauges("waxseal_managers", help, "reachability", objects.managers);
}

/// Adds duration histograms, using dockerd's names.
fn durations(page: &mut Page, measured: &Measured) {
    let timings = &measured.timings;
    for (name, help, durations) in [
        (
            "swarm_dispatcher_scheduling_delay_seconds",
            "Scheduling delay is the time a task takes to go from NEW to RUNNING state.",
            &timings.task_starts,
        ),
        (
            "swarm_raft_transaction_latency_seconds",
            "Raft transaction latency.",
            &timings.entries,
        ),
        (
            "swarm_raft_snapshot_latency_seconds",
            "Raft snapshot create latency.",
            &timings.snapshots,
        ),
        (
            "swarm_store_write_tx_latency_seconds",
            "Raft store write tx latency.",
            &timings.commands,
        ),
        (
            "swarm_store_batch_latency_seconds",
            "Raft store batch latency.",
            &timings.applying,
        ),
        (
            "swarm_store_memory_store_lock_duration_seconds",
            "Duration for which the raft memory store lock was held.",
            &timings.locked,
        ),
        (
            "swarm_store_read_tx_latency_seconds",
            "Raft store read tx latency.",
            &timings.reads,
        ),
        (
            "swarm_store_lookup_latency_seconds",
            "Raft store read latency.",
            &timings.lookups,
        ),
        (
            "waxseal_disk_sync_seconds",
            "Time taken to write and sync the Raft log",
            &measured.syncs,
        ),
    ] {
        page.histogram(name, help, durations);
    }
}

/// Adds metrics for the Raft group as this manager sees it.
fn raft(page: &mut Page, manager: &Manager, measured: &Measured) {
    let has_leader = *manager.raft.leader().borrow() != Leader::None;
    let help = "Whether this manager knows of a leader";
    page.gauge("waxseal_raft_has_leader", help, u8::from(has_leader));
    let voters = manager.raft.members().iter().filter(|of| of.voter).count();
    let help = "Number of voting managers, of which more than half must be up";
    page.gauge("waxseal_raft_voters", help, voters);
    page.gauge("waxseal_raft_term", "Current Raft term", measured.term);
    let help =
        "Index of the last log entry, the last applied entry, and the last entry in a snapshot";
    let indexes = [
        ("last", measured.last_log_index),
        ("applied", measured.applied_index),
        ("snapshot", measured.snapshot_index),
    ];
    page.gauges("waxseal_raft_log_index", help, "entry", indexes);
    if let Some(sessions) = measured.sessions {
        let help = "Number of nodes with a session, reported only by the leader";
        page.gauge("waxseal_sessions", help, sessions);
    }
    if let Some(seconds) = measured.earliest_identity_expiration {
        let help = "When the first service certificate in the cluster expires, reported only by the leader";
        page.gauge(
            "waxseal_cluster_identity_expiry_timestamp_seconds",
            help,
            seconds,
        );
    }
    let help = "Whether the disk has space for a maximum-size Raft entry";
    page.gauge(
        "waxseal_disk_has_room",
        help,
        u8::from(measured.has_disk_space),
    );
}

/// Adds metrics for the secrets that come from sources, which only the leader reports.
fn sources(page: &mut Page, measured: &Measured) {
    if measured.sources.is_empty() {
        return;
    }
    let all = || {
        measured
            .sources
            .iter()
            .map(|(name, it)| (name.as_str(), it))
    };
    let help = "Number of secrets that come from the source";
    let counts = all().map(|(name, it)| (name, it.secrets));
    page.gauges("waxseal_source_secrets", help, "source", counts);
    let help = "Number of the source's secrets whose last refresh failed";
    let counts = all().map(|(name, it)| (name, it.failing));
    page.gauges("waxseal_source_failing_secrets", help, "source", counts);
    let help = "When this leader last read one of the source's secrets";
    let times = all().filter_map(|(name, it)| Some((name, it.succeeded_at?.seconds)));
    let name = "waxseal_source_last_success_timestamp_seconds";
    page.gauges(name, help, "source", times);
    let help = "When this leader last failed to refresh one of the source's secrets";
    let times =
        all().filter_map(|(name, it)| Some((name, it.last_failure.as_ref()?.failed_at?.seconds)));
    let name = "waxseal_source_last_error_timestamp_seconds";
    page.gauges(name, help, "source", times);
}

/// Adds metrics for sealed records and files.
fn sealed(page: &mut Page, manager: &Manager, measured: &Measured) {
    let memory = manager.read(State::sealed_bytes);
    let places = [
        ("memory", u64::try_from(memory).unwrap_or(u64::MAX)),
        ("log", measured.log_bytes),
        ("snapshot", measured.snapshot_bytes),
    ];
    let help = "Encrypted bytes: secrets in memory, and the log and latest snapshot on disk";
    page.gauges("waxseal_sealed_bytes", help, "place", places);
    let help = "Encrypted bytes written to the log since the manager started";
    let written = measured.written_bytes;
    page.counter("waxseal_sealed_written_bytes_total", help, written);
    let help = "Whether the key for secrets in memory is hidden from root (memfd_secret)";
    let hidden = u8::from(manager.read(State::cipher_weakness).is_none());
    page.gauge("waxseal_memory_key_hidden", help, hidden);
}
