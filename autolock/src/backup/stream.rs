//! The backup payload: 64 KiB chunks, each sealed with its number and a last-chunk flag.

use std::io::{self, Read, Write};

use chacha20poly1305::{
    ChaCha20Poly1305, KeyInit,
    aead::{AeadInOut, Nonce, Tag},
};
use zeroize::Zeroizing;

use super::header::FileKey;
use crate::scrub::scrub_stack;

const CHUNK_BYTES: usize = 64 * 1024;
const TAG_BYTES: usize = 16;
const SALT_BYTES: usize = 16;

/// An encrypting writer. Unless [`SealWriter::finish`] is called, readers see a truncated file.
pub struct SealWriter<W> {
    out: W,
    cipher: Box<ChaCha20Poly1305>,
    number: u64,
    /// The current chunk, with spare capacity for its tag.
    chunk: Zeroizing<Vec<u8>>,
}

impl<W: Write> SealWriter<W> {
    /// Starts the payload after the header. `salt` must be random.
    ///
    /// # Errors
    /// Returns any error from `out`.
    pub fn new(mut out: W, key: &FileKey, salt: [u8; SALT_BYTES]) -> io::Result<SealWriter<W>> {
        out.write_all(&salt)?;
        Ok(SealWriter {
            out,
            cipher: cipher(key, &salt),
            number: 0,
            chunk: Zeroizing::new(Vec::with_capacity(CHUNK_BYTES + TAG_BYTES)),
        })
    }

    fn seal(&mut self, is_last: bool) -> io::Result<()> {
        let nonce = nonce(self.number, is_last);
        let tag = self
            .cipher
            .encrypt_inout_detached(&nonce, &[], self.chunk.as_mut_slice().into())
            .expect("chunks are within the cipher's size limit");
        scrub_stack();
        self.chunk.extend_from_slice(&tag);
        self.out.write_all(&self.chunk)?;
        self.chunk.clear();
        self.number += 1;
        Ok(())
    }

    /// Seals the last chunk.
    ///
    /// # Errors
    /// Returns any error from the underlying writer.
    pub fn finish(mut self) -> io::Result<W> {
        self.seal(true)?;
        self.out.flush()?;
        Ok(self.out)
    }
}

impl<W: Write> Write for SealWriter<W> {
    fn write(&mut self, plain: &[u8]) -> io::Result<usize> {
        // A full chunk is held until more data arrives because it might be the last one.
        if self.chunk.len() == CHUNK_BYTES && !plain.is_empty() {
            self.seal(false)?;
        }
        let taken = plain.len().min(CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&plain[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// An error from decrypting the payload.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StreamError {
    /// The data was modified or comes from a different file.
    #[error(
        "the backup is corrupt between bytes {from} and {to} after the header: the data was \
         modified, is missing, or belongs to another file"
    )]
    Damaged {
        /// Offset of the start of the chunk.
        from: u64,
        /// Offset just past the end of the chunk.
        to: u64,
    },
    /// The last chunk is missing.
    #[error("the backup is truncated: it ends {bytes} bytes after the header")]
    Cut {
        /// Number of payload bytes found.
        bytes: u64,
    },
    /// There is data after the last chunk.
    #[error("the backup has extra data at the end, as if two files were concatenated")]
    Trailing,
}

/// A decrypting reader. It authenticates each chunk before returning any of its data.
pub struct OpenReader<R> {
    source: R,
    cipher: Box<ChaCha20Poly1305>,
    number: u64,
    /// The current chunk, still sealed.
    sealed: Vec<u8>,
    /// The next chunk, read ahead to detect whether the current chunk is the last.
    next: Vec<u8>,
    plain: Zeroizing<Vec<u8>>,
    taken: usize,
    is_over: bool,
}

impl<R: Read> OpenReader<R> {
    /// Opens the payload that follows a header.
    ///
    /// # Errors
    /// Returns any error from `source`, or [`StreamError::Cut`] wrapped in an [`io::Error`].
    pub fn new(mut source: R, key: &FileKey) -> io::Result<OpenReader<R>> {
        let mut salt = Vec::with_capacity(SALT_BYTES);
        source
            .by_ref()
            .take(SALT_BYTES as u64)
            .read_to_end(&mut salt)?;
        if salt.len() < SALT_BYTES {
            let bytes = salt.len() as u64;
            return Err(io::Error::other(StreamError::Cut { bytes }));
        }
        let mut reader = OpenReader {
            source,
            cipher: cipher(key, &salt),
            number: 0,
            sealed: Vec::with_capacity(CHUNK_BYTES + TAG_BYTES),
            next: Vec::with_capacity(CHUNK_BYTES + TAG_BYTES),
            plain: Zeroizing::new(Vec::with_capacity(CHUNK_BYTES + TAG_BYTES)),
            taken: 0,
            is_over: false,
        };
        reader.fetch()?;
        Ok(reader)
    }

    fn fetch(&mut self) -> io::Result<()> {
        self.next.clear();
        let most = (CHUNK_BYTES + TAG_BYTES) as u64;
        self.source
            .by_ref()
            .take(most)
            .read_to_end(&mut self.next)?;
        Ok(())
    }

    fn open_next(&mut self) -> io::Result<()> {
        let place = SALT_BYTES as u64 + self.number * (CHUNK_BYTES + TAG_BYTES) as u64;
        std::mem::swap(&mut self.sealed, &mut self.next);
        self.fetch()?;
        let length = self.sealed.len();
        let to = place + length as u64;
        // Only an empty backup has an empty chunk.
        if length < TAG_BYTES || (length == TAG_BYTES && self.number > 0) {
            return Err(io::Error::other(StreamError::Cut { bytes: to }));
        }
        let is_last = self.next.is_empty();
        if self.open_as(is_last) {
            self.is_over = is_last;
            self.number += 1;
            return Ok(());
        }
        // If the chunk opens with the opposite last-chunk flag, chunks were removed or appended.
        let error = match (self.open_as(!is_last), is_last) {
            (true, true) => StreamError::Cut { bytes: to },
            (true, false) => StreamError::Trailing,
            (false, _) => StreamError::Damaged { from: place, to },
        };
        self.plain.clear();
        Err(io::Error::other(error))
    }

    /// Tries to open the current chunk with the given last-chunk flag.
    fn open_as(&mut self, is_last: bool) -> bool {
        self.plain.clear();
        self.plain.extend_from_slice(&self.sealed);
        self.taken = 0;
        let body = self.plain.len() - TAG_BYTES;
        let (plain, tag) = self.plain.split_at_mut(body);
        let Ok(tag) = Tag::<ChaCha20Poly1305>::try_from(&*tag) else {
            return false;
        };
        let nonce = nonce(self.number, is_last);
        let opened = self
            .cipher
            .decrypt_inout_detached(&nonce, &[], plain.into(), &tag);
        scrub_stack();
        self.plain.truncate(body);
        opened.is_ok()
    }
}

impl<R: Read> Read for OpenReader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.taken == self.plain.len() {
            if self.is_over {
                return Ok(0);
            }
            self.open_next()?;
        }
        let rest = &self.plain[self.taken..];
        let length = rest.len().min(out.len());
        out[..length].copy_from_slice(&rest[..length]);
        self.taken += length;
        Ok(length)
    }
}

/// Returns the payload cipher. Like the file key, it is kept on the heap.
fn cipher(key: &FileKey, salt: &[u8]) -> Box<ChaCha20Poly1305> {
    let cipher = boxed_cipher(key, salt);
    scrub_stack();
    cipher
}

#[inline(never)]
fn boxed_cipher(key: &FileKey, salt: &[u8]) -> Box<ChaCha20Poly1305> {
    let key = key.derive(salt, "payload");
    Box::new(ChaCha20Poly1305::new((&*key).into()))
}

/// Builds a nonce from the 11-byte chunk number and a final byte that is 1 for the last chunk.
fn nonce(number: u64, is_last: bool) -> Nonce<ChaCha20Poly1305> {
    let mut nonce = Nonce::<ChaCha20Poly1305>::default();
    nonce[3..11].copy_from_slice(&number.to_be_bytes());
    nonce[11] = is_last.into();
    nonce
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> FileKey {
        FileKey::new(&[3; 16])
    }

    fn seal(plain: &[u8]) -> Vec<u8> {
        let mut writer = SealWriter::new(Vec::new(), &key(), [4; 16]).unwrap();
        writer.write_all(plain).unwrap();
        writer.finish().unwrap()
    }

    fn open(sealed: &[u8]) -> Result<Vec<u8>, String> {
        let mut plain = Vec::new();
        let mut reader = OpenReader::new(sealed, &key()).map_err(|error| error.to_string())?;
        let read = reader.read_to_end(&mut plain);
        read.map(|_| plain).map_err(|error| error.to_string())
    }

    #[test]
    fn cut_joined_and_changed_files_are_named() {
        let sealed = seal(&vec![1; 2 * CHUNK_BYTES + 5]);
        let chunk = CHUNK_BYTES + TAG_BYTES;
        let fails = |bytes: &[u8], text: &str| {
            let error = open(bytes).unwrap_err();
            assert!(error.contains(text), "{error}");
        };
        fails(&sealed[..7], "truncated: it ends 7 bytes");
        fails(&sealed[..16], "truncated: it ends 16 bytes");
        fails(&sealed[..16 + chunk], "truncated: it ends 65568 bytes");
        fails(&sealed[..16 + chunk + 9], "truncated: it ends 65577 bytes");
        fails(&sealed[..sealed.len() - 1], "corrupt between bytes 131120");
        let joined = [&sealed[..], &sealed[..]].concat();
        fails(&joined, "corrupt between bytes 131120");
        let full = seal(&vec![1; CHUNK_BYTES]);
        fails(&[&full[..], b"x"].concat(), "extra data at the end");
        for place in [0, 15, 16, 16 + chunk, sealed.len() - 1] {
            let mut changed = sealed.clone();
            changed[place] ^= 0x80;
            fails(&changed, "corrupt between bytes");
        }
        let mut swapped = sealed.clone();
        swapped[16..16 + 2 * chunk].rotate_left(chunk);
        fails(&swapped, "corrupt between bytes 16 and");
    }

    #[test]
    fn content_of_any_length_comes_back() {
        for length in [
            0,
            1,
            CHUNK_BYTES - 1,
            CHUNK_BYTES,
            CHUNK_BYTES + 1,
            3 * CHUNK_BYTES,
        ] {
            let plain: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            assert_eq!(open(&seal(&plain)).unwrap(), plain);
        }
    }
}
