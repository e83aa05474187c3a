//! Runs native tasks, which are host processes without a container.

pub(crate) mod executor;
pub(crate) mod launch;
mod stop;
mod task;
pub(crate) mod worker;
