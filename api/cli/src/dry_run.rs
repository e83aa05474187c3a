//! `--dry-run`, which every command that destroys data or keys accepts.
//!
//! With that flag, a command gets a client that can't change anything (see
//! [`Client::with_dry_run`]). The command sends its real requests, so that the daemon runs the real
//! checks, and then prints a preview instead of waiting for the effects.

use clap::ArgMatches;
use serde_json::json;
use waxseal_client::{Client, Coverage};

use crate::{
    failure::Failure,
    output::{self, Format, shown},
};

pub(crate) const HELP: &str = "Show what would happen, without changing anything";

/// Returns true if the command line has `--dry-run`.
pub(crate) fn is_requested(matches: &ArgMatches) -> bool {
    match matches.subcommand() {
        Some((_, inner)) => is_requested(inner),
        None => matches!(matches.try_get_one("dry_run"), Ok(Some(true))),
    }
}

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

/// Warns if the daemon couldn't run all of the real command's checks.
pub(crate) async fn warn_about_coverage(client: &Client) {
    let reason = match client.coverage().await {
        Coverage::Complete => return,
        Coverage::Partial => "there are too many changes to check together",
        Coverage::Unsupported => "only a Waxseal 0.6 or later daemon can check a dry run",
    };
    output::note(format!(
        "warning: the real command may still fail, because {reason}"
    ));
}
