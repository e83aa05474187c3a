//! The parts that measure a cluster with three managers.

pub(crate) mod catchup;
pub(crate) mod failover;
pub(crate) mod managers;
pub(crate) mod standing;
