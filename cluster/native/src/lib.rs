//! The native executor, which runs tasks with the image name `host` as plain processes on this
//! host.
//!
//! Every task has its own shim, a separate process of this binary that outlives the daemon. The
//! shim owns the task's namespaces, records its exit code, and writes its logs, so the task keeps
//! running while the daemon restarts. This crate contains both sides: [`NativeExecutor`] in the
//! daemon (Tokio) and [`shim_main`] in the shim (one thread, no runtime). The agent decides which
//! tasks run and when.
//!
//! | Path | Content |
//! |---|---|
//! | `<exec-root>/tasks/ID/control` | the shim's socket, for callers with the shim's own UID |
//! | `<exec-root>/tasks/ID/meta.json` | PIDs and start times, written once the task has started |
//! | `<exec-root>/tasks/ID/exit.json` | exit status, written once |
//! | `<data-root>/tasks/ID/log`, `log.1` | the task's output, in two files of at most 8 MiB |

mod cgroup;
mod check;
mod control;
mod error;
mod executor;
#[doc(hidden)]
pub mod fuzz;
mod image;
mod launch_frame;
mod logs;
mod records;
mod running_task;
mod shim;
mod shims;
mod types;
mod ulimit;

pub use cgroup::memory::memory_limit;
pub use check::{check_spec, signal::signal_number};
pub use error::LaunchError;
pub use executor::NativeExecutor;
pub use image::is_native_image;
pub use logs::{LogOptions, LogRecord, LogStream, Streams};
pub use running_task::{Adopted, RunningTask};
pub use shim::shim_main;
pub use types::{Exit, HostReport, NativeConfig, Network, OrphanPolicy, TaskLaunch, UnknownPolicy};
pub use ulimit::raise_open_files;
pub use waxseal_mount::TaskFile;
