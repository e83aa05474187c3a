//! Encrypted backup files.
//!
//! Backups use the `age-encryption.org/v1` format: a text header with one stanza per recipient,
//! followed by the contents in 64 KiB chunks. Public keys use the standard stanza that `age` and
//! `rage` support, while passphrases and unlock keys use Waxseal-specific stanza types. Encrypting
//! requires no secrets because a passphrase or unlock key is first converted to a public key.

mod header;
mod key_files;
mod mark;
mod recipient;
mod stream;

pub use header::{
    FileKey, Header, HeaderError, MAX_HEADER_BYTES, check_passphrase_cost, seal_header,
    seal_marked_header,
};
pub use key_files::{
    KeyFileError, KeyFileWarning, read_identities, read_new_passphrase, read_passphrases,
    read_recipients,
};
pub use mark::ClusterMark;
pub use recipient::{Identity, ParseKeyError, PassphraseCost, Recipient, SALT_BYTES};
pub use stream::{OpenReader, SealWriter, StreamError};

/// Number of random bytes that [`seal_header`] needs for each recipient.
pub const SECRET_BYTES: usize = 32;
