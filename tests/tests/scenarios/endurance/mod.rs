//! Tests that a cluster survives faults, upgrades, and long runs with all features turned on.

mod leaks;
mod robustness;
