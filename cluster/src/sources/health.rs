//! Summarizes the leader's reports on refreshes.

use std::collections::BTreeMap;

use prost_types::Timestamp;

use crate::{
    State,
    objects::{RefreshReport, refresh_report::Outcome, timestamps::instant},
};

/// The leader's reports, by secret ID.
pub type Reports = BTreeMap<String, RefreshReport>;

/// The state of the secrets that come from one source.
#[derive(Clone, Debug, Default)]
pub struct SourceHealth {
    /// The number of secrets.
    pub secrets: usize,
    /// The number of secrets whose last refresh failed.
    pub failing: usize,
    /// The most recent success of any secret.
    pub succeeded_at: Option<Timestamp>,
    /// The report with the most recent error. Secrets that are still failing take precedence.
    pub last_failure: Option<RefreshReport>,
}

impl RefreshReport {
    /// Returns true if the most recent refresh failed.
    pub fn is_failing(&self) -> bool {
        self.outcome() == Outcome::Failed
    }
}

impl State {
    /// Returns the state of every source's secrets, by source.
    pub fn source_health(&self, reports: &Reports) -> BTreeMap<String, SourceHealth> {
        let sources = self.sources();
        let mut all: BTreeMap<_, _> = sources
            .map(|source| (source.name.clone(), SourceHealth::default()))
            .collect();
        let rank = |report: &RefreshReport| {
            Some((report.is_failing(), instant(report.failed_at.as_ref()?)))
        };
        for (secret, origin) in self.secrets_with_origin() {
            let Some(health) = all.get_mut(origin.driver_name()) else {
                continue;
            };
            health.secrets += 1;
            let Some(report) = reports.get(&secret.id) else {
                continue;
            };
            health.failing += usize::from(report.is_failing());
            let successes = [health.succeeded_at, report.succeeded_at];
            health.succeeded_at = successes.into_iter().flatten().max_by_key(instant);
            if rank(report) > health.last_failure.as_ref().and_then(rank) {
                health.last_failure = Some(report.clone());
            }
        }
        all
    }
}
