//! The validity periods of the certificates that secrets and configs contain.
//!
//! They aren't stored. Each manager reads them on first use, and remembers them so that a metrics
//! request doesn't decrypt every secret.

use waxseal_ca::import::Lifetime;
use waxseal_secrets::Kind;

use super::Versions;
use crate::PayloadId;

/// No PEM certificate is this short, so most passwords are neither decrypted nor remembered.
const MIN_CERTIFICATE_BYTES: usize = 256;

impl Versions<'_> {
    /// Returns the validity period of the certificate in one version of a secret or config. See
    /// [`Lifetime::from_file`]. Placeholders are ignored, and so are templates, because only nodes
    /// know their output.
    pub fn lifetime(self, object: PayloadId<'_>, version: u64) -> Option<Lifetime> {
        let state = self.state;
        if state.version_bytes(object, version)? < MIN_CERTIFICATE_BYTES
            || state.is_template(object)
            || self.is_placeholder(object, version)
        {
            return None;
        }
        let mut cache = state.lifetimes.lock();
        let known = cache.entry(object.id.to_owned()).or_default();
        if let Some((_, lifetime)) = known.iter().find(|(number, _)| *number == version) {
            return *lifetime;
        }
        let lifetime = Lifetime::from_file(&state.version_data(object, version)?);
        known.push((version, lifetime));
        lifetime
    }

    /// Returns true if a version is the self-signed placeholder that an ACME secret starts with.
    pub fn is_placeholder(self, object: PayloadId<'_>, version: u64) -> bool {
        let secret = self
            .state
            .secret(object.id)
            .filter(|_| object.kind == Kind::Secret);
        secret.is_some_and(|secret| secret.is_placeholder(version))
    }

    /// Returns the versions that contain a certificate and that a service needs: the current one,
    /// and any that a task still has or hasn't switched from.
    pub fn lifetimes_in_use(self, object: PayloadId<'_>) -> Vec<(u64, Lifetime)> {
        let mut users = self.state.users_of(object);
        if !users.any(|user| self.state.still_needs(user, object)) {
            return Vec::new();
        }
        let with_lifetime = |version| Some((version, self.lifetime(object, version)?));
        let current = self.state.current_version(object);
        // Most objects never had a certificate, so there is no need to read their tasks.
        let stored = self
            .state
            .history(object)
            .into_iter()
            .flat_map(|it| &it.versions);
        let mut stored = [current]
            .into_iter()
            .chain(stored.map(|version| version.number));
        if stored.all(|version| with_lifetime(version).is_none()) {
            return Vec::new();
        }
        let mut versions = self.versions_in_use(object);
        versions.insert(current);
        versions.into_iter().filter_map(with_lifetime).collect()
    }
}
