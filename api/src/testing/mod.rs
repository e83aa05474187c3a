//! An in-memory cluster, and recorded exchanges that are replayed against it.

mod described;
mod fake;
mod offline;
mod replay;
pub(crate) mod running;
mod scenarios;
mod transcript;
mod transport;
mod world;

pub(crate) use described::compare;
pub(crate) use fake::{FakeCluster, plain_init};
pub(crate) use replay::{Client, Reply};
