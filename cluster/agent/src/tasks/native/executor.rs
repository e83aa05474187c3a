//! The interface between the worker and the task executor.

use std::{io, time::Duration};

use futures::future::BoxFuture;
use tokio::sync::mpsc;
use waxseal_cluster::objects::Task;
use waxseal_mount::{Access, ChangeError, FileOrigin, NewContent, ReadTracker, RunningProcess};
use waxseal_native::{
    Adopted, Exit, LaunchError, LogOptions, LogRecord, NativeExecutor, RunningTask, TaskLaunch,
    is_native_image,
};

/// Runs tasks and preserves them and their logs across daemon restarts.
pub trait Executor: Send + Sync {
    /// Returns true if this executor runs tasks with this image.
    fn runs_image(&self, image: &str) -> bool;

    /// Runs the checks that [`Executor::launch`] performs, without starting anything.
    ///
    /// # Errors
    /// Usually returns `Rejected`.
    fn check(&self, launch: &TaskLaunch) -> Result<(), LaunchError>;

    /// Starts a task. The task is running when the future completes.
    ///
    /// # Errors
    /// Returns a [`LaunchError`], which distinguishes REJECTED from FAILED.
    fn launch(&self, launch: TaskLaunch) -> BoxFuture<'_, Result<Box<dyn Execution>, LaunchError>>;

    /// Returns the running and finished tasks left by earlier daemon processes, with their IDs.
    ///
    /// # Errors
    /// Fails if the records can't be read.
    fn adopt(&self) -> BoxFuture<'_, io::Result<Vec<(String, Found)>>>;

    /// Reapplies the resource limits of a task that an earlier daemon process started.
    ///
    /// # Errors
    /// Fails if the limits can't be set.
    fn restore_limits<'a>(&'a self, _task: &'a Task) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns the main process of a task that is running on this node.
    fn process(&self, _task_id: &str) -> Option<Box<dyn TaskProcess>> {
        None
    }

    /// Deletes a task's records and logs, first killing it if needed. Unknown IDs are ignored.
    ///
    /// # Errors
    /// Fails if anything can't be removed.
    fn remove<'a>(&'a self, task_id: &'a str) -> BoxFuture<'a, io::Result<()>>;

    /// Reads a task's log, oldest record first. An error in the channel means records are missing.
    ///
    /// # Errors
    /// Returns `NotFound` if the task has no log.
    fn logs(
        &self,
        task_id: &str,
        options: LogOptions,
    ) -> io::Result<mpsc::Receiver<io::Result<LogRecord>>>;

    /// Returns true if tasks are stopped when this node is removed from its cluster.
    fn stops_orphans(&self) -> bool {
        false
    }
}

/// A task left by an earlier daemon process.
pub enum Found {
    /// The task is still running.
    Running(Box<dyn Execution>),
    /// The task has exited.
    Ended(Exit),
}

/// A handle to a running task. Dropping the handle doesn't affect the task.
pub trait Execution: Send + Sync {
    /// Returns the main process's PID in the host's PID namespace.
    fn pid(&self) -> u32;

    /// Waits for the task to exit. Can be called more than once.
    fn wait(&self) -> BoxFuture<'_, Exit>;

    /// Sends the task's stop signal, followed by SIGKILL after its grace period. Doesn't wait for
    /// the task to exit.
    ///
    /// # Errors
    /// Fails if the task's shim is unreachable.
    fn stop(&self) -> BoxFuture<'_, io::Result<()>>;

    /// Returns the task's stop grace period, if it was recorded.
    fn grace(&self) -> Option<Duration> {
        None
    }

    /// Returns one sentence for each protection that this task lacks.
    fn notes(&self) -> &[String] {
        &[]
    }
}

/// A running task's main process, and the secrets and configs that it sees. The methods can block.
pub trait TaskProcess: Send + Sync {
    /// Returns the process ID on this host.
    fn pid(&self) -> u32;

    /// Replaces the content of the task's files.
    ///
    /// # Errors
    /// The same as for [`waxseal_mount::change_files`].
    fn change_files(
        &self,
        origin: FileOrigin,
        files: &[NewContent],
        reads: &ReadTracker,
    ) -> Result<(), ChangeError>;

    /// Returns whether each of the task's files differs from the given content.
    ///
    /// # Errors
    /// The same as for [`waxseal_mount::differing_files`].
    fn differing_files(
        &self,
        origin: FileOrigin,
        files: &[NewContent],
        reads: &ReadTracker,
    ) -> Result<Vec<bool>, ChangeError>;

    /// Starts watching the task's files, which it may already have read.
    ///
    /// # Errors
    /// The same as for [`waxseal_mount::watch_files`].
    fn watch_files(&self, _origin: FileOrigin, _reads: &ReadTracker) -> Result<(), ChangeError> {
        Ok(())
    }

    /// Sends a signal and returns true, unless the program has no handler for that signal.
    ///
    /// # Errors
    /// Fails if the process can't be inspected or signaled.
    fn signal_if_handled(&self, signal: i32) -> io::Result<bool>;
}

impl TaskProcess for RunningProcess {
    fn pid(&self) -> u32 {
        RunningProcess::pid(self)
    }

    fn change_files(
        &self,
        origin: FileOrigin,
        files: &[NewContent],
        reads: &ReadTracker,
    ) -> Result<(), ChangeError> {
        waxseal_mount::change_files(self, origin, files, reads).map(drop)
    }

    fn differing_files(
        &self,
        origin: FileOrigin,
        files: &[NewContent],
        reads: &ReadTracker,
    ) -> Result<Vec<bool>, ChangeError> {
        waxseal_mount::differing_files(self, origin, files, reads)
    }

    fn watch_files(&self, origin: FileOrigin, reads: &ReadTracker) -> Result<(), ChangeError> {
        waxseal_mount::watch_files(self, origin, reads, Access::Possible)
    }

    fn signal_if_handled(&self, signal: i32) -> io::Result<bool> {
        RunningProcess::signal_if_handled(self, signal)
    }
}

impl Executor for NativeExecutor {
    fn runs_image(&self, image: &str) -> bool {
        is_native_image(image)
    }

    fn check(&self, launch: &TaskLaunch) -> Result<(), LaunchError> {
        NativeExecutor::check(self, launch)
    }

    fn launch(&self, launch: TaskLaunch) -> BoxFuture<'_, Result<Box<dyn Execution>, LaunchError>> {
        Box::pin(async move {
            let task = NativeExecutor::launch(self, launch).await?;
            Ok(Box::new(task) as Box<dyn Execution>)
        })
    }

    fn adopt(&self) -> BoxFuture<'_, io::Result<Vec<(String, Found)>>> {
        Box::pin(async move {
            let adopted = self.adopt_all().await?;
            Ok(adopted
                .into_iter()
                .map(|task| match task {
                    Adopted::Running(task) => {
                        (task.task_id().to_owned(), Found::Running(Box::new(task)))
                    }
                    Adopted::Ended { task_id, exit } => (task_id, Found::Ended(exit)),
                })
                .collect())
        })
    }

    fn restore_limits<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(NativeExecutor::restore_limits(self, task))
    }

    fn process(&self, task_id: &str) -> Option<Box<dyn TaskProcess>> {
        Some(Box::new(NativeExecutor::process(self, task_id)?))
    }

    fn remove<'a>(&'a self, task_id: &'a str) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(NativeExecutor::remove(self, task_id))
    }

    fn logs(
        &self,
        task_id: &str,
        options: LogOptions,
    ) -> io::Result<mpsc::Receiver<io::Result<LogRecord>>> {
        NativeExecutor::logs(self, task_id, options)
    }

    fn stops_orphans(&self) -> bool {
        NativeExecutor::stops_orphans(self)
    }
}

impl Execution for RunningTask {
    fn pid(&self) -> u32 {
        RunningTask::pid(self)
    }

    fn wait(&self) -> BoxFuture<'_, Exit> {
        Box::pin(RunningTask::wait(self))
    }

    fn stop(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(RunningTask::stop(self, None, None))
    }

    fn grace(&self) -> Option<Duration> {
        RunningTask::grace(self)
    }

    fn notes(&self) -> &[String] {
        RunningTask::notes(self)
    }
}
