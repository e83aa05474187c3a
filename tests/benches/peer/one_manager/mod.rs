//! The parts that measure a single manager.

pub(crate) mod audit;
pub(crate) mod backup;
pub(crate) mod joins;
pub(crate) mod lists;
pub(crate) mod releases;
pub(crate) mod secrets;
pub(crate) mod unlock;
pub(crate) mod vault;
