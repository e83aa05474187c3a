//! Reads a backup's header, file key, and encrypted content.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
    sync::Arc,
};

use waxseal_autolock::backup::{FileKey, Header, HeaderError, MAX_HEADER_BYTES, OpenReader};
use waxseal_cluster::{State, backup::BackupReader, objects::BackupHead};
use waxseal_daemon::PageCipher;

use super::openers::OpenFlags;
use crate::failure::{Failure, chain};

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
    let (header, rest) = read_header(&mut source).map_err(|error| refused(&error))?;
    let identities = flags.identities(&header.openers())?;
    let key = header.open_with_any(&identities);
    let key = key.map_err(|error| refused(&error))?;
    Ok(OpenedBackup {
        header,
        key,
        content: Box::new(io::Cursor::new(rest).chain(source)),
    })
}

/// Reads a header, and returns it with the bytes that were read after it.
pub(super) fn read_header(source: &mut impl Read) -> io::Result<(Header, Vec<u8>)> {
    let mut begun = Vec::new();
    loop {
        if let Some((header, length)) = Header::parse(&begun).map_err(io::Error::other)? {
            return Ok((header, begun.split_off(length)));
        }
        if source
            .take(MAX_HEADER_BYTES as u64)
            .read_to_end(&mut begun)?
            == 0
        {
            return Err(io::Error::other(HeaderError::Cut));
        }
    }
}

impl OpenedBackup {
    /// Decrypts and authenticates the entire content. `path` is used in errors.
    pub(super) fn read_state(self, path: &Path) -> Result<(BackupHead, State), Failure> {
        let refused = |error: &(dyn std::error::Error + 'static)| {
            Failure::refused(format!("{}: {}", path.display(), chain(error)))
                .hint("this backup cannot be restored; use an older one")
        };
        let cipher = PageCipher::new().map_err(|error| Failure::refused(chain(&error)))?;
        let reader = OpenReader::new(self.content, &self.key).map_err(|error| refused(&error))?;
        let reader = BackupReader::new(reader).map_err(|error| refused(&error))?;
        let head = reader.head().clone();
        let state = reader.into_state(Arc::new(cipher));
        Ok((head, state.map_err(|error| refused(&error))?))
    }
}
