//! Tasks that have no process. Each keeps its secrets in memory and runs until it's stopped.

use std::{collections::BTreeMap, future::ready, io, path::PathBuf, sync::Arc};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use waxseal_agent::{Execution, Executor, Found, TaskProcess};
use waxseal_mount::{ChangeError, FileOrigin, NewContent};
use waxseal_native::{Exit, LaunchError, LogOptions, LogRecord, TaskLaunch, is_native_image};

const STOPPED: Exit = Exit {
    code: 0,
    signal: None,
    oom: false,
    message: None,
};

/// A task's secrets and configs, by path.
type Files = BTreeMap<PathBuf, Vec<u8>>;

/// The tasks of one host, by ID.
#[derive(Clone, Debug, Default)]
pub struct Tasks(Arc<Mutex<BTreeMap<String, Task>>>);

/// Holds `None` once the task has stopped.
#[derive(Clone, Debug)]
struct Task(watch::Sender<Option<Files>>);

impl Tasks {
    /// Returns the files of each running task, by task ID.
    #[must_use]
    pub fn running(&self) -> BTreeMap<String, Files> {
        let files = |(id, task): (&String, &Task)| Some((id.clone(), task.0.borrow().clone()?));
        self.0.lock().iter().filter_map(files).collect()
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }
}

impl Task {
    fn is_running(&self) -> bool {
        self.0.borrow().is_some()
    }
}

impl Executor for Tasks {
    fn runs_image(&self, image: &str) -> bool {
        is_native_image(image)
    }

    fn check(&self, _launch: &TaskLaunch) -> Result<(), LaunchError> {
        Ok(())
    }

    fn launch(&self, launch: TaskLaunch) -> BoxFuture<'_, Result<Box<dyn Execution>, LaunchError>> {
        let files = launch
            .files
            .iter()
            .map(|it| (it.path.clone(), it.data.to_vec()));
        let task = Task(watch::Sender::new(Some(files.collect())));
        let earlier = self.0.lock().insert(launch.task_id, task.clone());
        assert!(
            !earlier.is_some_and(|it| it.is_running()),
            "a running task was started again"
        );
        Box::pin(ready(Ok(Box::new(task) as Box<dyn Execution>)))
    }

    fn adopt(&self) -> BoxFuture<'_, io::Result<Vec<(String, Found)>>> {
        let found = self.0.lock().clone().into_iter().map(|(id, task)| {
            if task.is_running() {
                (id, Found::Running(Box::new(task)))
            } else {
                (id, Found::Ended(STOPPED))
            }
        });
        Box::pin(ready(Ok(found.collect())))
    }

    fn process(&self, task_id: &str) -> Option<Box<dyn TaskProcess>> {
        let task = self.0.lock().get(task_id).cloned();
        Some(Box::new(task.filter(Task::is_running)?))
    }

    fn remove<'a>(&'a self, task_id: &'a str) -> BoxFuture<'a, io::Result<()>> {
        if let Some(task) = self.0.lock().remove(task_id) {
            task.0.send_replace(None);
        }
        Box::pin(ready(Ok(())))
    }

    fn logs(&self, _: &str, _: LogOptions) -> io::Result<mpsc::Receiver<io::Result<LogRecord>>> {
        Err(io::ErrorKind::NotFound.into())
    }
}

impl Execution for Task {
    fn pid(&self) -> u32 {
        0
    }

    fn wait(&self) -> BoxFuture<'_, Exit> {
        Box::pin(async {
            // This can't fail, because the task holds the sender.
            let _ = self.0.subscribe().wait_for(Option::is_none).await;
            STOPPED
        })
    }

    fn stop(&self) -> BoxFuture<'_, io::Result<()>> {
        self.0.send_replace(None);
        Box::pin(ready(Ok(())))
    }
}

impl TaskProcess for Task {
    fn pid(&self) -> u32 {
        1
    }

    fn change_files(&self, _: FileOrigin, new: &[NewContent]) -> Result<(), ChangeError> {
        let mut files = self.0.borrow().clone().ok_or(ChangeError::Ended)?;
        files.extend(new.iter().map(|it| (it.path.clone(), it.data.to_vec())));
        self.0.send_replace(Some(files));
        Ok(())
    }

    fn differing_files(&self, _: FileOrigin, new: &[NewContent]) -> Result<Vec<bool>, ChangeError> {
        let files = self.0.borrow().clone().ok_or(ChangeError::Ended)?;
        Ok(new
            .iter()
            .map(|it| files.get(&it.path) != Some(&it.data))
            .collect())
    }

    fn signal_if_handled(&self, _signal: i32) -> io::Result<bool> {
        Ok(true)
    }
}
