//! Overlay networks.

mod mesh;
pub(crate) mod overlay;
mod stacks;
