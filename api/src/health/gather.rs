//! Collects the inputs of the health model from this node, the leader, and the other managers.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use waxseal_cluster::{
    State, Watchlist,
    access::Grant,
    objects::{Actor, Node, NodeState},
    plan::LABEL_VERSION,
    sources::RefreshOptions,
    trust::unlock_key::is_reachable,
};

use super::{Findings, Inputs, Reports, diagnose};
use crate::cluster::{ClusterError, LocalNodeState, NodeControl, Store};

/// Timeout for each call to the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for the managers to elect a leader and reconnect. A check must still finish within
/// Prometheus's default timeout of 10 seconds.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Which other nodes a check may contact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// None, so the check never waits.
    Local,
    /// The leader, if there is one.
    Leader,
    /// The leader, even if that means waiting for an election, or else each of the other managers.
    Managers,
}

/// What to check, and for whom.
#[derive(Clone, Debug)]
pub struct Request {
    /// Which other nodes to contact.
    pub reach: Reach,
    /// The client's role and scope.
    pub grant: Grant,
    /// Whether to check the production checklist too.
    pub production: bool,
    /// Whether the managers run their unlock key commands first. Each run may cost money, so
    /// periodic checks use the last result instead.
    pub test_unlock: bool,
    /// How far ahead to look for expirations.
    pub ahead: time::Duration,
}

impl Request {
    /// Returns an administrator's request for the current health.
    pub fn new(reach: Reach) -> Request {
        Request {
            reach,
            grant: Grant::ADMIN,
            production: false,
            test_unlock: false,
            ahead: time::Duration::ZERO,
        }
    }
}

/// Checks the health of the cluster, or of this node if it isn't a running manager.
pub async fn check(node: &dyn NodeControl, store: &dyn Store, request: &Request) -> Findings {
    check_due(node, store, request, &Mutex::default()).await
}

/// Like [`check`], for a repeated request. Healthy services are checked again only after they have
/// changed. A watchlist must always be used with the same request.
pub(crate) async fn check_due(
    node: &dyn NodeControl,
    store: &dyn Store,
    request: &Request,
    watchlist: &Mutex<Watchlist>,
) -> Findings {
    let tested = if request.test_unlock {
        node.test_unlock().await
    } else {
        Vec::new()
    };
    let deadline = Instant::now() + ELECTION_TIMEOUT;
    let mut reports = loop {
        let group = node.managers().filter(|_| request.reach != Reach::Local);
        let reports = match &group {
            Some(group) if group.leader.is_some() => ask_leader(store).await,
            _ => None,
        };
        // An ordinary election isn't a problem, so a thorough check waits for it to end. The same
        // goes for the new session that follows a renewal.
        let is_settled = match &group {
            Some(_) => {
                reports
                    .as_ref()
                    .is_some_and(|it| it.is_complete && !it.awaits_nodes)
                    && node.has_session()
            }
            None => node.has_session() || node.local().state != LocalNodeState::Active,
        };
        if request.reach != Reach::Managers || is_settled || Instant::now() >= deadline {
            break reports;
        }
        sleep(RETRY_INTERVAL).await;
    };
    if let Some(reports) = &mut reports {
        for mut report in tested {
            let known = reports.nodes.entry(report.node_id.clone()).or_default();
            report.ahead_millis = known.ahead_millis;
            *known = report;
        }
    }
    let mut probes = None;
    if request.reach == Reach::Managers && reports.is_none() {
        probes = node.probe_managers().await;
    }
    let local = node.local();
    let inputs = Inputs {
        request,
        now: node.now(),
        hostname: node.daemon().name,
        own_report: node.report(&local),
        local,
        has_session: node.has_session(),
        group: node.managers(),
        reports,
        probes,
    };
    let mut findings = None;
    if inputs.group.is_some() {
        store.with_applied_state(0, &mut |state| {
            findings = Some(diagnose(&inputs, Some(state), &mut watchlist.lock()));
        });
    }
    findings.unwrap_or_else(|| diagnose(&inputs, None, &mut Watchlist::default()))
}

/// Brings this manager's state up to date, and fetches the reports that only the leader has. Returns
/// `None` if the state may be outdated.
async fn ask_leader(store: &dyn Store) -> Option<Reports> {
    // Skip the calls for features that the cluster doesn't use.
    let uses = |state: &State| {
        let has_origins = state.secrets_with_origin().next().is_some();
        (state.identity_authority().is_some(), has_origins)
    };
    let (has_identities, has_origins) =
        timeout(LEADER_TIMEOUT, store.read(uses)).await.ok()?.ok()?;
    let refreshes = store.refresh_secrets(Actor::default(), Vec::new(), RefreshOptions::default());
    let (nodes, identities, refreshes) = tokio::join!(
        fetch(true, store.node_reports(), |report| &report.node_id),
        fetch(has_identities, store.held_identities(""), |identity| {
            &identity.task_id
        }),
        fetch(has_origins, refreshes, |report| &report.secret_id),
    );
    let mut awaits_nodes = false;
    if let Some(nodes) = &nodes {
        store.with_applied_state(0, &mut |state| {
            awaits_nodes = state
                .nodes()
                .any(|node| !nodes.contains_key(&node.id) && should_report(node));
        });
    }
    Some(Reports {
        awaits_nodes,
        is_complete: nodes.is_some() && identities.is_some() && refreshes.is_some(),
        nodes: nodes.unwrap_or_default(),
        identities: identities.into_iter().flatten().collect(),
        refreshes: refreshes.unwrap_or_default(),
    })
}

/// Returns true if the node sends reports and isn't known to be offline.
pub(super) fn should_report(node: &Node) -> bool {
    let labels = &node.description().engine().labels;
    labels.contains_key(LABEL_VERSION)
        && node.status().state() != NodeState::Down
        && (node.manager_status.is_none() || is_reachable(node))
}

/// Returns one kind of report by ID, or `None` if the leader didn't respond.
async fn fetch<T>(
    is_needed: bool,
    request: impl Future<Output = Result<Vec<T>, ClusterError>>,
    id: fn(&T) -> &String,
) -> Option<BTreeMap<String, T>> {
    if !is_needed {
        return Some(BTreeMap::new());
    }
    let reports = timeout(LEADER_TIMEOUT, request).await.ok()?.ok()?;
    Some(
        reports
            .into_iter()
            .map(|item| (id(&item).clone(), item))
            .collect(),
    )
}
