//! Reads a backup's header, file key, and encrypted content.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use waxseal_autolock::backup::{FileKey, Header, HeaderError, MAX_HEADER_BYTES};

use super::openers::OpenFlags;
use crate::failure::Failure;

/// A backup whose file key has been decrypted.
pub(super) struct OpenedBackup {
    pub(super) header: Header,
    pub(super) key: FileKey,
    /// The content, still encrypted.
    pub(super) content: Box<dyn Read + Send>,
}

/// Opens a file, or standard input for `-`.
pub(super) fn open(path: &Path, flags: &OpenFlags) -> Result<OpenedBackup, Failure> {
    let name = path.display();
    let refused = |error: &dyn std::fmt::Display| Failure::refused(format!("{name}: {error}"));
    let mut source: Box<dyn Read + Send> = if path == Path::new("-") {
        Box::new(io::stdin())
    } else {
        Box::new(File::open(path).map_err(|error| refused(&error))?)
    };
    let mut begun = Vec::new();
    let (header, length) = loop {
        let parsed = Header::parse(&begun).map_err(|error| refused(&error))?;
        if let Some(parsed) = parsed {
            break parsed;
        }
        let before = begun.len();
        let part = source
            .by_ref()
            .take(MAX_HEADER_BYTES as u64)
            .read_to_end(&mut begun);
        part.map_err(|error| refused(&error))?;
        if begun.len() == before {
            return Err(refused(&HeaderError::Cut));
        }
    };
    let identities = flags.identities(&header.openers())?;
    let key = header.open_with_any(&identities);
    let key = key.map_err(|error| refused(&error))?;
    let rest = io::Cursor::new(begun.split_off(length));
    Ok(OpenedBackup {
        header,
        key,
        content: Box::new(rest.chain(source)),
    })
}
