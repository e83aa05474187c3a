//! Encryption of payloads in a manager's memory.

use zeroize::Zeroizing;

/// Seals secret payloads in the state and opens them for sending.
///
/// A manager's cipher uses a key that exists only in this process, in a page that is excluded from
/// core dumps and swap, so core files never reveal payloads.
pub trait PayloadCipher: Send + Sync {
    /// Seals `plain`.
    fn seal(&self, plain: &[u8]) -> Vec<u8>;
    /// Opens a payload that was sealed by [`PayloadCipher::seal`] in the same process.
    ///
    /// # Panics
    /// Panics if `sealed` didn't come from this cipher. The state holds only payloads that it
    /// sealed.
    fn open(&self, sealed: &[u8]) -> Zeroizing<Vec<u8>>;
    /// Returns a warning for the operator, including the fix, if others may be able to read the
    /// key.
    fn weakness(&self) -> Option<&'static str> {
        None
    }
}

/// A cipher that doesn't encrypt, for tests and for tools that hold no secrets.
#[derive(Debug, Default)]
pub struct PlainCipher;

impl PayloadCipher for PlainCipher {
    fn seal(&self, plain: &[u8]) -> Vec<u8> {
        plain.to_vec()
    }

    fn open(&self, sealed: &[u8]) -> Zeroizing<Vec<u8>> {
        Zeroizing::new(sealed.to_vec())
    }
}
