//! Clusters that include unmodified Docker Engines.

mod gate;
mod manager;
mod registry;
mod versions;
pub(crate) mod worker;
