//! Tests that run in simulated time.

mod operating_system;
mod scenarios;
mod schedules;
