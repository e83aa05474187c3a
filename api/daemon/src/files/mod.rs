//! The files of the data directory: what they hold, and how lost ones are restored.

pub(crate) mod data_root;
pub(crate) mod engine_record;
mod issuer_rules;
pub(crate) mod keys;
pub(crate) mod node_file;
pub(crate) mod restore_from_log;
