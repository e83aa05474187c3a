//! `waxseal network rotate-keys`. The leader performs the rotations; this command starts them and
//! waits for the result.

use std::time::Duration;

use serde_json::{Value, json};
use waxseal_api_types::networks::NetworkKeyRotation;
use waxseal_client::{Client, Request};

use crate::{
    commands::swarm::warn_about_keys,
    dry_run,
    failure::{Exit, Failure},
    output::{self, Format, shown},
    wait::{Wait, WaitFlags},
};

/// Polling interval. Nodes confirm new keys in heartbeats, sent every 5 seconds by default.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const DEFAULT_TIMEOUT: Duration = Duration::from_mins(5);

#[derive(Debug, clap::Args)]
#[command(mut_arg("timeout", |arg| {
    arg.help("Maximum time to wait for the engines; the rotation continues [default: 5m]")
}))]
pub(crate) struct RotateArgs {
    /// Replace only the oldest of the three keys, and don't wait for the engines to confirm
    #[arg(long, conflicts_with_all = ["wait", "timeout"])]
    once: bool,
    #[command(flatten)]
    wait: WaitFlags,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

pub(super) async fn run(client: &Client, args: RotateArgs) -> Result<(), Failure> {
    if !args.dry_run {
        args.format
            .report(rotate(client, args.once, args.wait))
            .await?;
        warn_about_keys(client).await;
        return Ok(());
    }
    rotation(client, args.once).ignore().await?;
    warn_about_keys(client).await;
    let progress = client.network_keys().await?;
    let keys = if args.once {
        "the oldest network key"
    } else {
        "all three network keys"
    };
    let mut actions = vec![format!("replace {keys}")];
    let offline = progress.offline.iter();
    actions.extend(offline.map(|node| format!("not reach {node} until it reconnects")));
    dry_run::would(args.format, actions)
}

fn rotation(client: &Client, once: bool) -> Request<'_, NetworkKeyRotation> {
    client
        .rotate_network_keys()
        .query(&format!("all={}", !once))
}

pub(crate) async fn rotate(
    client: &Client,
    once: bool,
    flags: WaitFlags,
) -> Result<Value, Failure> {
    let mut result = json!(rotation(client, once).await?);
    if once || flags.detach {
        output::line("sending new keys to the engines; traffic won't be interrupted")?;
        return Ok(result);
    }
    result["offline"] = json!(confirm(client, flags.timeout).await?);
    Ok(result)
}

/// Waits for the engines to confirm the new keys. Warns if any nodes are offline, and returns them.
pub(crate) async fn confirm(
    client: &Client,
    timeout: Option<Duration>,
) -> Result<Vec<String>, Failure> {
    let offline = wait(client, timeout.unwrap_or(DEFAULT_TIMEOUT)).await?;
    if !offline.is_empty() {
        output::note(format!(
            "warning: these nodes are offline and haven't confirmed the new keys: {}",
            shown(&offline.join(", "))
        ));
        output::note(
            "hint: they get the new keys when they reconnect; remove a lost node with `docker \
             node rm --force`",
        );
    }
    output::line("all network keys were replaced; no connected engine has the old keys")?;
    Ok(offline)
}

/// Waits until all connected engines hold only new keys, and returns the offline nodes.
async fn wait(client: &Client, timeout: Duration) -> Result<Vec<String>, Failure> {
    let mut wait = Wait::new("the engines to drop the old network keys", Some(timeout))
        .hint("the managers keep rotating; check the nodes with `docker node ls`")
        .every(POLL_INTERVAL);
    wait.outage_exit = Some(Exit::Refused);
    wait.until(async |wait| {
        let progress = client.network_keys().await?;
        if !progress.waiting.is_empty() {
            wait.note(format!("waiting for {}", progress.waiting.join(", ")));
        } else if progress.rotations_left > 0 {
            wait.note("waiting for the leader's next rotation");
        } else {
            return Ok(Some(progress.offline));
        }
        Ok(None)
    })
    .await
}
