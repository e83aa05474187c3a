//! Helpers for displaying text, including text from untrusted sources.

use std::{
    borrow::{Borrow, Cow},
    ffi::OsStr,
    time::Duration,
};

/// Returns true if a character is safe to display. Control characters and characters that reorder
/// or hide the surrounding text are not.
pub fn is_safe_to_display(character: char) -> bool {
    !character.is_control()
        && !matches!(
            character,
            '\u{61c}'
                | '\u{200b}'..='\u{200f}'
                | '\u{2028}'..='\u{202e}'
                | '\u{2060}'..='\u{206f}'
                | '\u{feff}'
        )
}

/// Replaces the characters that aren't safe to display with escape sequences, except for `kept`.
pub fn escape_for_display<'a>(text: &'a str, kept: &[char]) -> Cow<'a, str> {
    let is_kept = |character| is_safe_to_display(character) || kept.contains(&character);
    if text.chars().all(is_kept) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if is_kept(character) {
            escaped.push(character);
        } else {
            escaped.extend(character.escape_default());
        }
    }
    Cow::Owned(escaped)
}

/// Returns `text` as one shell word. Use it for all text that a user chose in a suggested command.
///
/// The result is safe to display. It has no backticks either, because messages use them to mark
/// where a command ends. A shell without `$'...'` reads a different word, but still only one.
pub fn shell_word(text: impl AsRef<OsStr>) -> String {
    let text = text.as_ref().to_string_lossy();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:@,+=".contains(c);
    // In zsh, `=name` expands to the path of a program.
    if !text.is_empty() && !text.starts_with('=') && text.chars().all(is_plain) {
        return text.into_owned();
    }
    let mut word = String::from("'");
    for character in text.chars() {
        if character == '\'' {
            word.push_str(r"'\''");
        } else if character != '`' && is_safe_to_display(character) {
            word.push(character);
        } else {
            let bytes = character.to_string().into_bytes();
            let escapes: String = bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect();
            word.push_str(&format!("'$'{escapes}''"));
        }
    }
    word + "'"
}

/// Formats a count with its noun, such as `1 worker`, `2 workers`, or `0 entries`.
pub fn counted(count: impl std::fmt::Display, noun: &str) -> String {
    let count = count.to_string();
    match noun.strip_suffix('y') {
        _ if count == "1" => format!("1 {noun}"),
        Some(stem) if !stem.ends_with(['a', 'e', 'o', 'u']) => format!("{count} {stem}ies"),
        _ if noun.ends_with('s') => format!("{count} {noun}es"),
        _ => format!("{count} {noun}s"),
    }
}

/// Lists up to `limit` names, and counts the rest.
pub fn abridged(names: &[impl Borrow<str>], limit: usize) -> String {
    match names.split_at_checked(limit) {
        Some((first, rest @ [_, ..])) => format!("{}, and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

/// Formats an age or a remaining time, rounded to one unit, such as `90 days`.
pub fn rounded_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let (length, unit) = match seconds {
        0..60 => (1, "second"),
        60..5400 => (60, "minute"),
        5400..172_800 => (3600, "hour"),
        172_800..63_115_200 => (86_400, "day"),
        _ => (31_557_600, "year"),
    };
    counted(seconds.saturating_add(length / 2) / length, unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_and_invisible_characters_are_not_harmless() {
        for character in [
            '\n', '\x1b', '\u{9b}', '\u{200b}', '\u{202e}', '\u{2066}', '\u{feff}',
        ] {
            assert!(!is_safe_to_display(character), "{character:?}");
        }
        assert!(['a', 'é', '漢', ' '].into_iter().all(is_safe_to_display));
    }

    #[test]
    fn only_unsafe_characters_are_escaped() {
        let text = "é\n\t\x1b[2J\u{9b}\u{61c}\u{202e}";
        let escaped = "é\n\\t\\u{1b}[2J\\u{9b}\\u{61c}\\u{202e}";
        assert_eq!(escape_for_display(text, &['\n']), escaped);
    }

    #[test]
    fn any_text_becomes_one_shell_word() {
        for (text, word) in [
            ("", "''"),
            ("blog; echo hello", "'blog; echo hello'"),
            ("~/$(id) *", "'~/$(id) *'"),
            ("it's", r"'it'\''s'"),
            ("=ls", "'=ls'"),
            ("[::1]:2377", "'[::1]:2377'"),
            ("a`b\nc", r"'a'$'\x60''b'$'\x0a''c'"),
            ("a\u{202e}b", r"'a'$'\xe2\x80\xae''b'"),
            ("unix:///run/a.sock", "unix:///run/a.sock"),
            ("zone=a", "zone=a"),
        ] {
            assert_eq!(shell_word(text), word);
        }
    }

    #[test]
    fn ages_are_rounded_to_one_unit() {
        for (seconds, text) in [
            (0, "0 seconds"),
            (61, "1 minute"),
            (7000, "2 hours"),
            (90 * 86_400 - 5, "90 days"),
            (7300 * 86_400, "20 years"),
        ] {
            assert_eq!(rounded_duration(Duration::from_secs(seconds)), text);
        }
    }

    #[test]
    fn nouns_agree_with_their_number() {
        assert_eq!(counted(1, "worker"), "1 worker");
        let plurals = ["worker", "entry", "key", "address"].map(|noun| counted(0, noun));
        assert_eq!(plurals, ["0 workers", "0 entries", "0 keys", "0 addresses"]);
    }
}
