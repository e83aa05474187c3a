//! Tasks that have no process. Each keeps its secrets in memory and runs until it's stopped, unless
//! its environment or its files ask for something else. See the constants of [`Tasks`].

use std::{collections::BTreeMap, future::ready, io, path::PathBuf, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, watch},
    time::sleep,
};
use waxseal_agent::{Execution, Executor, Found, TaskProcess};
use waxseal_mount::{ChangeError, FileOrigin, NewContent, ReadTracker};
use waxseal_native::{Exit, LaunchError, LogOptions, LogRecord, TaskLaunch, is_native_image};

/// The time that a slow task takes to start or to stop. It's within the default grace period.
const SLOW_DELAY: Duration = Duration::from_secs(8);

/// A task's secrets and configs, by path.
pub(super) type Files = BTreeMap<PathBuf, Vec<u8>>;

/// The tasks of one host, by ID.
#[derive(Clone, Debug, Default)]
pub struct Tasks(Arc<Mutex<BTreeMap<String, Task>>>);

#[derive(Clone, Debug)]
struct Task {
    /// Holds the exit code once the task has ended.
    state: watch::Sender<Result<Files, i32>>,
    is_slow: bool,
}

impl Tasks {
    /// A task with this environment variable exits with 1 as soon as it starts.
    pub const FAIL: &str = "SIMULATE=fail";
    /// A task with this environment variable exits with 0 as soon as it starts.
    pub const COMPLETE: &str = "SIMULATE=complete";
    /// A task with this environment variable takes eight seconds to start, and as long to stop.
    pub const SLOW: &str = "SIMULATE=slow";
    /// A task exits with 1 as soon as one of its secrets or configs has this value.
    pub const POISON: &[u8] = b"poison";

    /// Returns the files of each running task, by task ID.
    #[must_use]
    pub fn running(&self) -> BTreeMap<String, Files> {
        let files = |(id, task): (&String, &Task)| Some((id.clone(), task.files().ok()?));
        self.0.lock().iter().filter_map(files).collect()
    }

    /// Makes every running task exit with 1.
    pub fn crash(&self) {
        self.exit(1);
    }

    /// Makes every running task exit with `code`.
    pub fn exit(&self, code: i32) {
        for task in self.0.lock().values().filter(|task| task.is_running()) {
            task.state.send_modify(|state| *state = Err(code));
        }
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }
}

impl Task {
    fn is_running(&self) -> bool {
        self.state.borrow().is_ok()
    }

    fn files(&self) -> Result<Files, ChangeError> {
        self.state.borrow().clone().map_err(|_| ChangeError::Ended)
    }

    fn exit(&self) -> Exit {
        Exit {
            code: self.state.borrow().as_ref().err().copied().unwrap_or(0),
            signal: None,
            oom: false,
            message: None,
        }
    }

    fn end(&self) {
        if self.is_running() {
            self.state.send_modify(|state| *state = Err(0));
        }
    }
}

/// Returns the state of a task that has read these files.
fn state_with(files: Files) -> Result<Files, i32> {
    if files.values().any(|data| data == Tasks::POISON) {
        Err(1)
    } else {
        Ok(files)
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
            .map(|file| (file.path.clone(), file.data.to_vec()));
        let has = |variable: &str| launch.spec.env.iter().any(|entry| entry == variable);
        let state = if has(Tasks::FAIL) || has(Tasks::COMPLETE) {
            Err(has(Tasks::FAIL).into())
        } else {
            state_with(files.collect())
        };
        let task = Task {
            state: watch::Sender::new(state),
            is_slow: has(Tasks::SLOW),
        };
        let earlier = self.0.lock().insert(launch.task_id, task.clone());
        assert!(
            !earlier.is_some_and(|task| task.is_running()),
            "a running task was started again"
        );
        Box::pin(async move {
            if task.is_slow {
                sleep(SLOW_DELAY).await;
            }
            Ok(Box::new(task) as Box<dyn Execution>)
        })
    }

    fn adopt(&self) -> BoxFuture<'_, io::Result<Vec<(String, Found)>>> {
        let found = self.0.lock().clone().into_iter().map(|(id, task)| {
            if task.is_running() {
                (id, Found::Running(Box::new(task)))
            } else {
                (id, Found::Ended(task.exit()))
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
            task.end();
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
            let _ = self.state.subscribe().wait_for(Result::is_err).await;
            self.exit()
        })
    }

    fn stop(&self) -> BoxFuture<'_, io::Result<()>> {
        if self.is_slow {
            let task = self.clone();
            tokio::spawn(async move {
                sleep(SLOW_DELAY).await;
                task.end();
            });
        } else {
            self.end();
        }
        Box::pin(ready(Ok(())))
    }
}

impl TaskProcess for Task {
    fn pid(&self) -> u32 {
        1
    }

    fn change_files(
        &self,
        _: FileOrigin,
        new: &[NewContent],
        _: &ReadTracker,
    ) -> Result<(), ChangeError> {
        let mut files = self.files()?;
        files.extend(
            new.iter()
                .map(|content| (content.path.clone(), content.data.to_vec())),
        );
        self.state.send_modify(|state| *state = state_with(files));
        Ok(())
    }

    fn differing_files(
        &self,
        _: FileOrigin,
        new: &[NewContent],
        _: &ReadTracker,
    ) -> Result<Vec<bool>, ChangeError> {
        let files = self.files()?;
        Ok(new
            .iter()
            .map(|content| files.get(&content.path) != Some(&content.data))
            .collect())
    }

    fn signal_if_handled(&self, _signal: i32) -> io::Result<bool> {
        Ok(true)
    }
}
