//! Docker API routes, except for the service routes.

pub(crate) mod distribution;
pub(crate) mod events;
pub(crate) mod info;
pub(crate) mod lists;
pub(crate) mod logs;
pub(crate) mod networks;
pub(crate) mod nodes;
pub(crate) mod payloads;
pub(crate) mod swarm;
pub(crate) mod system;
pub(crate) mod tasks;
