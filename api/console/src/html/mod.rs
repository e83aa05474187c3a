//! The building blocks of pages. Templates escape every value, so nothing here outputs raw text.
//!
//! An element has a `data-id` if similar elements can be inserted before it. An update matches
//! elements by that ID, so the focus and the selection stay with the same object.

pub(crate) mod dates;
pub(crate) mod layout;
pub(crate) mod list;
pub(crate) mod timeline;

use maud::{Html, ToHtml, html};
use waxseal_client::segment;
use waxseal_text::{is_safe_to_display, shell_word};

use crate::{context::Context, docker::Labels};

/// Maximum number of characters shown of a name. With [`MAX_TEXT_CHARS`], it limits a page's size.
const MAX_NAME_CHARS: usize = 100;
/// Maximum number of characters shown of a message, label, or log line.
const MAX_TEXT_CHARS: usize = 600;
const MAX_LABELS: usize = 30;
/// The programs whose commands appear in the daemon's messages.
const PROGRAMS: [&str; 3] = ["waxseal", "docker", "systemctl"];
/// The words that resume a sentence after a command.
const AFTER_COMMAND: &str = "after again and as before command for from here if in instead is \
                             lists on once or prints shows so then there to until when with";
const PUNCTUATION: [char; 5] = [',', ';', ':', '.', ')'];

/// How good or bad a state is. Each tone has its own icon, so color is never the only signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tone {
    Bad,
    Warn,
    Busy,
    Quiet,
    Good,
}

impl Tone {
    /// Returns the name of the CSS class and the icon.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Tone::Bad => "bad",
            Tone::Warn => "warn",
            Tone::Busy => "busy",
            Tone::Quiet => "quiet",
            Tone::Good => "good",
        }
    }

    pub(crate) fn badge(self, text: &str) -> Html {
        html! { span.badge.(self.name()) { (icon(self.name())) (capitalized(text)) } }
    }

    /// Returns a heading with an explanation, which usually ends with a command.
    pub(crate) fn notice(self, title: impl ToHtml, body: impl ToHtml) -> Html {
        self.notice_about(&title.to_html().into_string(), title, body)
    }

    /// Like [`Tone::notice`], for one of several notices that can have the same title.
    pub(crate) fn notice_about(self, id: &str, title: impl ToHtml, body: impl ToHtml) -> Html {
        html! {
            div.notice.(self.name()) data-id=(id) {
                (icon(self.name()))
                div { p.notice-title { (title) } div.notice-body { (body) } }
            }
        }
    }
}

/// Returns the size in bytes. `Html` can't be borrowed as text.
pub(crate) fn html_len(html: &Html) -> usize {
    html.clone().into_string().len()
}

/// Returns one of the icons that [`layout`] defines.
pub(crate) fn icon(name: &str) -> Html {
    html! { svg.icon aria-hidden="true" { use href={ "#i-" (name) } {} } }
}

pub(crate) fn card(title: &str, body: impl ToHtml) -> Html {
    html! { section.card data-id=(title) { h2 { (title) } (body) } }
}

/// Returns the red banner that shows that something is broken.
pub(crate) fn banner(title: &str, body: impl ToHtml) -> Html {
    html! { div.banner { (icon("bad")) div { p.banner-title { (title) } p { (body) } } } }
}

/// Explains why there is nothing to show.
pub(crate) fn empty(icon_name: &str, title: &str, body: impl ToHtml) -> Html {
    html! { div.empty { (icon(icon_name)) p.empty-title { (title) } (body) } }
}

/// Returns a list of names and values. Empty values are left out.
pub(crate) fn facts(pairs: &[(&str, Html)]) -> Html {
    html! {
        dl.facts {
            @for (name, value) in pairs.iter().filter(|(_, value)| html_len(value) > 0) {
                div data-id=(name) { dt { (name) } dd { (value) } }
            }
        }
    }
}

pub(crate) fn labels(labels: &Labels) -> Html {
    let hidden = labels.len().saturating_sub(MAX_LABELS);
    html! {
        @for (key, value) in labels.iter().take(MAX_LABELS) {
            code.chip { (clip(&format!("{key}={value}"), MAX_TEXT_CHARS)) } " "
        }
        @if hidden > 0 { "and " (hidden) " more" }
    }
}

/// Returns a link to an object's page, or only its name if the client can't open that page.
pub(crate) fn link(cx: &Context, page: &str, id: &str, name: &str) -> Html {
    let name = clip(if name.is_empty() { id } else { name }, MAX_NAME_CHARS);
    html! {
        @if !id.is_empty() && cx.can_open(page) {
            a href={ (page) "?id=" (segment(id)) } { (name) }
        } @else {
            (name)
        }
    }
}

/// Returns a line of secondary text, or nothing if the text is empty.
pub(crate) fn note(text: &str) -> Html {
    html! { @if !text.is_empty() { span.note { (with_code(&clip(text, MAX_TEXT_CHARS))) } } }
}

pub(crate) fn text(text: &str) -> Html {
    clip(text, MAX_TEXT_CHARS).to_html()
}

/// Returns the start of a digest or serial number, which is enough to recognize it.
pub(crate) fn digest(hex: &str) -> Html {
    let hex = hex.trim_start_matches("sha256:");
    html! { code.digest title=(hex) { (clip(hex, 12)) } }
}

pub(crate) fn progress(done: usize, total: usize, label: &str) -> Html {
    html! { progress value=(done) max=(total.max(1)) aria-label=(label) {} }
}

/// Returns a `waxseal` command for the console's daemon, with a copy button.
pub(crate) fn command(cx: &Context, words: &[&str]) -> Html {
    let words: Vec<_> = words.iter().map(shell_word).collect();
    shell(&format!("{} {}", cx.options.command, words.join(" ")))
}

/// Returns a command line with a copy button. The line must already be quoted.
pub(crate) fn shell(line: &str) -> Html {
    html! {
        div.command data-id=(line) {
            // A line can wrap between words, but not at the hyphens in a flag.
            code {
                @for (index, word) in line.split(' ').enumerate() {
                    @if index > 0 { " " }
                    span { (word) }
                }
            }
            button type="button" data-copy { (icon("copy")) span { "Copy" } }
        }
    }
}

/// Shortens text, and replaces the characters that could hide or reorder it.
pub(crate) fn clip(text: &str, max_chars: usize) -> String {
    let visible = |letter: char| match letter {
        '\t' | '\n' => ' ',
        _ if is_safe_to_display(letter) => letter,
        _ => char::REPLACEMENT_CHARACTER,
    };
    let mut letters = text.chars();
    let mut shown: String = letters.by_ref().take(max_chars).map(visible).collect();
    shown.extend(letters.next().map(|_| '…'));
    shown
}

pub(crate) fn capitalized(text: &str) -> String {
    let mut text = clip(text, MAX_TEXT_CHARS);
    if let Some(first) = text.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    text
}

/// Shows a message from the daemon as a paragraph.
pub(crate) fn sentence(message: &str) -> Html {
    let message = capitalized(
        message
            .trim_start_matches("WARNING: ")
            .trim_end_matches('.'),
    );
    html! { @if !message.is_empty() { p { (with_code(&mark_commands(&message))) "." } } }
}

/// Puts backticks around the commands in a message that has none. This affects only the font.
fn mark_commands(message: &str) -> String {
    if message.contains('`') {
        return message.to_owned();
    }
    let is_argument = |word: &&str| {
        let word = word.trim_end_matches(PUNCTUATION);
        !word.starts_with('(') && !AFTER_COMMAND.split(' ').any(|prose| prose == word)
    };
    let (mut words, mut parts) = (message.split(' ').peekable(), Vec::new());
    while let Some(first) = words.next() {
        let mut part = first.to_owned();
        while PROGRAMS.contains(&first)
            && !part.ends_with(PUNCTUATION)
            && let Some(argument) = words.next_if(is_argument)
        {
            part = format!("{part} {argument}");
        }
        let (line, end) = part.split_at(part.trim_end_matches(PUNCTUATION).len());
        let mark = if line.contains(' ') { "`" } else { "" };
        parts.push(format!("{mark}{line}{mark}{end}"));
    }
    parts.join(" ")
}

/// Shows the text between backticks as code.
fn with_code(text: &str) -> Html {
    html! {
        @for (index, part) in text.split('`').enumerate() {
            @if index % 2 == 0 { (part) } @else { code { (part) } }
        }
    }
}

/// Returns a count and a noun, such as `1 node` or `1,000 nodes`.
pub(crate) fn counted(count: usize, noun: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{} {noun}{plural}", number(count))
}

/// Formats a number with thousands separators.
pub(crate) fn number(count: usize) -> String {
    match count {
        0..1000 => count.to_string(),
        _ => format!("{},{:03}", number(count / 1000), count % 1000),
    }
}

#[cfg(test)]
mod tests {
    use waxseal_api_types::users::Role;

    use super::*;

    #[test]
    fn untrusted_text_stays_text() {
        let options = crate::context::test_options();
        let mut cx = Context::new(&options, "");
        cx.client.role = Role::Discovery;
        assert_eq!(link(&cx, "secret", "id", "<b>").into_string(), "&lt;b&gt;");
        assert_eq!(
            link(&cx, "node", "a\"&b", "<b>\u{202e}\u{1b}").into_string(),
            "<a href=\"node?id=a%22%26b\">&lt;b&gt;\u{fffd}\u{fffd}</a>"
        );
        assert_eq!(
            sentence("é `<i>`").into_string(),
            "<p>é <code>&lt;i&gt;</code>.</p>"
        );
        assert_eq!(clip("ééé", 2), "éé…");
        assert_eq!(clip("éé", 2), "éé");
    }

    #[test]
    fn commands_in_a_message_are_set_as_code() {
        for marked in [
            "run `waxseal node demote m2` and `docker node rm --force m2` on another manager",
            "run `waxseal swarm rotate-keys`; then run `waxseal manager peer 10.0.0.1:2377`",
            "check it (with `waxseal node ls`), or run `systemctl restart waxseal` there",
            "/var/lib/waxseal is full, so waxseal is read-only",
        ] {
            assert_eq!(mark_commands(&marked.replace('`', "")), marked);
            assert_eq!(mark_commands(marked), marked);
        }
    }
}
