//! The data directory: formats, disk faults, crashes, and backups.

mod backup;
mod custody;
mod disk;
mod formats;
mod kill;
mod node_files;
pub(crate) mod snapshots;
