//! `waxseal swarm`: commands for the cluster as a whole.

pub(crate) mod delivery;
mod init;
mod inspect;
mod join;
pub(crate) mod keys;
mod rotate_keys;
mod settings;
mod update;

use clap::Subcommand;
use serde::de::DeserializeOwned;
use serde_json::Value;
use waxseal_api::LeaveMode;
use waxseal_api_types::{
    docker::{LocalNodeState, Reachability, SwarmSummary},
    status::LocalRole,
};
use waxseal_client::Client;

use crate::{
    commands::unlock,
    dry_run,
    failure::Failure,
    output::{self, Format},
};

pub(crate) use init::{Init, create, manager_address};
pub(crate) use join::{Join, enter};
pub(crate) use keys::{join_commands, waxseal_join_command};
pub(crate) use rotate_keys::{SUGGESTION, warn_about_keys};

// A command's position here determines its heading in the help.
/// Create, join, leave, or update a cluster
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Init(init::Args),
    Join(join::Args),
    JoinToken(keys::JoinTokenArgs),
    Update(update::Args),
    Unlock(unlock::Args),
    UnlockKey(keys::UnlockKeyArgs),
    Leave(LeaveArgs),
    Inspect(inspect::Args),
    RotateKeys(rotate_keys::Args),
    /// End the warning about credentials after a recovery, once you have reviewed them
    DismissRecovery,
    /// End the warning about the keys that a former manager had, without replacing them
    DismissExposure,
}

/// Flags for this node's listen and advertised addresses.
#[derive(Debug, clap::Args)]
pub(crate) struct AddressFlags {
    /// Address or interface that other nodes use to reach this node, needed if the host has several
    /// addresses; the port is optional
    #[arg(
        long,
        value_name = "ADDRESS",
        default_value = "",
        hide_default_value = true
    )]
    pub(crate) advertise_addr: String,
    /// Address or interface that a manager listens on; the port is optional
    #[arg(long, value_name = "ADDRESS", default_value = "0.0.0.0:2377")]
    pub(crate) listen_addr: String,
}

/// Leave the cluster and stop this node's tasks
#[derive(Debug, clap::Args)]
pub(crate) struct LeaveArgs {
    /// Leave even if this node is a manager; if it is the last manager, the cluster and its secrets
    /// are lost
    #[arg(short, long)]
    force: bool,
    /// On the last manager, discard the generated values that no backup file contains
    #[arg(long, requires = "force")]
    discard_unsaved: bool,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<(), Failure> {
    match command {
        Command::Init(args) => init::run(client, args).await,
        Command::Join(args) => join::run(client, args).await,
        Command::JoinToken(args) => keys::join_token(client, args).await,
        Command::Update(args) => update::run(client, args).await,
        Command::Unlock(args) => unlock::run(client, args).await,
        Command::UnlockKey(args) => keys::unlock_key(client, args).await,
        Command::Leave(args) => {
            leave(client, LeaveMode::new(args.force, args.discard_unsaved)).await?;
            if args.dry_run {
                return preview_leave(client).await;
            }
            output::line("this node has left the cluster")
        }
        Command::Inspect(args) => inspect::run(client, args).await,
        Command::RotateKeys(args) => rotate_keys::run(client, args).await,
        Command::DismissExposure => {
            client.dismiss_exposure().await?;
            output::line("dismissed the warning about a former manager's keys")
        }
        Command::DismissRecovery => {
            client.dismiss_recovery().await?;
            output::line("dismissed the warning about credentials")
        }
    }
}

async fn preview_leave(client: &Client) -> Result<(), Failure> {
    let status = client.status().await?;
    let mut actions = vec!["leave the cluster, stop this node's tasks, and erase its keys"];
    if status.state == LocalNodeState::Locked || status.role == Some(LocalRole::Manager) {
        if status.group.is_some() && others_lack_quorum(client).await? {
            actions
                .push("leave the other managers without a quorum, because too few are reachable");
        }
        actions.push(match status.group.map(|group| group.quorum.voters) {
            Some(1) => "erase the cluster and every secret in it, because this is the last manager",
            Some(_) => "erase this manager's copy of the cluster state",
            None => "erase this manager's copy of the cluster state, which may be the last one",
        });
    }
    dry_run::would(Format::Table, actions)
}

/// Returns true if other managers would remain, but too few of them are reachable for a quorum.
async fn others_lack_quorum(client: &Client) -> Result<bool, Failure> {
    let mut others = client.managers().await?.managers;
    others.retain(|manager| manager.voter && !manager.is_self);
    let reachable = (others.iter()).filter(|it| it.reachability == Reachability::Reachable);
    Ok(!others.is_empty() && reachable.count() <= others.len() / 2)
}

pub(crate) async fn leave(client: &Client, mode: LeaveMode) -> Result<(), Failure> {
    let query = match mode {
        LeaveMode::Plain => "",
        LeaveMode::Forced => "force=1",
        LeaveMode::DiscardUnsaved => "force=1&discardUnsaved=1",
    };
    Ok(client.leave_swarm().query(query).await?)
}

/// Reads the cluster object, and fails if the client's role gets only nulls.
async fn read<T: DeserializeOwned>(client: &Client) -> Result<T, Failure> {
    let raw = client.swarm().raw().await?;
    if raw.get("JoinTokens").is_some_and(Value::is_null) {
        return Err(Failure::refused(
            "your role doesn't allow reading the cluster's settings or join tokens; this needs the \
             role admin",
        ));
    }
    serde_json::from_value(raw)
        .map_err(|error| Failure::refused(format!("cannot parse the daemon's response: {error}")))
}

pub(crate) fn is_auto_locked(swarm: &SwarmSummary) -> bool {
    swarm.spec.pointer("/EncryptionConfig/AutoLockManagers") == Some(&Value::Bool(true))
}

/// The token or key to rotate as part of a cluster update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rotate {
    Nothing,
    WorkerToken,
    ManagerToken,
    UnlockKey,
}

async fn replace(client: &Client, swarm: &SwarmSummary, rotate: Rotate) -> Result<(), Failure> {
    let path = format!(
        "/swarm/update?version={}&rotateWorkerToken={}&rotateManagerToken={}&rotateManagerUnlockKey={}",
        swarm.version.index,
        rotate == Rotate::WorkerToken,
        rotate == Rotate::ManagerToken,
        rotate == Rotate::UnlockKey,
    );
    Ok(client.post(&path, &swarm.spec).await?)
}
