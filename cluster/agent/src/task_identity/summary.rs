//! The state of this node's identities, for metrics and warnings.

use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use waxseal_cluster::problem::{Cause, Deadline, Problem};

use super::record::{Lease, Moment, Record};

/// The state of the identities on this node. It's available without a manager.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IdentitySummary {
    /// Number of tasks that have an identity.
    pub tasks: usize,
    /// When the first certificate expires.
    pub certificate_expiration: Option<OffsetDateTime>,
    /// When the first token file expires.
    pub token_expiration: Option<OffsetDateTime>,
    /// Number of failed attempts to get or write an identity since the daemon started.
    pub failures: u64,
    /// Set if a certificate or token file is past half of its lifetime.
    pub problem: Option<Problem>,
}

/// Summarizes each task's record and its last error.
pub(super) fn summarize(tasks: &[(&Record, Option<&str>)], now: Moment) -> IdentitySummary {
    let first = |leases: &[Lease]| leases.iter().filter_map(|lease| lease.expiration()).min();
    let certificates: Vec<_> = tasks.iter().filter_map(|(it, _)| it.certificate).collect();
    let tokens: Vec<_> = tasks.iter().filter_map(|(it, _)| it.tokens).collect();
    let mut parts = Vec::new();
    for (kind, leases) in [("certificate", &certificates), ("token file", &tokens)] {
        let overdue = leases.iter().filter(|lease| lease.is_overdue(now));
        let overdue: Vec<_> = overdue.copied().collect();
        let Some(expiration) = first(&overdue) else {
            continue;
        };
        let verb = if expiration <= now.wall {
            "expired"
        } else {
            "expires"
        };
        let tasks = match overdue.len() {
            1 => "1 task".to_owned(),
            count => format!("{count} tasks"),
        };
        let time = expiration.format(&Rfc3339).unwrap_or_default();
        parts.push(format!(
            "{kind} renewal is overdue for {tasks} on this node, and the first {kind} {verb} at \
             {time}"
        ));
    }
    let is_overdue = |record: &Record| {
        let mut leases = record.certificate.iter().chain(&record.tokens);
        leases.any(|lease| lease.is_overdue(now))
    };
    let mut overdue = tasks.iter().filter(|(record, _)| is_overdue(record));
    let error = overdue.find_map(|(_, error)| *error);
    parts.extend(error.map(|error| format!("the last attempt failed: {error}")));
    let deadline = |lease: &Lease| {
        let (left, lifetime) = (lease.expiration()? - now.wall, lease.lifetime());
        lease.is_overdue(now).then_some(Deadline { left, lifetime })
    };
    let problem = (!parts.is_empty()).then(|| Problem {
        deadlines: certificates
            .iter()
            .chain(&tokens)
            .filter_map(deadline)
            .collect(),
        ..Cause::IdentityRenewalOverdue.problem(format!("service identities: {}", parts.join("; ")))
    });
    IdentitySummary {
        tasks: tasks.len(),
        certificate_expiration: first(&certificates),
        token_expiration: first(&tokens),
        failures: 0,
        problem,
    }
}
