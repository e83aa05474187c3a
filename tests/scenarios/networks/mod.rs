//! Overlay networks.

mod health;
mod mesh;
pub(crate) mod overlay;
mod stacks;
