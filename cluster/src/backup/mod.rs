//! Encodes and checks backups, and decides whether they still protect the cluster.

mod changes;
mod check;
mod content;
mod protection;
mod values;

pub use changes::restore_changes;
pub use check::{Contents, has_autolock, inspect};
pub use content::{BACKUP_FORMAT, BackupError, BackupReader, write_backup};
pub use protection::{
    OutdatedBackup, Protection, cluster_mark, describe_unsaved, leave_refusal, protection,
};
pub use values::{StoredObject, StoredVersion, stored_objects};
