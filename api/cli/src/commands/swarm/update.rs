//! `waxseal swarm update`.

use serde_json::{Value, json};
use waxseal_api_types::versions::SecretRollout;
use waxseal_client::Client;

use super::{Rotate, Swarm, keys, replace, settings::SettingFlags};
use crate::{
    dry_run,
    failure::Failure,
    objects::part,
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
    let swarm = Swarm::read(client).await?;
    if !args.dry_run {
        return args.format.report(update(client, swarm, &args)).await;
    }
    let action = match (swarm.is_auto_locked(), args.autolock) {
        (true, Some(false)) => {
            "turn autolock off, discard the unlock key, and store the managers' keys unencrypted"
        }
        (false, Some(true)) => "turn autolock on, and generate an unlock key",
        _ => "leave autolock unchanged",
    };
    dry_run::would(args.format, [action])
}

async fn update(client: &Client, mut swarm: Swarm, args: &Args) -> Result<Value, Failure> {
    if let Some(rollout) = args.secret_rollout {
        let body = SecretRollout {
            safe: Some(rollout == Rollout::Safe),
        };
        client.post_ignoring_response(ROLLOUT_ROUTE, &body).await?;
    }
    let was_locked = swarm.is_auto_locked();
    if let Some(autolock) = args.autolock {
        part(&mut swarm.spec, &["EncryptionConfig"])["AutoLockManagers"] = json!(autolock);
    }
    args.settings.write(&mut swarm.spec);
    replace(client, &swarm, Rotate::Nothing).await?;
    output::line("the cluster was updated")?;
    let mut result = json!({"autolock": swarm.is_auto_locked()});
    if was_locked && !swarm.is_auto_locked() {
        output::note("autolock is now off, and the unlock key was discarded");
    }
    if swarm.is_auto_locked() && !was_locked {
        output::line(
            "\nautolock is now on; store this unlock key somewhere other than the managers' \
             disks:\n",
        )?;
        keys::show_unlock_key(client, &mut result).await?;
    }
    if swarm.is_auto_locked() != was_locked {
        keys::warn_about_unlock(client).await;
    }
    Ok(result)
}
