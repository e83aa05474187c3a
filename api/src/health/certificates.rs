//! Rules for the certificates that secrets and configs contain. They reveal only dates.

use std::collections::BTreeSet;

use prost_types::Timestamp;
use waxseal_api_types::{WarningCode as Code, findings::Finding};
use waxseal_cluster::{
    PayloadId, State, abridged,
    objects::{Secret, Service, Task},
    secret_name, service_name, shell_word, task_name,
};
use waxseal_secrets::Kind;

use super::{
    Inputs, Refine,
    expirations::{LONG_NOTICE, expiring},
    finding,
    sources::refresh_fix,
    subject,
    urgency::WORK_TIME,
};

/// With the value `ignore`, this label turns off the warning for one secret or config.
const EXPIRY_LABEL: &str = "waxseal.expiry";
const MAX_NAMED_SERVICES: usize = 3;

pub(super) fn check(inputs: &Inputs, state: &State, findings: &mut Vec<Finding>) {
    let objects = state
        .payloads(Kind::Secret)
        .chain(state.payloads(Kind::Config));
    findings.extend(objects.filter_map(|object| expiration(inputs, state, object)));
    let secrets = state.secrets_with_origin().filter(|(secret, origin)| {
        state.certificate_request(origin).is_some() && inputs.scope().sees::<Secret>(state, secret)
    });
    findings.extend(secrets.filter_map(|(secret, _)| pending(inputs, state, secret)));
}

/// Reports a secret from an ACME source until it and all of its tasks have a real certificate.
fn pending(inputs: &Inputs, state: &State, secret: &Secret) -> Option<Finding> {
    let (name, object) = (secret_name(secret), PayloadId::secret(&secret.id));
    let mut since = secret.origin_since();
    let found = if let Some(certificate) = state.issued_certificate(secret) {
        let mut tasks = state
            .tasks_with(object)
            .filter(|task| inputs.scope().sees::<Task>(state, task));
        let task = tasks.find(|task| state.serves_placeholder(task, object))?;
        since = since.max(certificate.start);
        let text = format!(
            "task {} still uses the placeholder of secret {name}",
            task_name(task)
        );
        finding(Code::CertificatePending, text)
            .fix(
                "wait for the rollout; if the program doesn't reload the file, add a label such \
                 as waxseal.secrets.signal=HUP to its service, and run waxseal service update \
                 --force SERVICE",
            )
            .inspect(&["secret", "ps", name])
    } else {
        let data = if secret.has_placeholder() {
            "a self-signed placeholder"
        } else {
            "its previous data"
        };
        let text =
            format!("secret {name} is waiting for a certificate from the CA, and has only {data}");
        let arguments = format!("--wait {}", shell_word(name));
        let fix = failure_fix(inputs, secret, &arguments).unwrap_or_else(|| {
            format!("wait for the order with waxseal secret refresh {arguments}")
        });
        finding(Code::CertificatePending, text)
            .fix(fix)
            .inspect(&["secret", "inspect", name])
    };
    let since = Timestamp {
        seconds: since,
        nanos: 0,
    };
    let found = inputs.unless_overdue(Some(since), WORK_TIME, found);
    Some(found.about(subject("secret", object.id, name)))
}

/// Returns the fix for a secret's last order, if that order failed.
fn failure_fix(inputs: &Inputs, secret: &Secret, arguments: &str) -> Option<String> {
    let report = inputs.reports.as_ref()?.refreshes.get(&secret.id)?;
    let source = secret.origin.as_ref()?.driver_name();
    (report.is_failing() && inputs.scope().owns(secret_name(secret)))
        .then(|| refresh_fix(source, report, arguments))
}

/// Reports the worst of the versions that are in use.
fn expiration(inputs: &Inputs, state: &State, object: PayloadId<'_>) -> Option<Finding> {
    let mut in_use = state.versions().lifetimes_in_use(object);
    if in_use.is_empty() || !inputs.scope().sees_payload(state, object) {
        return None;
    }
    let annotations = state.payload_annotations(object)?;
    if annotations
        .labels
        .get(EXPIRY_LABEL)
        .is_some_and(|value| value == "ignore")
    {
        return None;
    }
    let services = state
        .services_using(object)
        .filter_map(|id| state.service(id));
    let services = services.filter(|service| inputs.scope().sees::<Service>(state, service));
    let services: BTreeSet<_> = services.map(|service| service_name(service)).collect();
    let users = match abridged(&Vec::from_iter(services), MAX_NAMED_SERVICES) {
        names if names.is_empty() => names,
        names => format!(" (used by {names})"),
    };
    let (kind, name, current) = (
        object.kind,
        &annotations.name,
        state.current_version(object),
    );
    let secret = state.secret(object.id).filter(|_| kind == Kind::Secret);
    let issued = secret.and_then(|secret| state.issued_certificate(secret));
    let report = inputs
        .reports
        .as_ref()
        .and_then(|reports| reports.refreshes.get(object.id));
    let is_renewed = issued.is_some_and(|issued| issued.version == current)
        && report.is_some_and(|report| !report.is_failing());
    in_use.sort_by_key(|(version, lifetime)| (lifetime.not_after, *version != current));
    in_use.into_iter().find_map(|(version, lifetime)| {
        let what = format!("the certificate in version {version} of {kind} {name}{users}");
        let notice = LONG_NOTICE.min((lifetime.not_after - lifetime.not_before) / 4);
        // A forecast assumes that a renewal that works today keeps working.
        if is_renewed && version == current && lifetime.not_after - inputs.now >= notice {
            return None;
        }
        let code = Code::StoredCertificateExpiring;
        let found = expiring(inputs, code, &what, lifetime.not_after, notice)?;
        let word = shell_word(name);
        let fix = if version == current && issued.is_some() {
            let arguments = format!("--force --wait {word}");
            secret
                .and_then(|secret| failure_fix(inputs, secret, &arguments))
                .unwrap_or_else(|| format!("run waxseal secret refresh {arguments}"))
        } else if version == current && secret.is_some_and(|secret| secret.origin.is_some()) {
            format!("renew the certificate in its store, and run waxseal secret refresh {word}")
        } else if version == current {
            format!("renew the certificate, and run waxseal {kind} update {word} FILE")
        } else {
            "replace the tasks that still have this version with waxseal service update --force \
             SERVICE"
                .to_owned()
        };
        let found = found.fix(fix).inspect(&[kind.as_str(), "ps", name]);
        Some(found.about(subject(kind.as_str(), object.id, name)))
    })
}
