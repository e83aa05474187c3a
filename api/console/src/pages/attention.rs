//! Shows the daemon's findings as a banner, counts, and notices. The console doesn't decide what is
//! a problem.
//!
//! A command is never copied out of a finding's text, which can contain text that nodes chose, and
//! commands for other hosts.

use maud::{Html, html};
use waxseal_api_types::{
    WarningCode,
    findings::{Finding, Severity, Subject},
};

use super::Section;
use crate::{
    context::Context,
    html::{Tone, banner, command, counted, icon, link, note, number, sentence, text},
};

/// Maximum number of findings shown with the same code.
const MAX_ALIKE: usize = 5;
/// Maximum number of findings shown in a table cell.
const MAX_FLAGS: usize = 3;

/// Returns a banner if there are critical findings. `path` is the current page.
pub(crate) fn alarm(cx: &Context, path: &str) -> Html {
    let mut critical = cx
        .problems()
        .filter(|finding| finding.severity == Severity::Critical);
    let Some(first) = critical.next() else {
        return html! {};
    };
    let more = critical.count();
    let body = html! {
        (text(&first.title))
        @if !first.subject.name.is_empty() { " (" (text(&first.subject.name)) ")" }
        @if more > 0 { ", and " (number(more)) " more" }
        ". "
        @if !path.is_empty() { a href="./" { "Show the fixes" } }
    };
    banner(&counted(more + 1, "critical problem"), body)
}

/// Returns the number of problems in a section, in the tone of the worst. The overview has all.
pub(crate) fn tally(cx: &Context, section: &Section) -> Html {
    let mut problems = cx.problems().filter(|it| belongs_to(it, section.path));
    let Some(worst) = problems.next() else {
        return html! {};
    };
    let count = problems.count() + 1;
    html! {
        span.tally.(tone(worst).name()) role="img" aria-label=(counted(count, "problem")) {
            (number(count))
        }
    }
}

/// Returns true if the section at this path shows what the finding is about.
pub(super) fn belongs_to(finding: &Finding, path: &str) -> bool {
    use WarningCode::{
        ApiCertificateExpiring, AuditLogIncomplete, AuditLogShort, ExternalCaFailing,
        IdentitiesExpiring, IdentitiesNeedUnlock, IdentitiesNotYetValid, IdentityRootValidity,
        IdentityRotationWaiting, NodeCaCompromised, NodeCaExpiring, NodeCaRejected,
        NodeCertificateExpiring, NodeRevoked, NodesAwaitApproval, RenewalFailed,
        RootRotationWaiting, UserCaExpiring,
    };
    matches!(
        (path, finding.subject.kind.as_str(), finding.code),
        ("", ..)
            | ("nodes", "node", _)
            | ("secrets", "secret" | "source", _)
            | ("configs", "config", _)
            | ("services", "service", _)
            | ("audit", _, AuditLogIncomplete | AuditLogShort)
            | ("certificates", "user" | "join-token", _)
            | (
                "certificates",
                _,
                ApiCertificateExpiring
                    | ExternalCaFailing
                    | IdentitiesExpiring
                    | IdentitiesNeedUnlock
                    | IdentitiesNotYetValid
                    | IdentityRootValidity
                    | IdentityRotationWaiting
                    | NodeCaCompromised
                    | NodeCaExpiring
                    | NodeCaRejected
                    | NodeCertificateExpiring
                    | NodeRevoked
                    | NodesAwaitApproval
                    | RenewalFailed
                    | RootRotationWaiting
                    | UserCaExpiring
            )
    )
}

/// Returns a badge for an object's state. If the object has a problem, the daemon's severity
/// replaces the state's own tone, so the badge is never green.
pub(super) fn badge((own, state): (Tone, &str), problem: Option<&Finding>) -> Html {
    match (own, problem) {
        (_, None) => own.badge(state),
        (Tone::Good, Some(_)) => Tone::Quiet.badge(state),
        (_, Some(problem)) => tone(problem).badge(state),
    }
}

/// Returns the titles of an object's findings for a table cell. `explains` adds the explanations.
pub(super) fn flags(findings: &[&Finding], explains: bool) -> Html {
    html! {
        @for finding in findings.iter().take(MAX_FLAGS) {
            div data-id=(finding.code.name()) {
                @let tone = tone(finding).name();
                p.flag.(tone) { (icon(tone)) span { (text(&finding.title)) } }
                @if explains { div.note { (sentence(&finding.explanation)) } }
            }
        }
        @if findings.len() > MAX_FLAGS {
            (note(&format!("And {} more", number(findings.len() - MAX_FLAGS))))
        }
    }
}

/// Returns a notice for each finding. `names` adds each subject's name, with a link to its page.
pub(super) fn notices<'a>(
    cx: &Context,
    findings: impl IntoIterator<Item = &'a Finding>,
    names: bool,
) -> Html {
    let findings: Vec<_> = findings.into_iter().collect();
    html! {
        @for alike in findings.chunk_by(|a, b| (a.code, a.severity) == (b.code, b.severity)) {
            @for finding in alike.iter().take(MAX_ALIKE) {
                @let Subject { id, name, .. } = &finding.subject;
                @let id = format!("{} {id} {name}", finding.code.name());
                (tone(finding).notice_about(&id, title(cx, finding, names), body(cx, finding)))
            }
            @if alike.len() > MAX_ALIKE {
                @let title = format!("{} more like this", number(alike.len() - MAX_ALIKE));
                (tone(alike[0]).notice(title, command(cx, &["doctor"])))
            }
        }
    }
}

pub(super) fn tone(finding: &Finding) -> Tone {
    match finding.severity {
        Severity::Critical => Tone::Bad,
        Severity::Warning => Tone::Warn,
        Severity::Notice if finding.in_progress => Tone::Busy,
        Severity::Notice => Tone::Quiet,
    }
}

fn title(cx: &Context, finding: &Finding, names: bool) -> Html {
    let Subject { kind, id, name } = &finding.subject;
    html! {
        (text(&finding.title))
        @if names && !(id.is_empty() && name.is_empty()) { ": " (link(cx, kind, id, name)) }
    }
}

/// Returns a finding's explanation and its fix.
pub(super) fn body(cx: &Context, finding: &Finding) -> Html {
    let words: Vec<&str> = finding.command.iter().map(String::as_str).collect();
    let is_only_command = finding.fix == format!("run waxseal {}", words.join(" "));
    html! {
        (sentence(&finding.explanation))
        @if !is_only_command { div.fix { (sentence(&finding.fix)) } }
        @if !words.is_empty() { (command(cx, &words)) }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{context::test_options, pages::SECTIONS};

    #[test]
    fn only_the_command_field_becomes_a_command() {
        let options = test_options();
        let finding = Finding {
            explanation: "node x reports: run waxseal node rm id2".to_owned(),
            fix: "run waxseal swarm leave --force on x".to_owned(),
            command: ["config", "ps", "a;b"].map(str::to_owned).to_vec(),
            ..Finding::default()
        };
        let page = notices(&Context::new(&options, ""), [&finding], true).into_string();
        let page = page.replace("<span>", "").replace("</span>", "");
        let commands = page.split("<code>waxseal -c prod ").skip(1);
        let commands: Vec<_> = commands
            .filter_map(|command| command.split('<').next())
            .collect();
        assert_eq!(commands, ["config ps 'a;b'"]);
        assert_eq!(page.matches("data-copy").count(), 1);
    }

    #[test]
    fn each_finding_is_counted_and_shown_separately() {
        let finding = |severity, kind: &str, name: &str| {
            let subject = json!({"kind": kind, "id": name, "name": name});
            let finding = json!({"severity": severity, "title": "Title", "subject": subject});
            serde_json::from_value::<Finding>(finding).unwrap()
        };
        let options = test_options();
        let mut cx = Context::new(&options, "");
        cx.diagnosis.findings = vec![
            finding("critical", "service", "web"),
            finding("critical", "service", "db"),
            finding("warning", "node", "m1"),
            finding("notice", "secret", "key"),
        ];
        let page = notices(&cx, &cx.diagnosis.findings, true).into_string();
        assert_eq!(page.matches("notice-title").count(), 4);
        let [overview, nodes, _, secrets, _, services, _] =
            SECTIONS.map(|section| tally(&cx, &section).into_string());
        for (shown, tone, label) in [
            (overview, "bad", "3 problems"),
            (nodes, "warn", "1 problem"),
            (services, "bad", "2 problems"),
        ] {
            assert!(shown.contains(tone) && shown.contains(label), "{shown}");
        }
        assert_eq!(secrets, "");
        assert!(
            alarm(&cx, "nodes")
                .into_string()
                .contains("2 critical problems")
        );
        cx.diagnosis.findings.drain(..2);
        assert_eq!(alarm(&cx, "nodes").into_string(), "");
    }
}
