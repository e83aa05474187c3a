//! The log broker, which requests task output from nodes and collects it.

mod service;
mod subscriptions;

pub(crate) use service::LogBroker;
pub(crate) use subscriptions::Subscriptions;
