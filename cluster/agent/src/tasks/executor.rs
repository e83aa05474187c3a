//! The interface between the worker and the executor that runs tasks.

use std::io;

use futures::future::BoxFuture;
use tokio::sync::mpsc;
use waxseal_cluster::objects::Task;
use waxseal_mount::RunningProcess;

use waxseal_native::{
    Adopted, Exit, LaunchError, LogOptions, LogRecord, NativeExecutor, RunningTask, TaskLaunch,
    is_native_image,
};

/// Runs tasks, and keeps them and their logs across restarts of the daemon.
pub trait Executor: Send + Sync {
    /// Returns true if this executor runs tasks of this image.
    fn runs_image(&self, image: &str) -> bool;

    /// Checks whether the task could start here, as [`Executor::launch`] does before it starts
    /// anything.
    ///
    /// # Errors
    /// Mostly `Rejected`.
    fn check(&self, launch: &TaskLaunch) -> Result<(), LaunchError>;

    /// Starts a task, which is running when this completes.
    ///
    /// # Errors
    /// [`LaunchError`], which distinguishes REJECTED from FAILED.
    fn launch(&self, launch: TaskLaunch) -> BoxFuture<'_, Result<Box<dyn Execution>, LaunchError>>;

    /// Returns the tasks of earlier daemons by id, running or ended.
    ///
    /// # Errors
    /// If the records cannot be read.
    fn adopt(&self) -> BoxFuture<'_, io::Result<Vec<(String, Found)>>>;

    /// Restores the limits of a task of an earlier daemon.
    ///
    /// # Errors
    /// If the limits cannot be set.
    fn restore_limits<'a>(&'a self, _task: &'a Task) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// The main process of a task that runs here.
    fn process(&self, _task_id: &str) -> Option<RunningProcess> {
        None
    }

    /// Deletes a task's records and logs, and ends the task if it is still running. Unknown ids are
    /// ignored.
    ///
    /// # Errors
    /// If something could not be removed.
    fn remove<'a>(&'a self, task_id: &'a str) -> BoxFuture<'a, io::Result<()>>;

    /// Reads a task's log, oldest record first. An error in the channel marks a gap.
    ///
    /// # Errors
    /// `NotFound` if the task has no log.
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

/// A task of an earlier daemon.
pub enum Found {
    /// It is still running.
    Running(Box<dyn Execution>),
    /// It has ended.
    Ended(Exit),
}

/// A running task. Dropping it does not affect the task.
pub trait Execution: Send + Sync {
    /// Pid of the main process in the host's pid namespace.
    fn pid(&self) -> u32;

    /// Waits until the task ends; may be called again afterwards.
    fn wait(&self) -> BoxFuture<'_, Exit>;

    /// Sends the task's own stop signal, and SIGKILL after its own grace period. Does not wait
    /// until the task ends.
    ///
    /// # Errors
    /// If the task's shim cannot be reached.
    fn stop(&self) -> BoxFuture<'_, io::Result<()>>;

    /// Missing protections of this task, one sentence each.
    fn notes(&self) -> &[String] {
        &[]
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

    fn process(&self, task_id: &str) -> Option<RunningProcess> {
        NativeExecutor::process(self, task_id)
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

    fn notes(&self) -> &[String] {
        RunningTask::notes(self)
    }
}
