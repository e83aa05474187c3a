//! The parts in which Waxseal works together with Docker Engine.

pub(crate) mod first_container;
pub(crate) mod launcher;
pub(crate) mod logs;
pub(crate) mod one_socket;
pub(crate) mod rollouts;
pub(crate) mod takeover;
