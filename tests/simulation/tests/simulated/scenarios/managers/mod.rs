//! Tests manager failures and membership changes.

mod clocks;
mod copies;
mod deleted_log;
mod faults;
mod forced;
mod group;
mod levels;
mod moves;
mod pauses;
mod recovery;
mod roles;
mod starts;
