//! Translates between a stock swarm's objects and Waxseal's state.
//!
//! Both use the same field numbers, so most fields pass through unchanged. Each module for an object
//! type handles the differences in both directions.

mod changes;
mod cluster;
mod defaults;
mod export;
mod export_check;
mod findings;
mod import;
mod losses;
mod networks;
mod nodes;
mod review;
mod services;
mod tasks;
mod wire;

use waxseal_cluster::State;

pub use self::{
    changes::changes,
    export::export,
    export_check::check_export,
    import::import,
    nodes::{cancel_role_changes, certificate, certificate_from_root},
    review::planned_changes,
};
use crate::stock::Store;

/// How a finding affects a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The move can't start until this is fixed.
    Blocker,
    /// The move will stop a task or replace it with a new one.
    Replaced,
    /// The move can go ahead, but the operator should know about this.
    Notice,
}

/// Something that the operator must know before a move.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// How the finding affects the move.
    pub severity: Severity,
    /// A stable name for scripts, such as `root-rotation`.
    pub code: &'static str,
    /// The object concerned, such as `service web`. Empty for the swarm as a whole.
    pub object: String,
    /// What is wrong or what will happen.
    pub problem: String,
    /// How to fix it. Empty if there is nothing to do.
    pub fix: String,
}

/// The number of objects of each type that a move covers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "each field counts the objects that it names")]
pub struct Counts {
    pub nodes: usize,
    pub services: usize,
    pub tasks: usize,
    pub networks: usize,
    pub secrets: usize,
    pub configs: usize,
}

/// The result of converting a stock swarm.
pub struct Imported {
    /// The swarm as Waxseal's state, or `None` if a finding blocks the move.
    ///
    /// Stock managers keep their role but aren't in a Raft group yet.
    pub state: Option<State>,
    /// The findings, most severe first.
    pub findings: Vec<Finding>,
    /// The objects in the stock swarm.
    pub counts: Counts,
}

/// Waxseal's state as a stock swarm's objects.
pub struct Exported {
    /// The objects.
    pub store: Store,
    /// A Raft index that is higher than every object's version.
    pub index: u64,
}
