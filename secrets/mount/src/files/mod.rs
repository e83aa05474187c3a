//! A task's secret and config files, and the memory that holds them.

pub(crate) mod files_tmpfs;
pub(crate) mod locked_pages;
pub(crate) mod memory_file;
pub mod ramfs;
pub mod selinux;
pub(crate) mod task_file;
