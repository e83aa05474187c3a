//! Collects findings.

use std::collections::BTreeSet;

use waxseal_cluster::is_safe_to_display;

use super::{Finding, Severity};

/// Findings, most severe first and without duplicates.
#[derive(Default)]
pub(super) struct Findings(BTreeSet<Finding>);

impl Findings {
    pub(super) fn block(&mut self, code: &'static str, object: &str, problem: &str, fix: &str) {
        self.add(Severity::Blocker, code, object, problem, fix);
    }

    pub(super) fn notice(&mut self, code: &'static str, object: &str, problem: &str, fix: &str) {
        self.add(Severity::Notice, code, object, problem, fix);
    }

    pub(super) fn add(
        &mut self,
        severity: Severity,
        code: &'static str,
        object: &str,
        problem: &str,
        fix: &str,
    ) {
        self.0.insert(finding(severity, code, object, problem, fix));
    }

    pub(super) fn is_blocked(&self) -> bool {
        let first = self.0.first();
        first.is_some_and(|first| first.severity == Severity::Blocker)
    }

    pub(super) fn into_list(self) -> Vec<Finding> {
        self.0.into_iter().collect()
    }
}

impl Severity {
    pub(super) fn blocker_if(breaks: bool) -> Severity {
        if breaks {
            Severity::Blocker
        } else {
            Severity::Notice
        }
    }
}

pub(super) fn finding(
    severity: Severity,
    code: &'static str,
    object: &str,
    problem: &str,
    fix: &str,
) -> Finding {
    Finding {
        severity,
        code,
        object: printable(object),
        problem: printable(problem),
        fix: printable(fix),
    }
}

/// Replaces control characters, because names come from untrusted files and reach a terminal.
pub(super) fn printable(text: &str) -> String {
    text.replace(|c| !is_safe_to_display(c), "?")
}
