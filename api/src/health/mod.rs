//! The health model. One pure function, `diagnose`, turns the cluster's state and the nodes'
//! reports into findings, and every interface shows those findings.
//!
//! `gather` collects the inputs, `catalog` describes each code, `urgency` rates unfinished work,
//! and the other modules hold the rules. A node observes its own host and passes the results
//! in as problems, which `local` and `report` turn into findings.

mod absent;
mod audit;
mod catalog;
mod certificates;
mod cluster;
mod containers;
mod data_limit;
mod expirations;
mod gather;
mod identities;
mod local;
mod managers;
mod networks;
mod nodes;
mod production;
mod report;
mod secrets;
mod services;
mod sources;
#[cfg(test)]
mod tests;
mod urgency;
mod volumes;
mod watch;

use std::collections::BTreeMap;

use time::OffsetDateTime;
use waxseal_api_types::{
    WarningCode,
    findings::{Coverage, Finding, Severity, Subject},
};
use waxseal_cluster::{
    State, Watchlist,
    access::{Grant, Scope},
    identity,
    objects::{Node, NodeReport, Role},
    shell_word,
    trust::unlock_key::name_or_id,
};

pub(crate) use self::{
    catalog::{
        SourceSettings, encryption_finding, lockout_step, next_steps, signer_fix, source_fix,
        status_message,
    },
    cluster::describe_exposure,
    gather::check_due,
    local::{local_warnings, warning},
    report::check_promotion,
    urgency::retry_severity,
};
pub use self::{
    catalog::{finding, fix, repair, with_fix},
    gather::{Reach, Request, check},
    report::{encode_problem, reportable},
};
use crate::{
    cluster::{LocalNode, ManagerGroup},
    json::common::time_text,
};

/// Maximum number of findings with the same code in a summary.
const MAX_SUMMARIZED: usize = 3;

/// Everything that the rules look at, except for the state.
pub(crate) struct Inputs<'a> {
    pub(crate) request: &'a Request,
    pub(crate) now: OffsetDateTime,
    pub(crate) hostname: String,
    pub(crate) local: LocalNode,
    /// This node's own report, which is newer than the leader's copy.
    pub(crate) own_report: NodeReport,
    pub(crate) has_session: bool,
    /// Set if this node runs a manager.
    pub(crate) group: Option<ManagerGroup>,
    /// Set if the leader was asked and responded.
    pub(crate) reports: Option<Reports>,
    /// The connection error for each manager that didn't respond, if they were probed.
    pub(crate) probes: Option<BTreeMap<String, String>>,
}

/// What only the leader knows.
pub(crate) struct Reports {
    /// False if the leader failed to send one kind of report.
    pub(crate) is_complete: bool,
    /// True if some nodes haven't reported to this leader yet, as happens just after an election.
    pub(crate) awaits_nodes: bool,
    /// By node ID.
    pub(crate) nodes: BTreeMap<String, NodeReport>,
    pub(crate) identities: identity::Reports,
    pub(crate) refreshes: waxseal_cluster::sources::Reports,
}

/// The result of a health check.
#[derive(Debug, Default)]
pub struct Findings {
    /// What the findings are based on.
    pub coverage: Coverage,
    /// True if the other managers would unlock this one if it restarted now.
    pub(crate) peers_would_unlock: bool,
    /// Findings that this node's state and warnings already describe.
    own: Vec<Finding>,
    /// Findings about the rest of the cluster.
    cluster: Vec<Finding>,
}

/// Returns the findings that the client may see. `state` is `None` unless this node is a running
/// manager. Services that aren't due in `watchlist` are known to have no findings.
pub(crate) fn diagnose(
    inputs: &Inputs,
    state: Option<&State>,
    watchlist: &mut Watchlist,
) -> Findings {
    // A removed manager's state is outdated, and advice based on it could harm the cluster.
    let state = state.filter(|_| !inputs.local.is_rejected());
    let mut own = local::findings(inputs, state);
    let mut all = Vec::new();
    if let Some(state) = state {
        let due = watchlist.due(state, inputs.now);
        own.extend(expirations::authorities(inputs, state));
        absent::check(inputs, state, &mut all);
        nodes::check(inputs, state, &mut all);
        managers::check(inputs, state, &mut all);
        cluster::check(inputs, state, &mut all);
        networks::check(state, &mut all);
        services::check(inputs, state, &due, &mut all);
        secrets::check(inputs, state, &due, &mut all);
        sources::check(inputs, state, &mut all);
        certificates::check(inputs, state, &mut all);
        identities::check(inputs, state, &due, &mut all);
        expirations::check(inputs, state, &mut all);
        all.extend(audit::short_history(inputs, state));
        all.extend(data_limit::check(state));
        if inputs.request.production {
            production::check(inputs, state, &mut all);
        }
        watch::rest_healthy(state, &due, &all, watchlist);
    } else {
        all.extend(nodes::own_clock(inputs));
        all.extend(production::unchecked(inputs));
    }
    containers::check(inputs, state, &mut all);
    own.extend(
        expirations::api_certificate(inputs, &inputs.own_report, &inputs.own_name(state))
            .map(|finding| finding.about(inputs.own_subject())),
    );
    for findings in [&mut own, &mut all] {
        findings.retain(|finding| inputs.is_admin() || catalog::is_public(finding.code));
        if let Some(state) = state {
            let adjust = |finding| urgency::in_context(inputs, state, finding);
            *findings = std::mem::take(findings).into_iter().map(adjust).collect();
            volumes::add_cautions(inputs, state, findings);
        }
        findings.sort_by_key(order);
    }
    let coverage = match (state, &inputs.reports) {
        (None, _) => Coverage::Node,
        (Some(_), None) => Coverage::LocalState,
        (Some(_), Some(_)) => Coverage::Cluster,
    };
    Findings {
        coverage,
        peers_would_unlock: coverage == Coverage::Cluster
            && state.is_some_and(|state| managers::peers_would_unlock(inputs, state)),
        own,
        cluster: all,
    }
}

/// Returns the code of a problem, unless it only explains the node's state.
pub fn code(problem: &waxseal_cluster::problem::Problem) -> Option<WarningCode> {
    catalog::code(&problem.cause)
}

/// Puts the worst findings first, and then causes before their effects.
fn order(finding: &Finding) -> (Severity, u8) {
    (finding.severity, catalog::causal_order(finding.code))
}

impl Findings {
    /// Returns all findings, worst first.
    pub fn into_list(self) -> Vec<Finding> {
        let mut all = self.cluster;
        let mut own: Vec<Finding> = Vec::new();
        // A node warns about a CA certificate that the rules for the state may report too.
        for finding in self.own {
            let is_same_ca = |other: &Finding| {
                other.code == WarningCode::IdentityRootValidity
                    && other.code == finding.code
                    && other.severity <= finding.severity
            };
            let is_same = |other: &Finding| other.explanation == finding.explanation;
            if !all.iter().any(is_same_ca) && !own.iter().any(is_same) {
                own.push(finding);
            }
        }
        all.splice(..0, own);
        all.sort_by_cached_key(|finding| {
            (order(finding), finding.code, finding.subject.name.clone())
        });
        all
    }

    /// Returns the problems in the rest of the cluster, with only a few of each kind.
    pub(crate) fn summary(&self) -> Vec<Finding> {
        let is_problem = |finding: &&Finding| {
            finding.severity != Severity::Notice || finding.code == WarningCode::RootRotationWaiting
        };
        let mut counts: BTreeMap<WarningCode, usize> = BTreeMap::new();
        let (mut shown, mut omitted) = (Vec::new(), Vec::new());
        // These have no counterpart among the node's own warnings.
        let own = self.own.iter().filter(|finding| {
            [
                WarningCode::CheckIncomplete,
                WarningCode::NodeRejected,
                WarningCode::ApiCertificateExpiring,
            ]
            .contains(&finding.code)
        });
        for finding in own.chain(&self.cluster).filter(is_problem) {
            let count = counts.entry(finding.code).or_default();
            *count += 1;
            let list = if *count > MAX_SUMMARIZED {
                &mut omitted
            } else {
                &mut shown
            };
            list.push(finding);
        }
        let rest = omitted.first().map(|other| {
            let count = waxseal_cluster::counted(omitted.len(), "more problem");
            finding(other.code, format!("this summary omits {count}")).run(&["doctor"])
        });
        shown.into_iter().cloned().chain(rest).collect()
    }
}

impl Inputs<'_> {
    /// Returns the time for which expirations are checked.
    fn horizon(&self) -> OffsetDateTime {
        self.now.saturating_add(self.request.ahead)
    }

    fn is_forecast(&self) -> bool {
        self.request.ahead.is_positive()
    }

    fn grant(&self) -> &Grant {
        &self.request.grant
    }

    fn scope(&self) -> &Scope {
        &self.grant().scope
    }

    fn is_admin(&self) -> bool {
        self.grant().role == Role::Admin
    }

    fn has_leader(&self) -> bool {
        self.group
            .as_ref()
            .is_some_and(|group| group.leader.is_some())
    }

    /// Returns a node's latest report, if it is known.
    fn report(&self, node_id: &str) -> Option<&NodeReport> {
        if node_id == self.local.node_id {
            return Some(&self.own_report);
        }
        self.reports.as_ref()?.nodes.get(node_id)
    }

    /// Returns this node's name for messages.
    fn own_name(&self, state: Option<&State>) -> String {
        let label =
            state.and_then(|state| Some(state.node_label(state.node(&self.local.node_id)?)));
        label.unwrap_or_else(|| self.hostname.clone())
    }

    fn own_subject(&self) -> Subject {
        subject("node", &self.local.node_id, &self.hostname)
    }
}

pub(crate) fn subject(kind: &str, id: &str, name: &str) -> Subject {
    Subject {
        kind: kind.to_owned(),
        id: id.to_owned(),
        name: name.to_owned(),
    }
}

/// Formats a time without fractions of a second.
fn time(at: OffsetDateTime) -> String {
    time_text(at.replace_nanosecond(0).unwrap_or(at)).0
}

fn node_subject(node: &Node) -> Subject {
    subject("node", &node.id, name_or_id(node))
}

/// Replaces the defaults that [`finding`] takes from the catalog.
pub(crate) trait Refine: Sized {
    fn about(self, subject: Subject) -> Self;
    fn severity(self, severity: Severity) -> Self;
    /// Makes a command the fix.
    fn run(self, arguments: &[&str]) -> Self;
    /// Sets a command that shows details, and mentions it after the fix.
    fn inspect(self, arguments: &[&str]) -> Self;
    /// Replaces the fix's text, and keeps its command.
    fn fix(self, text: impl Into<String>) -> Self;
    /// Marks the finding as a notice that should clear without help.
    fn in_progress(self) -> Self;
}

impl Refine for Finding {
    fn about(self, subject: Subject) -> Finding {
        Finding { subject, ..self }
    }

    fn severity(self, severity: Severity) -> Finding {
        Finding { severity, ..self }
    }

    fn run(self, arguments: &[&str]) -> Finding {
        let words: Vec<_> = arguments.iter().map(shell_word).collect();
        Finding {
            fix: format!("run waxseal {}", words.join(" ")),
            command: arguments.iter().map(|&arg| arg.to_owned()).collect(),
            ..self
        }
    }

    fn inspect(self, arguments: &[&str]) -> Finding {
        let (action, found) = (self.fix.clone(), self.run(arguments));
        let fix = format!("{action}; for details, {}", found.fix);
        found.fix(fix)
    }

    fn fix(self, text: impl Into<String>) -> Finding {
        let fix = text.into();
        Finding { fix, ..self }
    }

    fn in_progress(self) -> Finding {
        Finding {
            severity: Severity::Notice,
            in_progress: true,
            ..self
        }
    }
}
