//! `waxseal swarm join-token` and `unlock-key`, which print and rotate the tokens and the key.

use clap::ValueEnum;
use serde_json::{Value, json};
use waxseal_api_types::{WarningCode, docker::SwarmSummary};
use waxseal_client::Client;
use waxseal_cluster::shell_word;

use super::{
    Rotate,
    delivery::{self, after_change, deliver_new_key},
    init::manager_address,
    is_auto_locked, read, replace,
};
use crate::{
    dry_run,
    failure::Failure,
    output::{self, Format, shown},
};

/// Print the join command for new nodes, or rotate its token
#[derive(Debug, clap::Args)]
pub(crate) struct JoinTokenArgs {
    /// Role of the joining nodes
    #[arg(value_enum)]
    role: Role,
    /// Rotate the token; the old token stops working immediately
    #[arg(long)]
    rotate: bool,
    /// Print only the token
    #[arg(short, long)]
    quiet: bool,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Role {
    Worker,
    Manager,
}

/// Print or rotate the unlock key
#[derive(Debug, clap::Args)]
pub(crate) struct UnlockKeyArgs {
    /// Rotate the key, which invalidates its shares; a manager that is offline during the rotation
    /// must be unlocked once with the previous key
    #[arg(long)]
    rotate: bool,
    /// Print only the key
    #[arg(short, long)]
    quiet: bool,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

pub(super) async fn join_token(client: &Client, args: JoinTokenArgs) -> Result<(), Failure> {
    let (role, rotate) = match args.role {
        Role::Worker => ("worker", Rotate::WorkerToken),
        Role::Manager => ("manager", Rotate::ManagerToken),
    };
    if args.rotate {
        let swarm = read(client).await?;
        replace(client, &swarm, rotate).await?;
        if args.dry_run {
            let action = format!("replace the {role} token, so that the current one stops working");
            return dry_run::would(args.format, [action]);
        }
        let message = format!("the previous {role} token is no longer valid");
        if args.quiet || args.format == Format::Json {
            output::note(message);
        } else {
            output::line(message)?;
        }
    }
    let tokens = read::<SwarmSummary>(client).await?.join_tokens;
    if args.dry_run {
        return dry_run::would(args.format, [format!("print the {role} token")]);
    }
    let token = match args.role {
        Role::Worker => tokens.worker.0.as_str(),
        Role::Manager => tokens.manager.0.as_str(),
    };
    if args.quiet {
        return output::line(token);
    }
    let local = client.info().await?.swarm;
    let address = manager_address(client, &local.node_id).await?;
    if args.format == Format::Json {
        return output::json(&json!({"role": role, "token": token, "address": address}));
    }
    output::line(format!("to add a {role}, run this command on it:\n"))?;
    let command = match args.role {
        Role::Worker => join_commands(token, &address),
        // A Docker Engine can only be a worker.
        Role::Manager => waxseal_join_command(token, &address),
    };
    output::line(command)
}

/// Returns the worker join commands for a Waxseal node and for a stock Docker Engine.
pub(crate) fn join_commands(token: &str, address: &str) -> String {
    format!(
        "{}\n\nor, on a Docker Engine:\n\n    docker swarm join --token {} {}",
        waxseal_join_command(token, address),
        shown(token),
        shell_word(address)
    )
}

pub(crate) fn waxseal_join_command(token: &str, address: &str) -> String {
    let (token, address) = (shown(token), shell_word(address));
    format!("    waxseal swarm join --token {token} {address}")
}

pub(crate) async fn unlock_key(client: &Client, args: UnlockKeyArgs) -> Result<(), Failure> {
    if args.rotate {
        let swarm = read(client).await?;
        if !is_auto_locked(&swarm) {
            return Err(
                Failure::refused("autolock is off, so there is no unlock key to rotate")
                    .hint("turn it on with `waxseal swarm update --autolock true`"),
            );
        }
        if args.dry_run {
            replace(client, &swarm, Rotate::UnlockKey).await?;
            let action = "replace the unlock key, which invalidates its shares; managers that are \
                          offline and existing backups would still need the current key";
            return dry_run::would(args.format, [action]);
        }
        let format = if args.quiet {
            Format::Table
        } else {
            args.format
        };
        let rotating = delivery::report(client, format, async |result: &mut Value| {
            after_change(result, replace(client, &swarm, Rotate::UnlockKey).await)?;
            let print = |key: &str| match (args.quiet, format) {
                (false, Format::Table) => print_unlock_key(key, true),
                (true, _) => output::line(key),
                (false, Format::Json) => Ok(()),
            };
            deliver_new_key(client, result, print).await?;
            if !args.quiet && format == Format::Table {
                return Ok(());
            }
            output::note("the unlock key was rotated");
            Ok(())
        });
        rotating.await?;
        return finish_rotation(client).await;
    }
    let no_key = || {
        Failure::refused("autolock is off, so there is no unlock key")
            .hint("turn it on with `waxseal swarm update --autolock true`")
    };
    if args.dry_run {
        // Reading the key would add an audit record.
        is_auto_locked(&read(client).await?).ok_or_else(no_key)?;
        return dry_run::would(args.format, ["print the unlock key"]);
    }
    let response = delivery::read_unlock_key(client).await?;
    let key = response.unlock_key.0;
    if key.is_empty() {
        return Err(no_key());
    }
    if args.quiet {
        output::line(&*key)?;
    } else {
        let text = || print_unlock_key(&key, false);
        args.format.print(&json!({"unlock_key": *key}), text)?;
    }
    if !response.may_be_outdated {
        delivery::record_delivery(client, &key).await;
    }
    Ok(())
}

/// Rotates the unlock key as one step of another command, and adds the new key to its result.
pub(crate) async fn rotate_unlock_key(client: &Client, result: &mut Value) -> Result<(), Failure> {
    let swarm = client.swarm().await?;
    after_change(result, replace(client, &swarm, Rotate::UnlockKey).await)?;
    deliver_new_key(client, result, |key| print_unlock_key(key, true)).await?;
    finish_rotation(client).await
}

/// Prints a new unlock key, and adds it to a command's result.
pub(crate) async fn show_unlock_key(client: &Client, result: &mut Value) -> Result<(), Failure> {
    deliver_new_key(client, result, print_indented).await
}

pub(crate) fn print_indented(key: &str) -> Result<(), Failure> {
    output::secret_line(format!("    {key}"))
}

async fn finish_rotation(client: &Client) -> Result<(), Failure> {
    output::note(
        "\nBackups that were encrypted with the previous key still need it, and the managers \
         remove it\nfrom their key files and vaults within seconds. Create a new backup now.",
    );
    warn_about_unlock(client).await;
    check_saved(client).await
}

/// Fails if a manager reported that it couldn't save the new key.
async fn check_saved(client: &Client) -> Result<(), Failure> {
    // `warn_about_unlock` reports a daemon that can't be checked, such as a Docker Engine.
    let status = client.status().await;
    let mut warnings = status.iter().flat_map(|status| &status.warning_details);
    if warnings.any(|warning| warning.code == WarningCode::UnlockKeyNotSaved) {
        let message = "the unlock key was rotated, but not every manager could save it";
        return Err(Failure::refused(message).hint(
            "keep the new key, and fix the key file or save command on those managers; you don't \
             need to rotate the key again",
        ));
    }
    Ok(())
}

/// Warns about invalid key shares and managers that don't have the current unlock key. The cluster
/// update has already succeeded, so failing to fetch the warnings is not an error.
pub(crate) async fn warn_about_unlock(client: &Client) {
    match client.unlock_warnings().await {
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
            "the unlock key was rotated; managers require the new key at their next restart\n",
        )?;
    }
    output::line(
        "you need this key for `waxseal unlock` after a manager restarts; don't store it on the \
         managers' disks:\n",
    )?;
    print_indented(key)
}
