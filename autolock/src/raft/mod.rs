//! The sealed formats of a manager's Raft data: log segments, snapshots, and the vote.

pub mod segment;
pub mod snapshot;
pub mod vote;
