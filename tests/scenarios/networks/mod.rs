//! Overlay networks, and the networks that hosts are on.

mod addresses;
mod health;
mod leftovers;
mod mesh;
pub(crate) mod overlay;
mod stacks;
