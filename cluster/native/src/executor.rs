//! Starts shims, finds the shims of an earlier daemon, and reads their records.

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
use waxseal_mount::{Access, FileOrigin, RunningProcess, watch_files};

use crate::cgroup::{self, Delegation};
use crate::check::users::Database;
use crate::check::{self, Host, millis};
use crate::error::LaunchError;
use crate::launch_frame::{self, Launch, LaunchResponse};
use crate::logs::{self, LogOptions, LogRecord};
use crate::records::{self, ExitRecord, Meta, TaskDirs, is_task_id};
use crate::running_task::{Adopted, RunningTask, ShimState, ShimTask, query_shim};
use crate::shim::PROBE;
use crate::shims::{self, SHIM, Shim};
use crate::types::{HostReport, NativeConfig, OrphanPolicy, TaskLaunch};

/// Timeout for starting a task, which may involve many mounts and copying large files.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum size of a shim's response, in bytes.
const MAX_RESPONSE_BYTES: u64 = 64 << 10;

/// Timeout for a shim to re-create its deleted state files.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(3);

/// Polling interval for a shim that isn't ready.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum number of tasks from an earlier daemon that are adopted concurrently.
const CONCURRENT_ADOPTIONS: usize = 64;

/// Exit message for a task whose state directory is gone but whose log remains.
const STATE_LOST: &str = "the task's state was lost, for example because the host rebooted";

/// Log message for a task whose shim has no socket. Shims from the first release can't re-create
/// their socket after the exec root is cleaned.
const NO_SOCKET: &str = "the records and socket of a running task were deleted; the task keeps running and can be \
     stopped as usual, but its exit status will be unknown";

/// Runs native tasks on this host, each with its own shim.
#[derive(Debug)]
pub struct NativeExecutor {
    config: NativeConfig,
    delegation: Result<Delegation, String>,
    root: bool,
    /// In-memory records of the running tasks, in case the records on disk are deleted.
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
    /// Creates an executor and any missing directories (mode 0700). If a cgroup was delegated to
    /// this process, the process moves to a leaf of that cgroup.
    ///
    /// # Errors
    /// Fails if a directory can't be created.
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

    /// Returns true if CPU, memory, and PID limits can be enforced on this host. If not, tasks with
    /// limits are rejected.
    pub fn limits_enforceable(&self) -> bool {
        self.delegation.is_ok()
    }

    /// Returns true if tasks are stopped when no daemon is managing them.
    pub fn stops_orphans(&self) -> bool {
        self.config.orphans == OrphanPolicy::Stop
    }

    /// Starts a shim that tests the host's features and returns its report.
    ///
    /// # Errors
    /// Fails if the shim can't be started or doesn't respond.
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

    /// Checks whether the task could start on this host. [`launch`](Self::launch) runs the same
    /// check before it starts anything.
    ///
    /// # Errors
    /// Returns [`LaunchError::Rejected`] with a description of what isn't supported.
    pub fn check(&self, task: &TaskLaunch) -> Result<(), LaunchError> {
        self.plan(task).map(|_| ())
    }

    fn plan(&self, task: &TaskLaunch) -> Result<(Launch, cgroup::Limits), LaunchError> {
        if !is_task_id(&task.task_id) {
            return Err(LaunchError::rejected(
                "a task ID must contain only letters and digits",
            ));
        }
        let uname = rustix::system::uname();
        let hostname = uname.nodename().to_string_lossy();
        let host = Host {
            root: self.root,
            users: task.policy,
            limits: self.delegation.as_ref().map(|_| ()).map_err(String::as_str),
            database: &Database::read(),
            hostname: &hostname,
        };
        check::plan(task, &host)
    }

    /// Starts a task and returns once its program is running. If the call is canceled, the task may
    /// be left behind. Use [`adopt_all`](Self::adopt_all) to find it and [`remove`](Self::remove)
    /// to stop it.
    ///
    /// # Errors
    /// See [`LaunchError`]. The task's records are deleted on failure.
    pub async fn launch(&self, task: TaskLaunch) -> Result<RunningTask, LaunchError> {
        let (mut launch, limits) = self.plan(&task)?;
        let dirs = TaskDirs::new(&self.config, &task.task_id);
        dirs.create().map_err(|error| match error.kind() {
            ErrorKind::AlreadyExists => LaunchError::Exists {
                task_id: task.task_id.clone(),
            },
            _ => LaunchError::io("create the task's directories", error),
        })?;
        let started = match self.complete_launch(&mut launch, &dirs) {
            Ok(()) => self.start(launch, limits, &task, &dirs).await,
            Err(error) => Err(LaunchError::io("resolve the task's directories", error)),
        };
        if started.is_err() {
            self.delete_task_state(&task.task_id, &dirs);
        }
        started
    }

    /// Fills in the directories and the orphan policy.
    fn complete_launch(&self, launch: &mut Launch, dirs: &TaskDirs) -> io::Result<()> {
        // The paths must be absolute, because the shim runs in the state directory.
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

    /// Creates the cgroups for a task whose shim is waiting for the launch frame.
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

    /// Reapplies an adopted task's limits, because another cgroup manager may have removed them.
    ///
    /// # Errors
    /// Fails if the limits can't be written.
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
        let pids = spec.container().pids_limit;
        let limits = cgroup::Limits::from_resources(spec.resources.as_ref(), pids);
        let task_id = task.id.clone();
        let adopting = move || delegation.adopt(&task_id, find_task.meta.shim_pid, &limits);
        tokio::task::spawn_blocking(adopting).await?
    }

    /// Returns the main process of a task that this daemon started or adopted, if it's running.
    pub fn process(&self, task_id: &str) -> Option<RunningProcess> {
        let meta = self.running.0.lock().get(task_id).cloned()?;
        RunningProcess::open_started(meta.pid, meta.pid_start).ok()
    }

    async fn start(
        &self,
        mut launch: Launch,
        limits: cgroup::Limits,
        task: &TaskLaunch,
        dirs: &TaskDirs,
    ) -> Result<RunningTask, LaunchError> {
        let data_root = std::path::absolute(&self.config.data_root)
            .map_err(|error| LaunchError::io("resolve the data root", error))?;
        let mut command = Command::new(&self.config.shim_exe);
        command
            .arg0("waxseal")
            .args([SHIM, &launch.task_id])
            // A later daemon uses this argument to recognize its shims.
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
            return Err(LaunchError::io("create the task's cgroup", error));
        }
        let response = match timeout(START_TIMEOUT, send_launch(&mut shim, &launch, task)).await {
            Ok(response) => response,
            Err(timed_out) => Err(timed_out.into()),
        };
        let fault = match response {
            Ok(LaunchResponse::Started) => {
                match self.connect_started(&launch.task_id, dirs).await {
                    Ok(task) => {
                        // Reap the shim when it exits, if this daemon is still running.
                        tokio::spawn(async move { shim.wait().await });
                        return Ok(task);
                    }
                    Err(error) => error,
                }
            }
            Ok(LaunchResponse::Rejected { reason }) => LaunchError::Rejected { reason },
            Ok(LaunchResponse::Failed { what }) => LaunchError::Failed { what },
            Ok(LaunchResponse::Armed { .. }) => {
                LaunchError::io("read the shim's response", ErrorKind::InvalidData.into())
            }
            Err(error) => LaunchError::io("read the shim's response", error),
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

    /// Looks up a task's record, falling back to memory if the file is missing or unreadable.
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

    /// Returns the tasks of earlier daemons that are still running or that exited but weren't
    /// removed. Cleans up interrupted launches. A task is considered running if its shim is alive,
    /// and exited if only its log remains, as after a reboot.
    ///
    /// # Errors
    /// Fails if the records or processes can't be listed. A task that isn't running and has
    /// unreadable records is returned as exited, with the reason as its message.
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
                self.delete_task_state(task_id, &dirs);
                None
            }
            Ok(Some(task)) => match RunningTask::connect(task.clone()).await {
                Ok(running) => {
                    self.remember(&running);
                    Some(Adopted::Running(running))
                }
                // The shim has exited or is about to.
                Err(_) => ended(task.wait().await),
            },
        }
    }

    /// Connects to a running shim, which restores its records if they were lost. A shim that can't
    /// create a socket is controlled with signals. Returns `None` if the shim has exited.
    async fn adopt_running(
        &self,
        task_id: &str,
        shim: Shim,
        dirs: &TaskDirs,
    ) -> Option<RunningTask> {
        let started_at = Instant::now();
        let mut was_asked = false;
        // Identify the task by its record, falling back to `/proc`.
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
                // The shim is about to start its task, so keep waiting for it.
                ShimState::Starting if started_at.elapsed() < START_TIMEOUT => {}
                _ if started_at.elapsed() >= RESTORE_TIMEOUT => match task() {
                    Some(task) => {
                        tracing::warn!(task_id, shim = shim.pid, "{NO_SOCKET}");
                        return Some(RunningTask::new(task, None));
                    }
                    // The shim has no task and isn't starting one.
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

    /// Deletes a task's records and logs, killing the task first if it is still running. Unknown
    /// IDs are ignored.
    ///
    /// # Errors
    /// Fails if a file can't be deleted or a process survives SIGKILL.
    pub async fn remove(&self, task_id: &str) -> io::Result<()> {
        if !is_task_id(task_id) {
            return Err(io::Error::new(ErrorKind::InvalidInput, "invalid task ID"));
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

    fn delete_task_state(&self, task_id: &str, dirs: &TaskDirs) {
        if let Ok(delegation) = &self.delegation {
            let _ = cgroup::remove(&delegation.path(task_id));
        }
        if let Err(error) = dirs.delete() {
            tracing::warn!(task_id, %error, "failed to delete a task's directories");
        }
    }

    /// Reads a task's log records, oldest first, through a bounded channel. The channel closes
    /// after the last record or, when following, once the task exits or the receiver is dropped. An
    /// error in the channel marks a gap in the log. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// Returns `NotFound` if the task has no log.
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

/// Sends the launch frame and reads the response. A shim that rejects the launch early closes its
/// input, so its response takes precedence over a write error.
async fn send_launch(
    shim: &mut Child,
    launch: &Launch,
    task: &TaskLaunch,
) -> io::Result<LaunchResponse> {
    let (Some(mut input), Some(output)) = (shim.stdin.take(), shim.stdout.take()) else {
        return Err(ErrorKind::BrokenPipe.into());
    };
    let head = launch_frame::head(launch)?;
    let sent = async {
        input.write_all(&head).await?;
        for file in &task.files {
            input.write_all(&file.data).await?;
        }
        input.flush().await
    };
    let sent = sent.await;
    let mut lines = BufReader::new(output.take(MAX_RESPONSE_BYTES)).lines();
    let mut line = lines.next_line().await?.unwrap_or_default();
    if let Ok(LaunchResponse::Armed { pid }) = serde_json::from_str(&line) {
        if let (Some(reads), Ok(process)) = (task.reads.clone(), RunningProcess::open(pid)) {
            let watch =
                move || watch_files(&process, FileOrigin::NativeTask, &reads, Access::Never);
            // If this fails, the task's reads are unknown.
            let _ = tokio::task::spawn_blocking(watch).await;
        }
        drop(input);
        line = lines.next_line().await?.unwrap_or_default();
    }
    serde_json::from_str(&line).or_else(|error| sent.and(Err(error.into())))
}
