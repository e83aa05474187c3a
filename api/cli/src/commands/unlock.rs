//! `waxseal unlock`.

use std::{ffi::OsString, time::Duration};

use serde::Serialize;
use tokio::time::timeout;
use waxseal_api_types::{
    Concealed, WarningCode,
    docker::LocalNodeState,
    findings::Coverage,
    status::LocalRole,
    unlock::{ShareProgress, ShareRequest},
};
use waxseal_autolock::unlock::saved_text::EntryKind;
use waxseal_client::Client;

use crate::{
    failure::{Exit, Failure},
    input::KeyFile,
    output,
};

/// Time limit for `--check`, so that a daemon that hangs can't block a package upgrade.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// Unlock a manager with the cluster's unlock key
///
/// The key, or a share of it, is read from a hidden prompt or from standard input. You can't pass
/// it as an argument, because every user on the host can see command lines.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: ssh vault cat swarm-key | waxseal unlock

Don't store the unlock key on this host's disk, or it won't protect the data on that disk.")]
pub(crate) struct Args {
    /// Enter one key share from `waxseal unlock-key split` instead of the full key; the manager
    /// unlocks once it has enough shares
    #[arg(long)]
    share: bool,
    /// Only check whether this node would start without an operator after a restart; exits with
    /// code 0 only if it would
    #[arg(long, conflicts_with = "share")]
    check: bool,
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
        return Err(Failure::usage(
            "the unlock key cannot be passed on the command line, where every user can see it",
        )
        .hint(
            "enter the key at the prompt or pipe it to standard input; if anyone could have seen \
             it, rotate it with `waxseal swarm unlock-key --rotate`",
        ));
    }
    if args.check {
        let checked = timeout(CHECK_TIMEOUT, check_restart(client)).await;
        return output::line(checked.map_err(|_| {
            Failure::new(
                Exit::Unreachable,
                "the daemon didn't finish the check in time",
            )
            .hint("check it with `systemctl status waxseal`")
        })??);
    }
    // Don't prompt unless a key is needed.
    match client.info().await?.swarm.local_node_state {
        LocalNodeState::Locked => {}
        LocalNodeState::Pending if super::takeover::needs_unlock_key(client).await => {}
        LocalNodeState::Inactive => {
            return Err(Failure::refused(
                "this node is not part of a cluster, so there is nothing to unlock",
            )
            .hint("run `waxseal status` for the next steps"));
        }
        _ => {
            return Err(Failure::refused("this node is not locked")
                .hint("run `waxseal status` to see its state"));
        }
    }
    let (what, kind) = if args.share {
        ("unlock key share", EntryKind::Share)
    } else {
        ("unlock key", EntryKind::UnlockKey)
    };
    let input = KeyFile::from_stdin(what)?;
    // An entry's prefix identifies it as a key or a share, so `--share` matters only if the input
    // contains both kinds or neither.
    let mut kinds = [kind, EntryKind::UnlockKey, EntryKind::Share].into_iter();
    let kind = kinds.find(|kind| input.contains(*kind)).unwrap_or(kind);
    let entries = input.entries(kind)?;
    let mut rejection: Option<Failure> = None;
    for entry in &entries {
        let outcome = if kind == EntryKind::Share {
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

/// Returns the reason why a restart needs no operator. Package upgrades depend on this, so it fails
/// whenever it can't tell, and it must work with the previous release's daemon.
async fn check_restart(client: &Client) -> Result<&'static str, Failure> {
    let unknown = |reason: &str| {
        Failure::refused(format!(
            "cannot tell whether a restart would lock this node: {reason}"
        ))
        .hint("have the unlock key ready before you restart the daemon")
    };
    let status = client.status().await?;
    match (&status.state, &status.role) {
        (LocalNodeState::Inactive, _) | (_, Some(LocalRole::Worker)) => {
            return Ok("this node isn't a manager, so it needs no unlock key");
        }
        (LocalNodeState::Locked, _) => {
            let locked = Failure::new(Exit::Locked, "this manager is already locked");
            return Err(locked.hint("run `waxseal unlock`"));
        }
        (_, Some(LocalRole::Manager)) => {}
        _ => return Err(unknown("it is starting, changing its role, or has failed")),
    }
    match status.group.and_then(|group| group.autolock) {
        Some(false) => return Ok("autolock is off, so this manager needs no unlock key"),
        Some(true) => {}
        None => return Err(unknown("this manager can't find a leader")),
    }
    let diagnosis = client.findings().query("test_unlock=true").await?;
    if diagnosis.coverage != Coverage::Cluster {
        return Err(unknown("this manager can't find a leader"));
    }
    let node_id = status.node_id.unwrap_or_default();
    let mut own = diagnosis
        .findings
        .into_iter()
        .filter(|finding| finding.subject.id == node_id);
    if let Some(finding) = own.find(|finding| finding.code == WarningCode::ManagerWouldStayLocked) {
        let refused = Failure::refused(output::shown(&finding.explanation));
        return Err(refused.hint(output::shown(&finding.fix)));
    }
    Ok("this manager would unlock automatically after a restart")
}

/// Sends one share. Returns true if it unlocked the manager.
async fn add_share(client: &Client, share: &str) -> Result<bool, Failure> {
    let body = ShareRequest {
        share: Concealed(share.to_owned().into()),
    };
    let ShareProgress {
        number,
        collected,
        threshold,
        unlocked,
    } = client.add_share(&body).await?;
    if unlocked {
        return Ok(true);
    }
    let missing = match threshold.saturating_sub(collected) {
        1 => "1 more is needed".to_owned(),
        missing => format!("{missing} more are needed"),
    };
    output::line(format!(
        "share {number} was accepted and is kept in memory until this manager stops; {missing}"
    ))?;
    Ok(false)
}

pub(crate) async fn with_key(client: &Client, key: &str) -> Result<(), Failure> {
    let body = Body { unlock_key: key };
    Ok(client.post("/swarm/unlock", &body).await?)
}
