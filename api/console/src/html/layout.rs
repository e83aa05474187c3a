//! The frame around every page: the navigation, the heading, and the icons.

use maud::{DOCTYPE, Html, html};
use waxseal_api_types::users::Role;

use super::{clip, icon};
use crate::{
    context::Context,
    pages::{SECTIONS, attention},
};

/// Each icon's name and path, on a grid of 20 by 20.
const ICONS: [(&str, &str); 16] = [
    (
        "overview",
        "M3 3h6v8H3zM12 3h5v4h-5zM12 10h5v7h-5zM3 14h6v3H3z",
    ),
    ("nodes", "M3 3.5h14v5H3zM3 11.5h14v5H3zM6 6h.01M6 14h.01"),
    (
        "certificates",
        "M10 2.5a5 5 0 1 0 0 10a5 5 0 0 0 0-10M7 11.5l-1 6l4-2l4 2l-1-6",
    ),
    (
        "secrets",
        "M6.5 10a3.5 3.5 0 1 0 0 7a3.5 3.5 0 0 0 0-7M9 11l8-8M14 6l2.5 2.5",
    ),
    ("configs", "M4.5 2.5h7l4 4v11h-11zM11.5 2.5v4h4M7.5 13.5h5"),
    (
        "services",
        "M10 2.5l7.5 4l-7.5 4l-7.5-4zM2.5 10l7.5 4l7.5-4M2.5 13.5l7.5 4l7.5-4",
    ),
    ("audit", "M4.5 2.5h11v15h-11zM7.5 6.5h5M7.5 10h5M7.5 13.5h3"),
    (
        "good",
        "M10 2.5a7.5 7.5 0 1 0 0 15a7.5 7.5 0 0 0 0-15M6.8 10.2l2.2 2.3l4.2-4.7",
    ),
    ("warn", "M10 3l8 13.5H2zM10 8.3v3.4M10 14h.01"),
    (
        "bad",
        "M7 2.5h6L17.5 7v6L13 17.5H7L2.5 13V7zM7.5 7.5l5 5M12.5 7.5l-5 5",
    ),
    ("busy", "M16.5 10a6.5 6.5 0 1 1-2-4.7M15 2v3.7h-3.7"),
    (
        "quiet",
        "M10 2.5a7.5 7.5 0 1 0 0 15a7.5 7.5 0 0 0 0-15M7 10h6",
    ),
    (
        "lock",
        "M4 9h12v8.5H4zM6.5 9V6a3.5 3.5 0 0 1 7 0v3M10 12.3v2",
    ),
    (
        "search",
        "M9 3.5a5.5 5.5 0 1 0 0 11a5.5 5.5 0 0 0 0-11M13 13l4 4",
    ),
    ("copy", "M7 7h10v10H7zM4 13H3V3h10v1"),
    ("theme", "M10 3a7 7 0 1 0 7 8a5.5 5.5 0 0 1-7-8"),
];

/// How often the browser fetches a page again. The cluster has no events for tasks, rollouts, or
/// lock states, so events alone aren't enough.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refresh {
    /// Something is in progress.
    Often,
    Sometimes,
    /// The page doesn't update, even after an event.
    Never,
}

impl Refresh {
    pub(crate) fn often_if(is_in_progress: bool) -> Refresh {
        if is_in_progress {
            Refresh::Often
        } else {
            Refresh::Sometimes
        }
    }

    fn seconds(self) -> u32 {
        match self {
            Refresh::Often => 2,
            Refresh::Sometimes => 10,
            Refresh::Never => 0,
        }
    }
}

/// The part of a page that differs from other pages.
pub(crate) struct Page {
    pub(crate) title: String,
    /// A line below the title.
    pub(crate) summary: Html,
    pub(crate) body: Html,
    pub(crate) refresh: Refresh,
}

/// Returns a complete document. `path` is the page's path, such as `nodes` or `node`.
pub(crate) fn document(cx: &Context, path: &str, page: &Page) -> String {
    let title = clip(&page.title, 100);
    let parent = SECTIONS
        .iter()
        .find(|section| section.children.contains(&path));
    let has_events = cx.client.role != Role::Auditor;
    let markup = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · Waxseal" }
                link rel="icon" href="icon.svg";
                link rel="stylesheet" href="console.css";
                script src="console.js" {}
            }
            body {
                svg.icons aria-hidden="true" {
                    @for (name, path) in ICONS {
                        symbol id={ "i-" (name) } viewBox="0 0 20 20" { path d=(path) {} }
                    }
                }
                a.skip href="#main" { "Skip to content" }
                (sidebar(cx, path))
                main #main tabindex="-1" data-refresh=(page.refresh.seconds())
                    data-events[has_events] {
                    // It stays when it's empty, so that a screen reader announces a new alarm.
                    div #alarm role="status" { (attention::alarm(cx, path)) }
                    div.heading {
                        @if let Some(parent) = parent.filter(|it| cx.can_open(it.path)) {
                            a.back href=(parent.path) { (parent.title) }
                        }
                        h1 { (title) }
                        p { (page.summary) }
                    }
                    (page.body)
                }
            }
        }
    };
    markup.into_string()
}

fn sidebar(cx: &Context, path: &str) -> Html {
    let client = &cx.client;
    html! {
        header.sidebar {
            a.brand href="./" { img src="icon.svg" alt="" width="28" height="28"; "Waxseal" }
            nav #sections aria-label="Sections" {
                @for (index, section) in SECTIONS.iter().enumerate() {
                    @let name = section.title.to_lowercase();
                    // While the role is unknown, every page explains why.
                    @if client.role.as_str().is_empty() || cx.can_open(section.path) {
                        a href={ "./" (section.path) } data-key=(index + 1)
                            aria-current=[section.contains(path).then_some("page")] {
                            (icon(&name)) (section.title) (attention::tally(cx, section))
                        }
                    } @else {
                        span {
                            (icon(&name)) (section.title)
                            span.restricted role="img" aria-label="restricted" { (icon("lock")) }
                        }
                    }
                }
            }
            div.session {
                p #client {
                    @if !client.user.is_empty() { strong { (client.user) } " · " }
                    @if !client.role.as_str().is_empty() { (client.role) " role" }
                    @if let Some(stacks) = &client.stacks {
                        (super::note(&format!("Stacks: {}", stacks.join(", "))))
                    }
                }
                p #connection role="status" {}
                button #theme type="button" aria-label="Switch between light and dark themes" {
                    (icon("theme"))
                }
                p.keys {
                    span { kbd { "g" } " then " kbd { "1" } " to " kbd { (SECTIONS.len()) } " opens a page" }
                    span { kbd { "/" } " searches" }
                }
            }
        }
    }
}

/// The response to a valid token. It moves on to a URL without the token.
pub(crate) fn signing_in() -> String {
    let head = html! {
        meta http-equiv="refresh" content="0; url=./";
        link rel="icon" href="icon.svg";
    };
    plain(head, html! { a href="./" { "Open the console" } })
}

/// The response to a request that isn't signed in. It can't use the assets.
pub(crate) fn signed_out() -> String {
    let body = html! {
        h1 { "This browser isn't signed in" }
        p {
            "Each link works only once. Open the newest link that " code { "waxseal console" }
            " printed in your terminal."
        }
    };
    plain(html! {}, body)
}

fn plain(head: Html, body: Html) -> String {
    let markup = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="color-scheme" content="light dark";
                title { "Waxseal" }
                (head)
            }
            body { main { (body) } }
        }
    };
    markup.into_string()
}
