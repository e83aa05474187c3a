//! Generated values, their rotation schedule, and their retention after removal.

use prost_types::Timestamp;
use waxseal_secrets::Kind;
use zeroize::Zeroizing;

use crate::{
    State,
    objects::{GeneratedValue, Secret, generated_value::Format},
    secret_name,
    state::sources::Retained,
    versions::stack_of,
};

/// How long the value of a removed generated secret is kept. `docker stack rm` removes secrets but
/// keeps volumes, whose databases still need their passwords.
pub const RETENTION_SECS: i64 = 30 * 24 * 3600;

const BASE64: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

/// A retained value, without its data.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RetainedName<'a> {
    /// Whether a secret or a config was removed.
    pub kind: Kind,
    /// The name of the removed object.
    pub name: &'a str,
    /// The object's stack label, or an empty string.
    pub stack: &'a str,
    /// When the object was removed.
    pub removed_at: Timestamp,
    /// When the value is erased, in seconds since the Unix epoch.
    pub until: i64,
    /// False for a certificate, which the cluster can get again.
    pub is_only_copy: bool,
    /// True if the value had replaced the data that its stack supplied.
    pub is_overridden: bool,
}

impl GeneratedValue {
    /// Returns true if the driver could have produced this data with some combination of options.
    pub(crate) fn could_be(data: &[u8]) -> bool {
        // A migration uses this function, so keep the limits of feature level 13.
        (8..=1024).contains(&data.len()) && data.iter().all(|byte| BASE64.contains(byte))
    }

    /// Generates a value. `fill` must supply secret random bytes.
    ///
    /// # Errors
    /// Returns the error from `fill`.
    pub fn generate<E>(
        &self,
        mut fill: impl FnMut(&mut [u8]) -> Result<(), E>,
    ) -> Result<Zeroizing<Vec<u8>>, E> {
        let alphabet: &[u8] = match self.format() {
            Format::Alphanumeric => &BASE64[..62],
            Format::Hex => b"0123456789abcdef",
            Format::Base64 => BASE64,
        };
        let length = self.length as usize;
        let mut value = Zeroizing::new(Vec::with_capacity(length));
        let mut random = Zeroizing::new([0; 64]);
        while value.len() < length {
            fill(&mut *random)?;
            // Skip indexes beyond the alphabet, so that every character is equally likely.
            let mask = alphabet.len().next_power_of_two() - 1;
            let letters = random.iter();
            let letters = letters.filter_map(|byte| alphabet.get(usize::from(*byte) & mask));
            let missing = length - value.len();
            value.extend(letters.take(missing));
        }
        Ok(value)
    }
}

impl State {
    /// Returns when a generated secret with a schedule gets its next value, in seconds since the
    /// Unix epoch. The period starts again with every new version, manual rollback, change of
    /// options, and restore, so that a rotation never follows one of them immediately.
    pub fn next_rotation(&self, secret: &Secret) -> Option<i64> {
        let period = secret.origin.as_ref()?.generated()?.rotate_secs;
        let history = secret.history.as_deref();
        let versions = history.into_iter().flat_map(|history| &history.versions);
        let starts = [
            secret.meta().created_at,
            history.and_then(|history| history.chosen_at()),
            secret.origin.as_ref()?.changed_at,
            self.history_gap(),
        ];
        let starts = starts
            .into_iter()
            .chain(versions.map(|version| version.created_at));
        let start = starts.flatten().map(|at| at.seconds).max()?;
        (period != 0).then(|| start.saturating_add_unsigned(period))
    }

    /// Returns the retained values, ordered by name.
    pub fn retained_values(&self) -> impl Iterator<Item = RetainedName<'_>> {
        self.sources.retained.values().map(|retained| RetainedName {
            kind: retained.kind,
            name: &retained.name,
            stack: &retained.stack,
            removed_at: retained.removed_at,
            until: self.retained_until(retained.removed_at),
            is_only_copy: retained.certificate.is_none(),
            is_overridden: retained.is_overridden(),
        })
    }

    /// Returns the values that are retained under a name, with the overridden ones last, in the
    /// order of their removal.
    pub(crate) fn retained_under(
        &self,
        kind: Kind,
        name: &str,
    ) -> impl DoubleEndedIterator<Item = &Retained> + use<'_> {
        let name = name.to_ascii_lowercase();
        let all = (self.sources.retained).range((name.clone(), 0)..=(name, u64::MAX));
        all.map(|(_, retained)| retained)
            .filter(move |retained| retained.kind == kind)
    }

    /// Returns the generated value or the certificate that is retained under a name.
    pub(crate) fn retained(&self, name: &str) -> Option<&Retained> {
        self.retained_under(Kind::Secret, name)
            .find(|retained| !retained.is_overridden())
    }

    /// Returns true if a new secret gets a new value although a generated one is retained under its
    /// name. Outside a stack, removing and creating a secret is the usual way to replace its value.
    pub(crate) fn supersedes_retained(&self, secret: &Secret) -> bool {
        self.enforces_versions()
            && secret.uses_generate()
            && stack_of(secret.spec().annotations.as_ref()).is_none_or(String::is_empty)
            && self.retained_generated(secret_name(secret)).is_some()
    }

    pub(crate) fn retained_generated(&self, name: &str) -> Option<&Retained> {
        self.retained(name)
            .filter(|retained| retained.is_generated())
    }
}
