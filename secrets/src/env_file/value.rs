//! Decodes the ways to write a value in a `.env` file.

use zeroize::Zeroizing;

use super::{Problem, Value};

/// Returns the position of the first `quote` that isn't escaped.
pub(super) fn find_closing_quote(text: &[u8], quote: u8) -> Option<usize> {
    let mut is_escaped = false;
    text.iter().position(|byte| {
        let is_closing = *byte == quote && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        is_closing
    })
}

/// Decodes the rest of a line, which may end with a comment.
pub(super) fn unquoted(line: &[u8]) -> Value {
    let comment = line.windows(2).position(|pair| pair == b" #");
    let text = line[..comment.unwrap_or(line.len())].trim_ascii_end();
    if text.windows(2).any(|pair| pair == b"\t#") {
        return Err(Problem::Comment);
    }
    if text.windows(2).any(|pair| pair == b"\\n") {
        return Err(Problem::UnquotedLineBreak);
    }
    check_variables(text)?;
    let value = str::from_utf8(text).map_err(|_| Problem::Encoding)?;
    let quotes = ['`', '‘', '’', '“', '”', '„'];
    if value.trim() != value || (value.starts_with(quotes) && value.ends_with(quotes)) {
        return Err(Problem::Delimiter);
    }
    Ok(Zeroizing::new(text.to_vec()))
}

pub(super) fn single_quoted(text: &[u8]) -> Value {
    if text.windows(2).any(|pair| pair == b"\\\\") {
        return Err(Problem::DoubleBackslash);
    }
    Ok(unescape(text, |byte| (byte == b'\'').then_some(byte)))
}

pub(super) fn double_quoted(text: &[u8]) -> Value {
    let mut bytes = text.iter();
    while let Some(byte) = bytes.next() {
        // Only Compose decodes `\$` and octal numbers, and only python-dotenv decodes `\'`.
        if *byte == b'\\' && matches!(bytes.next(), Some(b'$' | b'0' | b'\'')) {
            return Err(Problem::Escape);
        }
    }
    check_variables(text)?;
    Ok(unescape(text, |byte| match byte {
        b'"' | b'\\' => Some(byte),
        b'a' => Some(0x07),
        b'b' => Some(0x08),
        b'f' => Some(0x0c),
        b'n' => Some(b'\n'),
        b'r' => Some(b'\r'),
        b't' => Some(b'\t'),
        b'v' => Some(0x0b),
        _ => None,
    }))
}

pub(super) fn sops(text: &[u8]) -> Zeroizing<Vec<u8>> {
    unescape(text, |byte| (byte == b'n').then_some(b'\n'))
}

/// Rejects `$NAME`, `${NAME}`, `$(COMMAND)`, and `$$`. Any other `$` is an ordinary character.
fn check_variables(text: &[u8]) -> Result<(), Problem> {
    let is_expanded = |byte: u8| byte.is_ascii_alphabetic() || b"_{($".contains(&byte);
    let mut pairs = text.windows(2);
    if pairs.any(|pair| pair[0] == b'$' && is_expanded(pair[1])) {
        return Err(Problem::Variable);
    }
    Ok(())
}

/// Replaces each backslash and the byte after it with the result of `decode`, if there is one.
fn unescape(text: &[u8], decode: impl Fn(u8) -> Option<u8>) -> Zeroizing<Vec<u8>> {
    // The value is never longer than the text, so the buffer doesn't grow and leave copies.
    let mut value = Zeroizing::new(Vec::with_capacity(text.len()));
    let mut rest = text;
    while let [byte, after @ ..] = rest {
        let escape = after.first().filter(|_| *byte == b'\\');
        let decoded = escape.and_then(|escape| decode(*escape));
        value.push(decoded.unwrap_or(*byte));
        rest = &after[usize::from(decoded.is_some())..];
    }
    value
}
