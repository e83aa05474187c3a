//! A native task's view of the file system, and hardening of processes that hold secrets.
//!
//! Linux only. This crate owns the system calls that start a task: namespaces, the tmpfs with a
//! task's files, mirrored directories, forking a process of one thread, capabilities, signals,
//! locked pages. It makes no decisions about tasks. It needs `unsafe` for these calls; each block
//! states why it is sound.
//!
//! The order of use, in a process of one thread: [`fork`] (with a pid namespace), in the child
//! [`View::enter`], then the view's own methods. Each of them changes the view of this process and
//! its descendants, and nothing on the host.

mod change;
mod error;
mod files;
mod process;
mod syscalls;
mod view;

pub use change::{ChangeError, FilesOf, NewContent, change_files, differing_files};
pub use error::MountError;
pub use files::files_tmpfs::{FilesTmpfs, MAX_FILES};
pub use files::locked_pages::{LockedPages, lock_memory};
pub use files::task_file::TaskFile;
pub use process::capabilities::{CapError, CapSet};
pub use process::namespaces::{UserNamespace, isolate, set_hostname};
pub use process::running_process::RunningProcess;
pub use process::{
    Forked, child_status, children, children_of, fork, is_alive, parent_of, processes, start_time,
};
pub use process::{harden, signals};
pub use view::mirror::{MAX_MIRROR_ENTRIES, MIRROR_BYTES};
pub use view::{BindMount, TmpfsMount, View, ViewReport};
