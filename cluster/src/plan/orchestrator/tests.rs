//! Tests service scenarios on a small cluster.

mod generative;
mod jobs;
mod listing;
mod replicas;
mod restarts;
mod stock;
mod updates;
