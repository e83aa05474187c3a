//! Tests that a cluster survives faults, upgrades, and long runs with all features turned on.

mod features;
mod followers;
mod leaks;
mod released;
mod robustness;
mod upgrade;
