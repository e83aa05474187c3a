//! Holds the key that seals in-memory payloads in a protected page.

use std::sync::atomic::{AtomicU64, Ordering};

use memfd_secret::MemfdSecret;
use rustix::mm::{Advice, MapFlags, ProtFlags};
use waxseal_autolock::aead::{NONCE_LEN, Sealer, TAG_LEN};
use waxseal_cluster::PayloadCipher;
use zeroize::{Zeroize, Zeroizing};

/// Size of an AES-256 key.
const KEY_BYTES: usize = 32;

/// Seals payloads under a per-process key.
///
/// The key is in a `memfd_secret` page, which is never swapped and which even root's `gcore` can't
/// read. Without kernel support, the key is in a private page that is locked and excluded from core
/// files, and [`PayloadCipher::weakness`] reports this. The key is expanded for each call and wiped
/// afterward, so no key schedule remains on the heap.
///
/// A sealed payload is `nonce (12) ‖ ciphertext ‖ tag (16)`. Nonces come from a counter and never
/// repeat, because the key lives only as long as the process.
pub struct PageCipher {
    key: KeyPage,
    next_nonce: AtomicU64,
}

enum KeyPage {
    Secret(MemfdSecret),
    Locked(LockedPage),
}

/// Warning for kernels without `memfd_secret`. It was added in Linux 5.14 and, before 6.5, must be
/// enabled with a boot parameter.
const READABLE_KEY: &str = "root on this host can read the key that encrypts secrets in this manager's memory because \
     the kernel does not provide memfd_secret";

/// An error creating a cipher.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PageCipherError {
    /// The system couldn't provide random bytes.
    #[error("failed to get random bytes for the key that encrypts secrets in memory")]
    Random,
    /// A page could not be locked.
    #[error("failed to lock a memory page for the key that encrypts secrets in memory")]
    Lock(#[source] std::io::Error),
}

impl PageCipher {
    /// Generates a key and stores it in a protected page.
    ///
    /// # Errors
    /// Returns [`PageCipherError::Random`] or [`PageCipherError::Lock`].
    pub fn new() -> Result<PageCipher, PageCipherError> {
        let mut key = Zeroizing::new([0u8; KEY_BYTES]);
        getrandom::fill(key.as_mut_slice()).map_err(|_| PageCipherError::Random)?;
        let page = match MemfdSecret::new(KEY_BYTES) {
            Ok(mut page) => {
                page.as_mut_slice().copy_from_slice(key.as_slice());
                KeyPage::Secret(page)
            }
            Err(error) => {
                tracing::warn!(%error, "{READABLE_KEY}");
                KeyPage::Locked(LockedPage::with_key(&key)?)
            }
        };
        Ok(PageCipher {
            key: page,
            next_nonce: AtomicU64::new(0),
        })
    }

    fn sealer(&self) -> Sealer {
        let key = match &self.key {
            KeyPage::Secret(page) => page.as_slice(),
            KeyPage::Locked(page) => page.as_slice(),
        };
        Sealer::new(key.try_into().expect("the page holds exactly one key"))
    }
}

/// Returns `nonce (12) ‖ ciphertext ‖ tag (16)`.
impl PayloadCipher for PageCipher {
    fn seal(&self, plain: &[u8]) -> Vec<u8> {
        let mut nonce = [0; NONCE_LEN];
        let count = self.next_nonce.fetch_add(1, Ordering::Relaxed);
        nonce[4..].copy_from_slice(&count.to_be_bytes());
        let mut out = Vec::with_capacity(NONCE_LEN + plain.len() + TAG_LEN);
        out.extend_from_slice(&nonce);
        out.extend_from_slice(plain);
        let tag = self.sealer().seal(nonce, &[], &mut out[NONCE_LEN..]);
        out.extend_from_slice(&tag);
        out
    }

    fn open(&self, sealed: &[u8]) -> Zeroizing<Vec<u8>> {
        const OURS: &str = "the state only holds data that this cipher sealed";
        let (nonce, rest) = sealed.split_first_chunk().expect(OURS);
        let (body, tag) = rest.split_last_chunk().expect(OURS);
        let mut plain = Zeroizing::new(body.to_vec());
        let opened = self.sealer().open(*nonce, &[], &mut plain, tag);
        opened.expect(OURS);
        plain
    }

    fn weakness(&self) -> Option<&'static str> {
        match self.key {
            KeyPage::Secret(_) => None,
            KeyPage::Locked(_) => Some(READABLE_KEY),
        }
    }
}

/// A page that is never swapped, dumped, or inherited by a child process.
struct LockedPage {
    base: std::ptr::NonNull<u8>,
}

/// The smallest size that the kernel can map.
const PAGE_BYTES: usize = 4096;

impl LockedPage {
    fn with_key(key: &[u8; KEY_BYTES]) -> Result<LockedPage, PageCipherError> {
        let lock_error = |error: rustix::io::Errno| PageCipherError::Lock(error.into());
        #[expect(unsafe_code, reason = "maps one private anonymous page")]
        // SAFETY: the kernel chooses the address, and the length is not zero.
        let base = unsafe {
            rustix::mm::mmap_anonymous(
                std::ptr::null_mut(),
                PAGE_BYTES,
                ProtFlags::READ | ProtFlags::WRITE,
                MapFlags::PRIVATE,
            )
        }
        .map_err(lock_error)?;
        let Some(pointer) = std::ptr::NonNull::new(base.cast::<u8>()) else {
            return Err(PageCipherError::Lock(
                std::io::ErrorKind::OutOfMemory.into(),
            ));
        };
        let mut page = LockedPage { base: pointer };
        #[expect(unsafe_code, reason = "locks and configures the mapping created above")]
        // SAFETY: `base..base + PAGE_BYTES` is the mapping created above.
        unsafe {
            rustix::mm::mlock(base, PAGE_BYTES).map_err(lock_error)?;
            rustix::mm::madvise(base, PAGE_BYTES, Advice::LinuxDontDump).map_err(lock_error)?;
            rustix::mm::madvise(base, PAGE_BYTES, Advice::LinuxWipeOnFork).map_err(lock_error)?;
        }
        page.as_mut_slice().copy_from_slice(key);
        Ok(page)
    }

    fn as_slice(&self) -> &[u8] {
        #[expect(unsafe_code, reason = "reads the mapping this value owns")]
        // SAFETY: the mapping is readable, lives as long as self, and KEY_BYTES < PAGE_BYTES.
        unsafe {
            std::slice::from_raw_parts(self.base.as_ptr(), KEY_BYTES)
        }
    }

    fn as_mut_slice(&mut self) -> &mut [u8] {
        #[expect(unsafe_code, reason = "writes the mapping this value owns")]
        // SAFETY: the mapping is writable, and `&mut self` guarantees exclusive access.
        unsafe {
            std::slice::from_raw_parts_mut(self.base.as_ptr(), KEY_BYTES)
        }
    }
}

impl Drop for LockedPage {
    fn drop(&mut self) {
        self.as_mut_slice().zeroize();
        #[expect(unsafe_code, reason = "unmaps the page that this value owns")]
        // SAFETY: this value created the mapping, and no references to it remain.
        unsafe {
            let _ = rustix::mm::munmap(self.base.as_ptr().cast(), PAGE_BYTES);
        }
    }
}

#[expect(
    unsafe_code,
    reason = "the page is owned, and written only before it is shared"
)]
// SAFETY: this value is the mapping's only owner, and shared references only allow reads.
unsafe impl Send for LockedPage {}
#[expect(
    unsafe_code,
    reason = "the page is owned, and written only before it is shared"
)]
// SAFETY: as above.
unsafe impl Sync for LockedPage {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "only holds data that this cipher sealed")]
    fn another_ciphers_payload_is_not_opened() {
        let sealed = PageCipher::new().unwrap().seal(b"db_password");
        PageCipher::new().unwrap().open(&sealed);
    }

    #[test]
    fn payloads_are_sealed_each_under_its_own_nonce() {
        let cipher = PageCipher::new().unwrap();
        let (one, two) = (cipher.seal(b"db_password"), cipher.seal(b"db_password"));
        assert_ne!(one, two);
        assert!(!one.windows(11).any(|window| window == b"db_password"));
        assert_eq!(cipher.open(&one).as_slice(), b"db_password");
        assert_eq!(cipher.open(&two).as_slice(), b"db_password");
    }

    #[test]
    fn the_fallback_page_holds_the_key_and_reports_a_weakness() {
        let page = LockedPage::with_key(&[7; KEY_BYTES]).unwrap();
        assert_eq!(page.as_slice(), &[7; KEY_BYTES]);
        let cipher = PageCipher {
            key: KeyPage::Locked(page),
            next_nonce: AtomicU64::new(0),
        };
        let weakness = cipher.weakness().unwrap();
        assert!(weakness.contains("memfd_secret"), "{weakness}");
        assert_eq!(cipher.open(&cipher.seal(b"x")).as_slice(), b"x");
    }
}
