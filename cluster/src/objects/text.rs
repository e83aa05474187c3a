//! Helpers for displaying text, including text from untrusted sources.

/// Returns true if a character is safe to display. Control characters and characters that reorder
/// or hide the surrounding text are not.
pub fn is_safe_to_display(character: char) -> bool {
    !character.is_control()
        && !matches!(
            character,
            '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}'
        )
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
    fn nouns_agree_with_their_number() {
        assert_eq!(counted(1, "worker"), "1 worker");
        let plurals = ["worker", "entry", "key", "address"].map(|noun| counted(0, noun));
        assert_eq!(plurals, ["0 workers", "0 entries", "0 keys", "0 addresses"]);
    }
}
