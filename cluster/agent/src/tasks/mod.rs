//! Runs the tasks that are assigned to this node, as host processes or as containers.

mod container_start;
pub(crate) mod containers;
pub(crate) mod generic_resources;
mod health_checks;
pub(crate) mod native;
pub(crate) mod reads;
mod templates;
pub(crate) mod variables;
mod version_reporter;
pub(crate) mod versions;
