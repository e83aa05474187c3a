//! Checks that tasks converge after the faults and the writes have ended.

use std::collections::BTreeMap;

use super::{Found, Violation};

/// The tasks that should run, and the processes that do.
#[derive(Debug, Clone)]
pub struct Tasks {
    /// The desired number of tasks of each service.
    pub replicas: BTreeMap<String, usize>,
    /// The cluster's current root for services, in PEM format.
    pub root: String,
    /// Every task that should run or that has a process.
    pub tasks: Vec<Task>,
}

/// One task, and the files that its process sees.
#[derive(Debug, Clone, Default)]
pub struct Task {
    /// The task's ID, or the process ID if the managers don't want the process.
    pub name: String,
    /// The task's service. Empty if the managers don't want the process.
    pub service: String,
    /// True if the managers report the task as running and its process exists.
    pub is_running: bool,
    /// The value in each secret's file. Files with invalid data are omitted.
    pub values: BTreeMap<String, u64>,
    /// The roots that the task trusts. Empty unless they verify its certificate and key.
    pub bundle: String,
}

impl Tasks {
    /// Returns what keeps the tasks from having converged, given each secret's current value.
    #[must_use]
    pub fn violations(&self, values: &BTreeMap<String, u64>) -> Vec<Violation> {
        let mut found = Found::new();
        self.check(values, &mut found);
        found.into_iter().collect()
    }

    pub(super) fn check(&self, values: &BTreeMap<String, u64>, found: &mut Found) {
        let mut report = |name: &str, problem: String| {
            let name = name.to_owned();
            found.insert(Violation::Unconverged { name, problem });
        };
        for (service, desired) in &self.replicas {
            let tasks = self.tasks.iter().filter(|task| task.service == *service);
            let count = tasks.count();
            if count != *desired {
                report(service, format!("it has {count} of {desired} tasks"));
            }
        }
        for task in &self.tasks {
            let problem = if !self.replicas.contains_key(&task.service) {
                "the process should have stopped".to_owned()
            } else if !task.is_running {
                "it isn't running".to_owned()
            } else if task.values != *values {
                format!("it has {:?} instead of {values:?}", task.values)
            } else if task.bundle.trim() != self.root.trim() {
                "it doesn't have a certificate under only the current root".to_owned()
            } else {
                continue;
            };
            report(&task.name, problem);
        }
    }
}
