//! The sealed formats of a manager's Raft data: log segments, snapshots, and the vote.

pub(crate) mod segment;
pub(crate) mod snapshot;
pub(crate) mod vote;
