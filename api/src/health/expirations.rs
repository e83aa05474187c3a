//! Rules for everything that expires, now or by the time that the client asks about. Certificates
//! that are being renewed automatically don't count.

use time::{Duration, OffsetDateTime};
use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
};
use waxseal_cluster::{
    State, date_time,
    objects::{LimitedToken, Node, NodeReport, NodeState, User},
    plan::is_revoked,
    shell_word,
};

use super::{Inputs, Refine, catalog::describe, finding, node_subject, subject, time};

/// How early to warn about a user's certificate, or about a value that will be erased.
const SHORT_NOTICE: Duration = Duration::WEEK;
/// How early to warn about a certificate from the operator's own CA.
pub(super) const LONG_NOTICE: Duration = Duration::days(14);

pub(super) fn check(inputs: &Inputs, state: &State, findings: &mut Vec<Finding>) {
    findings.extend(
        state
            .nodes()
            .filter_map(|node| node_certificate(inputs, state, node)),
    );
    findings.extend(state.users().filter_map(|it| user_certificate(inputs, it)));
    findings.extend(
        state
            .join_tokens()
            .filter_map(|token| join_token(inputs, state, token)),
    );
    findings.extend(
        state
            .retained_values()
            .filter(|value| value.is_only_copy)
            .filter_map(|value| {
                let end = OffsetDateTime::from_unix_timestamp(value.until).ok()?;
                let (kind, name) = (value.kind, value.name);
                let what = format!("the value of the removed {kind} {name}");
                let found = expiring(
                    inputs,
                    Code::RetainedValueExpiring,
                    &what,
                    end,
                    SHORT_NOTICE,
                )?;
                let found = found.about(subject(kind.as_str(), "", name));
                Some(found.severity(Severity::Notice))
            }),
    );
}

/// Reports the CA certificates that have expired. Each node warns about those that expire soon.
pub(super) fn authorities(inputs: &Inputs, state: &State) -> impl Iterator<Item = Finding> {
    let cas = state.cas().into_iter();
    cas.filter(|ca| ca.validity.has_expired(inputs.horizon()))
        .filter_map(|ca| describe(&ca.expiration(inputs.now)))
        .map(|found| found.severity(Severity::Critical))
}

pub(super) fn api_certificate(inputs: &Inputs, report: &NodeReport, name: &str) -> Option<Finding> {
    let end = date_time(report.api_certificate_expiration.as_ref()?)?;
    let what = format!("a certificate for the TLS port on {name}");
    expiring(
        inputs,
        Code::ApiCertificateExpiring,
        &what,
        end,
        LONG_NOTICE,
    )
}

/// Returns a critical finding if `end` is at or before the time being checked. Otherwise, returns a
/// warning if `end` is less than `notice` from now.
pub(super) fn expiring(
    inputs: &Inputs,
    code: Code,
    what: &str,
    end: OffsetDateTime,
    notice: Duration,
) -> Option<Finding> {
    let severity = if end <= inputs.horizon() {
        Severity::Critical
    } else if end - inputs.now < notice {
        Severity::Warning
    } else {
        return None;
    };
    let verb = if end <= inputs.now {
        "expired"
    } else {
        "expires"
    };
    let text = format!("{what} {verb} at {}", time(end));
    Some(finding(code, text).severity(severity))
}

/// A node renews its certificate before the last fifth of its lifetime, if it can.
fn node_certificate(inputs: &Inputs, state: &State, node: &Node) -> Option<Finding> {
    let records = state
        .certificates_of(&node.id)
        .filter(|record| record.is_issued());
    let newest = records.max_by_key(|record| record.requested_at)?;
    let end = OffsetDateTime::from_unix_timestamp(newest.not_after).ok()?;
    let notice = Duration::seconds((newest.not_after - newest.requested_at) / 10);
    let is_connected = node.status().state() != NodeState::Down;
    let mut problems = inputs
        .report(&node.id)
        .into_iter()
        .flat_map(|report| &report.problems);
    let can_renew = is_connected
        && inputs.has_leader()
        && state.cluster()?.signer_trouble.is_none()
        && !problems.any(|problem| Code::from_name(&problem.code) == Code::RenewalFailed);
    // A certificate that ends with its CA can't be extended, and the CA has its own finding.
    if can_renew && end - inputs.now >= notice
        || is_revoked(state, node, inputs.now)
        || state.node_ca_expiration().is_some_and(|ca| ca <= end)
    {
        return None;
    }
    let name = state.node_label(node);
    let what = format!("the certificate of node {name}");
    let found = expiring(inputs, Code::NodeCertificateExpiring, &what, end, notice)?;
    let found = if is_connected {
        found.run(&["node", "renew", &node.id])
    } else {
        found.fix(format!("start {name}"))
    };
    Some(found.about(node_subject(node)))
}

fn user_certificate(inputs: &Inputs, user: &User) -> Option<Finding> {
    let certificates = user
        .certificates
        .iter()
        .filter(|cert| cert.revoked_at.is_none());
    let dates = certificates.filter_map(|cert| {
        let [end, start] = [cert.not_after, cert.issued_at].map(|at| date_time(&at?));
        Some((end?, start?))
    });
    let (end, start) = dates.max()?;
    let (name, file) = (&user.name, format!("{}.tar", user.name));
    let what = format!("the certificate of user {name}");
    // A certificate for a single job is meant to expire.
    let is_short = end - start <= Duration::DAY;
    let notice = if is_short {
        SHORT_NOTICE
    } else {
        SHORT_NOTICE.min((end - start) / 3)
    };
    let mut found = expiring(inputs, Code::UserCertificateExpiring, &what, end, notice)?;
    if is_short {
        found.severity = Severity::Notice;
    }
    let found = found.run(&["user", "context", name, "--output", &file]);
    let fix = format!(
        "{} with a long enough --ttl; if nobody needs the user, run waxseal user rm {}",
        found.fix,
        shell_word(name)
    );
    Some(found.about(subject("user", &user.id, name)).fix(fix))
}

/// Tokens are meant to expire, so only a forecast lists them.
fn join_token(inputs: &Inputs, state: &State, token: &LimitedToken) -> Option<Finding> {
    let status = state.join_token_status(token, inputs.now.unix_timestamp());
    if !inputs.is_forecast() || !status.is_live() {
        return None;
    }
    let end = date_time(token.expires_at.as_ref()?)?;
    let what = format!("join token {}", token.id);
    let found = expiring(inputs, Code::JoinTokenExpiring, &what, end, Duration::ZERO)?;
    let found = found.fix(format!(
        "to add nodes after it expires, run waxseal join-token create; once you no longer need \
         this token, run waxseal join-token revoke {}",
        token.id
    ));
    let found = found.about(subject("join-token", &token.id, &token.id));
    Some(found.severity(Severity::Notice))
}
