//! Keeps a running manager's unlock methods ready for its next start.

mod enrollment;
mod keeper;
pub(crate) mod peers;
mod probe;
pub(super) mod state;
pub(crate) mod stores;
