//! Keeps what each connected node has reported about its own health.

use time::OffsetDateTime;
use tonic::Request;
use waxseal_cluster::{escape_for_display, objects::NodeReport};
use waxseal_wire::swarmkit::HeartbeatRequest;

use super::{Session, Sessions, clock::millis};

/// Maximum number of problems per node. A node has fewer kinds of problems than this.
const MAX_PROBLEMS: usize = 16;
/// Maximum length of a problem's code, message, or cause, in characters.
const MAX_TEXT_CHARS: usize = 600;
/// Maximum length of an ID or a task's name, which consists of a service name and two IDs.
const MAX_NAME_CHARS: usize = 128;

impl Session {
    /// Stores the report in a heartbeat, if it has one. Returns the clock offset in milliseconds.
    pub(super) fn record_health(
        &self,
        mut request: Request<HeartbeatRequest>,
        now: OffsetDateTime,
    ) -> i64 {
        let ahead = self
            .clock
            .record(&request)
            .map_or(0, |theirs| millis(theirs - now));
        if let Some(mut report) = request.get_mut().report.take() {
            report.node_id.clone_from(&self.node_id);
            report.ahead_millis = ahead;
            sanitize_report(&mut report);
            *self.health.lock() = Some(Box::new(report));
        }
        ahead
    }
}

impl Sessions {
    /// Returns the latest report of each node that has a session.
    pub(crate) fn health_reports(&self) -> Vec<NodeReport> {
        let report = |session: &Session| session.health.lock().as_deref().cloned();
        self.all().iter().filter_map(|it| report(it)).collect()
    }
}

/// Limits the size of a report, and makes it safe to print.
pub(crate) fn sanitize_report(report: &mut NodeReport) {
    // The node's record has these.
    report.advertised = None;
    report.routes = None;
    report.problems.truncate(MAX_PROBLEMS);
    report.problems.shrink_to_fit();
    for problem in report
        .problems
        .iter_mut()
        .chain(&mut report.promotion_problem)
    {
        // The catalog escapes a fix after it has added the cause's details.
        if problem.cause.len() > MAX_TEXT_CHARS {
            problem.cause = String::new();
        }
        for text in [
            &mut problem.code,
            &mut problem.message,
            &mut problem.severity,
        ] {
            let escaped = escape_for_display(text, &[]);
            *text = escaped.chars().take(MAX_TEXT_CHARS).collect();
        }
    }
    report.containers.truncate(NodeReport::MAX_CONTAINERS);
    report.containers.shrink_to_fit();
    for it in &mut report.containers {
        // These values appear in commands that an operator may paste into a shell.
        for name in [
            &mut it.task_id,
            &mut it.task_name,
            &mut it.container_id,
            &mut it.service_id,
        ] {
            let plain = name
                .chars()
                .filter(|c| c.is_ascii_alphanumeric() || "._-".contains(*c));
            *name = plain
                .skip_while(|c| *c == '-')
                .take(MAX_NAME_CHARS)
                .collect();
        }
    }
}

#[cfg(test)]
mod tests {
    use waxseal_cluster::objects::{ContainerProblem, NodeProblem};

    use super::*;

    #[test]
    fn a_report_is_limited_and_escaped() {
        let problem = NodeProblem {
            code: "low_disk_space".to_owned(),
            message: "\x1b[2J".repeat(1000),
            ..NodeProblem::default()
        };
        let container = ContainerProblem {
            container_id: " --x; $(y)".to_owned(),
            ..ContainerProblem::default()
        };
        let mut report = NodeReport {
            containers: vec![container; 100],
            problems: vec![problem; 100],
            ..NodeReport::default()
        };
        sanitize_report(&mut report);
        assert_eq!(report.problems.len(), MAX_PROBLEMS);
        assert_eq!(report.containers.len(), NodeReport::MAX_CONTAINERS);
        assert_eq!(report.containers[0].container_id, "xy");
        let problem = &report.problems[0];
        assert_eq!(problem.code, "low_disk_space");
        assert!(problem.message.starts_with("\\u{1b}[2J"));
        assert_eq!(problem.message.len(), MAX_TEXT_CHARS);
    }
}
