//! Tables, and the search, tabs, and paging around them.

use maud::{Html, ToHtml, html};

use super::{empty, html_len, icon, number};
use crate::context::Context;

/// Number of rows on a page.
pub(crate) const PAGE_ROWS: usize = 50;

/// Returns a table. Each row has the ID of its object, and its cells. On a narrow screen, each row
/// becomes a block and each cell shows its heading.
pub(crate) fn table<const N: usize>(
    headings: [&str; N],
    rows: impl IntoIterator<Item = (impl ToHtml, [Html; N])>,
) -> Html {
    html! {
        table {
            thead { tr { @for heading in headings { th scope="col" { (heading) } } } }
            tbody {
                @for (id, row) in rows {
                    tr data-id=(id) {
                        @for (heading, cell) in headings.iter().zip(row) {
                            td data-label=(heading) { @if html_len(&cell) > 0 { div { (cell) } } }
                        }
                    }
                }
            }
        }
    }
}

/// Returns the items on the requested page, and the links to the other pages.
pub(crate) fn paged<'a, T>(cx: &Context, items: &'a [T]) -> (&'a [T], Html) {
    paged_by(cx, "page", PAGE_ROWS, items)
}

/// Like [`paged`], for one of several lists on a page. `key` is the list's query parameter.
pub(crate) fn paged_by<'a, T>(
    cx: &Context,
    key: &str,
    rows: usize,
    items: &'a [T],
) -> (&'a [T], Html) {
    let pages = items.len().div_ceil(rows).max(1);
    let page = cx.param(key).parse().unwrap_or(1).clamp(1, pages);
    let (start, end) = ((page - 1) * rows, items.len().min(page * rows));
    let link = |page: usize| cx.link_with(&[(key, &page.to_string())]);
    let pager = html! {
        @if pages > 1 {
            div.pager {
                span { (number(start + 1)) "–" (number(end)) " of " (number(items.len())) }
                @if page > 1 { a.button rel="prev" href=(link(page - 1)) { "Previous" } }
                @if page < pages { a.button rel="next" href=(link(page + 1)) { "Next" } }
            }
        }
    };
    (&items[start..end], pager)
}

/// Returns tabs that set the `show` parameter, and a search box. Each tab has a value for the
/// parameter, a title, and a count.
pub(crate) fn toolbar(cx: &Context, tabs: &[(&str, &str, usize)], prompt: &str) -> Html {
    let show = cx.param("show");
    html! {
        div.toolbar {
            div.tabs {
                @for (value, title, count) in tabs {
                    a href=(cx.link_with(&[("show", value), ("page", "")]))
                        aria-current=[(*value == show).then_some("true")] {
                        (title) " " span.count { (number(*count)) }
                    }
                }
            }
            form.search role="search" {
                @if !show.is_empty() { input type="hidden" name="show" value=(show); }
                (icon("search"))
                input type="search" name="q" value=(cx.param("q")) placeholder=(prompt)
                    aria-label=(prompt) autocomplete="off";
            }
        }
    }
}

/// Explains that the search or the tab excludes everything.
pub(crate) fn no_match(cx: &Context, things: &str) -> Html {
    let all = cx.link_with(&[("q", ""), ("show", ""), ("page", "")]);
    let body = html! { a.button href=(all) { "Show all " (things) } };
    match cx.param("q") {
        "" => empty("good", &format!("No {things} in this view"), body),
        _ => empty("search", &format!("No {things} match your search"), body),
    }
}
