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
    #[arg(long, help = dry_run::HELP, requires = "autolock")]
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

pub(super) const ROLLOUT_ROUTE: &str = "/waxseal/v1/secret-rollout";
pub(super) const NATIVE_TASKS_ROUTE: &str = "/waxseal/v1/native-tasks";

pub(super) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    let swarm = super::read(client).await?;
    if !args.dry_run {
        let steps = async |result: &mut Value| update(client, swarm, &args, result).await;
        return delivery::report(client, args.format, steps).await;
    }
    let action = match (is_auto_locked(&swarm), args.autolock) {
        (true, Some(false)) => {
            "turn autolock off, discard the unlock key, and store the managers' keys unencrypted"
        }
        (false, Some(true)) => "turn autolock on, and generate an unlock key",
        _ => "leave autolock unchanged",
    };
    dry_run::would(args.format, [action, dry_run::OTHER_SETTINGS])
}

async fn update(
    client: &Client,
    mut swarm: SwarmSummary,
    args: &Args,
    result: &mut Value,
) -> Result<(), Failure> {
    if let Some(limit) = args.native_tasks.clone() {
        let body = NativeTasks { limit };
        client
            .post_ignoring_response(NATIVE_TASKS_ROUTE, &body)
            .await?;
    }
    if let Some(rollout) = args.secret_rollout {
        let body = SecretRollout {
            safe: Some(rollout == Rollout::Safe),
        };
        client.post_ignoring_response(ROLLOUT_ROUTE, &body).await?;
    }
    let was_locked = is_auto_locked(&swarm);
    if let Some(autolock) = args.autolock {
        part(&mut swarm.spec, &["EncryptionConfig"])["AutoLockManagers"] = json!(autolock);
    }
    args.settings.write(&mut swarm.spec);
    let generates_key = is_auto_locked(&swarm) && !was_locked;
    let mut replaced = replace(client, &swarm, Rotate::Nothing).await;
    if generates_key {
        replaced = delivery::after_change(result, replaced);
    }
    replaced?;
    if args.autolock == Some(false) && !was_locked {
        dismiss_lost_autolock(client).await?;
    }
    output::line("the cluster was updated")?;
    result["autolock"] = json!(is_auto_locked(&swarm));
    if was_locked && !is_auto_locked(&swarm) {
        output::note(
            "autolock is now off, and the unlock key was discarded; to end the warning about that, \
             run `waxseal swarm update --autolock=false` again",
        );
    }
    if generates_key {
        output::line(
            "\nautolock is now on; store this unlock key somewhere other than the managers' \
             disks:\n",
        )?;
        keys::show_unlock_key(client, result).await?;
    }
    if is_auto_locked(&swarm) != was_locked {
        keys::warn_about_unlock(client).await;
    }
    if was_locked && !is_auto_locked(&swarm) {
        super::warn_about_keys(client).await;
    }
    Ok(())
}

async fn dismiss_lost_autolock(client: &Client) -> Result<(), Error> {
    match client.post_empty("/waxseal/v1/autolock/dismiss").await {
        // Docker and older daemons don't have this warning.
        Err(Error::PlainEngine(_)) => Ok(()),
        Err(Error::Rejected { status, .. }) if status.as_u16() == 404 => Ok(()),
        outcome => outcome,
    }
}
