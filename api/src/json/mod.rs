//! Engine API JSON types, and conversions to and from cluster objects.

pub(crate) mod address;
pub(crate) mod common;
pub(crate) mod decode;
pub(crate) mod enums;
pub(crate) mod node;
pub(crate) mod node_text;
pub(crate) mod payload;
pub(crate) mod swarm;
pub(crate) mod swarm_update;
pub(crate) mod volumes;
