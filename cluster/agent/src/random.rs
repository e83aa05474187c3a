//! Random numbers for delays and manager selection.

/// Returns a random number for spreading load. Never use it for secrets, because it returns the
/// middle of the range instead of an error if the system's random source fails.
pub(crate) fn random() -> u64 {
    getrandom::u64().unwrap_or(u64::MAX / 2)
}
