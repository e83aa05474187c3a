//! Sanitizes text from peers for use in logs, errors, and tables.

use std::borrow::Cow;

use waxseal_cluster::{escape_for_display, is_safe_to_display};

/// Maximum number of bytes of a peer's text to display.
pub const PEER_TEXT_LIMIT: usize = 256;

/// Escapes control characters in `text` and truncates it to [`PEER_TEXT_LIMIT`] bytes.
///
/// Truncated text ends with `…`, which isn't included in the limit.
pub fn peer_text(text: &str) -> String {
    let mut shown = String::with_capacity(text.len().min(PEER_TEXT_LIMIT));
    for character in text.chars() {
        let start = shown.len();
        if is_safe_to_display(character) {
            shown.push(character);
        } else {
            shown.extend(character.escape_default());
        }
        if shown.len() > PEER_TEXT_LIMIT {
            shown.truncate(start);
            shown.push('…');
            break;
        }
    }
    shown
}

/// Escapes, in place, any characters in a name that a terminal would interpret or hide.
pub fn clean_name(name: &mut String) {
    clean(name, &[]);
}

/// Like [`clean_name`], but allows line breaks and tabs.
pub fn clean_text(text: &mut String) {
    clean(text, &['\n', '\r', '\t']);
}

fn clean(text: &mut String, kept: &[char]) {
    if let Cow::Owned(cleaned) = escape_for_display(text, kept) {
        *text = cleaned;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_and_reordering_characters_are_escaped() {
        assert_eq!(
            peer_text("a\nb\x1b[31m\u{202e}"),
            "a\\nb\\u{1b}[31m\\u{202e}"
        );
    }

    #[test]
    fn long_text_is_cut_between_characters() {
        let shown = peer_text(&"é".repeat(1000));
        assert_eq!(shown, format!("{}…", "é".repeat(128)));
        // An escape sequence is never cut in the middle.
        let shown = peer_text(&"\n".repeat(1000));
        assert_eq!(shown, format!("{}…", "\\n".repeat(128)));
    }

    #[test]
    fn names_have_one_line_and_texts_may_have_more() {
        let given = "a\n\tb\x1b[31m\u{9b}\u{202e}\0é";
        let mut name = given.to_owned();
        clean_name(&mut name);
        assert_eq!(name, "a\\n\\tb\\u{1b}[31m\\u{9b}\\u{202e}\\u{0}é");
        let mut text = given.to_owned();
        clean_text(&mut text);
        assert_eq!(text, "a\n\tb\\u{1b}[31m\\u{9b}\\u{202e}\\u{0}é");
    }

    #[test]
    fn plain_text_stays() {
        assert_eq!(peer_text("größe 7"), "größe 7");
    }
}
