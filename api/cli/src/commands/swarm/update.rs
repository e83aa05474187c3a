//! `waxseal swarm update`.

use serde_json::{Value, json};
use waxseal_api_types::{docker::SwarmSummary, managers::NativeTasks, versions::SecretRollout};
use waxseal_client::{Client, Error};

use super::{
    Rotate, delivery, is_auto_locked, keys, replace,
    settings::{SettingFlags, part},
};
use crate::{
    dry_run,
    failure::Failure,
    output::{self, Format},
};

/// Update the cluster's settings
#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true)]
pub(crate) struct Args {
    /// Encrypt manager data with an unlock key; if autolock is already off, pass false to dismiss
    /// the warning about it
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = false, default_missing_value = "true")]
    autolock: Option<bool>,
    /// Users that native tasks (services with --image host) may run as on every node; a node's own
    /// setting applies if it is stricter [default: any in a new cluster]
    #[arg(long, value_name = "POLICY", value_parser = ["off", "nonroot", "any"])]
    native_tasks: Option<String>,
    /// How new versions of secrets and configs reach tasks, unless service labels override it
    /// [default: safe]
    #[arg(long, value_enum, value_name = "MODE")]
    secret_rollout: Option<Rollout>,
    #[command(flatten)]
    settings: SettingFlags,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Rollout {
    /// Update all tasks immediately, and pause after a failure
    Immediate,
    /// Try one task of each service first, and roll back after a failure (the default)
    Safe,
}

pub(super) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    let mut swarm = super::read(client).await?;
    let was_locked = is_auto_locked(&swarm);
    if args.dry_run {
        send(client, &mut swarm, &args, &mut Value::Null).await?;
        if was_locked && !is_auto_locked(&swarm) {
            super::warn_about_keys(client).await;
        }
        return dry_run::would(args.format, preview(&args, was_locked));
    }
    let steps = async |result: &mut Value| {
        send(client, &mut swarm, &args, result).await?;
        report(client, &swarm, was_locked, result).await
    };
    delivery::report(client, args.format, steps).await
}

fn preview(args: &Args, was_locked: bool) -> Vec<String> {
    let autolock = match (was_locked, args.autolock) {
        (true, Some(false)) => {
            "turn autolock off, discard the unlock key, and store the managers' keys unencrypted"
        }
        (false, Some(true)) => "turn autolock on, and generate an unlock key",
        (false, Some(false)) => "leave autolock off, and dismiss any warning that it's off",
        _ => "leave autolock unchanged",
    };
    let mut actions = vec![autolock.to_owned()];
    actions
        .extend((args.native_tasks.iter()).map(|it| format!("set the native task policy to {it}")));
    actions.extend(args.secret_rollout.map(|rollout| match rollout {
        Rollout::Immediate => "set the secret rollout mode to immediate".to_owned(),
        Rollout::Safe => "set the secret rollout mode to safe".to_owned(),
    }));
    actions.extend(args.settings.preview());
    actions
}

/// Sends the changes, and updates `swarm` to match.
async fn send(
    client: &Client,
    swarm: &mut SwarmSummary,
    args: &Args,
    result: &mut Value,
) -> Result<(), Failure> {
    if let Some(limit) = args.native_tasks.clone() {
        client.set_native_tasks(&NativeTasks { limit }).await?;
    }
    if let Some(rollout) = args.secret_rollout {
        let body = SecretRollout {
            safe: Some(rollout == Rollout::Safe),
        };
        client.set_default_rollout(&body).await?;
    }
    let was_locked = is_auto_locked(swarm);
    if let Some(autolock) = args.autolock {
        part(&mut swarm.spec, &["EncryptionConfig"])["AutoLockManagers"] = json!(autolock);
    }
    args.settings.write(&mut swarm.spec);
    let mut replaced = replace(client, swarm, Rotate::Nothing).await;
    if is_auto_locked(swarm) && !was_locked {
        replaced = delivery::after_change(result, replaced);
    }
    replaced?;
    if args.autolock == Some(false) && !was_locked {
        dismiss_lost_autolock(client).await?;
    }
    Ok(())
}

async fn report(
    client: &Client,
    swarm: &SwarmSummary,
    was_locked: bool,
    result: &mut Value,
) -> Result<(), Failure> {
    output::line("the cluster was updated")?;
    result["autolock"] = json!(is_auto_locked(swarm));
    if was_locked && !is_auto_locked(swarm) {
        output::note(
            "autolock is now off, and the unlock key was discarded; to end the warning about that, \
             run `waxseal swarm update --autolock=false` again",
        );
    }
    if is_auto_locked(swarm) && !was_locked {
        output::line(
            "\nautolock is now on; store this unlock key somewhere other than the managers' \
             disks:\n",
        )?;
        keys::show_unlock_key(client, result).await?;
    }
    if is_auto_locked(swarm) != was_locked {
        keys::warn_about_unlock(client).await;
    }
    if was_locked && !is_auto_locked(swarm) {
        super::warn_about_keys(client).await;
    }
    Ok(())
}

async fn dismiss_lost_autolock(client: &Client) -> Result<(), Error> {
    match client.dismiss_lost_autolock().await {
        // Docker doesn't have this warning.
        Err(Error::PlainEngine(_)) => Ok(()),
        outcome => outcome,
    }
}
