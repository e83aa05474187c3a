//! The list of secrets or configs, and the values that are retained.

use std::collections::HashMap;

use maud::{Html, html};
use waxseal_api_types::{
    findings::Finding,
    sources::RetainedValue,
    versions::{Progress, Rollout},
};
use waxseal_client::Error;

use super::{Details, Kind, concern, source, status};
use crate::{
    context::Context,
    docker::{Labels, Payload},
    html::{
        Tone, capitalized, command, counted, dates, empty,
        layout::{Page, Refresh},
        link,
        list::{no_match, paged, table, toolbar},
        note, text,
    },
    pages::{STACK_READERS, attention::flags},
};

pub(in crate::pages) async fn page(cx: &Context<'_>, kind: Kind) -> Result<Page, Error> {
    let rollouts = cx.api.rollouts(kind);
    let (mut objects, details, rollouts) = tokio::try_join!(
        cx.api.payloads(kind),
        Details::read(cx, kind),
        // Waxseal 0.5 doesn't report the rollouts of configs.
        cx.read_if_supported(STACK_READERS, async { rollouts.await.map(Some) }),
    )?;
    let by_id: HashMap<_, _> = rollouts.iter().flatten().map(|it| (&it.id, it)).collect();
    let needs_attention = |object: &Payload| concern(&details.findings(cx, &object.id)).is_some();
    let troubled = objects.iter().filter(|it| needs_attention(it)).count();
    let total = objects.len();
    let mut tabs = vec![
        ("", "All", total),
        ("attention", "Needs attention", troubled),
    ];
    tabs.extend((cx.is_admin()).then_some(("unused", "Unused", details.unused.len())));
    tabs.push(("retained", "Retained", details.retained.len()));
    objects.retain(|object| {
        let driver = details.origins.get(&object.id).map_or("", |it| &it.driver);
        cx.matches(
            &[&object.spec.name, &object.id, driver],
            &object.spec.labels,
        ) && match cx.param("show") {
            "attention" => needs_attention(object),
            "unused" => details.unused.contains_key(&object.id),
            _ => true,
        }
    });
    objects.sort_unstable_by(|one, other| one.spec.name.cmp(&other.spec.name));
    let (shown, pager) = paged(cx, &objects);
    let rows = shown.iter().map(|object| {
        let findings = details.findings(cx, &object.id);
        let state = match by_id.get(&object.id) {
            Some(rollout) => status(rollout, &findings),
            None if details.unused.contains_key(&object.id) => Tone::Quiet.badge("unused"),
            None if rollouts.is_some() => note("No tasks"),
            None => note("Unknown"),
        };
        let state = html! { (state) (flags(&findings, true)) };
        (&object.id, cells(cx, kind, object, &details, state))
    });
    let (noun, plural) = (kind.noun(), kind.plural());
    let headings = [
        &capitalized(noun),
        "Version",
        "Source",
        "Status",
        "Value changed",
    ];
    let body = html! {
        (toolbar(cx, &tabs, "Search names, sources, labels"))
        div.card {
            @if cx.param("show") == "retained" {
                (retained(cx, kind, &details.retained))
            } @else if total == 0 {
                (empty(plural, &format!("No {plural} yet"), html! {
                    p { "This command reads a value from standard input and stores it encrypted." }
                    (command(cx, &[noun, "create", &format!("my_{noun}"), "-"]))
                }))
            } @else if shown.is_empty() {
                (no_match(cx, plural))
            } @else {
                (table(headings, rows)) (pager)
            }
        }
    };
    let is_busy =
        |it: &&Rollout| matches!(it.progress(), Progress::Updating | Progress::Monitoring);
    Ok(Page {
        title: capitalized(plural),
        summary: html! { (counted(total, noun)) ". Their values are never shown." },
        body,
        refresh: Refresh::often_if(by_id.values().any(is_busy)),
    })
}

fn cells(cx: &Context, kind: Kind, object: &Payload, details: &Details, state: Html) -> [Html; 5] {
    let version = object.spec.labels.get("waxseal.version");
    [
        html! {
            (link(cx, kind.noun(), &object.id, &object.spec.name))
            @if let Some(expiration) = details.expiration(cx, &object.id) {
                span.note { "Certificate expiration: " (expiration) }
            }
        },
        text(version.map_or("1", |version| version)),
        source(cx, object, details.origins.get(&object.id)),
        state,
        (details.last_change(cx, &object.id)).unwrap_or_else(|| note("Unknown")),
    ]
}

fn retained(cx: &Context, kind: Kind, values: &[RetainedValue]) -> Html {
    let explanation = html! {
        p {
            "When you remove a generated secret or an ACME certificate, the cluster keeps its \
             value for a while. It does the same for a stack's secret or config that differs from \
             its file. If you create the same object again, it gets that value back."
        }
    };
    if values.is_empty() {
        return empty(kind.plural(), "No retained values", explanation);
    }
    let values = values
        .iter()
        .filter(|value| cx.matches(&[&value.name], &Labels::default()));
    let values: Vec<_> = values.collect();
    if values.is_empty() {
        return no_match(cx, kind.plural());
    }
    let (shown, pager) = paged(cx, &values);
    let rows = shown.iter().map(|value| {
        // A removed object has no ID.
        let findings = cx.findings_where(|Finding { subject, .. }| {
            subject.kind == kind.noun() && subject.id.is_empty() && subject.name == value.name
        });
        let cells = [
            html! { (text(&value.name)) (flags(&findings, false)) },
            text(&value.stack),
            dates::relative(cx, &value.removed_at),
            dates::relative(cx, &value.retained_until),
            command(cx, &[kind.noun(), "rm", "--retained", &value.name]),
        ];
        (&value.name, cells)
    });
    html! {
        div.intro { (explanation) }
        (table(["Name", "Stack", "Removed", "Expires", "To erase it now"], rows)) (pager)
    }
}
