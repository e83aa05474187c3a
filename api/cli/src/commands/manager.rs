//! `waxseal manager`: lists the managers, and tells this node the address of one.

use clap::Subcommand;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    client::Client,
    failure::Failure,
    output::{self, Format, Table, shown},
    payload::typed,
};

const ROUTE: &str = "/waxseal/v1/managers";

/// List the managers, or tell a node the address of one
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List managers, the leader and the quorum; works without a leader
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Tell this node the new address of a manager, after the managers have moved
    Peer(PeerArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[arg(long, value_enum, default_value_t)]
    format: Format,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "For example: waxseal manager peer 10.0.0.2:2377")]
pub(crate) struct PeerArgs {
    /// Any running manager; the port is optional
    #[arg(value_name = "HOST:PORT")]
    addr: String,
}

/// `GET /waxseal/v1/managers`, also part of the status.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Group {
    pub(crate) leader: Option<String>,
    pub(crate) quorum: Quorum,
    pub(crate) lag: Option<u64>,
    /// Only in the status, while there is a leader.
    pub(crate) managers_up: Option<usize>,
    pub(crate) autolock: Option<bool>,
    managers: Vec<Manager>,
    warnings: Vec<String>,
    pub(crate) backup_at: Option<String>,
    pub(crate) last_backup_at: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Quorum {
    voters: usize,
    needed: usize,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Manager {
    node_id: String,
    hostname: String,
    addr: String,
    voter: bool,
    leader: bool,
    reachability: String,
    #[serde(rename = "self")]
    is_self: bool,
}

impl Group {
    /// The number of managers for a quorum, and the number of managers.
    pub(crate) fn quorum_text(&self) -> String {
        match self.managers_up {
            Some(up) => format!("{}, {up} can be reached", self.quorum.text()),
            None => self.quorum.text(),
        }
    }

    /// The effect of autolock on a stolen disk.
    pub(crate) fn autolock_text(&self) -> &'static str {
        match self.autolock {
            None => "",
            Some(true) => "on",
            Some(false) => {
                "off: a copy of a manager's disk holds every key and secret; `waxseal swarm \
                 update --autolock true` seals it"
            }
        }
    }

    /// The leader, or a text that there is none.
    pub(crate) fn leader_text(&self) -> String {
        match &self.leader {
            Some(node_id) => shown(node_id),
            None => "none: nothing can be changed".to_owned(),
        }
    }
}

impl Quorum {
    /// The number of managers for a quorum.
    pub(crate) fn text(self) -> String {
        format!("{} of {} managers must be up", self.needed, self.voters)
    }

    /// Returns true if the cluster is lost with its only manager.
    pub(crate) fn is_of_one(self) -> bool {
        self.voters == 1
    }
}

impl Manager {
    fn standing(&self) -> &str {
        match (self.leader, self.voter) {
            (true, _) => "leader",
            (false, false) => "learner",
            (false, true) => &self.reachability,
        }
    }
}

pub(crate) async fn run(client: &Client, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Ls(args) => list(client, args).await,
        Verb::Peer(args) => peer(client, args).await,
    }
}

async fn list(client: &Client, args: ListArgs) -> Result<(), Failure> {
    let raw: Value = client.get(ROUTE).await?;
    if args.format == Format::Json {
        return output::json(&raw);
    }
    let group: Group = typed(raw)?;
    let mut table = Table::new(&["ID", "", "HOSTNAME", "ADDRESS", "MANAGER"]);
    for manager in &group.managers {
        table.row([
            manager.node_id.clone(),
            if manager.is_self { "*" } else { "" }.to_owned(),
            manager.hostname.clone(),
            manager.addr.clone(),
            manager.standing().to_owned(),
        ]);
    }
    table.print()?;
    output::line(format!("Leader: {}", group.leader_text()))?;
    output::line(format!("Quorum: {}", group.quorum.text()))?;
    let mut warnings = group.warnings.iter();
    warnings.try_for_each(|warning| output::line(format!("Warning: {}", shown(warning))))
}

async fn peer(client: &Client, args: PeerArgs) -> Result<(), Failure> {
    let body = json!({ "addr": args.addr });
    client.post_quietly(&format!("{ROUTE}/peer"), &body).await?;
    output::line(format!(
        "this node now connects to the manager at {}; `waxseal status` shows whether it succeeds",
        shown(&args.addr)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_role_in_the_group_comes_before_reachability() {
        let manager = |leader, voter| Manager {
            leader,
            voter,
            reachability: "unreachable".to_owned(),
            ..Manager::default()
        };
        assert_eq!(manager(true, true).standing(), "leader");
        assert_eq!(manager(false, false).standing(), "learner");
        assert_eq!(manager(false, true).standing(), "unreachable");
    }

    #[test]
    fn a_missing_leader_is_explained() {
        let group: Group = serde_json::from_value(json!({
            "leader": null, "quorum": {"voters": 3, "needed": 2}, "lag": null, "managers": []
        }))
        .unwrap();
        assert_eq!(group.leader_text(), "none: nothing can be changed");
        assert_eq!(group.quorum.text(), "2 of 3 managers must be up");
    }
}
