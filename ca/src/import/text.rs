//! A lenient PEM reader for files as people save them: text around the blocks, byte-order marks,
//! UTF-16, any line ends, indented lines, quotes.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use zeroize::Zeroizing;

use super::ImportError;
use crate::x509::pem::{Block, PemError};

/// Most bytes of a file; a bundle of all public CAs has a quarter of that.
pub const MAX_FILE_BYTES: usize = 1 << 20;
/// Most characters of base64 in one block.
const MAX_BLOCK_CHARS: usize = 64 * 1024;
/// Label of encrypted keys. Keys encrypted in the older style, by PEM headers, get it too.
pub(super) const ENCRYPTED: &str = "ENCRYPTED PRIVATE KEY";

const UTF8_MARK: &[u8] = &[0xef, 0xbb, 0xbf];

/// All blocks of a file, in order; empty if no line begins a block.
///
/// # Errors
/// [`ImportError::TooLarge`], and [`ImportError::Pem`] for a truncated or damaged block.
pub(super) fn blocks(file: &[u8]) -> Result<Vec<Block>, ImportError> {
    if file.len() > MAX_FILE_BYTES {
        return Err(ImportError::TooLarge { bytes: file.len() });
    }
    let decoded = from_utf16(file);
    let text = decoded.as_ref().map_or(file, |text| text.as_slice());
    let text = text.strip_prefix(UTF8_MARK).unwrap_or(text);
    let unquoted = from_quotes(text);
    let text = unquoted.as_ref().map_or(text, |text| text.as_slice());
    let mut blocks = Vec::new();
    let mut open: Option<Open<'_>> = None;
    for line in text.split(|byte| matches!(byte, b'\n' | b'\r')) {
        let line = line.trim_ascii();
        match (open.take(), boundary(line)?) {
            (None, None) => {}
            (None, Some((Edge::Begin, label))) => open = Some(Open::new(label, text.len())),
            (Some(block), Some((Edge::End, label))) if label == block.label => {
                blocks.push(block.close()?);
            }
            (Some(mut block), None) => {
                block.add(line)?;
                open = Some(block);
            }
            _ => return Err(PemError::Boundary.into()),
        }
    }
    match open {
        Some(_) => Err(PemError::Boundary.into()),
        None => Ok(blocks),
    }
}

/// Decodes UTF-16, as PowerShell writes it, with or without a byte-order mark. Characters other
/// than ASCII become question marks, as they only occur outside of blocks.
fn from_utf16(file: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    type Read = fn([u8; 2]) -> u16;
    let (read, units): (Read, &[u8]) = match file {
        [0xff, 0xfe, rest @ ..] => (u16::from_le_bytes, rest),
        [0xfe, 0xff, rest @ ..] => (u16::from_be_bytes, rest),
        [1..=0x7f, 0, ..] => (u16::from_le_bytes, file),
        [0, 1..=0x7f, ..] => (u16::from_be_bytes, file),
        _ => return None,
    };
    let mut text = Zeroizing::new(Vec::with_capacity(units.len() / 2));
    for unit in units.chunks_exact(2) {
        let unit = read([unit[0], unit[1]]);
        text.push(u8::try_from(unit).ok().filter(u8::is_ascii).unwrap_or(b'?'));
    }
    Some(text)
}

/// Unquotes blocks in quotes or with `\n` for their line ends, as in `.env` files and JSON
/// (`cfssl gencert`). A block itself never contains a quote or a backslash.
fn from_quotes(text: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    const SIGNS: [&[u8]; 5] = [
        b"-----\\n",
        b"-----\"",
        b"-----'",
        b"\"-----BEGIN ",
        b"'-----BEGIN ",
    ];
    let holds = |sign: &&[u8]| text.windows(sign.len()).any(|part| part == *sign);
    SIGNS.iter().any(holds).then(|| {
        let mut lines = Zeroizing::new(Vec::with_capacity(text.len()));
        let mut rest = text;
        while let Some((&byte, after)) = rest.split_first() {
            let (line_end, after) = match (byte, after) {
                (b'\\', [b'n' | b'r', after @ ..]) => (true, after),
                (b'"' | b'\'', _) => (true, after),
                _ => (false, after),
            };
            lines.push(if line_end { b'\n' } else { byte });
            rest = after;
        }
        lines
    })
}

enum Edge {
    Begin,
    End,
}

/// The label of a line that begins or ends a block; an error if such a line is malformed.
fn boundary(line: &[u8]) -> Result<Option<(Edge, &[u8])>, PemError> {
    let dashes = line.iter().take_while(|byte| **byte == b'-').count();
    let words = &line[dashes..];
    let edge = match words {
        _ if dashes < 2 => return Ok(None),
        _ if words.starts_with(b"BEGIN ") => Edge::Begin,
        _ if words.starts_with(b"END ") => Edge::End,
        // A line of dashes between comments.
        _ => return Ok(None),
    };
    let label = line
        .strip_prefix(match edge {
            Edge::Begin => &b"-----BEGIN "[..],
            Edge::End => b"-----END ",
        })
        .and_then(|rest| rest.strip_suffix(b"-----"));
    match label {
        Some(label) => Ok(Some((edge, label))),
        None => Err(PemError::Boundary),
    }
}

/// A block whose end line was not read yet.
struct Open<'t> {
    label: &'t [u8],
    encrypted: bool,
    base64: Zeroizing<Vec<u8>>,
}

impl<'t> Open<'t> {
    fn new(label: &'t [u8], text: usize) -> Open<'t> {
        Open {
            label,
            encrypted: false,
            // Allocated once: a buffer that grows leaves a copy of the key behind.
            base64: Zeroizing::new(Vec::with_capacity(text.min(MAX_BLOCK_CHARS))),
        }
    }

    /// Adds a line. Headers (RFC 1421) are ignored, except that they tell whether it is encrypted.
    fn add(&mut self, line: &[u8]) -> Result<(), ImportError> {
        if line.contains(&b':') {
            self.encrypted |= line.starts_with(b"Proc-Type") && line.ends_with(b"ENCRYPTED");
            return Ok(());
        }
        if self.base64.len() + line.len() > MAX_BLOCK_CHARS {
            return Err(PemError::Body.into());
        }
        let characters = line.iter().filter(|byte| !byte.is_ascii_whitespace());
        self.base64.extend(characters);
        Ok(())
    }

    fn close(self) -> Result<Block, ImportError> {
        let mut der = Zeroizing::new(Vec::with_capacity(self.base64.len()));
        let label = match self.encrypted {
            true => ENCRYPTED.to_owned(),
            false => String::from_utf8_lossy(self.label).into_owned(),
        };
        STANDARD
            .decode_vec(self.base64.as_slice(), &mut der)
            .map_err(|_| PemError::Body)?;
        Ok(Block { label, der })
    }
}
