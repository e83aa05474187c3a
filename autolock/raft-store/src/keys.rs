//! The keys shared by the log, the vote file, and the snapshots in a directory.

use parking_lot::RwLock;

use waxseal_autolock::keys::{Dek, DekId, DekRing};

/// The shared key ring. A rotation applies to the log and the snapshots at the same time.
#[derive(Debug)]
pub(crate) struct Keys(RwLock<DekRing>);

impl Keys {
    pub(crate) fn new(ring: DekRing) -> Self {
        Self(RwLock::new(ring))
    }

    /// Returns the current key ring. The ring holds references, so no key material is copied.
    pub(crate) fn ring(&self) -> DekRing {
        self.0.read().clone()
    }

    pub(crate) fn rotate(&self, new: Dek) {
        self.0.write().rotate(new);
    }

    pub(crate) fn forget_retired_except(&self, in_use: &[DekId]) {
        self.0.write().forget_retired_except(in_use);
    }
}

/// Returns random bytes for a salt or an ID.
pub(crate) fn random<const N: usize>() -> Result<[u8; N], crate::StoreError> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|_| crate::StoreError::Random)?;
    Ok(bytes)
}
