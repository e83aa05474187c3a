//! Decides when to report a task's secrets and configs to the managers.

use std::sync::Arc;

use waxseal_cluster::{
    objects::{Task, VersionReport},
    versions::report_of,
};

use crate::context::AgentContext;

/// Keeps one task's report, and withdraws it when dropped.
pub(super) struct VersionReporter {
    context: Arc<AgentContext>,
    task_id: String,
    /// The node's latest report. A change stays here until one of the methods passes it on.
    pub(super) report: VersionReport,
    /// The last report sent to the managers, so that a persistent problem is reported only once.
    sent: VersionReport,
}

impl VersionReporter {
    /// Starts from the report that the managers recorded, so that a restart doesn't repeat work.
    pub(super) fn new(context: &Arc<AgentContext>, task: &Task) -> VersionReporter {
        let report = report_of(task).cloned().unwrap_or_default();
        VersionReporter {
            context: Arc::clone(context),
            task_id: task.id.clone(),
            sent: report.clone(),
            report,
        }
    }

    /// Includes the report in the task's next status, without sending one.
    pub(super) fn attach(&self) {
        let reports = &self.context.reports;
        reports.set_versions(&self.task_id, self.report.clone());
    }

    /// Sends the report immediately.
    pub(super) fn send(&mut self) {
        self.sent.clone_from(&self.report);
        let reports = &self.context.reports;
        reports.report_versions(&self.task_id, self.report.clone());
    }

    /// If the report has changed, sends it and returns true. Otherwise, only attaches it.
    pub(super) fn send_if_changed(&mut self) -> bool {
        let has_changed = self.report != self.sent;
        if has_changed {
            self.send();
        } else {
            self.attach();
        }
        has_changed
    }

    /// Sends any new reads. They are urgent only if they withdrew health checks that had passed.
    pub(super) fn send_reads(&mut self) {
        if self.report.passed != self.sent.passed {
            self.send();
        } else if self.report.reads != self.sent.reads {
            self.sent.reads.clone_from(&self.report.reads);
            let reports = &self.context.reports;
            reports.report_reads(&self.task_id, self.report.clone());
        }
    }
}

impl Drop for VersionReporter {
    fn drop(&mut self) {
        self.context.reports.forget_files(&self.task_id);
    }
}
