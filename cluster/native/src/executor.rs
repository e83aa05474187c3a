//! Starts shims, finds those of an earlier daemon, and reads their records.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use waxseal_cluster::objects::Task;
use waxseal_mount::{RunningProcess, TaskFile};

use crate::cgroup::{self, Delegation};
use crate::check::users::Database;
use crate::check::{self, Host, millis};
use crate::error::LaunchError;
use crate::launch_frame::{self, Answer, Launch};
use crate::logs::{self, LogOptions, LogRecord};
use crate::records::{self, ExitRecord, Meta, TaskDirs, is_task_id};
use crate::running_task::{Adopted, RunningTask, ShimState, ShimTask, query_shim};
use crate::shim::PROBE;
use crate::shims::{self, SHIM, Shim};
use crate::types::{HostReport, NativeConfig, OrphanPolicy, TaskLaunch};

/// Time limit for a start, which may mirror directories and copy large files.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Longest answer of a shim, in bytes.
const MAX_ANSWER_BYTES: u64 = 64 << 10;

/// Time limit for a shim to restore its records.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval between checks of a shim that is not ready.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Concurrent adoptions of tasks of earlier daemons.
const CONCURRENT_ADOPTIONS: usize = 64;

/// Exit message of a task of which only the log is left.
const STATE_LOST: &str = "the task's state is gone, as after a restart of the machine";

/// Log message for a task whose shim has no socket, as shims of the first release after the exec
/// root was cleaned.
const NO_SOCKET: &str = "a task runs whose records and socket were deleted; it is kept and stopped \
     as any other, but how it ends will not be known";

/// Runs native tasks on this host, each with its own shim.
#[derive(Debug)]
pub struct NativeExecutor {
    config: NativeConfig,
    delegation: Result<Delegation, String>,
    root: bool,
    /// The running tasks, in case their records are deleted.
    running: Arc<RunningTasks>,
}

#[derive(Debug, Default)]
struct RunningTasks(Mutex<BTreeMap<String, Meta>>);

impl RunningTasks {
    fn has(&self, task_id: &str) -> bool {
        let meta = self.0.lock().get(task_id).cloned();
        meta.is_some_and(|meta| waxseal_mount::is_alive(meta.shim_pid, meta.shim_start))
    }
}

impl NativeExecutor {
    /// Creates an executor, and its directories (0700) if they are missing. If a cgroup was
    /// delegated to this process, the process moves to a leaf of it.
    ///
    /// # Errors
    /// When a directory cannot be created.
    pub fn new(config: NativeConfig) -> io::Result<Self> {
        records::create_private(&records::state_root(&config))?;
        records::create_private(&records::log_root(&config))?;
        let delegation = Delegation::find(config.cgroup.as_deref());
        Ok(Self {
            config,
            delegation,
            root: rustix::process::geteuid().is_root(),
            running: Arc::default(),
        })
    }

    /// Returns true if CPU, memory and pid limits can be enforced here. If not, a launch with
    /// limits is refused.
    pub fn limits_enforceable(&self) -> bool {
        self.delegation.is_ok()
    }

    /// Returns true if tasks are stopped when no daemon manages them.
    pub fn stops_orphans(&self) -> bool {
        self.config.orphans == OrphanPolicy::Stop
    }

    /// Starts a shim that tests the host's features, and returns its report.
    ///
    /// # Errors
    /// When the shim cannot be started or does not answer.
    pub async fn probe(&self) -> io::Result<HostReport> {
        let mut command = Command::new(&self.config.shim_exe);
        command
            .arg0("waxseal")
            .args([SHIM, PROBE])
            .env_clear()
            .current_dir("/");
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let output = timeout(START_TIMEOUT, command.kill_on_drop(true).output()).await??;
        let mut report: HostReport = serde_json::from_slice(&output.stdout)?;
        report.limits = self.limits_enforceable();
        if let Err(reason) = &self.delegation {
            report
                .notes
                .push(format!("limits cannot be enforced: {reason}"));
        }
        Ok(report)
    }

    /// Checks whether the task could start here, as [`launch`](Self::launch) does before it starts
    /// anything.
    ///
    /// # Errors
    /// [`LaunchError::Rejected`], which names what is not supported.
    pub fn check(&self, task: &TaskLaunch) -> Result<(), LaunchError> {
        self.plan(task).map(|_| ())
    }

    fn plan(&self, task: &TaskLaunch) -> Result<(Launch, cgroup::Limits), LaunchError> {
        if !is_task_id(&task.task_id) {
            return Err(LaunchError::rejected(
                "a task's id has letters and digits only",
            ));
        }
        let uname = rustix::system::uname();
        let hostname = uname.nodename().to_string_lossy();
        let host = Host {
            root: self.root,
            users: self.config.users,
            limits: self.delegation.as_ref().map(|_| ()).map_err(String::as_str),
            database: &Database::read(),
            hostname: &hostname,
        };
        check::plan(task, &host)
    }

    /// Starts a task; its program is running when this returns. If the call is cancelled, the task
    /// may stay behind; [`adopt_all`](Self::adopt_all) finds it and [`remove`](Self::remove) ends
    /// it.
    ///
    /// # Errors
    /// See [`LaunchError`]; the task's records are deleted then.
    pub async fn launch(&self, task: TaskLaunch) -> Result<RunningTask, LaunchError> {
        let (mut launch, limits) = self.plan(&task)?;
        let dirs = TaskDirs::new(&self.config, &task.task_id);
        dirs.create().map_err(|error| match error.kind() {
            ErrorKind::AlreadyExists => LaunchError::Exists {
                task_id: task.task_id.clone(),
            },
            _ => LaunchError::io("make the task's directories", error),
        })?;
        let started = match self.complete(&mut launch, &dirs) {
            Ok(()) => self.start(launch, limits, &task.files, &dirs).await,
            Err(error) => Err(LaunchError::io("find the task's directories", error)),
        };
        if started.is_err() {
            self.forget(&task.task_id, &dirs);
        }
        started
    }

    /// Adds the directories and the orphan policy.
    fn complete(&self, launch: &mut Launch, dirs: &TaskDirs) -> io::Result<()> {
        // Absolute, since the shim's working directory is the state directory.
        launch.log_dir = std::path::absolute(&dirs.logs)?;
        launch.state_dir = std::path::absolute(&dirs.state)?;
        let hidden = self.config.hidden.iter().map(std::path::absolute);
        launch.hidden = hidden.collect::<io::Result<_>>()?;
        launch.orphan_stop_ms = match self.config.orphans {
            OrphanPolicy::Keep => None,
            OrphanPolicy::Stop => Some(millis(self.config.orphan_after)),
        };
        Ok(())
    }

    /// Creates the cgroups of a task whose shim waits for its launch.
    async fn create_cgroups(
        &self,
        launch: &mut Launch,
        limits: cgroup::Limits,
        shim: &Child,
    ) -> io::Result<()> {
        let (Ok(delegation), Some(shim)) = (self.delegation.clone(), shim.id()) else {
            return Ok(());
        };
        let task_id = launch.task_id.clone();
        let creating = move || delegation.create_cgroups(&task_id, shim, &limits);
        let created = tokio::task::spawn_blocking(creating).await??;
        launch.cgroup = Some(created.task);
        launch.shim_cgroup = Some(created.shim);
        Ok(())
    }

    /// Writes the limits of an adopted task again, since another manager of control groups may have
    /// removed them.
    ///
    /// # Errors
    /// When they cannot be written.
    pub async fn restore_limits(&self, task: &Task) -> io::Result<()> {
        let (Ok(delegation), Some(spec)) = (self.delegation.clone(), &task.spec) else {
            return Ok(());
        };
        let dirs = TaskDirs::new(&self.config, &task.id);
        let Some(find_task) = self
            .find_task(&task.id, &dirs)?
            .filter(ShimTask::is_shim_alive)
        else {
            return Ok(());
        };
        let pids = spec.container.as_ref().map_or(0, |spec| spec.pids_limit);
        let limits = cgroup::Limits::of(spec.resources.as_ref(), pids);
        let task_id = task.id.clone();
        let adopting = move || delegation.adopt(&task_id, find_task.meta.shim_pid, &limits);
        tokio::task::spawn_blocking(adopting).await?
    }

    /// The main process of a task that this daemon has started or adopted, if it still runs.
    pub fn process(&self, task_id: &str) -> Option<RunningProcess> {
        let meta = self.running.0.lock().get(task_id).cloned()?;
        RunningProcess::open_started(meta.pid, meta.pid_start).ok()
    }

    async fn start(
        &self,
        mut launch: Launch,
        limits: cgroup::Limits,
        files: &[TaskFile],
        dirs: &TaskDirs,
    ) -> Result<RunningTask, LaunchError> {
        let data_root = std::path::absolute(&self.config.data_root)
            .map_err(|error| LaunchError::io("find the data root", error))?;
        let mut command = Command::new(&self.config.shim_exe);
        command
            .arg0("waxseal")
            .args([SHIM, &launch.task_id])
            // A later daemon recognizes its shims by it.
            .arg(data_root)
            .env_clear();
        command.current_dir(&dirs.state);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut shim = command
            .spawn()
            .map_err(|error| LaunchError::io("start the shim", error))?;
        if let Err(error) = self.create_cgroups(&mut launch, limits, &shim).await {
            let _ = shim.kill().await;
            return Err(LaunchError::io("make the task's cgroup", error));
        }
        let answer = match timeout(START_TIMEOUT, send_launch(&mut shim, &launch, files)).await {
            Ok(answer) => answer,
            Err(timed_out) => Err(timed_out.into()),
        };
        let fault = match answer {
            Ok(Answer::Started) => match self.connect_started(&launch.task_id, dirs).await {
                Ok(task) => {
                    // Reaps the shim when it ends, if this daemon is still running.
                    tokio::spawn(async move { shim.wait().await });
                    return Ok(task);
                }
                Err(error) => error,
            },
            Ok(Answer::Rejected { reason }) => LaunchError::Rejected { reason },
            Ok(Answer::Failed { what }) => LaunchError::Failed { what },
            Err(error) => LaunchError::io("get the shim's answer", error),
        };
        let _ = shim.kill().await;
        Err(fault)
    }

    async fn connect_started(
        &self,
        task_id: &str,
        dirs: &TaskDirs,
    ) -> Result<RunningTask, LaunchError> {
        let failed = |error| LaunchError::io("connect to the shim", error);
        let task = self.find_task(task_id, dirs).map_err(failed)?;
        let task = task.ok_or_else(|| failed(ErrorKind::NotFound.into()))?;
        let running = task.connect_unless_ended().await.map_err(failed)?;
        self.remember(&running);
        Ok(running)
    }

    fn remember(&self, task: &RunningTask) {
        let meta = task.meta().clone();
        self.running.0.lock().insert(meta.task_id.clone(), meta);
    }

    /// Finds the task by its record, or in memory if the record is lost or cannot be read.
    fn find_task(&self, task_id: &str, dirs: &TaskDirs) -> io::Result<Option<ShimTask>> {
        let meta = match dirs.meta() {
            Ok(Some(meta)) => Some(meta),
            lost => match self.running.0.lock().get(task_id).cloned() {
                Some(meta) => Some(meta),
                None => lost?,
            },
        };
        Ok(meta.map(|meta| self.task(meta, dirs)))
    }

    fn task(&self, meta: Meta, dirs: &TaskDirs) -> ShimTask {
        let delegation = self.delegation.as_ref().ok();
        ShimTask {
            dirs: dirs.clone(),
            cgroup: delegation.map(|delegation| delegation.path(&meta.task_id)),
            meta,
        }
    }

    /// Returns the tasks of earlier daemons that are running, or have ended and were not removed.
    /// An interrupted launch is cleaned up. A task with only a log, as after a reboot, has ended. A
    /// task whose shim is alive is running, whatever its records say.
    ///
    /// # Errors
    /// When the records or the processes cannot be listed. A task that is not running and whose
    /// records cannot be read is returned as ended, with the reason as its message.
    pub async fn adopt_all(&self) -> io::Result<Vec<Adopted>> {
        let shims = shims::find(&self.config)?;
        let mut ids: BTreeSet<String> = shims.keys().cloned().collect();
        for root in [
            records::state_root(&self.config),
            records::log_root(&self.config),
        ] {
            records::create_private(&root)?;
            for entry in std::fs::read_dir(root)? {
                let name = entry?.file_name();
                ids.extend(
                    name.to_str()
                        .filter(|name| is_task_id(name))
                        .map(str::to_owned),
                );
            }
        }
        let adoptions = stream::iter(ids).map(|id: String| {
            let shim = shims.get(&id).copied();
            async move { self.adopt(&id, shim).await }
        });
        let adopted: Vec<Option<Adopted>> =
            adoptions.buffered(CONCURRENT_ADOPTIONS).collect().await;
        Ok(adopted.into_iter().flatten().collect())
    }

    async fn adopt(&self, task_id: &str, shim: Option<Shim>) -> Option<Adopted> {
        let dirs = TaskDirs::new(&self.config, task_id);
        if let Some(shim) = shim
            && let Some(running) = self.adopt_running(task_id, shim, &dirs).await
        {
            self.remember(&running);
            return Some(Adopted::Running(running));
        }
        let ended = |record: ExitRecord| {
            Some(Adopted::Ended {
                task_id: task_id.to_owned(),
                exit: record.into(),
            })
        };
        let unreadable = |error: io::Error| {
            ended(ExitRecord::lost(&format!(
                "the task's records cannot be read: {error}"
            )))
        };
        if !dirs.state.exists() {
            return ended(ExitRecord::lost(STATE_LOST));
        }
        match dirs.exit() {
            Ok(Some(record)) => return ended(record),
            Ok(None) => {}
            Err(error) => return unreadable(error),
        }
        match self.find_task(task_id, &dirs) {
            Err(error) => unreadable(error),
            Ok(None) => {
                self.forget(task_id, &dirs);
                None
            }
            Ok(Some(task)) => match RunningTask::connect(task.clone()).await {
                Ok(running) => {
                    self.remember(&running);
                    Some(Adopted::Running(running))
                }
                // Its shim has ended, or is about to.
                Err(_) => ended(task.wait().await),
            },
        }
    }

    /// Connects to a running shim, which restores its records if they are lost. A shim that has no
    /// socket and cannot create one is controlled by signals. `None` once the shim has ended.
    async fn adopt_running(
        &self,
        task_id: &str,
        shim: Shim,
        dirs: &TaskDirs,
    ) -> Option<RunningTask> {
        let started_at = Instant::now();
        let mut was_asked = false;
        // Identified by its record, else by `/proc`.
        let task = || {
            let recorded = self.find_task(task_id, dirs).ok().flatten();
            recorded.or_else(|| Some(self.task(shim.meta(task_id)?, dirs)))
        };
        while shim.is_alive() {
            match query_shim(&dirs.state).await {
                ShimState::Running(stream) => {
                    if let Some(task) = task() {
                        return Some(RunningTask::new(task, Some(stream)));
                    }
                }
                // It is about to start its task, so the task counts as running.
                ShimState::Starting if started_at.elapsed() < START_TIMEOUT => {}
                _ if started_at.elapsed() >= RESTORE_TIMEOUT => match task() {
                    Some(task) => {
                        tracing::warn!(task_id, shim = shim.pid, "{NO_SOCKET}");
                        return Some(RunningTask::new(task, None));
                    }
                    // It has no task and does not start one.
                    None if started_at.elapsed() >= START_TIMEOUT => shim.kill(),
                    None => {}
                },
                _ => {}
            }
            if !was_asked {
                shim.request_records();
                was_asked = true;
            }
            sleep(POLL_INTERVAL).await;
        }
        None
    }

    /// Deletes a task's records and logs, and ends the task first if it is still running. Unknown
    /// ids are ignored.
    ///
    /// # Errors
    /// When something cannot be deleted, or a process survives SIGKILL.
    pub async fn remove(&self, task_id: &str) -> io::Result<()> {
        if !is_task_id(task_id) {
            return Err(io::Error::new(ErrorKind::InvalidInput, "not a task's id"));
        }
        let dirs = TaskDirs::new(&self.config, task_id);
        if let Ok(Some(task)) = self.find_task(task_id, &dirs) {
            task.end().await?;
        }
        if let Ok(delegation) = &self.delegation {
            let _ = cgroup::remove(&delegation.path(task_id));
        }
        dirs.delete()?;
        self.running.0.lock().remove(task_id);
        Ok(())
    }

    fn forget(&self, task_id: &str, dirs: &TaskDirs) {
        if let Ok(delegation) = &self.delegation {
            let _ = cgroup::remove(&delegation.path(task_id));
        }
        if let Err(error) = dirs.delete() {
            tracing::warn!(task_id, %error, "the directories of a task could not be deleted");
        }
    }

    /// Reads a task's log records, oldest first, through a bounded channel. The channel ends with
    /// the last record or, when following, once the task has ended or the receiver is dropped. Must
    /// be called in a tokio runtime. An error in the channel marks a gap in the log.
    ///
    /// # Errors
    /// `NotFound` when the task has no log.
    pub fn logs(
        &self,
        task_id: &str,
        options: LogOptions,
    ) -> io::Result<mpsc::Receiver<io::Result<LogRecord>>> {
        if !is_task_id(task_id) {
            return Err(ErrorKind::NotFound.into());
        }
        let dirs = TaskDirs::new(&self.config, task_id);
        let log_dir = dirs.logs.clone();
        let (running, id) = (Arc::clone(&self.running), task_id.to_owned());
        let ended = move || match dirs.exit() {
            Ok(None) if dirs.state.exists() => false,
            Ok(Some(_)) => true,
            _ => !running.has(&id),
        };
        logs::follow(&log_dir, options, ended)
    }
}

/// Sends the launch and receives the answer. A shim that refuses early closes its input, and its
/// answer has the reason.
async fn send_launch(shim: &mut Child, launch: &Launch, files: &[TaskFile]) -> io::Result<Answer> {
    let (Some(mut input), Some(output)) = (shim.stdin.take(), shim.stdout.take()) else {
        return Err(ErrorKind::BrokenPipe.into());
    };
    let head = launch_frame::head(launch)?;
    let sent = async {
        input.write_all(&head).await?;
        for file in files {
            input.write_all(&file.data).await?;
        }
        input.flush().await
    };
    let sent = sent.await;
    drop(input);
    let mut line = Vec::new();
    let mut output = BufReader::new(output.take(MAX_ANSWER_BYTES));
    output.read_until(b'\n', &mut line).await?;
    match serde_json::from_slice(&line) {
        Ok(answer) => Ok(answer),
        Err(error) => sent.and(Err(error.into())),
    }
}
