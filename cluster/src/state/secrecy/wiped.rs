//! A byte buffer that is wiped on drop.

use std::{
    fmt,
    ops::{Deref, DerefMut},
};

use zeroize::{ZeroizeOnDrop, optimization_barrier};

/// A buffer for secrets that is wiped on drop.
///
/// Unlike `Zeroizing<Vec<u8>>`, it is wiped as a block rather than byte by byte. This matters
/// because every write on a manager passes through several batch-sized buffers. Growing a buffer
/// leaves unwiped copies behind, so allocate it at its final size.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Wiped(Vec<u8>);

impl Wiped {
    /// Takes ownership of a buffer.
    pub fn new(bytes: Vec<u8>) -> Wiped {
        Wiped(bytes)
    }
}

impl Deref for Wiped {
    type Target = Vec<u8>;

    fn deref(&self) -> &Vec<u8> {
        &self.0
    }
}

impl DerefMut for Wiped {
    fn deref_mut(&mut self) -> &mut Vec<u8> {
        &mut self.0
    }
}

impl AsRef<[u8]> for Wiped {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Shows only the length.
impl fmt::Debug for Wiped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Wiped({} bytes)", self.0.len())
    }
}

impl Drop for Wiped {
    fn drop(&mut self) {
        wipe(&mut self.0);
    }
}

impl ZeroizeOnDrop for Wiped {}

/// Zeroes a buffer up to its capacity, because truncated bytes remain beyond its length.
pub(crate) fn wipe(bytes: &mut Vec<u8>) {
    let capacity = bytes.capacity();
    bytes.clear();
    bytes.resize(capacity, 0);
    optimization_barrier(bytes.as_slice());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_bytes_are_wiped_too() {
        let mut bytes = Vec::with_capacity(64);
        bytes.extend_from_slice(&[7; 48]);
        bytes.truncate(3);
        let before = bytes.as_ptr();
        wipe(&mut bytes);
        assert_eq!(bytes, [0; 64]);
        assert_eq!(bytes.as_ptr(), before);
    }

    #[test]
    fn only_the_length_is_shown() {
        assert_eq!(format!("{:?}", Wiped::new(vec![7; 3])), "Wiped(3 bytes)");
    }
}
