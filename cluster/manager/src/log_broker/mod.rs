//! The log broker: requests the output of tasks from nodes and collects it.

mod lines;
mod service;
mod subscriptions;

pub(crate) use lines::LinesSender;
pub use lines::{IncompleteLogs, LogLines, TooManyReaders};
pub(crate) use service::LogBroker;
pub(crate) use subscriptions::Subscriptions;
