//! Secrets and configs: where they come from, their versions, and which tasks have which version.
//!
//! The API never returns a secret's value, and the console doesn't decode a config's data.

pub(super) mod detail;
pub(super) mod list;

use std::collections::HashMap;

use maud::{Html, html};
use waxseal_api_types::{
    WarningCode,
    findings::Finding,
    sources::{Origins, RetainedValue, SecretOrigin},
    versions::{CurrentValue, Progress, Rollout, StoredCertificate, Unused},
};
use waxseal_client::Error;
pub(super) use waxseal_client::PayloadKind as Kind;
use waxseal_text::shell_word;

use super::{STACK_READERS, attention::badge};
use crate::{
    context::Context,
    docker::{Payload, stack},
    html::{Tone, counted, dates, note, number, text},
};

/// Includes objects no matter how recently they were used.
const ANY_AGE: &str = "seconds=0";
/// The driver name of a secret whose value the cluster generates.
const GENERATED: &str = "generate";

/// What Docker's API doesn't say about the objects of one kind. The maps are by ID.
struct Details {
    certificates: HashMap<String, StoredCertificate>,
    origins: HashMap<String, SecretOrigin>,
    unused: HashMap<String, Unused>,
    values: HashMap<String, CurrentValue>,
    retained: Vec<RetainedValue>,
}

impl Details {
    async fn read(cx: &Context<'_>, kind: Kind) -> Result<Details, Error> {
        let (
            certificates,
            Origins {
                secrets,
                mut retained,
            },
            unused,
            values,
        ) = tokio::try_join!(
            cx.read_for(STACK_READERS, cx.api.stored_certificates(kind)),
            cx.read_for(STACK_READERS, cx.api.secret_origins()),
            cx.read_as_admin(cx.api.unused(kind).query(ANY_AGE)),
            cx.read_if_supported(STACK_READERS, cx.api.current_values(kind)),
        )?;
        retained.retain(|value| value.is_config == (kind == Kind::Config));
        Ok(Details {
            certificates: (certificates.into_iter())
                .map(|it| (it.id.clone(), it))
                .collect(),
            origins: secrets.into_iter().map(|it| (it.id.clone(), it)).collect(),
            unused: unused.into_iter().map(|it| (it.id.clone(), it)).collect(),
            values: values.into_iter().map(|it| (it.id.clone(), it)).collect(),
            retained,
        })
    }

    /// Returns the findings about an object, and those about its source that affect it.
    fn findings<'a>(&self, cx: &'a Context, id: &str) -> Vec<&'a Finding> {
        let origin = self.origins.get(id);
        cx.findings_where(|Finding { subject, code, .. }| match origin {
            Some(origin) if subject.kind == "source" && subject.name == origin.driver => {
                origin.status.failing || *code != WarningCode::SecretRefreshFailing
            }
            _ => subject.id == id,
        })
    }

    /// Describes when an object's value last changed, if the daemon reports it.
    fn last_change(&self, cx: &Context, id: &str) -> Option<Html> {
        let value = self.values.get(id)?;
        Some(html! {
            @if let Some(at) = &value.changed_at { (dates::relative(cx, at)) } @else { "Not recorded" }
            @if value.is_restored() {
                span.note { "Rolled back to a value from " (dates::relative(cx, &value.created_at)) }
            }
        })
    }

    /// Describes when the certificate in an object expires, if it contains one.
    fn expiration(&self, cx: &Context, id: &str) -> Option<Html> {
        Some(match &self.certificates.get(id)?.expires_at {
            Some(time) => dates::expiration(cx, time),
            None => Tone::Warn.badge("not issued yet"),
        })
    }
}

/// Returns the worst finding that won't clear without help. Even a notice counts, because it means
/// that the tasks don't have the value that someone gave them.
fn concern<'a>(findings: &[&'a Finding]) -> Option<&'a Finding> {
    findings.iter().find(|it| !it.in_progress).copied()
}

/// Returns true if the page of secrets or of configs lists something under "Needs attention".
pub(super) fn need_attention(cx: &Context) -> bool {
    let kinds = [Kind::Secret, Kind::Config].map(Kind::noun);
    let findings = cx.findings_where(|Finding { subject, .. }| {
        kinds.contains(&subject.kind.as_str()) && !subject.id.is_empty()
    });
    concern(&findings).is_some()
}

fn tone(progress: Progress) -> Tone {
    match progress {
        Progress::Blocked => Tone::Warn,
        Progress::Updating | Progress::Monitoring => Tone::Busy,
        Progress::UpToDate => Tone::Good,
    }
}

/// Describes how far the current version's rollout is.
fn status(rollout: &Rollout, findings: &[&Finding]) -> Html {
    let (done, tasks, progress) = (rollout.updated_tasks, rollout.tasks, rollout.progress());
    let share = note(&format!("{} of {} updated", number(done), number(tasks)));
    match (progress, concern(findings)) {
        _ if rollout.rejected => html! { (Tone::Bad.badge("version rejected")) (share) },
        (Progress::UpToDate, None) => {
            Tone::Good.badge(&format!("{} up to date", counted(tasks, "task")))
        }
        (Progress::UpToDate, Some(_)) => note(&format!(
            "{} on version {}",
            counted(tasks, "task"),
            rollout.version
        )),
        (_, concern) => html! { (badge((tone(progress), progress.label()), concern)) (share) },
    }
}

/// Describes where an object's value comes from, and how its refreshes went.
fn source(cx: &Context, secret: &Payload, origin: Option<&SecretOrigin>) -> Html {
    let Some(origin) = origin else {
        return match stack(&secret.spec.labels) {
            "" => text("Manual"),
            stack => html! { "Stack " (text(stack)) },
        };
    };
    let status = &origin.status;
    html! {
        @if origin.driver == GENERATED { "Generated" } @else { (text(&origin.driver)) }
        @if status.failing { " " (Tone::Bad.badge("failing")) (note(&status.last_error)) }
        @if status.overridden {
            " " (Tone::Warn.badge("overridden"))
            (note(&format!(
                "To use the store's value, run `waxseal secret refresh --force {}`",
                shell_word(&secret.spec.name),
            )))
        }
        @if let Some(at) = &status.last_success {
            @let verb = if status.overridden { "Checked " } else { "Refreshed " };
            span.note { (verb) (dates::relative(cx, at)) }
        }
        @if let Some(at) = &origin.next_rotation {
            span.note { "Rotates " (dates::relative(cx, at)) }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::context::test_options;

    #[test]
    fn an_overridden_value_is_not_shown_as_refreshed() {
        let origin =
            json!({"status": {"last_success": "2026-03-01T11:55:00Z", "overridden": true}});
        let origin = serde_json::from_value(origin).unwrap();
        let secret = serde_json::from_value(json!({"Spec": {"Name": "db"}})).unwrap();
        let options = test_options();
        let shown = source(&Context::new(&options, ""), &secret, Some(&origin)).into_string();
        assert!(shown.contains("Overridden"), "{shown}");
        assert!(shown.contains("secret refresh --force db"), "{shown}");
        assert!(!shown.contains("Refreshed"), "{shown}");
    }

    #[test]
    fn a_failing_source_shows_its_error_and_its_last_success() {
        let origin = json!({"driver": "vault1", "status": {
            "last_success": "2026-03-01T11:55:00Z", "last_error": "<sealed>", "failing": true,
        }});
        let origin = serde_json::from_value(origin).unwrap();
        let options = test_options();
        let cx = Context::new(&options, "");
        let shown = source(&cx, &Payload::default(), Some(&origin)).into_string();
        for part in ["vault1", "Failing", "&lt;sealed&gt;", "5 minutes ago"] {
            assert!(shown.contains(part), "{shown}");
        }
    }
}
