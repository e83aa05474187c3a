//! The encoding of a backup's content, which is always stored inside a sealed file.
//!
//! | Bytes | Meaning |
//! |---|---|
//! | 8 | `WXSBACKU` |
//! | 4 | length of the header, big-endian |
//! | … | the header, a `BackupHead` |
//! | 4, … | the pieces of the state, each a length-prefixed `StateSnapshot` |
//! | 4 | zero, which marks the end |

use std::{
    io::{self, Read, Write},
    sync::Arc,
};

use prost::Message;

use crate::{
    Refusal,
    objects::BackupHead,
    state::{
        State,
        format::snapshot::{FrozenState, Restorer},
        secrecy::{cipher::PayloadCipher, wiped::Wiped},
    },
};

/// The newest backup content format that this binary reads and writes.
pub const BACKUP_FORMAT: u32 = 1;

const MAGIC: &[u8; 8] = b"WXSBACKU";
/// Maximum size of one snapshot piece, allowing for its last object to exceed the target.
const MAX_PIECE_BYTES: usize = 4 * 1024 * 1024;

/// An error reading a backup.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// Reading the underlying sealed file failed.
    #[error("{0}")]
    Read(#[from] io::Error),
    /// The file is sealed correctly but doesn't contain a backup.
    #[error("the file was decrypted, but it does not contain a Waxseal backup")]
    OtherContent,
    /// The backup was created by a newer release.
    #[error(
        "the backup has format {found}, but this binary only supports formats up to \
         {BACKUP_FORMAT}; use Waxseal {binary} or later"
    )]
    TooNew {
        /// The backup's format version.
        found: u32,
        /// The release that created the backup.
        binary: String,
    },
    /// The state in the backup is unreadable.
    #[error("the state in the backup cannot be read")]
    State(#[from] Refusal),
}

/// Writes a backup's content, decrypting the secrets of only one snapshot piece at a time.
///
/// # Errors
/// Fails if writing to `out` fails.
pub fn write_backup(
    out: &mut impl Write,
    head: &BackupHead,
    state: &FrozenState,
) -> io::Result<()> {
    out.write_all(MAGIC)?;
    write_piece(out, &head.encode_to_vec())?;
    for piece in state.pieces() {
        write_piece(out, &piece)?;
    }
    write_piece(out, &[])
}

fn write_piece(out: &mut impl Write, piece: &[u8]) -> io::Result<()> {
    let length = u32::try_from(piece.len()).map_err(io::Error::other)?;
    out.write_all(&length.to_be_bytes())?;
    out.write_all(piece)
}

/// Reads a backup's content.
pub struct BackupReader<R> {
    source: R,
    head: BackupHead,
}

impl<R: Read> BackupReader<R> {
    /// Reads the header.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub fn new(mut source: R) -> Result<BackupReader<R>, BackupError> {
        let mut magic = [0; MAGIC.len()];
        source.read_exact(&mut magic).map_err(map_read_error)?;
        if &magic != MAGIC {
            return Err(BackupError::OtherContent);
        }
        let head = read_piece(&mut source)?.ok_or(BackupError::OtherContent)?;
        let head = BackupHead::decode(head.as_slice()).map_err(|_| BackupError::OtherContent)?;
        match head.format {
            0 => Err(BackupError::OtherContent),
            found if found > BACKUP_FORMAT => Err(BackupError::TooNew {
                found,
                binary: head.binary,
            }),
            _ => Ok(BackupReader { source, head }),
        }
    }

    /// Returns the header, which records when and where the backup was created.
    pub fn head(&self) -> &BackupHead {
        &self.head
    }

    /// Reads the complete state and seals its payloads with `cipher`.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub fn into_state(mut self, cipher: Arc<dyn PayloadCipher>) -> Result<State, BackupError> {
        let mut restorer = Restorer::new(cipher);
        while let Some(piece) = read_piece(&mut self.source)? {
            restorer.add(&piece)?;
        }
        let mut rest = [0];
        match self.source.read(&mut rest)? {
            0 => Ok(restorer.finish()?),
            _ => Err(BackupError::OtherContent),
        }
    }
}

/// Reads the next piece, or returns `None` at the end.
fn read_piece(source: &mut impl Read) -> Result<Option<Wiped>, BackupError> {
    let mut length = [0; 4];
    source.read_exact(&mut length).map_err(map_read_error)?;
    let length = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
    if length == 0 {
        return Ok(None);
    }
    if length > MAX_PIECE_BYTES {
        return Err(BackupError::OtherContent);
    }
    let mut piece = Wiped::new(vec![0; length]);
    source.read_exact(&mut piece).map_err(map_read_error)?;
    Ok(Some(piece))
}

/// A truncated sealed file reports its own error, so an early EOF means that this isn't a backup.
fn map_read_error(error: io::Error) -> BackupError {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => BackupError::OtherContent,
        _ => BackupError::Read(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FlippingCipher, with_running_service};

    fn content(head: &BackupHead) -> Vec<u8> {
        let mut content = Vec::new();
        write_backup(&mut content, head, &with_running_service().freeze()).unwrap();
        content
    }

    fn head() -> BackupHead {
        BackupHead {
            format: BACKUP_FORMAT,
            node_id: "m1".into(),
            binary: "9.0".into(),
            ..BackupHead::default()
        }
    }

    fn read(content: &[u8]) -> Result<State, BackupError> {
        BackupReader::new(content)?.into_state(Arc::new(FlippingCipher))
    }

    #[test]
    fn other_newer_and_broken_content_is_refused() {
        let whole = content(&head());
        let newer = content(&BackupHead {
            format: BACKUP_FORMAT + 1,
            ..head()
        });
        let error = read(&newer).err().unwrap().to_string();
        assert!(
            error.contains("format 2") && error.contains("Waxseal 9.0"),
            "{error}"
        );
        assert!(read(&content(&BackupHead::default())).is_err());
        for end in [0, 7, 11, 20, whole.len() / 2, whole.len() - 1] {
            assert!(read(&whole[..end]).is_err(), "cut at {end}");
        }
        assert!(read(&[whole.as_slice(), b"x"].concat()).is_err());
        let mut long = whole;
        long[8] = 0xff;
        assert!(matches!(read(&long), Err(BackupError::OtherContent)));
    }

    #[test]
    fn a_state_comes_back_whole() {
        let state = read(&content(&head())).unwrap();
        let before = with_running_service().snapshot().encode_to_vec();
        assert_eq!(state.snapshot().encode_to_vec(), before);
    }
}
