//! `--dry-run`, which every command that destroys data or keys accepts.

use serde_json::json;
use waxseal_api_types::{docker::Reachability, managers::Manager};
use waxseal_client::Client;

use crate::{
    failure::Failure,
    output::{self, Format, shown},
};

pub(crate) const HELP: &str = "Show what would happen, without changing anything";

/// An action for the settings of an update that don't destroy anything.
pub(crate) const OTHER_SETTINGS: &str = "apply any other settings in this command";

/// Prints what a command would do. Each action completes the phrase "would".
pub(crate) fn would<T: AsRef<str>>(
    format: Format,
    actions: impl IntoIterator<Item = T>,
) -> Result<(), Failure> {
    let actions: Vec<String> = actions.into_iter().map(|it| shown(it.as_ref())).collect();
    format.print(&json!({"dry_run": true, "actions": actions}), || {
        (actions.iter()).try_for_each(|action| output::line(format!("would {action}")))
    })
}

/// What happens to a manager when a command takes it out of service.
#[derive(Clone, Copy)]
pub(crate) enum Loss {
    /// The manager leaves the Raft group, which reduces the quorum size.
    Removed,
    /// The manager remains a member, but can't vote.
    CutOff,
}

/// Returns true if other managers would remain, but too few of them are reachable for a quorum.
pub(crate) async fn loses_quorum(
    client: &Client,
    loss: Loss,
    is_lost: impl Fn(&Manager) -> bool,
) -> Result<bool, Failure> {
    let mut voters = client.managers().await?.managers;
    voters.retain(|manager| manager.voter);
    let rest: Vec<_> = voters.iter().filter(|manager| !is_lost(manager)).collect();
    let members = match loss {
        Loss::Removed => rest.len(),
        Loss::CutOff => voters.len(),
    };
    let reachable = rest
        .iter()
        .filter(|manager| manager.reachability == Reachability::Reachable);
    Ok(!rest.is_empty() && reachable.count() <= members / 2)
}

/// Returns the error for a command that the managers would reject to protect their quorum.
pub(crate) fn quorum_failure(name: &str) -> Failure {
    Failure::refused(format!(
        "the other managers would have no quorum without {}",
        shown(name)
    ))
    .hint("run `waxseal manager ls`, and start, unlock, or add managers first")
}
