//! `waxseal status`.

mod ready;

use waxseal_api_types::{
    WarningCode,
    docker::LocalNodeState,
    status::{GroupStatus, LocalRole, ManagerAddress, NodeStatus, UnlockMethod},
};
use waxseal_client::Client;
use waxseal_cluster::counted;

use crate::{
    commands::{
        engine::engine_text,
        manager::{leader_text, quorum_text},
    },
    failure::{Exit, Failure},
    output::{self, Format, Pairs, ago, decode_response, shown, until},
    wait::WaitFlags,
};

/// Maximum number of problems in the rest of the cluster to list.
const MAX_FINDINGS: usize = 4;

/// Show the local node's state and what to do next
///
/// To check the whole cluster and get an exit code for it, run `waxseal doctor`. Exits with code 4 if this node is a locked manager.
#[derive(Debug, clap::Args)]
#[command(mut_args = WaitFlags::optional(
    "Wait until this node is ready and, on a manager, the cluster can lose another manager; with \
     fewer than three managers, all must be reachable",
    "Maximum time to wait; implies --wait [default: no limit]",
))]
pub(crate) struct Args {
    #[command(flatten)]
    wait: WaitFlags,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

/// Prints the warning about credentials after a recovery, if there is one.
pub(crate) async fn warn_about_recovery(client: &Client) {
    let status = client.status().await;
    for concern in status.map(|status| status.concerns).unwrap_or_default() {
        if concern.code == WarningCode::CredentialsMayBeStale {
            output::note(format!("warning: {}", shown(&concern.message)));
        }
    }
}

/// Warns if the engine can't join this node's cluster. Errors are ignored, because the node has
/// already joined.
pub(crate) async fn warn_about_live_restore(client: &Client) {
    for warning in client
        .status()
        .await
        .iter()
        .flat_map(|it| &it.warning_details)
    {
        if warning.code == WarningCode::EngineLiveRestore {
            output::note(format!("warning: {}", shown(&warning.text())));
        }
    }
}

pub(crate) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    if args.wait.is_requested() {
        ready::wait(client, args.wait.timeout).await?;
    }
    let raw = client.status().raw().await?;
    let is_locked = raw["state"] == LocalNodeState::Locked.as_str();
    match args.format {
        Format::Json => output::json(&raw)?,
        Format::Table => print(&decode_response(raw)?)?,
    }
    if is_locked {
        Err(Failure::already_reported(Exit::Locked))
    } else {
        Ok(())
    }
}

/// Returns the local node's state, such as `active` or `locked`.
pub(crate) async fn state(client: &Client) -> Result<LocalNodeState, Failure> {
    Ok(client.status().await?.state)
}

fn print(status: &NodeStatus) -> Result<(), Failure> {
    let mut pairs = Pairs::default();
    let group = status.group.as_ref();
    let behind = group.and_then(|group| group.lag).filter(|lag| *lag > 0);
    let cause = if status.unlocking {
        "this manager is locked, and is trying to unlock automatically"
    } else {
        &status.error
    };
    pairs
        .add("State", status.state.as_str())
        .add("Cause", cause)
        .add_all("Role", status.role.as_ref().map(LocalRole::as_str))
        .add_all("Node ID", &status.node_id)
        .add_all("Address", &status.node_addr)
        .add_all(
            "Certificate",
            status.certificate_expires_at.as_deref().map(until),
        )
        .add_all("Managers", status.managers.iter().map(manager))
        .add_all("Leader", group.map(|group| leader(status, group)))
        .add_all("Quorum", group.map(quorum))
        .add_all("Autolock", group.map(autolock))
        .add_all("Last backup", group.and_then(last_backup))
        .add_all(
            "Restored",
            group
                .and_then(|group| group.backup_at.as_deref())
                .map(|at| format!("from a backup created {}", ago(at))),
        )
        .add_all("Unlock", status.unlock_methods.iter().map(unlock_method))
        .add_all(
            "Shares",
            status.unlock_shares.as_ref().map(|shares| {
                format!(
                    "{} of {} required shares entered",
                    shares.collected, shares.threshold
                )
            }),
        )
        .add_all(
            "Last change",
            group.and_then(|it| it.last_change_at.as_deref()),
        )
        .add_all("Behind", behind.map(|lag| counted(lag, "entry")))
        .add_all("Docker Engine", status.engine.as_ref().map(engine_text))
        .add_all("Feature level", group.and_then(feature_level))
        .add("Version", &status.version);
    pairs.print()?;
    let steps = suggested_steps(status);
    let next = steps.join("; ");
    for warning in &status.warning_details {
        // Don't repeat a fix that is among the next steps.
        let text = if next.contains(&warning.fix) {
            warning.message.clone()
        } else {
            warning.text()
        };
        output::line(format!("Warning: {}", shown(&text)))?;
    }
    // A warning has already described a rejection.
    let findings = status
        .findings
        .iter()
        .filter(|it| it.code != WarningCode::NodeRejected);
    for finding in findings.take(MAX_FINDINGS) {
        output::line(format!("Problem: {}", shown(&finding.explanation)))?;
    }
    output::line("What to do next:")?;
    steps
        .iter()
        .try_for_each(|step| output::line(format!("  {}", shown(step))))
}

/// Only a running manager knows the hostnames.
fn manager(manager: &ManagerAddress) -> String {
    match manager.hostname.as_str() {
        "" => manager.addr.clone(),
        name => format!("{name} ({})", manager.addr),
    }
}

fn leader(status: &NodeStatus, group: &GroupStatus) -> String {
    let id = group.leader.as_deref();
    let mut named = status.managers.iter().filter(|it| !it.hostname.is_empty());
    let leader = named.find(|it| Some(it.node_id.as_str()) == id);
    leader_text(leader.map(|it| it.hostname.as_str()).or(id), &group.quorum)
}

fn unlock_method(method: &UnlockMethod) -> String {
    let state = if method.works { "ready" } else { "not ready" };
    match method.way.as_str() {
        "managers" => format!("peers ({state})"),
        "shares" => format!("{} (manual)", method.from),
        _ => format!("{} ({state})", method.from),
    }
}

fn feature_level(group: &GroupStatus) -> Option<String> {
    let level = group.feature_level?;
    Some(match group.supported_feature_level {
        Some(supported) if supported > level => {
            format!("{level}; rises to {supported} when all managers are upgraded")
        }
        _ => level.to_string(),
    })
}

/// Describes the quorum and, if known, how many managers are reachable.
fn quorum(group: &GroupStatus) -> String {
    match group.managers_up {
        Some(up) => format!("{}, {up} reachable", quorum_text(&group.quorum)),
        None => quorum_text(&group.quorum),
    }
}

/// Describes the autolock setting, with a warning if it is off.
fn autolock(group: &GroupStatus) -> &'static str {
    match group.autolock {
        None => "",
        Some(true) => "on",
        Some(false) => "off, so a copy of a manager's disk exposes every key and secret",
    }
}

/// Returns the age of the last backup, or `None` if the manager couldn't read the cluster state.
fn last_backup(group: &GroupStatus) -> Option<String> {
    let at = group.last_backup_at.as_deref();
    let age = match (at, &group.outdated_backup) {
        (None, None) => "none recorded".to_owned(),
        (None, Some(reason)) => format!("none usable ({reason})"),
        (Some(at), None) if group.unsaved_secrets.is_empty() => ago(at),
        (Some(at), _) => format!("{}, but a new backup is due", ago(at)),
    };
    group.managers_up.is_some().then_some(age)
}

/// Returns the daemon's suggested next steps, or the default ones for a healthy node.
fn suggested_steps(status: &NodeStatus) -> Vec<String> {
    // The findings replace the long steps for the rest of the cluster.
    let is_listed = |step: &&String| status.concerns.iter().any(|it| it.message == **step);
    let mut steps: Vec<_> = status
        .next
        .iter()
        .filter(|step| !is_listed(step))
        .cloned()
        .collect();
    if !status.findings.is_empty() || (steps.is_empty() && !status.warnings.is_empty()) {
        steps.push(DOCTOR.to_owned());
    }
    if !steps.is_empty() {
        return steps;
    }
    let is_only = |group: &GroupStatus| group.quorum.voters == 1;
    let usual: &[&str] = match status.role {
        Some(LocalRole::Manager) if status.group.as_ref().is_some_and(is_only) => &[
            "to add a node: waxseal swarm join-token worker",
            "to survive the loss of a manager, add two more: waxseal swarm join-token manager",
        ],
        Some(LocalRole::Manager) => &["to add a node: waxseal swarm join-token worker"],
        _ => &["run cluster commands on a manager"],
    };
    let attach = (status.role.is_some() && status.engine.is_none()).then_some(&ATTACH);
    let is_empty = (status.group.as_ref()).is_some_and(|group| group.services == Some(0));
    let create = match status.engine {
        Some(_) => &CREATE_CONTAINER,
        None => &CREATE_NATIVE,
    };
    usual
        .iter()
        .chain(is_empty.then_some(create))
        .chain(attach)
        .map(|&step| step.to_owned())
        .collect()
}

const DOCTOR: &str = "run waxseal doctor to see every problem with its fix";
const ATTACH: &str = "to run containers on this node: waxseal engine attach";
const CREATE_CONTAINER: &str = "to use a secret: docker secret create NAME -, then docker service \
    create --secret NAME IMAGE";
const CREATE_NATIVE: &str = "to use a secret: waxseal secret create NAME -, then waxseal service \
    create --secret NAME -- COMMAND";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disconnected_node_is_not_shown_as_healthy() {
        let mut status = NodeStatus {
            role: Some(LocalRole::Worker),
            ..NodeStatus::default()
        };
        assert!(suggested_steps(&status)[0].starts_with("run cluster commands"));
        assert_eq!(suggested_steps(&status)[1], ATTACH);
        let warning = "no session with a manager: the managers refuse this node";
        status.warnings = vec![warning.to_owned()];
        assert_eq!(suggested_steps(&status), [DOCTOR]);
        status.next = vec!["waxseal unlock".to_owned()];
        assert_eq!(suggested_steps(&status), ["waxseal unlock"]);
    }

    #[test]
    fn only_a_cluster_without_services_is_told_how_to_create_one() {
        for (services, has_engine, expected) in [
            (0, false, Some(CREATE_NATIVE)),
            (0, true, Some(CREATE_CONTAINER)),
            (1, false, None),
            (4, true, None),
        ] {
            let status = NodeStatus {
                role: Some(LocalRole::Manager),
                group: Some(GroupStatus {
                    services: Some(services),
                    ..GroupStatus::default()
                }),
                engine: has_engine.then(Default::default),
                ..NodeStatus::default()
            };
            let steps = suggested_steps(&status);
            let found = steps.iter().find(|step| step.contains("service create"));
            assert_eq!(found.map(String::as_str), expected);
        }
    }

    #[test]
    fn problems_in_the_cluster_are_left_to_doctor() {
        let status = NodeStatus {
            findings: vec![Default::default()],
            next: vec!["own step".to_owned(), "start w1".to_owned()],
            concerns: vec![WarningCode::NodeDown.warning("start w1")],
            ..NodeStatus::default()
        };
        assert_eq!(suggested_steps(&status), ["own step", DOCTOR]);
    }
}
