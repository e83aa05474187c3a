//! Encodes and checks backups, and builds the initial state of a restored cluster.

mod changes;
mod check;
mod content;

pub use changes::restore_changes;
pub use check::{Contents, has_autolock, inspect};
pub use content::{BACKUP_FORMAT, BackupError, BackupReader, write_backup};
