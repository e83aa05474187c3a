//! The commands, one module each. `daemon` and `demo` have their own top-level modules.

pub(crate) mod audit;
pub(crate) mod backup;
pub(crate) mod batch;
pub(crate) mod ca;
pub(crate) mod cert;
pub(crate) mod completions;
pub(crate) mod doctor;
pub(crate) mod engine;
pub(crate) mod events;
pub(crate) mod identity;
pub(crate) mod join_token;
mod lost_tokens;
pub(crate) mod manager;
pub(crate) mod manual;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod secret;
pub(crate) mod service;
pub(crate) mod source;
pub(crate) mod stack;
pub(crate) mod status;
pub(crate) mod swarm;
pub(crate) mod takeover;
pub(crate) mod unlock;
pub(crate) mod unlock_key;
pub(crate) mod user;
pub(crate) mod version;
