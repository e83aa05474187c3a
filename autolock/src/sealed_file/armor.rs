//! The text around a sealed file's encrypted data. None of it is authenticated.

use base64::{Engine as _, engine::general_purpose::STANDARD};

use super::{FORMAT, MAX_FILE_BYTES, SealedFileError, is_name};
use crate::{backup::Recipient, unlock::saved_keys::saved_text};

const BEGIN: &str = "-----BEGIN WAXSEAL SEALED SECRET-----";
const END: &str = "-----END WAXSEAL SEALED SECRET-----";
/// Number of bytes in a line of 64 Base64 characters.
const LINE_BYTES: usize = 48;
const CONFLICT_MARKERS: [&str; 4] = ["<<<<<<<", "|||||||", "=======", ">>>>>>>"];

/// The parts of a sealed file.
pub(super) struct Armor {
    pub(super) name: String,
    pub(super) key: String,
    /// The age file.
    pub(super) body: Vec<u8>,
}

/// Returns true if `data` is a sealed file or the remains of one, and so must not be stored as is.
///
/// The first or the last line is enough, wherever it appears and however it is indented or encoded.
/// That includes files with a merge conflict, and files that lost their beginning or their end.
pub fn is_sealed(data: &[u8]) -> bool {
    // Every new secret passes through here, so skip to the line breaks quickly.
    let mut start = 0;
    let mut ends = memchr::memchr2_iter(b'\n', b'\r', data).chain([data.len()]);
    ends.any(|end| {
        let line = &data[start..end];
        start = end + 1;
        starts_with_marker(line, BEGIN) || starts_with_marker(line, END)
    })
}

/// Compares only visible ASCII characters. That skips byte order marks and the zeros in UTF-16
/// without copying the data, which may be a secret.
fn starts_with_marker(line: &[u8], marker: &str) -> bool {
    let mut visible = line.iter().copied().filter(u8::is_ascii_graphic);
    let mut expected = marker.bytes().filter(u8::is_ascii_graphic);
    expected.all(|byte| visible.next() == Some(byte))
}

impl Armor {
    pub(super) fn encode(&self) -> String {
        let Armor { name, key, body } = self;
        let mut text = format!("{BEGIN}\nVersion: {FORMAT}\nName: {name}\nKey: {key}\n\n");
        for line in body.chunks(LINE_BYTES) {
            STANDARD.encode_string(line, &mut text);
            text.push('\n');
        }
        text + END + "\n"
    }

    pub(super) fn decode(file: &[u8]) -> Result<Armor, SealedFileError> {
        if file.len() > MAX_FILE_BYTES {
            return Err(SealedFileError::TooLarge);
        }
        let text = saved_text(file).ok_or(SealedFileError::Damaged)?;
        let mut lines = content_lines(&text);
        let is_conflict = |text: &str| CONFLICT_MARKERS.iter().any(|mark| text.starts_with(mark));
        if let Some((line, _)) = lines.clone().find(|(_, text)| is_conflict(text)) {
            return Err(SealedFileError::MergeConflict { line });
        }
        field(&mut lines, BEGIN, |rest| rest.is_empty().then_some(()))?;
        let found = field(&mut lines, "Version:", |version| {
            version.parse::<u32>().ok().filter(|version| *version > 0)
        })?;
        if found != u32::from(FORMAT) {
            return Err(SealedFileError::NewerFormat { found });
        }
        let name = field(&mut lines, "Name:", |name| {
            is_name(name).then(|| name.to_owned())
        })?;
        let key = field(&mut lines, "Key:", |key| {
            Recipient::parse(key).ok().map(|_| key.to_ascii_lowercase())
        })?;
        let body = decode_body(&mut lines)?;
        match lines.next() {
            Some((line, _)) => Err(SealedFileError::Malformed { line }),
            None => Ok(Armor { name, key, body }),
        }
    }
}

/// Returns the numbered and trimmed lines, except for blank lines and comments.
fn content_lines(text: &str) -> impl Iterator<Item = (usize, &str)> + Clone {
    let lines = text.lines();
    let lines = lines.flat_map(|line| line.trim_end_matches('\r').split('\r'));
    (1..)
        .zip(lines.map(str::trim))
        .filter(|(_, text)| !text.is_empty() && !text.starts_with('#'))
}

/// Parses the rest of the next line, which must start with `label`.
fn field<'a, T>(
    lines: &mut impl Iterator<Item = (usize, &'a str)>,
    label: &str,
    parse: impl FnOnce(&str) -> Option<T>,
) -> Result<T, SealedFileError> {
    let (line, text) = lines.next().ok_or(SealedFileError::Truncated)?;
    let value = text.strip_prefix(label).map(str::trim_start);
    value
        .and_then(parse)
        .ok_or(SealedFileError::Malformed { line })
}

/// Decodes the Base64 lines up to and including the END line.
fn decode_body<'a>(
    lines: &mut impl Iterator<Item = (usize, &'a str)>,
) -> Result<Vec<u8>, SealedFileError> {
    let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte);
    let mut encoded = String::new();
    for (line, text) in lines {
        if text == END {
            return STANDARD
                .decode(encoded)
                .map_err(|_| SealedFileError::Damaged);
        }
        if !text.bytes().all(is_base64) {
            return Err(SealedFileError::Malformed { line });
        }
        encoded.push_str(text);
    }
    Err(SealedFileError::Truncated)
}
