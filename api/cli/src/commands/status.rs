//! `waxseal status`.

use serde::Deserialize;
use waxseal_cluster::counted;

use crate::{
    client::Client,
    engine::Engine,
    failure::{Exit, Failure},
    manager::Group,
    output::{self, Format, Pairs, ago, shown, until},
    payload::typed,
};

/// Show the state of the local node and the next steps
///
/// The exit code is 4 if this node is a manager that is locked.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[arg(long, value_enum, default_value_t)]
    format: Format,
}

/// `GET /waxseal/v1/status`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Status {
    version: String,
    state: String,
    error: String,
    node_id: Option<String>,
    node_addr: Option<String>,
    role: Option<String>,
    certificate_expires_at: Option<String>,
    certificate_renews_at: Option<String>,
    managers: Vec<Manager>,
    group: Option<Group>,
    engine: Option<Engine>,
    unlock_ways: Vec<UnlockWay>,
    unlock_shares: Option<CollectedShares>,
    warnings: Vec<String>,
    next: Vec<String>,
}

/// The shares that a locked manager has so far.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct CollectedShares {
    collected: u8,
    threshold: u8,
}

/// A way in which the manager is unlocked without a human.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct UnlockWay {
    from: String,
    protection: String,
    works: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Manager {
    node_id: String,
    addr: String,
}

pub(crate) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    let raw: serde_json::Value = client.get("/waxseal/v1/status").await?;
    let is_locked = raw["state"] == "locked";
    match args.format {
        Format::Json => output::json(&raw)?,
        Format::Table => print(&typed(raw)?)?,
    }
    match is_locked {
        true => Err(Failure::shown(Exit::Locked)),
        false => Ok(()),
    }
}

/// The state of the local node as a word.
pub(crate) async fn state(client: &Client) -> Result<String, Failure> {
    client
        .get::<Status>("/waxseal/v1/status")
        .await
        .map(|status| status.state)
}

fn print(status: &Status) -> Result<(), Failure> {
    let mut pairs = Pairs::default();
    let managers = status
        .managers
        .iter()
        .map(|manager| match manager.node_id.as_str() {
            "" => manager.addr.clone(),
            id => format!("{} ({id})", manager.addr),
        });
    let group = status.group.as_ref();
    let behind = group.and_then(|group| group.lag).filter(|lag| *lag > 0);
    pairs
        .add("State", &status.state)
        .add("Cause", &status.error)
        .add_all("Role", &status.role)
        .add_all("Node ID", &status.node_id)
        .add_all("Address", &status.node_addr)
        .add_all(
            "Certificate",
            status.certificate_expires_at.as_deref().map(until),
        )
        .add_all(
            "Renewal",
            status.certificate_renews_at.as_deref().map(until),
        )
        .add_all("Managers", managers)
        .add_all("Leader", group.map(Group::leader_text))
        .add_all("Quorum", group.map(Group::quorum_text))
        .add_all("Autolock", group.map(Group::autolock_text))
        .add_all("Last backup", group.and_then(last_backup))
        .add_all(
            "Restored",
            group
                .and_then(|group| group.backup_at.as_deref())
                .map(|at| format!("from a backup made {}", ago(at))),
        )
        .add_all(
            "Opens with",
            status.unlock_ways.iter().map(|way| {
                let works = if way.works {
                    ""
                } else {
                    "does not work now, see below; "
                };
                format!("{}: {works}{}", way.from, way.protection)
            }),
        )
        .add_all(
            "Shares",
            status.unlock_shares.as_ref().map(|shares| {
                format!(
                    "{} of {} required shares entered",
                    shares.collected, shares.threshold
                )
            }),
        )
        .add_all("Behind", behind.map(|lag| counted(lag, "entry")))
        .add_all("Docker Engine", status.engine.as_ref().map(Engine::text))
        .add("Version", &status.version);
    pairs.print()?;
    for warning in &status.warnings {
        let text = warning.strip_prefix("WARNING: ").unwrap_or(warning);
        output::line(format!("Warning: {}", shown(text)))?;
    }
    output::line("What to do next:")?;
    next(status)
        .iter()
        .try_for_each(|step| output::line(format!("  {}", shown(step))))
}

/// The age of the last backup. Returns `None` if the manager couldn't read the cluster's state.
fn last_backup(group: &Group) -> Option<String> {
    let at = group.last_backup_at.as_deref();
    let age = at.map_or_else(|| "none recorded".to_owned(), ago);
    group.managers_up.is_some().then_some(age)
}

/// The daemon's own hints, or the usual next steps for a healthy member.
fn next(status: &Status) -> Vec<String> {
    if !status.next.is_empty() {
        return status.next.clone();
    }
    let is_cut_off = |warning: &String| warning.contains("no session with a manager");
    if status.warnings.iter().any(is_cut_off) {
        return vec![
            "solve the problem in the warning above; waxseal node ls on a manager shows whether the cluster still has this node".to_owned(),
            "waxseal manager peer HOST:PORT, with the new address of a manager, if their addresses changed".to_owned(),
        ];
    }
    let is_only = |group: &Group| group.quorum.is_of_one();
    let usual: &[&str] = match status.role.as_deref() {
        Some("manager") if status.group.as_ref().is_some_and(is_only) => &[
            "waxseal swarm join-token worker, to add a node",
            "waxseal swarm join-token manager, to add two managers: the cluster then survives the loss of one",
            CREATE,
        ],
        Some("manager") => &["waxseal swarm join-token worker, to add a node", CREATE],
        _ => &["commands about the cluster run on its managers"],
    };
    let attach = (status.role.is_some() && status.engine.is_none()).then_some(&ATTACH);
    usual
        .iter()
        .chain(attach)
        .map(|&step| step.to_owned())
        .collect()
}

const ATTACH: &str = "waxseal engine attach, to run containers on this node";
const CREATE: &str =
    "waxseal secret create NAME -, then waxseal service create --secret NAME -- COMMAND";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disconnected_node_is_not_shown_as_healthy() {
        let mut status = Status {
            role: Some("worker".to_owned()),
            ..Status::default()
        };
        assert!(next(&status)[0].starts_with("commands about"));
        assert_eq!(next(&status)[1], ATTACH);
        let warning = "no session with a manager: the managers refuse this node";
        status.warnings = vec![warning.to_owned()];
        assert!(next(&status)[0].contains("warning above"));
        status.next = vec!["waxseal unlock".to_owned()];
        assert_eq!(next(&status), ["waxseal unlock"]);
    }
}
