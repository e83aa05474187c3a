//! Sealed backup files.
//!
//! A file has the format `age-encryption.org/v1`: a text header with one stanza for each who can
//! open it, then the content in chunks of 64 KiB. Public keys get a stanza that `age` and `rage` know
//! too; passphrases and unlock keys have types of stanzas of our own. Whoever seals needs no secret:
//! a passphrase or an unlock key becomes a public key first.

mod header;
mod key_files;
mod recipient;
mod stream;

pub use header::{
    FileKey, Header, HeaderError, MAX_HEADER_BYTES, check_passphrase_cost, seal_header,
};
pub use key_files::{
    KeyFileError, KeyFileWarning, read_identities, read_new_passphrase, read_passphrases,
    read_recipients,
};
pub use recipient::{Identity, ParseKeyError, PassphraseCost, Recipient, SALT_BYTES};
pub use stream::{OpenReader, SealWriter, StreamError};

/// Bytes of the random input that [`seal_header`] needs for each recipient.
pub const SECRET_BYTES: usize = 32;
