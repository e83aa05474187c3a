//! Clusters that include unmodified Docker Engines.

mod gate;
mod manager;
mod registry;
pub(crate) mod worker;
