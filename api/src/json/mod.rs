//! The Engine's JSON types, and conversions from and to the objects.

pub(crate) mod common;
pub(crate) mod decode;
pub(crate) mod enums;
pub(crate) mod node;
pub(crate) mod node_text;
pub(crate) mod payload;
pub(crate) mod swarm;
