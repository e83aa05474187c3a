//! The log broker, which requests task output from nodes and collects it.

mod lines;
mod service;
mod subscriptions;

pub(crate) use lines::LinesSender;
pub use lines::{IncompleteLogs, LogLines, TooManyReaders};
pub(crate) use service::LogBroker;
pub(crate) use subscriptions::Subscriptions;
