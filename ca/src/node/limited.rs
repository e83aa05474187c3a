//! Limited join tokens, which expire or admit only certain nodes. Only a digest of the secret is
//! stored.
//!
//! They look like any other join token, so stock Docker Engines can use them. The cluster state
//! holds their limits and determines whether they can still admit a node.

use sha2::{Digest, Sha256};
use subtle::{Choice, ConstantTimeEq};

use crate::node::token::{JoinToken, TOKEN_SECRET_BYTES};
use crate::x509::digest::BundleDigest;

/// The SHA-256 of a limited token's secret, which is stored instead of the token.
///
/// No salt or key stretching is needed. The secret is 128 random bits, which is too many to
/// brute-force with any hash, and no two tokens share a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SecretDigest([u8; 32]);

impl SecretDigest {
    pub(crate) fn from_secret(secret: &[u8; TOKEN_SECRET_BYTES]) -> SecretDigest {
        SecretDigest(Sha256::digest(secret).into())
    }

    /// Returns the raw bytes.
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    fn same(&self, stored: &[u8]) -> Choice {
        // This returns early if the lengths differ, but the length isn't secret.
        self.0[..].ct_eq(stored)
    }
}

/// Generates a token for the cluster with this trust bundle digest, and returns it with the secret
/// digest to store. `secret` must be random.
pub fn generate_limited(
    digest: BundleDigest,
    secret: &[u8; TOKEN_SECRET_BYTES],
) -> (JoinToken, SecretDigest) {
    (
        JoinToken::generate(digest, secret),
        SecretDigest::from_secret(secret),
    )
}

/// Returns the candidate whose stored digest matches the presented token's secret.
///
/// Every candidate is compared, and each comparison runs in constant time.
pub fn find_limited<'a, T>(
    presented: &JoinToken,
    candidates: impl Iterator<Item = (T, &'a [u8])>,
) -> Option<T> {
    let digest = presented.secret_digest();
    let mut found = None;
    for (candidate, stored) in candidates {
        if bool::from(digest.same(stored)) {
            found = Some(candidate);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(secret: u8) -> (JoinToken, SecretDigest) {
        generate_limited(BundleDigest::of(b"root"), &[secret; TOKEN_SECRET_BYTES])
    }

    #[test]
    fn a_limited_token_is_found_by_its_secret_alone() {
        let stored: Vec<_> = (1..=3).map(|secret| token(secret).1).collect();
        let candidates = || {
            let all = stored.iter().enumerate();
            all.map(|(index, digest)| (index, &digest.as_bytes()[..]))
        };
        assert_eq!(find_limited(&token(9).0, candidates()), None);
        for (index, secret) in (1..=3).enumerate() {
            assert_eq!(find_limited(&token(secret).0, candidates()), Some(index));
        }
        let truncated = [(0, &stored[0].as_bytes()[..31]), (1, &[][..])];
        assert_eq!(find_limited(&token(1).0, truncated.into_iter()), None);
    }

    #[test]
    fn a_parsed_token_has_the_same_digest_and_debug_hides_the_secret() {
        let (token, digest) = token(7);
        let again = JoinToken::parse(token.expose_text()).unwrap();
        assert_eq!(again.secret_digest(), digest);
        let secret = token.expose_text().rsplit('-').next().unwrap();
        assert!(!format!("{digest:?}").contains(secret));
    }
}
