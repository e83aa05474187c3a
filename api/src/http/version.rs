//! The version prefix of request paths.

use std::{fmt, sync::Arc};

use http::{Uri, uri::PathAndQuery};
use parking_lot::RwLock;

/// A version of the Engine API, as in the path prefix `/v1.55`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ApiVersion {
    pub(crate) major: u32,
    pub(crate) minor: u32,
}

impl ApiVersion {
    /// The newest version that the swarm routes support.
    pub(crate) const MAX: ApiVersion = ApiVersion::new(55);
    /// The oldest version that the swarm routes support.
    pub(crate) const MIN: ApiVersion = ApiVersion::new(24);

    /// Returns version 1.`minor`.
    pub(crate) const fn new(minor: u32) -> ApiVersion {
        ApiVersion { major: 1, minor }
    }

    /// Parses a version such as `1.41`. Missing numbers are 0, and numbers that overflow saturate.
    pub(crate) fn parse(text: &str) -> ApiVersion {
        let mut numbers = text.split('.').map(number);
        ApiVersion {
            major: numbers.next().unwrap_or(0),
            minor: numbers.next().unwrap_or(0),
        }
    }

    /// Returns true for 1.42 and later, where requests are handled as in Docker 28.x rather than
    /// 20.10. This affects body checks, filter checks, and log content types.
    pub(crate) fn is_modern(self) -> bool {
        self >= ApiVersion::new(42)
    }

    /// Returns true for 1.52 and later, which only Docker 29 and later use.
    pub(crate) fn is_engine_29(self) -> bool {
        self >= ApiVersion::new(52)
    }
}

impl fmt::Display for ApiVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

/// An inclusive range of versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VersionRange {
    pub(crate) oldest: ApiVersion,
    pub(crate) newest: ApiVersion,
}

impl Default for VersionRange {
    fn default() -> VersionRange {
        VersionRange {
            oldest: ApiVersion::MIN,
            newest: ApiVersion::MAX,
        }
    }
}

impl VersionRange {
    /// Returns the smallest range that contains both this range and `other`.
    pub(crate) fn join(self, other: VersionRange) -> VersionRange {
        VersionRange {
            oldest: self.oldest.min(other.oldest),
            newest: self.newest.max(other.newest),
        }
    }

    pub(crate) fn contains(self, version: ApiVersion) -> bool {
        (self.oldest..=self.newest).contains(&version)
    }
}

/// A snapshot of the versions being served.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Versions {
    /// The range announced to clients, which is the engine's if there is an engine. For versions
    /// above [`ApiVersion::MAX`], the cluster responds as it does for that maximum.
    pub(crate) announced: VersionRange,
    /// The range that requests may use. It includes versions that clients negotiated earlier.
    pub(crate) accepted: VersionRange,
}

/// The current [`Versions`], shared between clones.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServedVersions(Arc<RwLock<Versions>>);

impl ServedVersions {
    pub(crate) fn get(&self) -> Versions {
        *self.0.read()
    }

    pub(crate) fn set(&self, versions: Versions) {
        *self.0.write() = versions;
    }
}

/// The version prefix of a path.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Prefix<'a> {
    /// No version prefix.
    None,
    /// A supported version and the rest of the path.
    Served(ApiVersion, &'a str),
    /// A version that is too new, as written in the path.
    TooNew(&'a str),
    /// A version that is too old, as written in the path.
    TooOld(&'a str),
}

pub(crate) fn prefix(path: &str, versions: VersionRange) -> Prefix<'_> {
    let Some((text, rest)) = split(path) else {
        return Prefix::None;
    };
    match ApiVersion::parse(text) {
        version if version > versions.newest => Prefix::TooNew(text),
        version if version < versions.oldest => Prefix::TooOld(text),
        version => Prefix::Served(version, rest),
    }
}

/// Splits a path that starts with `/v`, digits and dots, and `/` into the version and the rest.
pub(crate) fn split(path: &str) -> Option<(&str, &str)> {
    let tail = path.strip_prefix("/v")?;
    let (text, rest) = tail.split_at(tail.find('/')?);
    let is_version = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    is_version.then_some((text, rest))
}

/// Strips the API version from a path.
pub(crate) fn unversioned(path: &str) -> &str {
    split(path).map_or(path, |(_, rest)| rest)
}

/// Returns `uri` with its path replaced by `rest`.
pub(crate) fn with_path(uri: &Uri, rest: &str) -> Option<Uri> {
    let whole = uri.path_and_query()?.as_str();
    let query = whole.get(uri.path().len()..)?;
    let rest = PathAndQuery::try_from([rest, query].concat()).ok()?;
    Some(Uri::from(rest))
}

/// Parses digits. An empty string is 0, and a number that overflows saturates.
fn number(digits: &str) -> u32 {
    if digits.is_empty() {
        0
    } else {
        digits.parse().unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::{prefix as prefix_of, *};

    fn prefix(path: &str) -> Prefix<'_> {
        prefix_of(path, VersionRange::default())
    }

    #[test]
    fn paths_without_a_version_have_no_prefix() {
        for path in [
            "/info",
            "/v",
            "/v1.41",
            "/v1.41x/info",
            "/volumes",
            "/v/info",
        ] {
            assert_eq!(prefix(path), Prefix::None, "{path}");
        }
    }

    #[test]
    fn versions_outside_the_served_range_are_refused() {
        assert_eq!(prefix("/v9.99/info"), Prefix::TooNew("9.99"));
        assert_eq!(prefix("/v1.56/info"), Prefix::TooNew("1.56"));
        assert_eq!(prefix("/v99999999999/info"), Prefix::TooNew("99999999999"));
        assert_eq!(prefix("/v1.23/info"), Prefix::TooOld("1.23"));
        assert_eq!(prefix("/v1/info"), Prefix::TooOld("1"));
        assert_eq!(prefix("/v./info"), Prefix::TooOld("."));
        assert_eq!(
            prefix("/v1.24/info"),
            Prefix::Served(ApiVersion::MIN, "/info")
        );
        assert_eq!(
            prefix("/v1.55/a/b"),
            Prefix::Served(ApiVersion::MAX, "/a/b")
        );
    }
}
