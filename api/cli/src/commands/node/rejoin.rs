//! `waxseal node rejoin`.

use std::time::Duration;

use waxseal_api_types::{Concealed, nodes::RejoinRequest};
use waxseal_client::Client;

use crate::{
    failure::Failure,
    input::TokenFlags,
    output::{self, Format, shown},
    wait::{Wait, WaitFlags},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const CONNECTING: &str = "connecting to the manager";

/// Reconnect this worker to a cluster that was recovered from an older state
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example: waxseal node rejoin --token-file join-token 10.0.0.1:2377

The worker keeps its ID and its containers. To get the token, run
`waxseal swarm join-token -q worker` on a manager of the recovered cluster.")]
#[command(mut_arg("token", |arg| arg.help(
    "Join token of the recovered cluster; use --token-file to hide the token from other users on \
     this host"
)))]
pub(crate) struct Args {
    #[command(flatten)]
    token: TokenFlags,
    /// Address of a manager in the recovered cluster; the port is optional
    #[arg(value_name = "HOST:PORT")]
    manager: String,
    #[command(flatten)]
    wait: WaitFlags,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

pub(super) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    let request = RejoinRequest {
        addr: args.manager,
        token: Concealed(args.token.read()?),
    };
    let first = client.rejoin(&request).await?;
    if args.wait.detach {
        let state = shown(first.waits_for.as_deref().unwrap_or(CONNECTING));
        return args.format.print(&first, || output::line(state));
    }
    let mut is_accepted = first.is_accepted;
    let wait = Wait::new("a session with a manager", args.wait.timeout)
        .hint("the node keeps trying; run `waxseal status` to check, or run this command again")
        .every(POLL_INTERVAL);
    let waiting = wait.until(async |wait| {
        let mut progress = client.rejoin_progress().await?;
        if let Some(error) = progress.error {
            return Err(Failure::refused(error));
        }
        // The daemon doesn't store the token, so it forgets a pending request when it restarts.
        if !(is_accepted || progress.is_accepted || progress.is_pending) {
            progress = client.rejoin(&request).await?;
        }
        is_accepted |= progress.is_accepted;
        if is_accepted && progress.has_session {
            return Ok(Some(progress));
        }
        wait.note(progress.waits_for.as_deref().unwrap_or(CONNECTING));
        Ok(None)
    });
    let done = waiting.await?;
    let text = format!("this node ({}) has rejoined", shown(&done.node_id));
    args.format.print(&done, || output::line(text))
}
