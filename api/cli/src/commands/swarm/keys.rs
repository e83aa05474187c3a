//! `waxseal swarm join-token` and `unlock-key`: prints and replaces them.

use clap::ValueEnum;
use serde::Deserialize;
use waxseal_client::Client;
use zeroize::Zeroizing;

use super::{Rotate, Swarm, init::manager_address, replace};
use crate::{
    failure::Failure,
    objects::SwarmInfo,
    output::{self, shown},
};

/// Print the join command for other nodes, or replace its token
#[derive(Debug, clap::Args)]
pub(crate) struct JoinTokenArgs {
    /// Role of the nodes that join
    #[arg(value_enum)]
    role: Role,
    /// Replace the token; the old one is refused from now on
    #[arg(long)]
    rotate: bool,
    /// Print only the token
    #[arg(short, long)]
    quiet: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Role {
    Worker,
    Manager,
}

/// Print the unlock key, or replace it
#[derive(Debug, clap::Args)]
pub(crate) struct UnlockKeyArgs {
    /// Replace the key, which invalidates its shares; a manager that is offline needs the previous
    /// key once more
    #[arg(long)]
    rotate: bool,
    /// Print only the key
    #[arg(short, long)]
    quiet: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Shown {
    unlock_key: String,
}

pub(super) async fn join_token(client: &Client, args: JoinTokenArgs) -> Result<(), Failure> {
    if args.rotate {
        let rotate = match args.role {
            Role::Worker => Rotate::WorkerToken,
            Role::Manager => Rotate::ManagerToken,
        };
        replace(client, &Swarm::read(client).await?, rotate).await?;
    }
    let tokens = Swarm::read(client).await?.join_tokens;
    let (role, token) = match args.role {
        Role::Worker => ("worker", tokens.worker),
        Role::Manager => ("manager", tokens.manager),
    };
    if args.quiet {
        return output::line(token);
    }
    if args.rotate {
        output::line(format!("the old {role} token is refused from now on"))?;
    }
    let local = SwarmInfo::read(client).await?;
    let address = manager_address(client, &local.node_id).await?;
    output::line(format!("to add a {role}, run this on it:\n"))?;
    let command = match args.role {
        Role::Worker => join_commands(&token, &address),
        // A Docker Engine can only be a worker.
        Role::Manager => own_join_command(&token, &address),
    };
    output::line(command)
}

/// The commands for a worker: for a Waxseal node, and for a Docker Engine.
pub(crate) fn join_commands(token: &str, address: &str) -> String {
    format!(
        "{}\n\nor, on a Docker Engine:\n\n    docker swarm join --token {} {}",
        own_join_command(token, address),
        shown(token),
        word(address)
    )
}

pub(crate) fn own_join_command(token: &str, address: &str) -> String {
    let (token, address) = (shown(token), word(address));
    format!("    waxseal swarm join --token {token} {address}")
}

/// Quotes an address for a shell: some expand one in brackets as a file pattern.
fn word(address: &str) -> String {
    match shown(address) {
        address if address.starts_with('[') => format!("'{address}'"),
        address => address,
    }
}

pub(crate) async fn unlock_key(client: &Client, args: UnlockKeyArgs) -> Result<(), Failure> {
    if args.rotate {
        let swarm = Swarm::read(client).await?;
        if !swarm.is_auto_locked() {
            return Err(
                Failure::refused("autolock is off, so there is no unlock key to replace")
                    .hint("turn it on with `waxseal swarm update --autolock true`"),
            );
        }
        replace(client, &swarm, Rotate::UnlockKey).await?;
    }
    let key = read_unlock_key(client).await?;
    if key.is_empty() {
        return Err(
            Failure::refused("autolock is off, so there is no unlock key")
                .hint("turn it on with `waxseal swarm update --autolock true`"),
        );
    }
    if args.quiet {
        output::line(&*key)?;
    } else {
        print_unlock_key(&key, args.rotate)?;
        if args.rotate {
            output::note(
                "\nBackups that were encrypted with the previous key still need it, and the managers \
                 remove it\nfrom their key files and vaults within seconds. Create a new backup now.",
            );
        }
    }
    if args.rotate {
        warn_about_unlock(client).await;
    }
    Ok(())
}

/// Prints warnings about invalid shares and managers that are behind. The change before has taken
/// effect, so a failure to get them is not an error.
pub(crate) async fn warn_about_unlock(client: &Client) {
    match client
        .get::<Vec<String>>("/waxseal/v1/unlock-key/warnings")
        .await
    {
        Ok(warnings) => {
            for warning in warnings {
                output::note(format!("warning: {}", shown(&warning)));
            }
        }
        Err(error) => output::note(format!(
            "warning: could not check shares and other managers ({}); run `waxseal status`",
            shown(&Failure::from(error).message)
        )),
    }
}

fn print_unlock_key(key: &str, is_new: bool) -> Result<(), Failure> {
    if is_new {
        output::line(
            "the unlock key was replaced; managers ask for the new one after their next restart\n",
        )?;
    }
    output::line(
        "`waxseal unlock` asks for this key after a restart of a manager; keep it off the managers' disks:\n",
    )?;
    output::line(format!("    {key}"))
}

/// The cluster's unlock key; empty while autolock is off.
pub(crate) async fn read_unlock_key(client: &Client) -> Result<Zeroizing<String>, Failure> {
    let shown: Shown = client.get("/swarm/unlockkey").await?;
    Ok(Zeroizing::new(shown.unlock_key))
}
