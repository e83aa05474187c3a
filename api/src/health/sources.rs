//! Rules for secrets that come from a source, or that the cluster generates.

use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
};
use waxseal_cluster::{
    PayloadId, State, abridged, date_time,
    objects::{RefreshReport, Secret, SecretSource},
    secret_name, shell_word,
};

use super::{
    Inputs, Refine, SourceSettings, finding, source_fix, subject, time,
    urgency::{WORK_TIME, retry_severity},
};
use crate::waxseal::sources::mismatch;

const MAX_NAMED_SECRETS: usize = 5;

/// Administrators get one finding for each source and cause. Other roles get one for each of their
/// secrets.
pub(super) fn check(inputs: &Inputs, state: &State, findings: &mut Vec<Finding>) {
    let Some(reports) = inputs.reports.as_ref().map(|it| &it.refreshes) else {
        return;
    };
    let mut by_source = Vec::new();
    for (secret, origin) in state.secrets_with_origin() {
        let Some(report) = reports.get(&secret.id) else {
            continue;
        };
        let (name, error) = (secret_name(secret), &report.error);
        let severity = || match origin.generated() {
            // Only Waxseal changes a generated value, so the old one still works.
            Some(_) => Severity::Warning,
            None => severity(inputs, state, secret, report),
        };
        let text = match origin.generated() {
            _ if !report.is_failing() || !inputs.scope().owns(name) => None,
            Some(_) => Some(format!(
                "the scheduled rotation of secret {name} failed: {error}"
            )),
            None if inputs.is_admin() => {
                by_source.push((origin.driver_name(), severity(), name, report));
                None
            }
            None => Some(format!("secret {name} can't be refreshed: {error}")),
        };
        let failing = text.map(|text| {
            let fix = match origin.generated() {
                Some(_) => {
                    "fix the cause of that error; the leader retries automatically".to_owned()
                }
                None => refresh_fix(origin.driver_name(), report, &shell_word(name)),
            };
            finding(Code::SecretRefreshFailing, text)
                .severity(severity())
                .fix(fix)
        });
        let mismatched =
            mismatch(secret, report).map(|reason| finding(Code::SecretFieldsMismatched, reason));
        let found = failing.into_iter().chain(mismatched);
        findings.extend(found.map(|finding| finding.about(subject("secret", &secret.id, name))));
    }
    by_source.sort_by_key(|(source, severity, name, it)| (*source, it.cause, *severity, *name));
    for failures in
        by_source.chunk_by(|one, other| (one.0, one.3.cause) == (other.0, other.3.cause))
    {
        let (source, severity, name, report) = failures[0];
        let names = Vec::from_iter(failures.iter().map(|(_, _, name, _)| *name));
        let success = match report.succeeded_at.as_ref().and_then(date_time) {
            Some(at) => format!("was last refreshed at {}", time(at)),
            None => "hasn't been refreshed by the current leader".to_owned(),
        };
        let text = format!(
            "source {source} can't refresh {}, so tasks keep the last value; secret {name} \
             {success}, and its last error is: {}",
            abridged(&names, MAX_NAMED_SECRETS),
            report.error
        );
        let fix = refresh_fix(source, report, &format!("--source {}", shell_word(source)));
        let found = finding(Code::SecretRefreshFailing, text).severity(severity);
        findings.push(found.fix(fix).about(subject("source", "", source)));
    }
    let sources = state.sources().filter(|_| inputs.is_admin());
    findings.extend(sources.filter_map(|source| missing_program(state, source)));
}

/// Returns the fix for a failed refresh. `arguments` select the secrets to refresh afterward.
pub(super) fn refresh_fix(source: &str, report: &RefreshReport, arguments: &str) -> String {
    format!(
        "{}; the leader retries automatically, or you can run waxseal secret refresh {arguments}",
        source_fix(report.cause(), SourceSettings::Stored(source))
    )
}

/// Rates a failed refresh by what happens if the retries keep failing.
fn severity(inputs: &Inputs, state: &State, secret: &Secret, report: &RefreshReport) -> Severity {
    let now = inputs.now;
    if let Some(certificate) = state.issued_certificate(secret) {
        let since =
            |start: i64| ::time::Duration::seconds(certificate.not_after.saturating_sub(start));
        return retry_severity(since(now.unix_timestamp()), since(certificate.start));
    }
    // The store may have invalidated the value that the tasks have.
    let may_be_invalid = match report.changes_at.as_ref().and_then(date_time) {
        Some(at) => at <= now,
        None => (state.history(PayloadId::secret(&secret.id))).is_some_and(|it| it.valid_from > 0),
    };
    let since = report.unavailable_since.as_ref().and_then(date_time);
    if may_be_invalid {
        Severity::Critical
    } else if since.is_some_and(|since| now - since <= WORK_TIME) {
        Severity::Notice
    } else {
        Severity::Warning
    }
}

fn missing_program(state: &State, source: &SecretSource) -> Option<Finding> {
    let lacking = state.managers_without_program(source);
    let lacking = Vec::from_iter(lacking.map(|node| state.node_label(node))).join(", ");
    let (name, program) = (
        &source.name,
        source.program().filter(|_| !lacking.is_empty())?,
    );
    let text = format!("a manager has no program for source {name}, so it can't read from it");
    let fix = format!(
        "add {program} to secret-commands in daemon.json and reload the daemon on {lacking}"
    );
    let found = finding(Code::SourceProgramMissing, text).fix(fix);
    Some(found.about(subject("source", "", name)))
}
