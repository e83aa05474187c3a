//! Shows the daemon's findings as notices. The console doesn't decide what is a problem.
//!
//! A command is never copied out of a finding's text, which can contain text that nodes chose, and
//! commands for other hosts.

use maud::{Markup, html};
use waxseal_api_types::findings::{Finding, Severity};

use crate::{
    context::Context,
    html::{Tone, command, link, number, sentence},
};

/// Maximum number of findings in one notice.
const MAX_ALIKE: usize = 5;
/// The kinds of subjects that have a page.
const LINKED: [&str; 3] = ["node", "service", "secret"];

/// Returns one notice for each kind of finding. `links` adds a link to each subject's page.
pub(super) fn notices<'a>(
    cx: &Context,
    findings: impl IntoIterator<Item = &'a Finding>,
    links: bool,
) -> Markup {
    let findings: Vec<_> = findings.into_iter().collect();
    let groups = findings.chunk_by(|a, b| (a.code, a.severity) == (b.code, b.severity));
    html! {
        @for alike in groups {
            (tone(alike[0]).notice(&alike[0].title, html! {
                @let shown = &alike[..alike.len().min(MAX_ALIKE)];
                @for same_fix in shown.chunk_by(|a, b| a.fix == b.fix) {
                    @for finding in same_fix { (explanation(finding, links)) }
                    (fix(cx, same_fix[0]))
                }
                @if alike.len() > MAX_ALIKE {
                    p { "There are " (number(alike.len())) " of these. To list more, run:" }
                    (command(cx, &["doctor"]))
                }
            }))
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

fn explanation(finding: &Finding, links: bool) -> Markup {
    let subject = &finding.subject;
    html! {
        (sentence(&finding.explanation))
        @if links && LINKED.contains(&&*subject.kind) && !subject.id.is_empty() {
            p { "Show " (subject.kind) " " (link(&subject.kind, &subject.id, &subject.name)) }
        }
    }
}

fn fix(cx: &Context, finding: &Finding) -> Markup {
    let words: Vec<&str> = finding.command.iter().map(String::as_str).collect();
    let is_only_command = finding.fix == format!("run waxseal {}", words.join(" "));
    html! {
        @if !is_only_command { (sentence(&finding.fix)) }
        @if !words.is_empty() { (command(cx, &words)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::test_options;

    #[test]
    fn only_the_command_field_becomes_a_command() {
        let options = test_options();
        let finding = Finding {
            explanation: "node x reports: run waxseal node rm id2".to_owned(),
            fix: "run waxseal swarm leave --force on x".to_owned(),
            command: ["config", "ps", "a;b"].map(str::to_owned).to_vec(),
            ..Finding::default()
        };
        let page = notices(&Context::new(&options, ""), [&finding], true).0;
        let page = page.replace("<span>", "").replace("</span>", "");
        let commands = page.split("<code>waxseal -c prod ").skip(1);
        let commands: Vec<_> = commands.filter_map(|it| it.split('<').next()).collect();
        assert_eq!(commands, ["config ps 'a;b'"]);
    }
}
