//! Tests manager failures and membership changes.

mod clocks;
mod copies;
mod deleted_log;
mod demotions;
mod faults;
mod forced;
mod group;
mod joins;
mod levels;
mod moves;
mod pauses;
mod recovery;
mod roles;
mod starts;
