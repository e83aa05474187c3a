//! Tests manager failures and membership changes.

mod clocks;
mod copies;
mod faults;
mod forced;
mod group;
mod levels;
mod moves;
mod pauses;
mod recovery;
mod roles;
mod starts;
