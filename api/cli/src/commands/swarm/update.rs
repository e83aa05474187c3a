//! `waxseal swarm update`.

use serde_json::{Value, json};
use waxseal_api_types::{docker::SwarmSummary, versions::SecretRollout};
use waxseal_client::Client;

use super::{
    Rotate, is_auto_locked, keys, replace,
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
    /// Encrypt manager data with an unlock key
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = false, default_missing_value = "true")]
    autolock: Option<bool>,
    /// How new versions of secrets and configs reach tasks, unless service labels override it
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
    /// Update all tasks immediately, and pause after a failure (the default in a new cluster)
    Immediate,
    /// Try one task of each service first, and roll back after a failure
    Safe,
}

pub(super) const ROLLOUT_ROUTE: &str = "/waxseal/v1/secret-rollout";

pub(super) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    let swarm = client.swarm().await?;
    if !args.dry_run {
        return args.format.report(update(client, swarm, &args)).await;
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

async fn update(client: &Client, mut swarm: SwarmSummary, args: &Args) -> Result<Value, Failure> {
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
    replace(client, &swarm, Rotate::Nothing).await?;
    output::line("the cluster was updated")?;
    let mut result = json!({"autolock": is_auto_locked(&swarm)});
    if was_locked && !is_auto_locked(&swarm) {
        output::note("autolock is now off, and the unlock key was discarded");
    }
    if is_auto_locked(&swarm) && !was_locked {
        output::line(
            "\nautolock is now on; store this unlock key somewhere other than the managers' \
             disks:\n",
        )?;
        keys::show_unlock_key(client, &mut result).await?;
    }
    if is_auto_locked(&swarm) != was_locked {
        keys::warn_about_unlock(client).await;
    }
    Ok(result)
}
