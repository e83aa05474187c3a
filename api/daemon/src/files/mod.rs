//! The files in the data root.

pub(crate) mod data_root;
pub(crate) mod engine_record;
pub(crate) mod issuer_rules;
pub(crate) mod keys;
pub(crate) mod node_file;
mod permissions;
