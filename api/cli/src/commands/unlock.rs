//! `waxseal unlock`.

use std::ffi::OsString;

use serde::Serialize;
use waxseal_api_types::{
    Concealed,
    unlock::{ShareProgress, ShareRequest},
};
use waxseal_autolock::EntryKind;
use waxseal_client::Client;

use crate::{failure::Failure, input::KeyFile, objects::SwarmInfo, output};

/// Unlock a locked manager with the cluster's unlock key
///
/// The key comes from a hidden prompt or from standard input, never from the command line, which
/// every user of the host can see.
#[derive(Debug, clap::Args)]
#[command(after_help = "For example: ssh vault cat swarm-key | waxseal unlock

An unlock key that is kept on this host's disk protects nothing on it.")]
pub(crate) struct Args {
    /// Add one share of the key, from `waxseal unlock-key split`; enough of them unlock the manager
    #[arg(long)]
    share: bool,
    #[arg(hide = true)]
    key_on_the_command_line: Vec<OsString>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Body<'a> {
    unlock_key: &'a str,
}

pub(crate) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    if !args.key_on_the_command_line.is_empty() {
        return Err(Failure::usage("the unlock key is not taken from the command line, which every user can see")
            .hint("type it when asked, or send it on standard input; rotate it with `waxseal swarm unlock-key --rotate` if others could see it"));
    }
    // There is no prompt if no key is needed.
    match SwarmInfo::read(client).await?.state.as_str() {
        "locked" => {}
        "inactive" => {
            return Err(Failure::refused(
                "this node is in no cluster, so there is nothing to unlock",
            )
            .hint("`waxseal status` shows what to do next"));
        }
        _ => {
            return Err(Failure::refused("this node is not locked")
                .hint("`waxseal status` shows its state"));
        }
    }
    let (what, kind) = if args.share {
        ("share of the unlock key", EntryKind::Share)
    } else {
        ("unlock key", EntryKind::UnlockKey)
    };
    let entries = KeyFile::from_stdin(what)?.entries(kind)?;
    let mut rejection: Option<Failure> = None;
    for entry in &entries {
        let outcome = if args.share {
            add_share(client, entry).await
        } else {
            with_key(client, entry).await.map(|()| true)
        };
        match outcome {
            Ok(true) => {
                if let Some(earlier) = rejection {
                    output::note(format!("warning: {}", earlier.message));
                }
                return output::line("unlocked");
            }
            Ok(false) => {}
            Err(failure) => {
                if let Some(earlier) = rejection.replace(failure) {
                    output::note(format!("warning: {}", earlier.message));
                }
            }
        }
    }
    rejection.map_or(Ok(()), Err)
}

/// Sends one share. Returns true if it unlocked the manager.
async fn add_share(client: &Client, share: &str) -> Result<bool, Failure> {
    let body = ShareRequest {
        share: Concealed(share.to_owned().into()),
    };
    let progress: ShareProgress = client.post("/waxseal/v1/unlock/share", &body).await?;
    let ShareProgress {
        number,
        collected,
        threshold,
        unlocked,
    } = progress;
    if unlocked {
        return Ok(true);
    }
    let missing = match threshold.saturating_sub(collected) {
        1 => "1 more is needed".to_owned(),
        missing => format!("{missing} more are needed"),
    };
    output::line(format!(
        "share {number} is kept in this manager's memory until it stops; {missing}"
    ))?;
    Ok(false)
}

/// Sends a key.
pub(crate) async fn with_key(client: &Client, key: &str) -> Result<(), Failure> {
    let body = Body { unlock_key: key };
    Ok(client.post_quietly("/swarm/unlock", &body).await?)
}
