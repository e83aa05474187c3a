//! `GET /waxseal/v1/status`: the status of this node, with the next steps.
//!
//! Errors under `/waxseal/v1/` are problem documents (RFC 9457).

mod absent;
mod concerns;

use std::time::Duration;

use axum::{extract::State, response::Response};
use serde::Serialize;

use self::concerns::Health;
use crate::{
    cluster::{LocalNode, LocalNodeState},
    docker::{info::state_word, system::VERSION},
    http::{
        error::{LOCKED, Problem},
        respond,
        routes::{Routes, doc},
        shared::Shared,
    },
    json::common::Time,
    waxseal::managers::Quorum,
};

/// Timeout for reading the cluster's state; after that the response only covers this node.
const STATE_TIMEOUT: Duration = Duration::from_secs(2);

/// The routes of this module.
pub(crate) fn routes() -> Routes {
    Routes::new().get(
        "/waxseal/v1/status",
        doc("Show the status of this node and the next steps").answers("OwnStatus"),
        status,
    )
}

#[derive(Serialize)]
struct Status<'a> {
    version: &'a str,
    state: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    error: &'a str,
    node_id: Option<&'a str>,
    node_addr: Option<&'a str>,
    role: Option<&'static str>,
    certificate_expires_at: Option<Time>,
    certificate_renews_at: Option<Time>,
    managers: Vec<Manager<'a>>,
    /// On a manager: the leader, the quorum, and how far behind this manager is.
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<Group>,
    /// The Docker Engine of this host, if the daemon has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    engine: Option<Engine<'a>>,
    /// The ways in which this manager is unlocked without a human.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unlock_ways: Vec<Way<'a>>,
    /// On a locked manager: the shares that were entered so far.
    #[serde(skip_serializing_if = "Option::is_none")]
    unlock_shares: Option<CollectedShares>,
    warnings: &'a [String],
    next: Vec<String>,
}

#[derive(Serialize)]
struct Group {
    leader: Option<String>,
    quorum: Quorum,
    lag: Option<u64>,
    /// The number of managers that the leader reaches, and whether they are sealed with an unlock
    /// key; missing without a leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    managers_up: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    autolock: Option<bool>,
    /// When the backup was made that the cluster was restored from, if it was.
    #[serde(skip_serializing_if = "Option::is_none")]
    backup_at: Option<Time>,
    /// When the last complete backup was stored, if one is recorded.
    #[serde(skip_serializing_if = "Option::is_none")]
    last_backup_at: Option<Time>,
}

#[derive(Serialize)]
struct Engine<'a> {
    socket: &'a str,
    version: Option<&'a str>,
    connected: bool,
    problem: Option<&'a str>,
    authorization_plugins: &'a [String],
}

#[derive(Serialize)]
struct CollectedShares {
    collected: u8,
    threshold: u8,
}

#[derive(Serialize)]
struct Way<'a> {
    way: &'a str,
    from: &'a str,
    protection: &'a str,
    works: bool,
}

#[derive(Serialize)]
struct Manager<'a> {
    node_id: &'a str,
    addr: &'a str,
}

async fn status(State(api): State<Shared>) -> Result<Response, Problem> {
    let mut local = api.node.local();
    if local.state == LocalNodeState::Locked && local.error.is_empty() {
        LOCKED.clone_into(&mut local.error);
    }
    let group = api.node.managers();
    // Without a leader the state may be old, and a read would wait in vain.
    let health = match group.as_ref().and_then(|group| group.leader.as_ref()) {
        Some(_) => health(&api, has_two_swarms(&local)).await,
        None => None,
    };
    let group = group.map(|group| Group {
        quorum: Quorum::of(&group),
        leader: group.leader,
        lag: group.lag,
        managers_up: health.as_ref().map(|health| health.managers_up),
        autolock: health.as_ref().map(|health| health.autolock),
        backup_at: health.as_ref().and_then(|health| health.backup_at),
        last_backup_at: health.as_ref().and_then(|health| health.last_backup_at),
    });
    let steps = next_steps(&local, group.as_ref()).into_iter();
    let steps = warned_steps(&local).into_iter().chain(steps);
    let mut next: Vec<String> = steps.map(str::to_owned).collect();
    let shares = api.node.collected_shares();
    if shares.is_some() {
        next.insert(
            0,
            "waxseal unlock --share, to enter another share".to_owned(),
        );
    }
    next.extend(health.into_iter().flat_map(|health| health.steps));
    let some = |text: &str| -> Option<String> { (!text.is_empty()).then(|| text.to_owned()) };
    let (node_id, node_addr) = (some(&local.node_id), some(&local.node_addr));
    Ok(respond::ok(&Status {
        version: VERSION,
        state: state_word(local.state),
        error: &local.error,
        node_id: node_id.as_deref(),
        node_addr: node_addr.as_deref(),
        role: role(&local),
        certificate_expires_at: api.node.certificate_expiry().map(Time::from),
        certificate_renews_at: api.node.certificate_renewal().map(Time::from),
        managers: local
            .remote_managers
            .iter()
            .map(|(node_id, addr)| Manager { node_id, addr })
            .collect(),
        group,
        engine: local.engine.as_ref().map(|engine| Engine {
            socket: &engine.socket,
            version: engine.version.as_deref(),
            connected: engine.connected,
            problem: engine.problem.as_deref(),
            authorization_plugins: &engine.authorization_plugins,
        }),
        unlock_ways: local
            .unlock_ways
            .iter()
            .map(|way| Way {
                way: way.way,
                from: &way.from,
                protection: way.protection,
                works: way.problem.is_none(),
            })
            .collect(),
        unlock_shares: shares.map(|shares| CollectedShares {
            collected: shares.collected,
            threshold: shares.threshold,
        }),
        warnings: &local.warnings,
        next,
    })?)
}

/// The cluster's health, if it is known before the timeout.
async fn health(api: &Shared, two_swarms: bool) -> Option<Health> {
    let now = api.node.now();
    let look = api.read(move |state| Health::of(state, now, two_swarms));
    tokio::time::timeout(STATE_TIMEOUT, look).await.ok()?.ok()
}

/// `manager` or `worker`, or a transition between them; `None` while it is unknown.
fn role(local: &LocalNode) -> Option<&'static str> {
    match local.state {
        LocalNodeState::Locked => Some("manager"),
        LocalNodeState::Active if local.control_available => Some("manager"),
        LocalNodeState::Active if local.entering => Some("becoming a manager"),
        LocalNodeState::Active => Some("worker"),
        LocalNodeState::Inactive | LocalNodeState::Pending | LocalNodeState::Error => None,
    }
}

/// Steps for warnings that have to be solved first.
fn warned_steps(local: &LocalNode) -> Vec<&'static str> {
    let is_full = |text: &String| text.starts_with("the disk of ") && text.contains(" is full");
    let mut steps = Vec::new();
    if has_two_swarms(local) {
        steps.push(
            "decide which of the two swarms to keep; the warning above says how, and what is lost",
        );
    }
    if local.warnings.iter().any(is_full) {
        steps.push("free space on the disk that the warning above names; no restart is needed");
    }
    steps
}

/// Returns true if a warning says that both a forced new cluster and the former one are running.
fn has_two_swarms(local: &LocalNode) -> bool {
    let mut warnings = local.warnings.iter();
    warnings.any(|text| text.starts_with("there are two swarms"))
}

/// Commands for the next steps in a state.
fn next_steps<'a>(local: &'a LocalNode, group: Option<&Group>) -> Vec<&'a str> {
    match local.state {
        _ if !local.next.is_empty() => local.next.iter().map(String::as_str).collect(),
        LocalNodeState::Inactive => vec![
            "waxseal swarm init --autolock, to create a cluster on this node; without --autolock a \
             copy of a manager's disk holds every key and secret",
            "waxseal swarm join, with the line that a manager prints for waxseal swarm join-token worker",
        ],
        LocalNodeState::Pending => vec![
            "wait: the node keeps trying until a manager answers and its certificate is signed; \
             waxseal ca status on a manager shows problems of the CA",
            "waxseal swarm leave --force, to give up",
        ],
        LocalNodeState::Locked => vec![
            "waxseal unlock, with the unlock key; an unlocked manager prints it with waxseal swarm unlock-key",
        ],
        LocalNodeState::Error => vec![
            "solve the cause above and start the daemon again",
            "waxseal swarm leave --force, to leave the cluster; the node must join again then",
        ],
        LocalNodeState::Active if local.entering => vec![
            "wait until the other managers have added this one; a warning names the obstacle if there is one",
            "waxseal node demote NODE, on another manager, to make it a worker again",
        ],
        LocalNodeState::Active if group.is_some_and(|group| group.leader.is_none()) => vec![
            "start the other managers, and unlock those that are locked: more than half must be up",
            "waxseal manager peer HOST:PORT, with the new address of another manager, if their addresses changed",
            "waxseal swarm init --force-new-cluster, on one manager only, if the others are lost for good",
        ],
        LocalNodeState::Active => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{Client, FakeCluster};

    #[tokio::test]
    async fn steps_of_warnings_come_first() {
        let cluster = FakeCluster::manager().await;
        let next = async || {
            let status = Client::of(&cluster).get("/waxseal/v1/status").await.json();
            status["next"].to_string()
        };
        assert_eq!(next().await, "[]");
        for (warning, step) in [
            (
                "the disk of /var/lib/waxseal is full or nearly so, with 4 KiB left",
                "free space",
            ),
            (
                "the disk of this manager's Raft log is full: nothing can be changed",
                "free space",
            ),
            (
                "there are two swarms: one is here",
                "decide which of the two swarms",
            ),
        ] {
            cluster.set_local(|local| local.warnings = vec![warning.to_owned()]);
            let next = next().await;
            assert!(next.starts_with(&format!("[\"{step}")), "{next}");
        }
    }
}
