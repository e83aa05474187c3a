//! `waxseal takeover finish`: makes the takeover permanent. It can also replace the keys that
//! Docker's managers had, and delete their old directories.

use serde_json::{Value, json};
use waxseal_api_types::{
    status::LocalRole,
    takeover::{FinishRequest, Phase, TakeoverStatus},
};
use waxseal_client::Client;

use crate::{
    commands::{
        ca, lost_tokens,
        network::keys as network_keys,
        swarm::{delivery, is_auto_locked, keys, warn_about_keys},
    },
    dry_run,
    failure::Failure,
    input::confirm,
    output::{self, Format, shown},
    wait::WaitFlags,
};

const ROTATION_ADVICE: &str = "
Docker's directories and their backups contain the keys from before the takeover. If you haven't
replaced those keys yet, run `waxseal takeover finish --rotate` on one manager, or run these
commands in this order:

    waxseal ca rotate                    the root certificate and the join tokens
    waxseal swarm unlock-key --rotate    the unlock key, if autolock is on
    waxseal network rotate-keys          the keys that encrypt network traffic";

/// Make the takeover permanent, and optionally replace the keys and delete the old directories
///
/// The directories that Docker's managers left behind contain the root CA key, the join tokens, the
/// network keys, and every secret. Use --rotate on one manager. Use --wipe on the host of each
/// manager that was taken over. You can run this command again later with either flag.
#[derive(Debug, clap::Args)]
#[command(mut_args = |arg| match arg.get_id().as_str() {
    "detach" => arg.help("Only start the root rotation, and list other steps").requires("rotate"),
    "wait" | "timeout" => arg.requires("rotate"),
    _ => arg,
})]
pub(crate) struct Args {
    /// Don't ask for confirmation; required without a terminal
    #[arg(short, long)]
    yes: bool,
    /// Replace the root certificate, the join tokens, the unlock key, and the network keys; prints
    /// the new unlock key
    #[arg(long)]
    rotate: bool,
    /// Delete the directories on this host that hold keys and secrets from before a move
    #[arg(long)]
    wipe: bool,
    #[command(flatten)]
    wait: WaitFlags,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

pub(super) async fn run(client: &Client, args: &Args) -> Result<(), Failure> {
    let status = client.takeover_status().await?;
    let is_manager = client.status().await?.role == Some(LocalRole::Manager);
    if !is_manager && (args.rotate || !args.wipe) {
        return Err(Failure::refused(
            "this host isn't a Waxseal manager, so only --wipe works here",
        )
        .hint("to finish the takeover or replace the keys, run this command on a manager"));
    }
    if !args.dry_run {
        let steps =
            async |result: &mut Value| finish(client, args, &status, is_manager, result).await;
        delivery::report(client, args.format, steps).await?;
        if is_manager {
            args.format.aside(conclude(client, args)).await?;
        }
        return Ok(());
    }
    let body = FinishRequest { wipe: args.wipe };
    client.finish_takeover(&body).ignore().await?;
    if let Some(warning) = last_copy_warning(args, &status, is_manager) {
        output::note(warning);
    }
    let mut actions = Vec::new();
    if status.phase == Phase::Taken {
        actions.push("finish the takeover, so that you can't give the swarm back".to_owned());
    }
    let wiped = status.leftovers.iter().filter(|_| args.wipe);
    actions.extend(wiped.map(|directory| format!("delete {directory}")));
    if args.rotate {
        let keys = "replace the root, the join tokens, any unlock key, and the network keys";
        actions.push(keys.to_owned());
        actions.extend(lost_tokens::preview_new_root(client).await?);
        ca::start_rotation(client).await?;
    }
    if actions.is_empty() {
        actions.push("change nothing".to_owned());
    }
    dry_run::would(args.format, actions)
}

async fn finish(
    client: &Client,
    args: &Args,
    status: &TakeoverStatus,
    is_manager: bool,
    result: &mut Value,
) -> Result<(), Failure> {
    if status.phase == Phase::Taken {
        output::line("After you finish, you can't give this swarm back to Docker.")?;
    }
    if args.rotate {
        output::line("The join tokens will change. With autolock, so will the unlock key.")?;
    }
    if args.wipe {
        print_list("These directories will be deleted:", &status.leftovers)?;
    }
    last_copy_warning(args, status, is_manager).map_or(Ok(()), output::line)?;
    confirm("Continue?", args.yes)?;
    let body = FinishRequest { wipe: args.wipe };
    let finished = client.finish_takeover(&body).await?;
    if args.wipe && finished.wiped.is_empty() {
        output::line("This host has nothing to delete.")?;
    }
    print_list("Deleted:", &finished.wiped)?;
    print_list(
        "These directories still hold keys and secrets. Delete them with `waxseal takeover finish \
         --wipe`:",
        &finished.leftovers,
    )?;
    print_list(
        "Run `waxseal takeover finish --wipe` on these hosts too, if you haven't yet:",
        &finished.other_hosts,
    )?;
    *result = json!(finished);
    match (is_manager, args.rotate) {
        (false, _) => Ok(()),
        (true, true) => rotate(client, args.wait, result).await,
        (true, false) => output::line(ROTATION_ADVICE),
    }
}

fn last_copy_warning(
    args: &Args,
    status: &TakeoverStatus,
    is_manager: bool,
) -> Option<&'static str> {
    let has_copies = status.phase != Phase::Returned && !status.leftovers.is_empty();
    (args.wipe && !is_manager && has_copies).then_some(
        "\nWarning: this host isn't a manager. Make sure that the swarm has a working manager \
         elsewhere, because\notherwise these directories may be the last copies of its secrets \
         and its root key.",
    )
}

async fn conclude(client: &Client, args: &Args) -> Result<(), Failure> {
    if args.rotate && !args.wait.detach {
        output::line("\nRotating the network keys.")?;
        network_keys::rotate(client, false, args.wait).await?;
        warn_about_keys(client).await;
    }
    output::line(
        "\nThe takeover is finished. If a copy of an old directory may have leaked, also change \
         your\nsecrets' values.",
    )
}

/// Rotates the root first, because anyone with its key could otherwise fetch the other new keys.
async fn rotate(client: &Client, wait: WaitFlags, result: &mut Value) -> Result<(), Failure> {
    if wait.detach {
        ca::start_rotation(client).await?;
        return output::line(
            "\nThe root rotation has started. To replace the other keys, run these commands in \
             this order:\n\n    waxseal ca status --watch\n    waxseal swarm unlock-key \
             --rotate    (if autolock is on)\n    waxseal network rotate-keys",
        );
    }
    output::line(
        "\nRotating the root certificate and the join tokens. This waits for every node. To stop \
         waiting for\noffline nodes, run `waxseal ca rotate --running --deadline 1m` in another \
         terminal.",
    )?;
    ca::start_rotation(client).await?;
    result["root_digest"] = json!(ca::watch(client, wait.timeout).await?);
    if is_auto_locked(&client.swarm().await?) {
        output::line("\nRotating the unlock key.")?;
        keys::rotate_unlock_key(client, result).await?;
    }
    Ok(())
}

pub(super) fn print_list(heading: &str, items: &[String]) -> Result<(), Failure> {
    if !items.is_empty() {
        output::line(format!("\n{heading}"))?;
    }
    let mut items = items.iter();
    items.try_for_each(|item| output::line(format!("  - {}", shown(item))))
}
