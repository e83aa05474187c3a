//! The files in the data root, and recovery of lost files.

pub(crate) mod data_root;
pub(crate) mod engine_record;
pub(crate) mod issuer_rules;
pub(crate) mod keys;
pub(crate) mod node_file;
pub(crate) mod restore_from_log;
