//! Tests manager failures and membership changes.

mod clocks;
mod connectivity;
mod copies;
mod deleted_log;
mod demotions;
mod faults;
mod forced;
mod full_follower;
mod group;
mod joins;
mod levels;
mod moves;
mod old_versions;
mod pauses;
mod recovery;
mod roles;
mod slow_disks;
mod starts;
