//! `waxseal manager`: lists the managers and points this node to a manager's new address.

use clap::Subcommand;
use waxseal_api_types::managers::{Manager, Managers, PeerRequest, Quorum};
use waxseal_client::Client;

use crate::{
    failure::Failure,
    output::{self, ListFormat, Table, shown},
};

/// List managers, or give this node a manager's new address
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the managers, the leader, and the quorum; works even without a leader
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Connect this node to a manager at a new address, after the managers have moved
    Peer(PeerArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    shown: ListFormat,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Example: waxseal manager peer 10.0.0.2:2377")]
pub(crate) struct PeerArgs {
    /// Address of any running manager; the port is optional
    #[arg(value_name = "HOST:PORT")]
    addr: String,
}

/// Returns the leader's ID, or a message if there is no leader.
pub(super) fn leader_text(leader: Option<&str>, quorum: &Quorum) -> String {
    match leader {
        Some(leader) => shown(leader),
        None if quorum.voters == 1 => "none".to_owned(),
        None => "none that this manager can reach; other managers may still work".to_owned(),
    }
}

pub(super) fn quorum_text(quorum: &Quorum) -> String {
    format!("{} of {} managers must be up", quorum.needed, quorum.voters)
}

fn standing(manager: &Manager) -> &str {
    match (manager.leader, manager.voter) {
        (true, _) => "leader",
        (false, false) => "learner",
        (false, true) => manager.reachability.as_str(),
    }
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<(), Failure> {
    match command {
        Command::Ls(args) => list(client, args).await,
        Command::Peer(args) => peer(client, args).await,
    }
}

async fn list(client: &Client, args: ListArgs) -> Result<(), Failure> {
    let mut raw = client.managers().raw().await?;
    if let Some(managers) = raw.get_mut("managers") {
        *managers = output::by_name(managers.take(), "/hostname");
    }
    let ids = |group: &Managers| group.managers.iter().map(|it| it.node_id.clone()).collect();
    let Some(group) = args.shown.print_or_decode(raw, ids)? else {
        return Ok(());
    };
    let mut table = Table::new(&["ID", "", "HOSTNAME", "ADDRESS", "MANAGER"]);
    for manager in &group.managers {
        table.row([
            manager.node_id.clone(),
            if manager.is_self { "*" } else { "" }.to_owned(),
            manager.hostname.clone(),
            manager.addr.clone(),
            standing(manager).to_owned(),
        ]);
    }
    table.print()?;
    output::line(format!(
        "Leader: {}",
        leader_text(group.leader.as_deref(), &group.quorum)
    ))?;
    output::line(format!("Quorum: {}", quorum_text(&group.quorum)))?;
    let mut warnings = group.warnings.iter();
    warnings.try_for_each(|warning| output::line(format!("Warning: {}", shown(warning))))
}

async fn peer(client: &Client, args: PeerArgs) -> Result<(), Failure> {
    let body = PeerRequest { addr: args.addr };
    client.contact_manager(&body).await?;
    output::line(format!(
        "this node is now connecting to the manager at {}; run `waxseal status` to check the \
         result",
        shown(&body.addr)
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_role_in_the_group_comes_before_reachability() {
        let manager = |leader, voter| Manager {
            leader,
            voter,
            reachability: waxseal_api_types::docker::Reachability::Unreachable,
            ..Manager::default()
        };
        assert_eq!(standing(&manager(true, true)), "leader");
        assert_eq!(standing(&manager(false, false)), "learner");
        assert_eq!(standing(&manager(false, true)), "unreachable");
    }

    #[test]
    fn a_missing_leader_is_explained() {
        let group: Managers = serde_json::from_value(json!({
            "leader": null, "quorum": {"voters": 3, "needed": 2}, "lag": null, "managers": []
        }))
        .unwrap();
        assert_eq!(
            leader_text(group.leader.as_deref(), &group.quorum),
            "none that this manager can reach; other managers may still work"
        );
        assert_eq!(quorum_text(&group.quorum), "2 of 3 managers must be up");
    }
}
