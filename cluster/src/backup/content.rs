//! Encoding of a backup's content, which is always inside a sealed file.
//!
//! | bytes | meaning |
//! |---|---|
//! | 8 | `WXSBACKU` |
//! | 4 | length of the head, big-endian |
//! | … | the head, a `BackupHead` |
//! | 4, … | the pieces of the state, each a `StateSnapshot` after its length |
//! | 4 | zero: the end |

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
        secrecy::{vault::Vault, wiped::Wiped},
    },
};

/// The newest format of a backup's content that this binary writes and reads.
pub const BACKUP_FORMAT: u32 = 1;

const MAGIC: &[u8; 8] = b"WXSBACKU";
/// Most bytes of a piece: a piece of a snapshot, and its last object.
const MAX_PIECE_BYTES: usize = 4 * 1024 * 1024;

/// Why a backup cannot be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The sealed file below.
    #[error("{0}")]
    Read(#[from] io::Error),
    /// Sealed, but something else.
    #[error("the file opens, but what is in it is no backup of waxseal")]
    OtherContent,
    /// Made by a newer release.
    #[error(
        "the backup has format {found}, and this binary reads up to {BACKUP_FORMAT}; use waxseal \
         {binary} or newer"
    )]
    TooNew {
        /// Its format.
        found: u32,
        /// The release that made it.
        binary: String,
    },
    /// The state in it.
    #[error("the state in the backup cannot be read")]
    State(#[from] Refusal),
}

/// Writes the whole content. Payloads of one piece at a time are open.
///
/// # Errors
/// That of `out`.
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
    /// Reads the beginning.
    ///
    /// # Errors
    /// [`BackupError`].
    pub fn new(mut source: R) -> Result<BackupReader<R>, BackupError> {
        let mut magic = [0; MAGIC.len()];
        source.read_exact(&mut magic).map_err(end_is_other)?;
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

    /// From when and where it is.
    pub fn head(&self) -> &BackupHead {
        &self.head
    }

    /// Reads the whole state. Payloads are sealed in `vault`.
    ///
    /// # Errors
    /// [`BackupError`].
    pub fn into_state(mut self, vault: Arc<dyn Vault>) -> Result<State, BackupError> {
        let mut restorer = Restorer::new(vault);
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

/// The next piece; `None` at the end.
fn read_piece(source: &mut impl Read) -> Result<Option<Wiped>, BackupError> {
    let mut length = [0; 4];
    source.read_exact(&mut length).map_err(end_is_other)?;
    let length = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
    if length == 0 {
        return Ok(None);
    }
    if length > MAX_PIECE_BYTES {
        return Err(BackupError::OtherContent);
    }
    let mut piece = Wiped::new(vec![0; length]);
    source.read_exact(&mut piece).map_err(end_is_other)?;
    Ok(Some(piece))
}

/// A sealed file that was cut says so itself; one that is whole and ends early has other content.
fn end_is_other(error: io::Error) -> BackupError {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => BackupError::OtherContent,
        _ => BackupError::Read(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FlippingVault, with_running_service};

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
        BackupReader::new(content)?.into_state(Arc::new(FlippingVault))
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
            error.contains("format 2") && error.contains("waxseal 9.0"),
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
