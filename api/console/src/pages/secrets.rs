//! Secrets: where they come from, their versions, and which tasks have which version.
//!
//! The API never returns a secret's value, so no page can show one.

use std::collections::{HashMap, HashSet};

use maud::{Markup, html};
use waxseal_api_types::{
    sources::{RetainedValue, SecretOrigin},
    versions::{Rollout, StoredCertificate, TaskVersion, Unused, Versions},
};
use waxseal_client::Error;
use waxseal_text::shell_word;

use super::STACK_READERS;
use crate::{
    context::Context,
    docker::{Labels, Secret, stack},
    html::{
        Tone, card, command, counted, dates, empty, facts, labels,
        layout::{Page, Refresh},
        link,
        list::{no_match, paged, table, toolbar},
        note, number, progress, sentence, text,
    },
};

/// Includes secrets no matter how recently they were used.
const ANY_AGE: &str = "seconds=0";
/// The driver name of a secret whose value the cluster generates.
const GENERATED: &str = "generate";

pub(super) fn tone(rollout: &Rollout) -> Tone {
    match rollout {
        Rollout { rejected: true, .. } => Tone::Bad,
        Rollout {
            blocked_tasks: 1.., ..
        } => Tone::Warn,
        _ if rollout.updated_tasks < rollout.tasks => Tone::Busy,
        _ => Tone::Good,
    }
}

pub(super) async fn list(cx: &Context<'_>) -> Result<Page, Error> {
    let (mut secrets, certificates, rollouts, origins, unused) = tokio::try_join!(
        cx.api.secrets(),
        cx.read_for(STACK_READERS, cx.api.secret_certificates()),
        cx.read_for(STACK_READERS, cx.api.secret_rollouts()),
        cx.read_for(STACK_READERS, cx.api.secret_origins()),
        cx.read_as_admin(cx.api.unused_secrets().query(ANY_AGE)),
    )?;
    let rollouts: HashMap<_, _> = rollouts.iter().map(|it| (&it.id, it)).collect();
    let sources: HashMap<_, _> = origins.secrets.iter().map(|it| (&it.id, it)).collect();
    let unused: HashSet<_> = unused.iter().map(|it| &it.id).collect();
    // A failing source is one finding, however many secrets it has.
    let needs_attention = |secret: &Secret| {
        cx.findings(&secret.id).next().is_some()
            || sources
                .get(&secret.id)
                .is_some_and(|origin| origin.status.failing)
    };
    let total = secrets.len();
    let troubled = secrets
        .iter()
        .filter(|secret| needs_attention(secret))
        .count();
    let mut tabs = vec![
        ("", "All", total),
        ("attention", "Needs attention", troubled),
    ];
    tabs.extend(cx.is_admin().then_some(("unused", "Unused", unused.len())));
    tabs.push(("retained", "Retained", origins.retained.len()));
    secrets.retain(|secret| {
        let driver = sources.get(&secret.id).map_or("", |origin| &origin.driver);
        cx.matches(
            &[&secret.spec.name, &secret.id, driver],
            &secret.spec.labels,
        ) && match cx.param("show") {
            "attention" => needs_attention(secret),
            "unused" => unused.contains(&secret.id),
            _ => true,
        }
    });
    secrets.sort_unstable_by(|one, other| one.spec.name.cmp(&other.spec.name));
    let (shown, pager) = paged(cx, &secrets);
    let rows = shown.iter().map(|secret| {
        [
            html! {
                (link("secret", &secret.id, &secret.spec.name))
                @if let Some(expiration) = expiration(cx, secret, &certificates) {
                    span.note { "Certificate expiration: " (expiration) }
                }
            },
            text(
                secret
                    .spec
                    .labels
                    .get("waxseal.version")
                    .map_or("1", |version| version),
            ),
            source(cx, secret, sources.get(&secret.id).copied()),
            match rollouts.get(&secret.id) {
                Some(rollout) => delivery(rollout),
                None if unused.contains(&secret.id) => Tone::Quiet.badge("unused"),
                None => note("No tasks"),
            },
            dates::relative(cx, &secret.updated_at),
        ]
    });
    let body = html! {
        (toolbar(cx, &tabs, "Search names, sources, labels"))
        div.card {
            @if cx.param("show") == "retained" {
                (retained(cx, &origins.retained))
            } @else if total == 0 {
                (empty("secrets", "No secrets yet", html! {
                    p { "This command reads a value from standard input and stores it encrypted." }
                    (command(cx, &["secret", "create", "my_secret", "-"]))
                }))
            } @else if shown.is_empty() {
                (no_match(cx, "secrets"))
            } @else {
                (table(["Secret", "Version", "Source", "Tasks", "Updated"], rows)) (pager)
            }
        }
    };
    Ok(Page {
        title: "Secrets".to_owned(),
        summary: html! { (counted(total, "secret")) ". Their values are never shown." },
        body,
        refresh: Refresh::often_if(rollouts.values().any(|rollout| tone(rollout) == Tone::Busy)),
    })
}

/// Describes when the certificate in a secret expires, if it contains one.
fn expiration(cx: &Context, secret: &Secret, all: &[StoredCertificate]) -> Option<Markup> {
    let certificate = all.iter().find(|certificate| certificate.id == secret.id)?;
    Some(match &certificate.expires_at {
        Some(time) => dates::expiration(cx, time),
        None => Tone::Warn.badge("not issued yet"),
    })
}

fn delivery(rollout: &Rollout) -> Markup {
    let (done, tasks) = (rollout.updated_tasks, rollout.tasks);
    let share = format!("{} of {} updated", number(done), number(tasks));
    match tone(rollout) {
        Tone::Good => Tone::Good.badge(&format!("{} up to date", counted(tasks, "task"))),
        Tone::Bad => html! { (Tone::Bad.badge("version rejected")) (note(&share)) },
        tone => html! { (tone.badge(&share)) (progress(done, tasks, "Updated tasks")) },
    }
}

/// Describes where a secret's value comes from, and how its refreshes went.
fn source(cx: &Context, secret: &Secret, origin: Option<&SecretOrigin>) -> Markup {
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

fn retained(cx: &Context, values: &[RetainedValue]) -> Markup {
    let explanation = html! {
        p {
            "When you remove a generated secret or an ACME certificate, the cluster keeps its \
             value "
            "for a while. It does the same for a stack's secret or config that differs from its \
             file. If you create the same object again, it gets that value back."
        }
    };
    if values.is_empty() {
        return empty("secrets", "No retained values", explanation);
    }
    let values = values
        .iter()
        .filter(|value| cx.matches(&[&value.name], &Labels::default()));
    let values: Vec<_> = values.collect();
    if values.is_empty() {
        return no_match(cx, "secrets");
    }
    let (shown, pager) = paged(cx, &values);
    let rows = shown.iter().map(|value| {
        let noun = if value.is_config { "config" } else { "secret" };
        [
            text(&value.name),
            text(&value.stack),
            dates::relative(cx, &value.removed_at),
            dates::relative(cx, &value.retained_until),
            command(cx, &[noun, "rm", "--retained", &value.name]),
        ]
    });
    html! {
        div.intro { (explanation) }
        (table(["Name", "Stack", "Removed", "Expires", "To erase it now"], rows)) (pager)
    }
}

pub(super) async fn detail(cx: &Context<'_>) -> Result<Page, Error> {
    let secret = cx.api.secret(cx.param("id")).await?;
    let (mut versions, certificates, origins, unused) = tokio::try_join!(
        cx.api.secret_versions(&secret.id),
        cx.read_for(STACK_READERS, cx.api.secret_certificates()),
        cx.read_for(STACK_READERS, cx.api.secret_origins()),
        cx.read_as_admin(cx.api.unused_secrets().query(ANY_AGE)),
    )?;
    let origin = origins.secrets.iter().find(|origin| origin.id == secret.id);
    let unused = unused.iter().find(|unused| unused.id == secret.id);
    let current = versions.version;
    versions.tasks.sort_by_key(|task| task.version == current);
    let reference = origin.map(|origin| format!("{} {}", origin.reference, origin.field));
    let last_error =
        origin.and_then(|origin| Some((origin.status.last_error_at.as_ref()?, origin)));
    let details = facts(&[
        ("Current version", html! { (current) }),
        (
            "Certificate expiration",
            expiration(cx, &secret, &certificates).unwrap_or_default(),
        ),
        ("Source", source(cx, &secret, origin)),
        ("Reference", text(reference.unwrap_or_default().trim())),
        (
            "Last error",
            html! {
                @if let Some((at, origin)) = last_error {
                    (dates::relative(cx, at))
                    @if !origin.status.failing { (note(&origin.status.last_error)) }
                }
            },
        ),
        ("Created", dates::relative(cx, &secret.created_at)),
        ("Labels", labels(&secret.spec.labels)),
    ]);
    let body = html! {
        (problems(cx, &versions, origin, unused))
        (card("Details", details))
        (card("Tasks", holders(cx, &versions)))
        (card("Versions", history(cx, &versions)))
    };
    let is_rolling_out = versions.tasks.iter().any(|task| task.pending);
    Ok(Page {
        title: secret.spec.name,
        summary: html! { code { (secret.id) } },
        body,
        refresh: Refresh::often_if(is_rolling_out),
    })
}

fn problems(
    cx: &Context,
    versions: &Versions,
    origin: Option<&SecretOrigin>,
    unused: Option<&Unused>,
) -> Markup {
    let name = versions.name.as_str();
    let current = versions
        .versions
        .iter()
        .find(|version| version.version == versions.version);
    let rejection = current.map_or("", |version| &version.problem);
    html! {
        @if !rejection.is_empty() {
            (Tone::Bad.notice("The current version was rejected", html! {
                (sentence(rejection))
                p { "To restore the last version that worked, run:" }
                (command(cx, &["secret", "rollback", name]))
            }))
        }
        @if origin.is_some_and(|origin| origin.status.failing) {
            (Tone::Bad.notice("The last refresh failed", html! {
                p { "Tasks keep the last good value. After you fix the source, run:" }
                (command(cx, &["secret", "refresh", name]))
            }))
        }
        @if origin.is_some_and(|origin| origin.status.overridden) {
            (Tone::Warn.notice("The store's value is overridden", html! {
                p {
                    "A rollback or manual update stays until the store's value changes. To use "
                    "the store's value now, run:"
                }
                (command(cx, &["secret", "refresh", "--force", name]))
            }))
        }
        @if let Some(unused) = unused {
            (Tone::Quiet.notice("No service uses this secret", html! {
                p {
                    @if let Some(at) = &unused.last_used {
                        "The service " (text(&unused.service)) " last used it "
                        (dates::relative(cx, at)) ". "
                    }
                    "If you no longer need it, remove it:"
                }
                (command(cx, &["secret", "rm", name]))
            }))
        }
    }
}

fn holders(cx: &Context, versions: &Versions) -> Markup {
    let (tasks, current) = (&versions.tasks, versions.version);
    if tasks.is_empty() {
        return empty("services", "No tasks have this secret", "");
    }
    let state = |task: &TaskVersion| match task {
        _ if task.newer => Tone::Bad.badge("newer data"),
        _ if task.pending => Tone::Busy.badge("pending"),
        _ if task.version == current => Tone::Good.badge("up to date"),
        _ => Tone::Warn.badge("outdated"),
    };
    let done = tasks.iter().filter(|task| task.version == current).count();
    let (shown, pager) = paged(cx, tasks);
    let rows = shown.iter().map(|task| {
        let name = task.name.strip_suffix(&format!(".{}", task.id));
        [
            link("service", &task.service, name.unwrap_or(&task.name)),
            html! { @if !task.node_id.is_empty() { (link("node", &task.node_id, &task.node)) } },
            html! { @if task.version == 0 { "Unknown" } @else { (task.version) } },
            text(task.read.label()),
            html! { (state(task)) (note(&task.problem)) (note(&task.signal)) },
            dates::relative(cx, &task.since),
        ]
    });
    html! {
        div.meter {
            p {
                strong {
                    (number(done)) " of " (counted(tasks.len(), "task"))
                } " on version " (current)
            }
            (progress(done, tasks.len(), "Tasks that have the current version"))
        }
        (table(["Task", "Node", "Version", "Read", "Status", "Since"], rows)) (pager)
    }
}

fn history(cx: &Context, versions: &Versions) -> Markup {
    let rows = versions.versions.iter().map(|stored| {
        let status = html! {
            @if stored.version == versions.version { (Tone::Good.badge("current")) " " }
            @if !stored.problem.is_empty() { (Tone::Bad.badge("rejected")) (note(&stored.problem)) }
        };
        [
            html! { strong { "Version " (stored.version) } " " (status) },
            text(&stored.created_by),
            dates::relative(cx, &stored.created_at),
            text(&number(stored.tasks)),
        ]
    });
    table(["Version", "Author", "Created", "Tasks"], rows)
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
        let shown = source(&Context::new(&options, ""), &secret, Some(&origin)).0;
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
        let shown = source(&cx, &Secret::default(), Some(&origin)).0;
        for part in ["vault1", "Failing", "&lt;sealed&gt;", "5 minutes ago"] {
            assert!(shown.contains(part), "{shown}");
        }
    }
}
