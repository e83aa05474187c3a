//! Simulated nodes. They handle content orders with the real agent's logic, and record the actual
//! contents of each task's files.

use std::collections::{BTreeMap, BTreeSet};

use prost_types::Timestamp;
use time::{Duration, OffsetDateTime};

use crate::{
    State,
    objects::{
        ContainerStatus, ExitHealth, ReadState, Task, TaskReport, TaskState, TaskStatus, ValueRead,
        VersionReport, tasks::is_wanted,
    },
    observed_state, timestamp,
    versions::{FileWork, UNKNOWN_VERSION, objects_of, report_of},
    wanted_version,
};

/// The data in a task's files, by object ID.
pub(super) type Files = BTreeMap<String, String>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ability {
    ChangesFiles,
    /// The node supports in-place changes, but every attempt fails.
    AlwaysFails,
    /// A stock Docker Engine that joined as a node of its own.
    StockEngine,
}

/// When a program reads its files. Unless it never does, it reads them at startup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Program {
    /// This many seconds after each change.
    RereadsAfter(i64),
    ReadsOnce,
    /// Only once, this many seconds after it starts.
    StartsSlowly(i64),
    NeverReads,
}

pub(super) struct Process {
    pub(super) program: Program,
    /// The data that the program has read.
    pub(super) loaded: Files,
    /// The objects whose files were rewritten after the program had read them.
    reopened: BTreeSet<String>,
    written_at: OffsetDateTime,
    /// False if the node can't detect the program's reads.
    pub(super) is_tracked: bool,
    pub(super) stale_identity_expiry: Option<Timestamp>,
    /// The task and its data as the node last received them.
    pub(super) task: Task,
    ordered: Files,
    pub(super) state: TaskState,
    pub(super) files: Files,
    pub(super) report: VersionReport,
    pub(super) exit_health: ExitHealth,
    /// Reported if the task fails. It is 0 if the engine or the node is the cause.
    pub(super) exit_code: i32,
    /// A slow task ignores its stop signal until this time.
    pub(super) stops_at: Option<OffsetDateTime>,
}

/// A write to a task's files.
pub(super) struct Written {
    pub(super) task: Task,
    /// Empty if the task has just started.
    pub(super) before: Files,
    pub(super) after: Files,
}

pub(super) struct Host {
    pub(super) id: &'static str,
    pub(super) ability: Ability,
    /// By service. The default is a program that rereads its files immediately.
    pub(super) programs: BTreeMap<&'static str, Program>,
    pub(super) processes: BTreeMap<String, Process>,
}

impl Host {
    pub(super) fn receive(&mut self, state: &State) {
        let assigned = state.tasks_of_node(self.id);
        let assigned: Vec<_> = assigned
            .filter(|task| observed_state(task) >= TaskState::Assigned)
            .collect();
        self.processes
            .retain(|id, _| assigned.iter().any(|task| task.id == *id));
        for task in assigned {
            let task = state.task_for_node(task);
            let ordered = objects_of(&task).filter_map(|object| {
                let data = state.version_data(object, wanted_version(&task, object.id))?;
                Some((
                    object.id.to_owned(),
                    String::from_utf8(data.to_vec()).unwrap(),
                ))
            });
            let ordered: Files = ordered.collect();
            let process = self
                .processes
                .entry(task.id.clone())
                .or_insert_with(|| Process {
                    program: (self.programs.get(task.service_id.as_str()).copied())
                        .unwrap_or(Program::RereadsAfter(0)),
                    loaded: Files::new(),
                    reopened: BTreeSet::new(),
                    written_at: OffsetDateTime::UNIX_EPOCH,
                    is_tracked: self.ability != Ability::StockEngine,
                    stale_identity_expiry: None,
                    exit_health: match self.ability {
                        Ability::StockEngine => ExitHealth::Unknown,
                        _ => ExitHealth::Healthy,
                    },
                    // A task that has run before never runs again.
                    state: match observed_state(&task) {
                        TaskState::Starting | TaskState::Running => TaskState::Failed,
                        state => state,
                    },
                    exit_code: (observed_state(&task) < TaskState::Starting).into(),
                    report: report_of(&task).cloned().unwrap_or_default(),
                    task: Task::default(),
                    ordered: Files::new(),
                    files: Files::new(),
                    stops_at: None,
                });
            (process.task, process.ordered) = (task, ordered);
        }
    }

    /// Advances each task by one step. `crashes` is called with all new data and decides whether
    /// the program exits. Returns true if anything happened.
    pub(super) fn work(
        &mut self,
        now: OffsetDateTime,
        crashes: &mut dyn FnMut(&Written) -> bool,
    ) -> bool {
        let mut has_worked = false;
        for process in self.processes.values_mut() {
            let before = (process.state, process.report.clone());
            process.step(self.ability, now, crashes);
            if before.0 <= TaskState::Running {
                process.read(now);
            }
            has_worked |= before != (process.state, process.report.clone());
        }
        has_worked
    }

    pub(super) fn reports(&self) -> Vec<TaskReport> {
        let reports = self.processes.iter().map(|(id, process)| TaskReport {
            task_id: id.clone(),
            status: Some(TaskStatus {
                state: process.state.into(),
                exit_health: process.exit_health.into(),
                stale_identity_expiry: process.stale_identity_expiry,
                container: (process.state == TaskState::Failed).then(|| ContainerStatus {
                    exit_code: process.exit_code,
                    ..ContainerStatus::default()
                }),
                contents: (process.report != VersionReport::default())
                    .then(|| Box::new(process.report.clone())),
                ..TaskStatus::default()
            }),
        });
        reports.collect()
    }
}

impl Process {
    /// Longer than the default monitoring period.
    pub(super) const SLOW_STOP: Duration = Duration::seconds(20);

    fn step(
        &mut self,
        ability: Ability,
        now: OffsetDateTime,
        crashes: &mut dyn FnMut(&Written) -> bool,
    ) {
        if self.state > TaskState::Running {
            return;
        }
        if !is_wanted(&self.task) {
            if self.stops_at.is_none_or(|at| at <= now) {
                self.state = TaskState::Shutdown;
            }
            return;
        }
        let work = self
            .report
            .due(&self.task)
            .filter(|_| ability != Ability::StockEngine);
        if self.state < TaskState::Running {
            if work.is_some() {
                self.report.begin(&self.task);
            }
            self.state = TaskState::Ready;
            if self.task.desired_state() >= TaskState::Running {
                self.state = TaskState::Running;
                self.write(now, crashes);
            }
            return;
        }
        match work {
            Some(FileWork::Check) => {
                self.report.record_check(&self.task, |id| {
                    if self.files.get(id) == self.ordered.get(id) {
                        wanted_version(&self.task, id)
                    } else {
                        UNKNOWN_VERSION
                    }
                });
            }
            Some(FileWork::Write)
                if ability == Ability::AlwaysFails && self.files != self.ordered =>
            {
                self.report
                    .fail(&self.task, "the kernel is too old".to_owned(), true);
            }
            Some(FileWork::Write) => {
                self.report.begin(&self.task);
                // A crash can be reported before the confirmation.
                if !self.write(now, crashes) {
                    self.report
                        .confirm(&self.task, timestamp(now), String::new());
                }
            }
            None => {}
        }
    }

    /// Lets the program reread its files if it's due to, and reports what it has read.
    fn read(&mut self, now: OffsetDateTime) {
        let delay = match self.program {
            Program::RereadsAfter(seconds) => Some(seconds),
            Program::StartsSlowly(seconds) if self.loaded.is_empty() => Some(seconds),
            _ => None,
        };
        if delay.is_some_and(|seconds| (now - self.written_at).whole_seconds() >= seconds) {
            self.loaded.clone_from(&self.files);
        }
        let Process { task, report, .. } = self;
        if !self.is_tracked || self.files.is_empty() {
            return;
        }
        if !report.is_settled(task) {
            return report.reads.retain(|read| read.state() == ReadState::Read);
        }
        let reads = self.files.iter().map(|(id, data)| ValueRead {
            object_id: id.clone(),
            version: report.version_in_files(task, id),
            state: match self.loaded.get(id) {
                Some(loaded) if loaded == data => ReadState::Read.into(),
                _ => ReadState::Unread.into(),
            },
        });
        report.reads = reads.collect();
        if report.changed != 0 {
            let unopened = self.files.keys().filter(|id| !self.reopened.contains(*id));
            report.unopened = unopened.cloned().collect();
        }
    }

    /// Writes the ordered data. Returns true if the program crashed.
    fn write(&mut self, now: OffsetDateTime, crashes: &mut dyn FnMut(&Written) -> bool) -> bool {
        assert!(
            objects_of(&self.task).all(|object| self.ordered.contains_key(object.id)),
            "7: data that task {} needs was pruned",
            self.task.id
        );
        let reads_now = matches!(self.program, Program::RereadsAfter(_) | Program::ReadsOnce);
        if self.files.is_empty() && reads_now {
            self.loaded.clone_from(&self.ordered);
        }
        let changed = self
            .loaded
            .iter()
            .filter(|(id, data)| self.ordered[*id] != **data);
        self.reopened.extend(changed.map(|(id, _)| id.clone()));
        self.written_at = now;
        let written = Written {
            task: self.task.clone(),
            before: std::mem::replace(&mut self.files, self.ordered.clone()),
            after: self.ordered.clone(),
        };
        assert!(
            self.task.variables.is_empty()
                || (written.before.get("pw")).is_none_or(|value| *value == written.after["pw"]),
            "12: the variable of task {} is outdated",
            self.task.id
        );
        let has_crashed = crashes(&written);
        if has_crashed {
            self.state = TaskState::Failed;
        }
        has_crashed
    }
}
