//! Services, jobs, stacks, and their tasks.

pub(crate) mod container_spec;
mod differential;
mod jobs;
mod lifecycle;
mod native_tasks;
mod stack;
mod updates;
