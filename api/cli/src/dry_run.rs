//! `--dry-run`, which every command that destroys data or keys accepts.

use serde_json::json;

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
