//! Searches for plaintext in places where there must be none.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, anyhow, bail};
use base64::{Engine as _, engine::general_purpose};

/// Number of bytes to read at a time.
const CHUNK_BYTES: usize = 4 << 20;
/// Length of the marker that all secrets of a run share.
const MARK_BYTES: usize = 24;
/// Maximum number of times to search a directory whose files are changing.
const MAX_PASSES: usize = 10;

/// Recognizable secret data, and the encodings in which it could leak.
#[derive(Debug)]
pub struct Markers {
    mark: [u8; MARK_BYTES],
    needles: Vec<(&'static str, Vec<u8>)>,
}

/// A place where a marker was found.
#[derive(Debug, Clone)]
pub struct Finding {
    /// The encoding (raw, hex, or base64), or the name of the search pattern.
    pub form: &'static str,
    /// The file that contains the marker.
    pub path: PathBuf,
    /// The offset in the file.
    pub offset: u64,
}

impl Markers {
    /// Generates a random marker.
    ///
    /// # Errors
    /// Fails if the system can't provide random bytes.
    pub fn new() -> Result<Markers> {
        let mut mark = [0; MARK_BYTES];
        getrandom::fill(&mut mark).map_err(|error| anyhow!("random bytes: {error}"))?;
        Ok(Markers::from_mark(mark))
    }

    /// Searches only for these named byte strings.
    #[must_use]
    pub fn exactly(needles: Vec<(&'static str, Vec<u8>)>) -> Markers {
        let mark = [0; MARK_BYTES];
        Markers { mark, needles }
    }

    fn from_mark(mark: [u8; MARK_BYTES]) -> Markers {
        let hex: String = mark.iter().map(|byte| format!("{byte:02x}")).collect();
        let mut needles = vec![
            ("raw", mark.to_vec()),
            ("hex", hex.to_ascii_uppercase().into_bytes()),
            ("hex", hex.into_bytes()),
        ];
        // The base64 encoding depends on the marker's offset modulo three.
        for skipped in 0..3 {
            let whole = &mark[skipped..skipped + 21];
            needles.push((
                "base64",
                general_purpose::STANDARD_NO_PAD.encode(whole).into_bytes(),
            ));
            needles.push((
                "base64url",
                general_purpose::URL_SAFE_NO_PAD.encode(whole).into_bytes(),
            ));
        }
        Markers { mark, needles }
    }

    /// Returns the data for one secret. It repeats the marker and the number, so that even a
    /// fragment is detected.
    #[must_use]
    pub fn secret(&self, number: u64) -> Vec<u8> {
        let mut data = Vec::new();
        for _ in 0..8 {
            data.extend_from_slice(&self.mark);
            data.extend_from_slice(&number.to_be_bytes());
        }
        data
    }

    /// Returns the first occurrence of each encoding of the marker in a file.
    ///
    /// # Errors
    /// Fails if the file can't be read.
    pub fn in_file(&self, path: &Path) -> Result<Vec<Finding>> {
        let mut file = File::open(path).with_context(|| path.display().to_string())?;
        let longest = self
            .needles
            .iter()
            .map(|(_, needle)| needle.len())
            .max()
            .unwrap_or(0);
        let mut found: Vec<Finding> = Vec::new();
        let mut window = Vec::with_capacity(CHUNK_BYTES + longest);
        let mut begin = 0_u64;
        loop {
            let read = file
                .by_ref()
                .take(CHUNK_BYTES as u64)
                .read_to_end(&mut window)?;
            if read == 0 {
                return Ok(found);
            }
            for (form, needle) in &self.needles {
                if found.iter().any(|finding| finding.form == *form) {
                    continue;
                }
                if let Some(offset) = find(&window, needle) {
                    let offset = begin + offset as u64;
                    found.push(Finding {
                        form,
                        path: path.to_owned(),
                        offset,
                    });
                }
            }
            // Keep the tail of the window, in case a match starts there.
            let kept = window.len().saturating_sub(longest);
            begin += kept as u64;
            window.drain(..kept);
        }
    }

    /// Searches every regular file under a directory.
    ///
    /// # Errors
    /// Fails if a file can't be read.
    pub fn below(&self, dir: &Path) -> Result<Vec<Finding>> {
        let mut found = Vec::new();
        for _ in 0..MAX_PASSES {
            if self.search_entries(dir, &mut found)? || !found.is_empty() {
                return Ok(found);
            }
        }
        bail!("the files in {} keep changing", dir.display())
    }

    /// Returns false if an entry disappeared during the search. A running daemon may have renamed
    /// it, so the directory must be searched again.
    fn search_entries(&self, dir: &Path, found: &mut Vec<Finding>) -> Result<bool> {
        let is_gone = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
        let mut is_complete = true;
        for entry in fs::read_dir(dir).with_context(|| dir.display().to_string())? {
            let entry = entry?;
            let searched = match entry.file_type()? {
                kind if kind.is_dir() => self.below(&entry.path()),
                kind if kind.is_file() => self.in_file(&entry.path()),
                _ => continue,
            };
            match searched {
                Err(error) if error.downcast_ref().is_some_and(is_gone) => is_complete = false,
                searched => found.extend(searched?),
            }
        }
        Ok(is_complete)
    }

    /// Returns the encoding in which the marker appears in `bytes`, if it does.
    #[must_use]
    pub fn in_bytes(&self, bytes: &[u8]) -> Option<&'static str> {
        let hit = self
            .needles
            .iter()
            .find(|(_, needle)| find(bytes, needle).is_some());
        hit.map(|(form, _)| *form)
    }
}

/// Returns the first position of `needle`. An empty needle is never found.
#[must_use]
pub fn find(bytes: &[u8], needle: &[u8]) -> Option<usize> {
    memchr::memmem::find(bytes, needle).filter(|_| !needle.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_what_find_must_find() {
        assert_eq!(find(b"abcabd", b"abd"), Some(3));
        assert_eq!(find(b"abcabd", b"abx"), None);
        assert_eq!(find(b"ab", b"abx"), None);
    }

    #[test]
    fn every_form_is_found_at_every_place() {
        let markers = Markers::from_mark(*b"a mark of 24 bytes, all ");
        let secret = markers.secret(7);
        for pad in 0..3 {
            let mut bytes = vec![b'x'; pad];
            bytes.extend_from_slice(&secret);
            assert_eq!(markers.in_bytes(&bytes), Some("raw"));
            let text = general_purpose::STANDARD.encode(&bytes);
            assert!(
                markers
                    .in_bytes(text.as_bytes())
                    .is_some_and(|form| form.starts_with("base64"))
            );
            let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            assert_eq!(markers.in_bytes(hex.as_bytes()), Some("hex"));
        }
        assert_eq!(markers.in_bytes(b"nothing of the kind"), None);
    }

    #[test]
    fn a_mark_across_two_chunks_is_found() {
        let markers = Markers::from_mark(*b"a mark of 24 bytes, all ");
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let mut bytes = vec![0; CHUNK_BYTES - 10];
        bytes.extend_from_slice(b"a mark of 24 bytes, all ");
        fs::write(&path, bytes).unwrap();
        let found = markers.below(dir.path()).unwrap();
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].offset, CHUNK_BYTES as u64 - 10);
    }
}
