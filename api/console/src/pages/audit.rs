//! The audit log, with the filters that the API supports.

use http::StatusCode;
use maud::{Html, html};
use serde_json::Value;
use time::{Duration, format_description::well_known::Rfc3339};
use waxseal_api_types::audit::{AuditPage, AuditRecord, misses_denials};
use waxseal_client::{Error, RemovedNodes, segment};

use super::attention::{belongs_to, notices};
use crate::{
    context::Context,
    html::{
        Tone, capitalized, clip, counted, dates, empty,
        layout::{Page, Refresh},
        list::{PAGE_ROWS, table},
        note, sentence, text,
    },
};

/// The fields that can be searched.
const FIELDS: [&str; 7] = [
    "secret", "service", "user", "node", "config", "network", "action",
];
/// The kinds of objects that a record can be about, starting with the most specific.
const OBJECTS: [&str; 8] = [
    "secret", "config", "service", "network", "user", "stack", "node", "request",
];
/// The choices for the `hours` parameter.
const PERIODS: [(&str, &str); 4] = [
    ("", "Any time"),
    ("1", "Last hour"),
    ("24", "Last day"),
    ("168", "Last week"),
];
/// The fields that can identify an actor, each with the text that precedes its value.
const ACTORS: [(&str, &str); 6] = [
    ("user", ""),
    ("user_id", "user "),
    ("socket", "socket "),
    ("admin_certificate", "certificate "),
    ("uid", "uid "),
    ("node_id", "node "),
];

/// One page of records, and what is known about the ones that the search couldn't find.
struct Search {
    found: AuditPage,
    removed_nodes: RemovedNodes,
    /// True if the search reached the oldest record before the start of its period.
    exceeds_log: bool,
}

/// Returns the form with the results, or with the reason that the daemon rejected the search.
pub(super) async fn page(cx: &Context<'_>) -> Result<(StatusCode, Page), Error> {
    let (status, results) = match search(cx).await {
        Ok(search) => (
            StatusCode::OK,
            html! { (warnings(cx, &search)) (results(cx, search.found)) },
        ),
        Err(Error::Rejected {
            status: status @ StatusCode::BAD_REQUEST,
            message,
            ..
        }) => (
            status,
            Tone::Bad.notice("This search isn't valid", sentence(&message)),
        ),
        Err(error) => return Err(error),
    };
    let findings = cx.findings_where(|finding| belongs_to(finding, "audit"));
    let page = Page {
        title: "Audit".to_owned(),
        summary: html! { "Changes, denied requests, and sensitive reads, newest first." },
        body: html! { (notices(cx, findings, true)) (form(cx)) (results) },
        refresh: Refresh::Sometimes,
    };
    Ok((status, page))
}

async fn search(cx: &Context<'_>) -> Result<Search, Error> {
    let removed_nodes = match (field(cx), cx.param("q")) {
        ("node", name) if !name.is_empty() => cx.api.removed_nodes(name).await?,
        _ => RemovedNodes::default(),
    };
    let request = cx.api.audit_records().query(&query(cx, &removed_nodes));
    let found = request.await?;
    let exceeds_log = match (found.before, since(cx)) {
        (None, Some(since)) => !cx.api.audit_goes_back_to(&since).await?,
        _ => false,
    };
    Ok(Search {
        found,
        removed_nodes,
        exceeds_log,
    })
}

/// Explains each reason that the results may be incomplete.
fn warnings(cx: &Context, search: &Search) -> Html {
    let found = &search.found;
    let missing = usize::try_from(found.missing).unwrap_or(usize::MAX);
    let is_filtered = !cx.param("q").is_empty();
    html! {
        @if hides_automatic(cx) {
            p.muted {
                "This list shows what users did. "
                a href=(cx.link_with(&[("show", "all")])) { "Include Waxseal's own records" } "."
            }
        }
        @if cx.param("denied") == "true" && is_filtered && misses_denials(field(cx)) {
            (Tone::Warn.notice("This search can miss denials", html! {
                p {
                    "Denials are recorded by request, not by object name. "
                    a href=(cx.link_with(&[("q", ""), ("before", "")])) { "Show all denials" } "."
                }
            }))
        }
        @if missing > 0 {
            (Tone::Warn.notice("Some records weren't searched", html! {
                p {
                    "This manager is missing " (counted(missing, "record"))
                    ". Try again later, or connect to another manager."
                }
            }))
        }
        @if search.removed_nodes.is_partial {
            (Tone::Warn.notice("Many removed nodes had this name", html! {
                p { "Records of the earliest ones may be missing. Search for those nodes by ID." }
            }))
        }
        @if search.exceeds_log {
            (Tone::Warn.notice("The log doesn't go back that far", html! {
                p { "The oldest records have been deleted." }
            }))
        }
        @if found.before.is_some() && found.records.len() < PAGE_ROWS {
            (Tone::Warn.notice("Older records may match too", html! {
                p { "The log is large, so it's searched in parts. Select Older to continue." }
            }))
        }
    }
}

fn results(cx: &Context, found: AuditPage) -> Html {
    let older = found
        .before
        .map(|seq| cx.link_with(&[("before", &seq.to_string())]));
    let is_first = cx.param("before").is_empty();
    html! {
        div.card {
            @if !found.records.is_empty() {
                @let rows = found.records.into_iter().map(|it| (it.seq, row(cx, it)));
                (table(["Action", "Object", "Actor", "Time"], rows))
            } @else if older.is_some() || !is_first || found.missing > 0 {
                (empty("search", "No matches in this part of the log", ""))
            } @else {
                (empty("search", "No records match", html! {
                    p { "Names and IDs must match exactly." }
                    a.button href="audit?show=all" { "Show all records" }
                }))
            }
            @if older.is_some() || !is_first {
                div.pager {
                    span {}
                    @if !is_first { a.button href=(cx.link_with(&[("before", "")])) { "Newest" } }
                    @if let Some(older) = older { a.button rel="next" href=(older) { "Older" } }
                }
            }
        }
    }
}

fn field<'a>(cx: &'a Context) -> &'a str {
    Some(cx.param("field"))
        .filter(|name| FIELDS.contains(name))
        .unwrap_or(FIELDS[0])
}

/// The cluster's own records far outnumber the users', so only a search includes them by default.
fn hides_automatic(cx: &Context) -> bool {
    ["q", "denied", "show"]
        .iter()
        .all(|key| cx.param(key).is_empty())
}

fn since(cx: &Context) -> Option<String> {
    let hours: u16 = cx.param("hours").parse().ok()?;
    (cx.now - Duration::hours(hours.into()))
        .format(&Rfc3339)
        .ok()
}

fn query(cx: &Context, removed_nodes: &RemovedNodes) -> String {
    let mut query = format!("limit={PAGE_ROWS}");
    for (key, value) in [
        (field(cx), cx.param("q")),
        ("denied", cx.param("denied")),
        ("by_client", if hides_automatic(cx) { "true" } else { "" }),
        ("before", cx.param("before")),
        ("since", &since(cx).unwrap_or_default()),
        ("node_ids", &removed_nodes.ids),
    ] {
        query.extend((!value.is_empty()).then(|| format!("&{key}={}", segment(value))));
    }
    query
}

fn form(cx: &Context) -> Html {
    html! {
        form.filters role="search" {
            select name="field" aria-label="Field to search" {
                @for name in FIELDS {
                    option value=(name) selected[name == field(cx)] { (capitalized(name)) }
                }
            }
            input type="search" name="q" value=(cx.param("q")) placeholder="Exact name or ID"
                aria-label="Exact name or ID" autocomplete="off";
            select name="hours" aria-label="Period" {
                @for (hours, title) in PERIODS {
                    option value=(hours) selected[hours == cx.param("hours")] { (title) }
                }
            }
            label {
                input type="checkbox" name="denied" value="true"
                    checked[cx.param("denied") == "true"];
                "Denied only"
            }
            button.primary { "Search" }
        }
    }
}

fn row(cx: &Context, record: AuditRecord) -> [Html; 4] {
    let mut details = record.details;
    // An ID is shown only if there is no name.
    for kind in OBJECTS {
        if let Some(id) = details.remove(&format!("{kind}_id")) {
            details.entry(kind.to_owned()).or_insert(id);
        }
    }
    details.retain(|key, _| !["cluster_id", "requested_at"].contains(&key.as_str()));
    let denied = details.remove("denied");
    let object = OBJECTS
        .iter()
        .find_map(|kind| Some((*kind, plain(&details.remove(*kind)?))));
    let details = details
        .iter()
        .map(|(key, value)| format!("{}: {}", key.replace('_', " "), plain(value)));
    let details: Vec<_> = denied.iter().map(plain).chain(details).collect();
    let actor = |(key, prefix)| Some(format!("{prefix}{}", plain(record.actor.get(key)?)));
    let actor = ACTORS.into_iter().find_map(actor);
    [
        html! {
            code { (record.action) }
            @if denied.is_some() { " " (Tone::Bad.badge("denied")) }
        },
        html! {
            @match object {
                Some((kind, name)) if FIELDS.contains(&kind) => {
                    a href={ "audit?field=" (kind) "&q=" (segment(&name)) } { (clip(&name, 100)) }
                }
                Some((_, name)) => (text(&name)),
                None => {}
            }
            (note(&details.join(" · ")))
        },
        match record.actor.get("component").filter(|_| actor.is_none()) {
            Some(component) => {
                html! { "Waxseal" (note(&format!("Component: {}", plain(component)))) }
            }
            None => text(&actor.unwrap_or_default()),
        },
        html! { (dates::relative(cx, &record.time)) (note(&format!("#{}", record.seq))) },
    ]
}

fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(plain).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}
