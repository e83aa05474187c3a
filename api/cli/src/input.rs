//! Reads payloads and keys from standard input or a file.

use std::{
    fmt::Display,
    fs::File,
    io::{self, IsTerminal, Read, Write},
    path::{Path, PathBuf},
};

use waxseal_autolock::{
    backup::{Identity, read_passphrases},
    sealed_file,
    unlock::{
        saved_keys::{MAX_SAVED_KEYS_BYTES, saved_text},
        saved_text::{Entry, EntryKind, SavedText},
        shares::MAX_SHARES,
    },
};
use waxseal_ca::import::{self, ImportError, MAX_FILE_BYTES, SigningPair, SigningPairError};
use waxseal_cluster::shell_word;
use zeroize::Zeroizing;

use crate::{commands::secret::Kind, failure::Failure, output};

/// Maximum number of distinct keys, shares, or tokens in one file. A full set of shares fits.
const MAX_ENTRIES: usize = MAX_SHARES as usize;

/// Reads the data for the secret or config `object` from the file `name`, or from standard input
/// for `-`. Warns about bytes that an editor may have added, but never changes them.
///
/// # Errors
/// Fails if the payload is empty, too large, or unreadable. The error omits `name`, because the
/// user may have passed the payload itself by mistake.
pub(crate) fn payload(name: &str, kind: Kind, object: &str) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let (what, max) = (kind.noun, kind.max_bytes);
    let limit = max.max(sealed_file::MAX_FILE_BYTES);
    let data = private_data(name, &format!("{what} data"), limit).map_err(|failure| {
        if name == "-" {
            return failure;
        }
        failure.hint(
            "the last argument must be a file name, or - for standard input; to pipe a value, put \
             `printf %s … |` before the command",
        )
    })?;
    if data.is_empty() {
        return Err(Failure::usage(format!("the {what} data is empty"))
            .hint(format!("a {what} must be between 1 and {max} bytes")));
    }
    // A sealed file is larger than its value, which the manager checks after decrypting it.
    if data.len() > limit || (data.len() > max && !sealed_file::is_sealed(&data)) {
        return Err(
            Failure::usage(format!("the {what} data is larger than {max} bytes")).hint(format!(
                "a {what} must be between 1 and {max} bytes; store larger data elsewhere, and \
                 keep only its key here"
            )),
        );
    }
    for (problem, fix) in encoding_problems(&data) {
        output::note(output::shown(&format!(
            "warning: the data for {what} {object} {problem}, and tasks get it unchanged; if your \
             program doesn't expect that, {fix}"
        )));
    }
    Ok(data)
}

/// Returns each invisible property of a text that often breaks programs, with its fix. Binary data
/// has none, so that a warning doesn't reveal bytes of a random key.
fn encoding_problems(data: &[u8]) -> Vec<(&'static str, &'static str)> {
    const SAVE: &str = "save the file as UTF-8 without a byte order mark";
    const TRIM: &str = "remove it with `tr -d '\\r'`, or save the file with Unix line endings";
    if sealed_file::is_sealed(data) {
        return Vec::new();
    }
    let is_ascii_as = |unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = data.as_chunks();
        let is_ascii = |pair: &[u8; 2]| matches!(unit(*pair), 0x09..=0x0d | 0x20..=0x7e);
        rest.is_empty() && pairs.len() > 1 && pairs.iter().all(is_ascii)
    };
    let text = str::from_utf8(data).unwrap_or_default();
    let is_marked = matches!(data, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]);
    let is_utf16 = (is_marked && saved_text(data).is_some())
        || is_ascii_as(u16::from_le_bytes)
        || is_ascii_as(u16::from_be_bytes);
    if is_utf16 {
        return vec![("is UTF-16 text", SAVE)];
    }
    let has_return = text.ends_with('\r') || text.ends_with("\r\n");
    let mark = text.starts_with('\u{feff}');
    let mark = mark.then_some(("starts with a byte order mark", SAVE));
    let ending = has_return.then_some(("has a carriage return at the end", TRIM));
    mark.into_iter().chain(ending).collect()
}

/// Reads up to `max + 1` bytes from a file, or from standard input for `-`. A terminal gets a hidden
/// prompt for one line.
///
/// # Errors
/// Fails if the input is unreadable. The error omits `name`, as in [`payload`].
pub(crate) fn private_data(
    name: &str,
    what: &str,
    max: usize,
) -> Result<Zeroizing<Vec<u8>>, Failure> {
    if name != "-" {
        return File::open(name)
            .and_then(|file| read(file, max))
            .map_err(|error| Failure::usage(format!("cannot read the {what} file: {error}")));
    }
    if io::stdin().is_terminal() {
        let line = prompt_hidden(&format!("{what} (one line, not shown): "))?;
        return Ok(Zeroizing::new(line.as_bytes().to_vec()));
    }
    read(io::stdin().lock(), max)
        .map_err(|error| Failure::usage(format!("cannot read standard input: {error}")))
}

/// Reads a file that has one line apart from comments, such as a key or a credential.
///
/// # Errors
/// Fails if the file is unreadable or doesn't have exactly one such line.
pub(crate) fn single_line(name: &str, what: &str) -> Result<Zeroizing<String>, Failure> {
    let bytes = private_data(name, what, MAX_SAVED_KEYS_BYTES)?;
    let text = SavedText::decode(&bytes)
        .map_err(|error| Failure::usage(format!("cannot read the {what} file: {error}")))?;
    let lines: Vec<_> = text.uncommented_lines().collect();
    match lines[..] {
        [line] => Ok(Zeroizing::new(line.text.to_owned())),
        [] => Err(Failure::usage(format!("the {what} file is empty"))),
        _ => Err(
            Failure::usage(format!("the {what} file has {} lines", lines.len())).hint(format!(
                "keep only the {what}, or start the other lines with #"
            )),
        ),
    }
}

/// Reads a CA certificate and its key. Each is given as a flag name and a path. An encrypted key
/// is decrypted with the passphrase from the file, or from a prompt.
///
/// # Errors
/// Fails if a file is unreadable or doesn't contain a certificate or key.
pub(crate) fn signing_pair(
    cert: (&str, &Path),
    key: (&str, &Path),
    passphrase_file: Option<&Path>,
) -> Result<SigningPair, Failure> {
    let (cert_file, key_file) = (flag_file(cert)?, flag_file(key)?);
    let mut pair = import::signing_pair(&cert_file, &key_file);
    if let Err(SigningPairError::Key(ImportError::Encrypted)) = pair {
        let plain = decrypt_key(key, &key_file, passphrase_file)?;
        pair = import::signing_pair(&cert_file, plain.as_bytes());
    } else if pair.is_ok() && passphrase_file.is_some() {
        output::note("warning: the key isn't encrypted, so the passphrase wasn't needed");
    }
    pair.map_err(|error| match error {
        SigningPairError::Certificate(error) => import_failure(cert, &error),
        SigningPairError::Key(error) => import_failure(key, &error),
    })
}

fn decrypt_key(
    key: (&str, &Path),
    file: &[u8],
    passphrase_file: Option<&Path>,
) -> Result<Zeroizing<String>, Failure> {
    let source = match passphrase_file {
        Some(path) => KeyFile::read(path, "passphrase")?,
        None if io::stdin().is_terminal() => KeyFile::from_stdin("passphrase for the key")?,
        None => {
            return Err(bad_file(key, &"the private key is encrypted")
                .hint("add --key-passphrase-file FILE, or run this command in a terminal"));
        }
    };
    let passphrases = read_passphrases(&source.bytes, |warning| source.warn(warning));
    let mut result = Err(ImportError::WrongPassphrase);
    for passphrase in passphrases.map_err(|error| source.error(error))? {
        if let (Identity::Passphrase(text), Err(ImportError::WrongPassphrase)) =
            (passphrase, &result)
        {
            result = import::decrypt_key(file, text.as_bytes());
        }
    }
    result.map_err(|error| import_failure(key, &error))
}

/// Explains why a certificate or key file can't be imported.
pub(crate) fn import_failure(named: (&str, &Path), error: &ImportError) -> Failure {
    if *error != ImportError::Pkcs12 {
        return bad_file(named, error);
    }
    let [old, new] = [named.1, &named.1.with_added_extension("pem")].map(shell_word);
    bad_file(named, &"it is in PKCS#12 format").hint(format!(
        "run `openssl pkcs12 -in {old} -out {new}`, and use {new} as both the certificate and the \
         key; if OpenSSL reports an unsupported algorithm, add -legacy"
    ))
}

/// Reads a certificate or key file, given a flag name and a path.
///
/// # Errors
/// Fails if the file is unreadable.
pub(crate) fn flag_file(named: (&str, &Path)) -> Result<Zeroizing<Vec<u8>>, Failure> {
    File::open(named.1)
        .and_then(|file| read(file, MAX_FILE_BYTES))
        .map_err(|error| bad_file(named, &format_args!("cannot read the file: {error}")))
}

fn bad_file((option, path): (&str, &Path), what: &dyn Display) -> Failure {
    Failure::usage(format!("{option} {}: {what}", path.display()))
}

/// Reads up to `max + 1` bytes into a buffer that is never reallocated.
fn read(source: impl Read, max: usize) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut data = Zeroizing::new(Vec::with_capacity(max + 1));
    let limit = u64::try_from(max).unwrap_or(u64::MAX).saturating_add(1);
    source.take(limit).read_to_end(&mut data)?;
    Ok(data)
}

/// A file of keys, shares, tokens, or passphrases. [`SavedText`] interprets the contents.
pub(crate) struct KeyFile {
    /// The name to show in messages.
    name: String,
    pub(crate) bytes: Zeroizing<Vec<u8>>,
}

impl KeyFile {
    /// Reads a file, or standard input for `-`. A terminal gets a hidden prompt for `what`.
    pub(crate) fn read(path: &Path, what: &str) -> Result<KeyFile, Failure> {
        if path == Path::new("-") {
            return KeyFile::from_stdin(what);
        }
        let name = path.display().to_string();
        let bytes = File::open(path)
            .and_then(|file| read(file, MAX_SAVED_KEYS_BYTES))
            .map_err(|error| Failure::usage(format!("cannot read {name}: {error}")))?;
        Ok(KeyFile { name, bytes })
    }

    /// Reads standard input. A terminal gets a hidden prompt for `what`.
    pub(crate) fn from_stdin(what: &str) -> Result<KeyFile, Failure> {
        let name = "standard input".to_owned();
        let bytes = if io::stdin().is_terminal() {
            Zeroizing::new(
                prompt_hidden(&format!("{what} (not shown): "))?
                    .as_bytes()
                    .to_vec(),
            )
        } else {
            read(io::stdin().lock(), MAX_SAVED_KEYS_BYTES)
                .map_err(|error| Failure::usage(format!("cannot read {name}: {error}")))?
        };
        Ok(KeyFile { name, bytes })
    }

    /// Returns an error about the file's contents.
    pub(crate) fn error(&self, problem: impl Display) -> Failure {
        Failure::usage(format!("{}: {problem}", self.name))
    }

    /// Prints a warning about the file's contents.
    pub(crate) fn warn(&self, problem: impl Display) {
        output::note(format!("warning: {}: {problem}", self.name));
    }

    /// Returns the distinct entries of one kind, in order.
    ///
    /// The result is never empty. If the file has no such entry, its first line is returned so that
    /// the daemon can report what is wrong with it.
    pub(crate) fn entries(&self, kind: EntryKind) -> Result<Vec<Zeroizing<String>>, Failure> {
        let text = SavedText::decode(&self.bytes).map_err(|error| self.error(error))?;
        let found: Vec<Entry<'_>> = match kind {
            EntryKind::UnlockKey => text.unlock_keys().collect(),
            _ => text.entries(kind).collect(),
        };
        let mut entries: Vec<Zeroizing<String>> = Vec::new();
        for entry in found {
            if entries.iter().all(|known| known.as_str() != entry.text) {
                entries.push(Zeroizing::new(entry.text.to_owned()));
            }
            if entries.len() > MAX_ENTRIES {
                return Err(self.error(format!("found more than {MAX_ENTRIES} entries")));
            }
        }
        if entries.is_empty() {
            let first = text.uncommented_lines().next().map_or("", |line| line.text);
            entries.push(Zeroizing::new(first.to_owned()));
        }
        Ok(entries)
    }

    /// Returns true if the file has an entry of this kind outside its comments.
    pub(crate) fn contains(&self, kind: EntryKind) -> bool {
        SavedText::decode(&self.bytes).is_ok_and(|text| text.entries(kind).next().is_some())
    }

    /// Returns the file's join token. Fails if there are several, because each implies a role.
    pub(crate) fn join_token(&self) -> Result<Zeroizing<String>, Failure> {
        match <[_; 1]>::try_from(self.entries(EntryKind::JoinToken)?) {
            Ok([token]) => Ok(token),
            Err(tokens) => Err(self
                .error(format!("found {} different join tokens", tokens.len()))
                .hint(
                    "keep only the token for this node's role, or comment out the other lines \
                     with #",
                )),
        }
    }
}

/// Asks a yes-or-no question on the terminal, unless the operator passed `--yes`.
///
/// # Errors
/// Fails if the response isn't yes, or if there is no terminal.
pub(crate) fn confirm(question: &str, is_confirmed: bool) -> Result<(), Failure> {
    if is_confirmed {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        return Err(Failure::usage(
            "cannot ask for confirmation because standard input is not a terminal",
        )
        .hint("nothing was changed; add --yes to go ahead"));
    }
    let question = crate::output::escape_lines(question);
    let _ = write!(io::stderr(), "\n{question} [y/N] ");
    let mut response = String::new();
    let read = io::stdin().read_line(&mut response);
    read.map_err(|error| Failure::usage(format!("cannot read from the terminal: {error}")))?;
    match response.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::refused("not confirmed, so nothing was changed")),
    }
}

fn prompt_hidden(prompt: &str) -> Result<Zeroizing<String>, Failure> {
    rpassword::prompt_password(prompt)
        .map(|line| Zeroizing::new(line.trim().to_owned()))
        .map_err(|error| match error.kind() {
            std::io::ErrorKind::Interrupted => {
                Failure::new(crate::failure::Exit::Interrupted, "interrupted")
            }
            _ => Failure::usage(format!("cannot read from the terminal: {error}")),
        })
}

/// The flags that supply a join token.
#[derive(Debug, clap::Args)]
pub(crate) struct TokenFlags {
    /// Join token, which determines this node's role; use --token-file to hide the token from other
    /// users on this host
    #[arg(long, value_name = "TOKEN", required_unless_present = "token_file")]
    token: Option<String>,
    /// File that contains the join token, or - for standard input
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
}

impl TokenFlags {
    pub(crate) fn read(self) -> Result<Zeroizing<String>, Failure> {
        match self.token_file {
            Some(file) => KeyFile::read(&file, "join token")?.join_token(),
            None => Ok(Zeroizing::new(self.token.unwrap_or_default())),
        }
    }
}

#[cfg(test)]
mod tests {
    use waxseal_ca::{Clock, RootAuthority, SystemClock};

    use super::*;

    #[test]
    fn a_refusal_names_the_option_and_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let (cert, key) = (dir.path().join("cert.pem"), dir.path().join("key.pem"));
        let pair = || signing_pair(("--ca-cert", &cert), ("--ca-key", &key), None);
        let missing = pair().err().unwrap().message;
        assert!(missing.starts_with(&format!(
            "--ca-cert {}: cannot read the file",
            cert.display()
        )));
        let root = RootAuthority::generate(SystemClock.now()).unwrap();
        std::fs::write(&cert, root.cert_pem()).unwrap();
        std::fs::write(&key, root.cert_pem()).unwrap();
        let swapped = pair().err().unwrap().message;
        let refused = format!("--ca-key {}: it contains a certificate", key.display());
        assert!(swapped.starts_with(&refused), "{swapped}");
        std::fs::write(&key, &*root.key_pem()).unwrap();
        assert_eq!(pair().unwrap().cert_pem, root.cert_pem());
    }

    #[test]
    fn too_large_inputs_are_not_read_completely() {
        assert_eq!(read(io::repeat(7), 10).unwrap().len(), 11);
        assert_eq!(read(&[1u8, 2][..], 10).unwrap().len(), 2);
    }

    #[test]
    fn a_missing_file_is_not_named() {
        let failure = payload("hunter2", crate::commands::secret::SECRET, "db").unwrap_err();
        assert!(!failure.message.contains("hunter2"));
        assert!(!failure.hint.unwrap().contains("hunter2"));
    }

    #[test]
    fn only_text_has_encoding_problems() {
        for (data, expected) in [
            (&b"pw\n"[..], &[][..]),
            (b"a\r\nb", &[]),
            (b"\x80\x01\r", &[]),
            (b"\xff\xfe\x00", &[]),
            (b"a\0", &[]),
            (b"pw\r", &["carriage return"]),
            (b"\xef\xbb\xbfpw", &["byte order mark"]),
            (
                b"\xef\xbb\xbfpw\r\n",
                &["byte order mark", "carriage return"],
            ),
            (b"\xff\xfep\0\xe4\0", &["UTF-16"]),
            (b"\xfe\xff\0p\0w", &["UTF-16"]),
            (b"p\0w\0\r\0\n\0", &["UTF-16"]),
            (b"\0p\0w\0\r", &["UTF-16"]),
        ] {
            let found = encoding_problems(data);
            assert_eq!(found.len(), expected.len(), "{data:?}");
            for ((problem, _), part) in found.iter().zip(expected) {
                assert!(problem.contains(part), "{data:?}: {problem}");
            }
        }
    }

    fn key_file(text: &str) -> KeyFile {
        KeyFile {
            name: "keys".to_owned(),
            bytes: Zeroizing::new(text.as_bytes().to_vec()),
        }
    }

    #[test]
    fn a_join_token_is_used_only_if_it_is_the_only_one() {
        let saved = crate::commands::swarm::keys::join_commands("SWMTKN-1-a-b", "10.0.0.1:2377");
        assert_eq!(*key_file(&saved).join_token().unwrap(), "SWMTKN-1-a-b");
        let both = key_file(&format!("SWMTKN-1-a-manager\n{saved}"));
        let message = both.join_token().unwrap_err().message;
        assert_eq!(message, "keys: found 2 different join tokens");
    }

    #[test]
    fn a_file_without_entries_gives_its_first_line() {
        for (text, line) in [("# a note\r\n x \r\ny", "x"), ("", "")] {
            let entries = key_file(text).entries(EntryKind::Share).unwrap();
            assert_eq!(entries, [Zeroizing::new(line.to_owned())]);
        }
    }
}
