//! The content of a backup, the check of one, and what a cluster restored from it begins with.

mod changes;
mod check;
mod content;

pub use changes::restore_changes;
pub use check::{Contents, has_autolock, inspect};
pub use content::{BACKUP_FORMAT, BackupError, BackupReader, write_backup};
