//! A native task's view of the file system, and hardening for processes that hold secrets.
//!
//! Linux only. This crate makes the system calls that start a task: namespaces, the tmpfs with a
//! task's files, mirrored directories, forking, capabilities, signals, and page locking. It makes
//! no decisions about tasks. These calls need `unsafe`, and each block explains why it is sound.
//!
//! From a single-threaded process, call [`fork`] with a PID namespace. In the child, call
//! [`View::enter`] and then the view's methods. Each method affects only this process and its
//! descendants, never the host. Only [`ramfs`] changes the host's mounts.

mod change;
mod error;
mod files;
#[doc(hidden)]
pub mod fuzz;
mod mount_table;
mod process;
mod syscalls;
mod view;

pub use change::{
    Access, ChangeError, FileOrigin, FileWatch, NewContent, Opens, ReadTracker, Rewrites,
    WatchError, change_files, differing_files, lock_container_files, read_file, watch_files,
    watch_problem,
};
pub use error::MountError;
pub use files::files_tmpfs::{FilesTmpfs, MAX_FILES};
pub use files::locked_pages::{LockedPages, lock_memory};
pub use files::memory_file::{MemoryFile, read_memory_file};
pub use files::ramfs;
pub use files::selinux;
pub use files::task_file::TaskFile;
pub use mount_table::{Mount, MountTable};
pub use process::capabilities::{CapError, CapSet};
pub use process::namespaces::{UserNamespace, isolate, set_hostname};
pub use process::running_process::RunningProcess;
pub use process::{
    Forked, StartLine, child_status, children, children_of, fork, is_alive, parent_of, processes,
    start_time, time_since_boot,
};
pub use process::{harden, signals};
pub use view::mirror::{MAX_MIRROR_ENTRIES, MIRROR_BYTES};
pub use view::{BindMount, DetachedDirectory, TmpfsMount, View, ViewReport};
