//! The model behind secret and config versions.
//!
//! The state records these kinds of facts, and everything else is derived from them:
//!
//! | Fact | Recorded in | Written by |
//! |---|---|---|
//! | The current version, and the order of the previous ones | `VersionHistory` | `ChangeVersions` or a deploy |
//! | Why a version was rejected | `VersionRecord.rejection` | A task failure or a rollback |
//! | What a task was *ordered* to have | `TaskVersions.versions` | Task creation or `OrderVersions` |
//! | What its node *confirmed* | `VersionReport` | The node |
//! | Which changes the task *received* | `TaskVersions.received` | Task creation or a confirmation |
//! | Whether the task has *read* each change | `TaskVersions.awaited_reads` | A report or `MarkUnread` |
//! | When the task first read each file | `Task.first_reads` | Task creation or a report |
//! | Which versions a spec was *deployed* with | `Service.deployed` | A deploy or a service update |
//!
//! A task *holds* the versions that its node confirmed, or those that it started with. Status
//! output, pruning, and blame for failures all use what a task holds, never what it was ordered to
//! have.
//!
//! Orders are numbered by time, and a node ignores any order that is older than the last one it
//! completed. Managers that have lost changes therefore can't revert a task's files.
//!
//! A restore leaves a *gap* in the history: tasks may hold versions that the managers don't have.
//! After a gap, version numbers continue from the time of the gap, so that no number is used twice.
//! Nodes compare the files of older tasks with the managers' data. A task with different data is
//! left alone until an operator *decides* which data is right.
//!
//! This module records the facts. [`crate::plan::plan_versions`] acts on them, and its model test
//! checks the invariants.

mod choice;
mod gap;
mod kept;
mod lifetimes;
mod node;
mod orders;
mod policy;
mod position;
mod reads;
mod received;
mod rejection;
mod reports;
mod supplied;
#[cfg(test)]
mod tests;
mod unsaved;
#[cfg(test)]
mod unsaved_tests;

pub use crate::state::history::current_version;
pub(crate) use choice::{Choice, deployed_version};
pub use gap::OverwriteBlocker;
pub(crate) use gap::can_change;
pub use node::FileWork;
pub(crate) use orders::has_unverified_files;
pub use orders::{
    SentVersion, UNKNOWN_VERSION, held_version, is_confirmed, objects_of, order_problem, report_of,
    wanted_version,
};
pub(crate) use orders::{order_number, version_in};
pub(crate) use policy::{has_label, parse_labels, policy_of, update_monitor};
pub(crate) use reads::{awaited_read, first_read, lacks_read};
pub(crate) use received::{held_versions, last_received_change};
pub(crate) use rejection::ROLLED_BACK;
pub(crate) use supplied::Supplied;
pub use supplied::{STACK_LABEL, stack_of};
pub use unsaved::UnsavedValues;

use crate::State;

/// The rules for the versions that tasks hold, applied to one state.
#[derive(Clone, Copy)]
pub struct Versions<'a> {
    state: &'a State,
}

impl State {
    /// Returns the rules for the versions that tasks hold.
    pub fn versions(&self) -> Versions<'_> {
        Versions { state: self }
    }
}
