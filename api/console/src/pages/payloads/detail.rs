//! One secret or config, with its tasks and its versions.

use std::time::Duration;

use maud::{Html, html};
use waxseal_api_types::{
    sources::SecretOrigin,
    versions::{CurrentValue, Progress, Rollout, Unused, Versions},
};
use waxseal_client::Error;
use waxseal_text::rounded_duration;

use super::{Details, Kind, source, status, tone};
use crate::{
    context::Context,
    html::{
        Tone, card, command, counted, dates, empty, facts, labels,
        layout::{Page, Refresh},
        link,
        list::{paged, table},
        note, number, progress, sentence, text,
    },
    pages::attention::notices,
};

pub(in crate::pages) async fn page(cx: &Context<'_>, kind: Kind) -> Result<Page, Error> {
    let object = cx.api.payload(kind, cx.param("id")).await?;
    let id = object.id.as_str();
    let versions = cx.api.versions(kind, id);
    let (mut versions, details) = tokio::try_join!(versions, Details::read(cx, kind))?;
    let (origin, findings) = (details.origins.get(id), details.findings(cx, id));
    let (current, rollout) = (versions.version, versions.rollout());
    (versions.tasks).sort_by_key(|task| task.progress(current) == Progress::UpToDate);
    let reference = origin.map(|origin| format!("{} {}", origin.reference, origin.field));
    let has_status = rollout.tasks > 0 || rollout.rejected;
    let summary = facts(&[
        (
            "Status",
            html! { @if has_status { (status(&rollout, &findings)) } },
        ),
        ("Version", html! { (current) }),
        (
            "Value changed",
            details.last_change(cx, id).unwrap_or_default(),
        ),
        ("Services", services(cx, details.values.get(id))),
        (
            "Certificate expiration",
            details.expiration(cx, id).unwrap_or_default(),
        ),
        ("Source", source(cx, &object, origin)),
        ("Reference", text(reference.unwrap_or_default().trim())),
        (
            "Last error",
            origin.map(|it| last_error(cx, it)).unwrap_or_default(),
        ),
        ("Created", dates::relative(cx, &object.created_at)),
        ("Labels", labels(&object.spec.labels)),
    ]);
    let body = html! {
        (notices(cx, findings, false))
        (monitoring(&versions, &rollout))
        @if origin.is_some_and(|it| it.status.overridden) { (overridden(cx, &versions.name)) }
        @if let Some(found) = details.unused.get(id) { (unused(cx, kind, found)) }
        (card("Details", summary))
        (card("Tasks", holders(cx, kind, &versions, &rollout)))
        (card("Versions", history(cx, &versions, &rollout)))
    };
    let is_busy = rollout.monitored_tasks > 0 || versions.tasks.iter().any(|task| task.pending);
    Ok(Page {
        title: object.spec.name.clone(),
        summary: html! { code { (id) } },
        body,
        refresh: Refresh::often_if(is_busy),
    })
}

/// Links to the services that use an object, including those that have no tasks.
fn services(cx: &Context, value: Option<&CurrentValue>) -> Html {
    html! {
        @for (index, name) in value.iter().flat_map(|it| &it.services).enumerate() {
            @if index > 0 { ", " }
            (link(cx, "service", name, name))
        }
    }
}

fn last_error(cx: &Context, SecretOrigin { status, .. }: &SecretOrigin) -> Html {
    html! {
        @if let Some(at) = &status.last_error_at {
            (dates::relative(cx, at))
            @if !status.failing { (note(&format!("Resolved: {}", status.last_error))) }
        }
    }
}

/// Explains that the current version can still fail.
fn monitoring(versions: &Versions, rollout: &Rollout) -> Html {
    let tasks = versions.tasks.iter();
    let monitored = tasks.filter(|task| task.progress(versions.version) == Progress::Monitoring);
    let Some(secs) = monitored.filter_map(|task| task.monitoring_secs).max() else {
        return html! {};
    };
    let is_trial = versions.current().is_some_and(|it| it.safe);
    let state = if is_trial {
        "on trial"
    } else {
        "being monitored"
    };
    let body = html! {
        p {
            "The managers are watching " (counted(rollout.monitored_tasks, "task")) " for failures"
            @if secs > 0 { ", for up to " (rounded_duration(Duration::from_secs(secs))) } "."
        }
    };
    Tone::Busy.notice(format!("Version {} is {state}", versions.version), body)
}

fn overridden(cx: &Context, name: &str) -> Html {
    let body = html! {
        p {
            "A rollback or manual update stays until the store's value changes. To use the "
            "store's value now, run:"
        }
        (command(cx, &["secret", "refresh", "--force", name]))
    };
    Tone::Warn.notice("The store's value is overridden", body)
}

fn unused(cx: &Context, kind: Kind, unused: &Unused) -> Html {
    let body = html! {
        p {
            @if let Some(at) = &unused.last_used {
                "The service " (text(&unused.service)) " last used it "
                (dates::relative(cx, at)) ". "
            }
            "If you no longer need it, remove it:"
        }
        (command(cx, &[kind.noun(), "rm", &unused.name]))
    };
    Tone::Quiet.notice(format!("No service uses this {}", kind.noun()), body)
}

fn holders(cx: &Context, kind: Kind, versions: &Versions, rollout: &Rollout) -> Html {
    let (tasks, current) = (&versions.tasks, versions.version);
    if tasks.is_empty() {
        return empty(
            "services",
            &format!("No tasks have this {}", kind.noun()),
            "",
        );
    }
    let (shown, pager) = paged(cx, tasks);
    let rows = shown.iter().map(|task| {
        let name = task.name.strip_suffix(&format!(".{}", task.id));
        let state = match task.progress(current) {
            Progress::UpToDate if rollout.rejected => Tone::Bad.badge("version rejected"),
            progress => tone(progress).badge(progress.label()),
        };
        let cells = [
            link(cx, "service", &task.service, name.unwrap_or(&task.name)),
            link(cx, "node", &task.node_id, &task.node),
            html! { @if task.version == 0 { "Unknown" } @else { (task.version) } },
            text(task.read.label()),
            html! { (state) (note(&task.problem)) (note(&task.signal)) },
            dates::relative(cx, &task.since),
        ];
        (&task.id, cells)
    });
    let done = rollout.updated_tasks;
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

fn history(cx: &Context, versions: &Versions, rollout: &Rollout) -> Html {
    let rows = versions.versions.iter().map(|stored| {
        let status = match rollout.progress() {
            _ if stored.version != versions.version => html! {},
            _ if !stored.note().is_empty() => Tone::Quiet.badge("current"),
            Progress::UpToDate => Tone::Good.badge("current"),
            Progress::Blocked => Tone::Quiet.badge("current"),
            progress => tone(progress).badge(progress.label()),
        };
        let cells = [
            html! {
                strong { "Version " (stored.version) } " " (status) " "
                @if stored.is_rejected() { (Tone::Bad.badge("rejected")) }
                div.note { (sentence(stored.note())) }
            },
            text(&stored.created_by),
            dates::relative(cx, &stored.created_at),
            text(&number(stored.tasks)),
        ];
        (stored.version, cells)
    });
    table(["Version", "Author", "Created", "Tasks"], rows)
}
