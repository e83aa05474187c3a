//! Reads files that contain keys, shares, tokens, recipients, identities, or passphrases.
//!
//! This module handles the many ways that people and programs save text, including encodings, line
//! endings, comments, and command output around a key. It doesn't validate the entries.

use zeroize::Zeroizing;

use crate::unlock::saved_keys::{MAX_SAVED_KEYS_BYTES, saved_text};
use crate::unlock::shares::ENCODED_LEN;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// The decoded contents of a file that may contain secrets.
pub struct SavedText(Zeroizing<String>);

/// An error from decoding a file as text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SavedTextError {
    /// The file exceeds [`MAX_SAVED_KEYS_BYTES`].
    #[error("it is larger than {MAX_SAVED_KEYS_BYTES} bytes")]
    TooLong,
    /// The file contains binary data or truncated UTF-16.
    #[error("it is not a text file")]
    NotText,
}

/// A kind of entry that can be recognized by its prefix, anywhere in a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// `SWMKEY-…`.
    UnlockKey,
    /// `WXSHARE-…`.
    Share,
    /// `SWMTKN-…`.
    JoinToken,
    /// `AGE-SECRET-KEY-1…`.
    Identity,
}

/// A line or part of a line. It doesn't implement `Debug` because the text may be secret.
#[derive(Clone, Copy)]
pub struct Entry<'a> {
    /// Line number, starting at 1.
    pub line: usize,
    /// The text, without surrounding whitespace.
    pub text: &'a str,
}

impl SavedText {
    /// Decodes UTF-8 or UTF-16, with or without a byte order mark.
    ///
    /// Bytes in other encodings become U+FFFD, so a Latin-1 comment doesn't hide the key below it.
    ///
    /// # Errors
    /// Returns a [`SavedTextError`] if the data is too large or isn't text.
    pub fn decode(bytes: &[u8]) -> Result<SavedText, SavedTextError> {
        if bytes.len() > MAX_SAVED_KEYS_BYTES {
            return Err(SavedTextError::TooLong);
        }
        let with_mark = |mark: &[u8]| saved_text(&Zeroizing::new([mark, bytes].concat()));
        let text = match bytes {
            [1..=0x7f, 0, ..] => with_mark(&[0xff, 0xfe]),
            [0, 1..=0x7f, ..] => with_mark(&[0xfe, 0xff]),
            _ => None,
        };
        let text = text.or_else(|| saved_text(bytes)).or_else(|| lossy(bytes));
        text.map(SavedText).ok_or(SavedTextError::NotText)
    }

    /// Returns all non-blank lines, including comments. Lines end with LF, CRLF, or CR.
    pub fn lines(&self) -> impl Iterator<Item = Entry<'_>> {
        // Concatenated files can have a byte order mark at the start of any line.
        let is_padding = |letter: char| letter.is_whitespace() || letter == BYTE_ORDER_MARK;
        let lines = self.0.lines().flat_map(|line| line.split('\r'));
        (1..)
            .zip(lines)
            .map(move |(line, text)| Entry {
                line,
                text: text.trim_matches(is_padding),
            })
            .filter(|entry| !entry.text.is_empty())
    }

    /// Returns the lines with comments removed. A comment begins with a `#` at the start of a line
    /// or after whitespace.
    pub fn uncommented_lines(&self) -> impl Iterator<Item = Entry<'_>> {
        self.lines().filter_map(|Entry { line, text }| {
            let mut signs = text.match_indices('#').map(|(at, _)| at);
            let start = signs.find(|at| *at == 0 || text[..*at].ends_with(char::is_whitespace));
            let text = text[..start.unwrap_or(text.len())].trim_end();
            (!text.is_empty()).then_some(Entry { line, text })
        })
    }

    /// Returns the entries of the given kind in order, skipping comments and all other text.
    pub fn entries(&self, kind: EntryKind) -> impl Iterator<Item = Entry<'_>> {
        let lines = self.uncommented_lines();
        lines.flat_map(move |line| kind.find_in(line))
    }

    /// Returns the unlock keys. Comments are searched only if there are no keys elsewhere, so that
    /// a commented-out key still works. This is safe because every key is verified on use.
    pub fn unlock_keys(&self) -> impl Iterator<Item = Entry<'_>> {
        let kind = EntryKind::UnlockKey;
        let searches_comments = self.entries(kind).next().is_none();
        let lines = self.lines().filter(move |_| searches_comments);
        self.entries(kind)
            .chain(lines.flat_map(move |line| kind.find_in(line)))
    }
}

/// Decodes text in an 8-bit encoding. Returns `None` for binary data.
fn lossy(bytes: &[u8]) -> Option<Zeroizing<String>> {
    if bytes.contains(&0) {
        return None;
    }
    // Decoding turns one byte into at most three. Preallocate to avoid leaving unwiped copies.
    let mut text = Zeroizing::new(String::with_capacity(3 * bytes.len()));
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        if !chunk.invalid().is_empty() {
            text.push(char::REPLACEMENT_CHARACTER);
        }
    }
    Some(text)
}

impl EntryKind {
    fn prefix(self) -> &'static str {
        match self {
            EntryKind::UnlockKey => "SWMKEY-",
            EntryKind::Share => "WXSHARE-",
            EntryKind::JoinToken => "SWMTKN-",
            EntryKind::Identity => "AGE-SECRET-KEY-1",
        }
    }

    fn find_in(self, line: Entry<'_>) -> impl Iterator<Item = Entry<'_>> {
        let mut rest = line.text;
        std::iter::from_fn(move || {
            rest = &rest[self.find_prefix(rest)?..];
            // Appending to a file that has no final newline joins two entries.
            let next = self.find_prefix(&rest[1..]).map_or(rest.len(), |at| at + 1);
            let (text, after) = rest.split_at(next);
            rest = after;
            Some(Entry {
                line: line.line,
                text: text[..self.length(text)].trim_end(),
            })
        })
    }

    fn find_prefix(self, text: &str) -> Option<usize> {
        let prefix = self.prefix().as_bytes();
        let mut windows = text.as_bytes().windows(prefix.len());
        windows.position(|window| window.eq_ignore_ascii_case(prefix))
    }

    /// Returns the length in bytes of the entry at the start of `text`.
    fn length(self, text: &str) -> usize {
        // People type shares with spaces between groups, so whitespace ends only a complete share.
        let share_characters = "WXSHARE1".len() + ENCODED_LEN;
        let mut characters = 0;
        let end = text.find(|letter: char| {
            characters += usize::from(letter.is_ascii_alphanumeric());
            let is_part = match (self, letter) {
                (EntryKind::UnlockKey, '+' | '/') | (_, '-') => true,
                (EntryKind::Share, _) if letter.is_whitespace() => characters < share_characters,
                _ => letter.is_ascii_alphanumeric(),
            };
            !is_part
        });
        end.unwrap_or(text.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(bytes: &[u8], kind: EntryKind) -> Vec<(usize, String)> {
        let text = SavedText::decode(bytes).unwrap();
        let entries = text.entries(kind);
        entries
            .map(|entry| (entry.line, entry.text.to_owned()))
            .collect()
    }

    #[test]
    fn binary_and_oversized_files_are_rejected() {
        let error = |bytes: &[u8]| SavedText::decode(bytes).err();
        assert_eq!(error(b"\xff\x00\x01"), Some(SavedTextError::NotText));
        assert_eq!(error(b"\xff\xfeS\0W"), Some(SavedTextError::NotText));
        let long = vec![b' '; MAX_SAVED_KEYS_BYTES + 1];
        assert_eq!(error(&long), Some(SavedTextError::TooLong));
    }

    #[test]
    fn encodings_and_line_endings_give_the_same_entries() {
        for ending in ["\n", "\r\n", "\r"] {
            let lines = ["# old: SWMTKN-1-a", "", "  SWMTKN-1-b # was SWMTKN-1-c", ""];
            for mark in ["", "\u{feff}"] {
                let text = format!("{mark}{}", lines.join(ending));
                for bytes in [
                    text.as_bytes().to_vec(),
                    text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
                    text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
                ] {
                    let found = entries(&bytes, EntryKind::JoinToken);
                    assert_eq!(found, [(3, "SWMTKN-1-b".to_owned())]);
                }
            }
        }
        let latin1 = entries(b"# Schl\xfcssel\nSWMTKN-1-b", EntryKind::JoinToken);
        assert_eq!(latin1, [(2, "SWMTKN-1-b".to_owned())]);
    }

    #[test]
    fn entries_are_found_in_command_output() {
        let share = format!("wxshare-1-{}", ["ABCDEFGH"; 10].join(" "));
        let labeled = format!("Ann: {share} in the safe");
        for (kind, text, expected) in [
            (
                EntryKind::JoinToken,
                "root@m:~# docker swarm join --token SWMTKN-1-a-b 10.0.0.1:2377",
                &["SWMTKN-1-a-b"][..],
            ),
            (
                EntryKind::UnlockKey,
                "{\"UnlockKey\":\"SWMKEY-1-a+/\"} SWMKEY-1-bSWMKEY-1-c",
                &["SWMKEY-1-a+/", "SWMKEY-1-b", "SWMKEY-1-c"][..],
            ),
            (EntryKind::Share, labeled.as_str(), &[share.as_str()][..]),
            (
                EntryKind::Identity,
                "AGE-SECRET-KEY-PQ-1A\nAGE-PLUGIN-X-1B\nAGE-SECRET-KEY-1C",
                &["AGE-SECRET-KEY-1C"][..],
            ),
        ] {
            let found = entries(text.as_bytes(), kind);
            let found: Vec<_> = found.iter().map(|(_, text)| text.as_str()).collect();
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn a_commented_unlock_key_is_used_only_if_there_is_no_other() {
        for (file, line) in [("# SWMKEY-1-a\nSWMKEY-1-b", 2), ("# key: SWMKEY-1-a", 1)] {
            let text = SavedText::decode(file.as_bytes()).unwrap();
            let lines: Vec<_> = text.unlock_keys().map(|key| key.line).collect();
            assert_eq!(lines, [line]);
        }
    }
}
