//! Unlock key shares. Any `threshold` shares recover the key, and fewer reveal nothing about it.
//!
//! Each byte of the key is the value at 0 of a random polynomial of degree `threshold - 1` over
//! GF(2^8). A share holds the values at its own number (A. Shamir, "How to Share a Secret", 1979).
//!
//! A share is written as `WXSHARE-1-` followed by 80 characters of Crockford's base 32 in groups of
//! eight. The characters encode these 50 bytes, with numbers in big-endian order:
//!
//! | Offset | Length | Contents |
//! |---|---|---|
//! | 0 | 4 | first bytes of the SHA-256 of the cluster ID |
//! | 4 | 4 | unlock key epoch |
//! | 8 | 4 | random split ID |
//! | 12 | 1 | threshold |
//! | 13 | 1 | share number, starting at 1 |
//! | 14 | 32 | polynomial values |
//! | 46 | 4 | first bytes of the SHA-256 of the preceding bytes |

use std::fmt;

use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;
use zeroize::{Zeroize, Zeroizing};

use crate::{UnlockKey, unlock::unlock_key::UNLOCK_KEY_LEN};

/// Maximum number of shares in one split.
pub const MAX_SHARES: u8 = 16;
/// Prefix of a share in text form.
pub const SHARE_PREFIX: &str = "WXSHARE-1-";

const SHARE_LEN: usize = 50;
const CHECKED_LEN: usize = 46;
const VALUE: std::ops::Range<usize> = 14..CHECKED_LEN;
/// Number of characters needed to encode 50 bytes.
pub(crate) const ENCODED_LEN: usize = 80;
const GROUP_LEN: usize = 8;
/// Crockford's alphabet, which omits I, L, O, and U.
const ALPHABET: &[u8; 32] = b"0123456789ABCDEFGHJKMNPQRSTVWXYZ";

/// Identifies the unlock key that a set of shares belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShareOwner<'a> {
    /// The cluster ID.
    pub cluster_id: &'a str,
    /// The unlock key's epoch.
    pub epoch: u64,
}

/// A share of the unlock key. `Debug` hides its values.
pub struct Share(Box<Zeroizing<[u8; SHARE_LEN]>>);

/// An error from splitting a key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SplitError {
    /// The number of shares or the threshold is out of range.
    #[error(
        "cannot require {threshold} of {shares} shares; the number of shares must be between 2 \
         and {MAX_SHARES}, and the threshold must be between 2 and the number of shares"
    )]
    Numbers {
        /// The requested number of shares.
        shares: u8,
        /// The requested number of shares needed to unlock.
        threshold: u8,
    },
    /// The epoch is too large to fit in a share.
    #[error("the unlock key has been rotated too many times to be split into shares")]
    Epoch,
    /// The system's random number generator failed.
    #[error("the system's random number generator failed")]
    Random,
}

/// An error from parsing a share.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ParseShareError {
    /// The text doesn't start with `WXSHARE-1-`.
    #[error("a share must start with {SHARE_PREFIX}; copy the entire share")]
    Prefix,
    /// The text is too long or too short.
    #[error(
        "the share has {found} characters after {SHARE_PREFIX} instead of {ENCODED_LEN}; copy the \
         entire share"
    )]
    Length {
        /// Number of characters, excluding dashes and spaces.
        found: usize,
    },
    /// The text contains an invalid character.
    #[error("group {group} of the share contains an invalid character; check it for typos")]
    Character {
        /// Group number, starting at 1.
        group: usize,
    },
    /// The checksum doesn't match.
    #[error("the share contains a typo; compare it with the original, group by group")]
    Checksum,
}

/// The reason that a share doesn't match a manager's unlock key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ShareMismatch {
    /// The share belongs to a different cluster.
    #[error("share {number} belongs to a different cluster")]
    Cluster {
        /// The share number.
        number: u8,
    },
    /// The share belongs to an older key.
    #[error(
        "share {number} is no longer valid because the unlock key has been rotated; use the newer \
         shares or the unlock key itself"
    )]
    Outdated {
        /// The share number.
        number: u8,
    },
    /// The share belongs to a newer key.
    #[error(
        "share {number} belongs to a newer unlock key, but this manager was down when the key was \
         rotated; use the previous shares or the previous key"
    )]
    Newer {
        /// The share number.
        number: u8,
    },
}

/// Splits a key into shares, using `fill` as the random source.
///
/// # Errors
/// Returns a [`SplitError`] if the parameters are out of range or `fill` fails.
pub fn split<E>(
    key: &UnlockKey,
    owner: ShareOwner<'_>,
    (shares, threshold): (u8, u8),
    mut fill: impl FnMut(&mut [u8]) -> Result<(), E>,
) -> Result<Vec<Share>, SplitError> {
    if !(2..=MAX_SHARES).contains(&shares) || !(2..=shares).contains(&threshold) {
        return Err(SplitError::Numbers { shares, threshold });
    }
    let epoch = u32::try_from(owner.epoch).map_err(|_| SplitError::Epoch)?;
    let mut id = [0; 4];
    fill(&mut id).map_err(|_| SplitError::Random)?;
    // Coefficients are ordered from highest power to lowest. The key is the constant term.
    let degree = usize::from(threshold) - 1;
    let mut coefficients = Zeroizing::new(vec![0; degree * UNLOCK_KEY_LEN]);
    fill(&mut coefficients).map_err(|_| SplitError::Random)?;
    let share = |number: u8| {
        let mut share = Share::blank();
        let bytes = &mut share.0;
        bytes[..4].copy_from_slice(&cluster_tag(owner.cluster_id));
        bytes[4..8].copy_from_slice(&epoch.to_be_bytes());
        bytes[8..12].copy_from_slice(&id);
        bytes[12] = threshold;
        bytes[13] = number;
        let value = &mut bytes[VALUE];
        let (powers, _) = coefficients.as_chunks::<UNLOCK_KEY_LEN>();
        for power in powers.iter().chain([key.expose_bytes()]) {
            for (value, coefficient) in value.iter_mut().zip(power) {
                *value = multiply(*value, number) ^ coefficient;
            }
        }
        let sum = checksum(bytes);
        bytes[CHECKED_LEN..].copy_from_slice(&sum);
        share
    };
    Ok((1..=shares).map(share).collect())
}

impl Share {
    /// Parses a share, ignoring case, dashes, and whitespace.
    ///
    /// # Errors
    /// Returns a [`ParseShareError`], which never includes the input.
    pub fn parse(text: &str) -> Result<Self, ParseShareError> {
        let text = text.trim();
        let prefix = text.get(..SHARE_PREFIX.len());
        if !prefix.is_some_and(|prefix| prefix.eq_ignore_ascii_case(SHARE_PREFIX)) {
            return Err(ParseShareError::Prefix);
        }
        let is_filling = |character: &char| *character == '-' || character.is_whitespace();
        let characters = || {
            text[SHARE_PREFIX.len()..]
                .chars()
                .filter(|c| !is_filling(c))
        };
        let found = characters().count();
        if found != ENCODED_LEN {
            return Err(ParseShareError::Length { found });
        }
        let mut share = Share::blank();
        let mut bits = Zeroizing::new(0u32);
        let (mut held, mut next) = (0, 0);
        for (place, character) in characters().enumerate() {
            let group = place / GROUP_LEN + 1;
            let value = decode(character).ok_or(ParseShareError::Character { group })?;
            *bits = (*bits << 5 | u32::from(value)) & 0x1fff;
            held += 5;
            if held >= 8 {
                held -= 8;
                share.0[next] = (*bits >> held).to_le_bytes()[0];
                next += 1;
            }
        }
        if checksum(share.bytes()) == share.bytes()[CHECKED_LEN..] {
            Ok(share)
        } else {
            Err(ParseShareError::Checksum)
        }
    }

    /// Returns the share in text form, to give to its holder.
    pub fn to_text(&self) -> Zeroizing<String> {
        let length = SHARE_PREFIX.len() + ENCODED_LEN + ENCODED_LEN / GROUP_LEN;
        let mut text = Zeroizing::new(String::with_capacity(length));
        text.push_str(SHARE_PREFIX);
        for (group, bytes) in self.bytes().as_chunks::<5>().0.iter().enumerate() {
            if group > 0 {
                text.push('-');
            }
            let mut bits = bytes
                .iter()
                .fold(0u64, |bits, byte| bits << 8 | u64::from(*byte));
            for shift in (0..GROUP_LEN).rev() {
                let value = usize::try_from(bits >> (5 * shift) & 31).unwrap_or(0);
                text.push(char::from(ALPHABET[value]));
            }
            bits.zeroize();
        }
        text
    }

    /// Returns the share's number within the split, starting at 1.
    pub fn number(&self) -> u8 {
        self.bytes()[13]
    }

    /// Returns the number of shares needed to recover the key.
    pub fn threshold(&self) -> u8 {
        self.bytes()[12]
    }

    /// Checks that the share belongs to the given key.
    ///
    /// # Errors
    /// Returns a [`ShareMismatch`] if the cluster or epoch differs.
    pub fn check(&self, owner: ShareOwner<'_>) -> Result<(), ShareMismatch> {
        let (bytes, number) = (self.bytes(), self.number());
        if bytes[..4] != cluster_tag(owner.cluster_id) {
            return Err(ShareMismatch::Cluster { number });
        }
        let epoch = bytes[4..8]
            .iter()
            .fold(0, |epoch, byte| epoch << 8 | u64::from(*byte));
        match epoch.cmp(&owner.epoch) {
            std::cmp::Ordering::Less => Err(ShareMismatch::Outdated { number }),
            std::cmp::Ordering::Equal => Ok(()),
            std::cmp::Ordering::Greater => Err(ShareMismatch::Newer { number }),
        }
    }

    fn blank() -> Self {
        Self(Box::new(Zeroizing::new([0; SHARE_LEN])))
    }

    fn bytes(&self) -> &[u8; SHARE_LEN] {
        &self.0
    }

    fn is_same_split(&self, other: &Share) -> bool {
        self.bytes()[..13] == other.bytes()[..13]
    }
}

impl PartialEq for Share {
    fn eq(&self, other: &Self) -> bool {
        self.bytes().ct_eq(other.bytes()).into()
    }
}

impl Eq for Share {}

impl fmt::Debug for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Share({}, [REDACTED])", self.number())
    }
}

/// The shares entered so far for one key, which may have been split more than once.
#[derive(Debug, Default)]
pub struct CollectedShares(Vec<Share>);

/// Progress toward collecting enough shares from one split.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShareProgress {
    /// Number of shares entered from this split.
    pub collected: u8,
    /// Number of shares required.
    pub threshold: u8,
}

impl CollectedShares {
    /// Adds a share, ignoring duplicates. If a different share has the same number, both are kept
    /// because either could be wrong.
    pub fn add(&mut self, share: Share) -> ShareProgress {
        // `find` starts from the last share, so move a repeated share to the end.
        self.0.retain(|known| *known != share);
        let progress = self.progress_with(&share);
        self.0.push(share);
        progress
    }

    /// Returns the progress of the split closest to completion, or `None` if there are no shares.
    pub fn progress(&self) -> Option<ShareProgress> {
        let splits = self.0.iter().map(|share| self.progress_with(share));
        splits.min_by_key(|split| split.threshold.saturating_sub(split.collected))
    }

    fn progress_with(&self, share: &Share) -> ShareProgress {
        let split = self.0.iter().filter(|known| known.is_same_split(share));
        let numbers: std::collections::BTreeSet<u8> =
            split.chain([share]).map(Share::number).collect();
        ShareProgress {
            collected: u8::try_from(numbers.len()).unwrap_or(u8::MAX),
            threshold: share.threshold(),
        }
    }

    /// Combines the last share with others from its split until `opens` accepts the resulting key.
    /// Returns the key and the numbers of any incorrect shares.
    pub fn find(&self, mut opens: impl FnMut(&UnlockKey) -> bool) -> Option<(UnlockKey, Vec<u8>)> {
        let last = self.0.last()?;
        let others: Vec<&Share> = self.0.iter().filter(|it| it.is_same_split(last)).collect();
        let mut chosen = vec![last];
        let others = &others[..others.len() - 1];
        let found = search(
            others,
            usize::from(last.threshold()),
            &mut chosen,
            &mut opens,
        )?;
        let is_false = |share: &&&Share| *value_at(&chosen, share.number()) != share.bytes()[VALUE];
        let false_ones = others.iter().filter(is_false).map(|share| share.number());
        Some((found, false_ones.collect()))
    }

    /// Returns the number of shares.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns true if there are no shares.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Extends `chosen` to `threshold` shares with distinct numbers, backtracking until a key works.
fn search<'s>(
    others: &[&'s Share],
    threshold: usize,
    chosen: &mut Vec<&'s Share>,
    opens: &mut dyn FnMut(&UnlockKey) -> bool,
) -> Option<UnlockKey> {
    if chosen.len() == threshold {
        let key = UnlockKey::from_slice(&*value_at(chosen, 0)).ok()?;
        return opens(&key).then_some(key);
    }
    for (place, share) in others.iter().enumerate() {
        if chosen.iter().any(|known| known.number() == share.number()) {
            continue;
        }
        chosen.push(share);
        if let Some(key) = search(&others[place + 1..], threshold, chosen, opens) {
            return Some(key);
        }
        chosen.pop();
    }
    None
}

/// Evaluates the polynomials through these shares at `x`, using Lagrange interpolation.
fn value_at(shares: &[&Share], x: u8) -> Zeroizing<[u8; UNLOCK_KEY_LEN]> {
    let mut sum = Zeroizing::new([0; UNLOCK_KEY_LEN]);
    for share in shares {
        let mut weight = 1;
        for other in shares
            .iter()
            .filter(|other| other.number() != share.number())
        {
            let gap = inverse(share.number() ^ other.number());
            weight = multiply(weight, multiply(x ^ other.number(), gap));
        }
        for (sum, value) in sum.iter_mut().zip(&share.bytes()[VALUE]) {
            *sum ^= multiply(*value, weight);
        }
    }
    sum
}

/// Multiplies in GF(2^8) modulo x^8 + x^4 + x^3 + x + 1. Avoids branches and lookup tables because
/// their timing would depend on the key.
fn multiply(a: u8, b: u8) -> u8 {
    let (mut a, mut product) = (a, 0);
    for bit in 0..8 {
        product ^= a & 0u8.wrapping_sub(b >> bit & 1);
        a = a << 1 ^ (0x1b & 0u8.wrapping_sub(a >> 7));
    }
    product
}

/// Returns the multiplicative inverse, a^254.
fn inverse(a: u8) -> u8 {
    let mut power = a;
    for _ in 0..6 {
        power = multiply(multiply(power, power), a);
    }
    multiply(power, power)
}

fn cluster_tag(cluster_id: &str) -> [u8; 4] {
    digest_prefix(Sha256::digest(cluster_id.as_bytes()).into())
}

fn checksum(bytes: &[u8; SHARE_LEN]) -> [u8; 4] {
    digest_prefix(Sha256::digest(&bytes[..CHECKED_LEN]).into())
}

fn digest_prefix(digest: [u8; 32]) -> [u8; 4] {
    [digest[0], digest[1], digest[2], digest[3]]
}

/// Decodes one character. Look-alike characters decode to the same value.
fn decode(character: char) -> Option<u8> {
    let character = match character.to_ascii_uppercase() {
        'O' => '0',
        'I' | 'L' => '1',
        other => other,
    };
    let place = ALPHABET
        .iter()
        .position(|byte| char::from(*byte) == character)?;
    u8::try_from(place).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const OWNER: ShareOwner<'static> = ShareOwner {
        cluster_id: "cluster",
        epoch: 7,
    };

    fn key(byte: u8) -> UnlockKey {
        UnlockKey::from_slice(&[byte; 32]).unwrap()
    }

    /// Returns a deterministic random source for the given seed.
    fn random(mut seed: u64) -> impl FnMut(&mut [u8]) -> Result<(), ()> {
        move |bytes| {
            for byte in bytes {
                seed = seed
                    .wrapping_mul(6364136223846793005)
                    .wrapping_add(1442695040888963407);
                *byte = (seed >> 56) as u8;
            }
            Ok(())
        }
    }

    fn shares(key: &UnlockKey, of: (u8, u8), seed: u64) -> Vec<Share> {
        split(key, OWNER, of, random(seed)).unwrap()
    }

    fn again(share: &Share) -> Share {
        Share::parse(&share.to_text()).unwrap()
    }

    #[test]
    fn useless_splits_are_refused() {
        for (shares, threshold) in [(1, 1), (5, 1), (5, 0), (3, 4), (17, 3), (0, 0)] {
            let refused = split(&key(1), OWNER, (shares, threshold), random(1)).unwrap_err();
            assert_eq!(refused, SplitError::Numbers { shares, threshold });
        }
        let failing = |_: &mut [u8]| Err(());
        assert_eq!(
            split(&key(1), OWNER, (3, 2), failing).unwrap_err(),
            SplitError::Random
        );
        let late = ShareOwner {
            epoch: 1 << 32,
            ..OWNER
        };
        assert_eq!(
            split(&key(1), late, (3, 2), random(1)).unwrap_err(),
            SplitError::Epoch
        );
    }

    #[test]
    fn typing_errors_are_named() {
        let text = shares(&key(1), (3, 2), 1)[0].to_text();
        let refused = |text: &str| Share::parse(text).unwrap_err();
        assert_eq!(refused(""), ParseShareError::Prefix);
        assert_eq!(refused(&key(1).to_text()), ParseShareError::Prefix);
        assert_eq!(refused("wxshare-1-€"), ParseShareError::Length { found: 1 });
        let cut = &text[..text.len() - 1];
        assert_eq!(refused(cut), ParseShareError::Length { found: 79 });
        // A typo in any single character is detected.
        for place in SHARE_PREFIX.len()..text.len() {
            let mut wrong = text.as_bytes().to_vec();
            if wrong[place] == b'-' {
                continue;
            }
            wrong[place] = if wrong[place] == b'7' { b'8' } else { b'7' };
            let wrong = refused(str::from_utf8(&wrong).unwrap());
            assert_eq!(wrong, ParseShareError::Checksum, "{place}");
        }
        let strange = format!("{}U", &text[..text.len() - 1]);
        assert_eq!(refused(&strange), ParseShareError::Character { group: 10 });
    }

    #[test]
    fn shares_of_another_key_or_cluster_are_named() {
        let share = &shares(&key(1), (3, 2), 1)[1];
        let check = |cluster_id, epoch| share.check(ShareOwner { cluster_id, epoch });
        assert_eq!(check("cluster", 7), Ok(()));
        assert_eq!(check("other", 7), Err(ShareMismatch::Cluster { number: 2 }));
        assert_eq!(
            check("cluster", 8),
            Err(ShareMismatch::Outdated { number: 2 })
        );
        assert_eq!(check("cluster", 6), Err(ShareMismatch::Newer { number: 2 }));
    }

    #[test]
    fn texts_survive_handwriting() {
        let share = &shares(&key(9), (2, 2), 5)[0];
        let text = share.to_text();
        assert_eq!(text.len(), SHARE_PREFIX.len() + 89);
        let sloppy = text.to_lowercase().replace('0', "o").replace('1', "l");
        let sloppy = sloppy.replacen("wxshare-l-", "WXshare-1- ", 1);
        assert_eq!(Share::parse(&format!(" {sloppy}\r\n")).unwrap(), *share);
        assert_eq!(format!("{share:?}"), "Share(1, [REDACTED])");
    }

    #[test]
    fn a_false_share_is_found_with_one_more() {
        let (right, other) = (shares(&key(3), (5, 3), 1), shares(&key(4), (5, 3), 1));
        let mut collected = CollectedShares::default();
        let opens = |tried: &UnlockKey| *tried == key(3);
        let of = |collected| ShareProgress {
            collected,
            threshold: 3,
        };
        assert_eq!(collected.add(again(&right[0])), of(1));
        assert_eq!(collected.add(again(&right[0])), of(1));
        assert_eq!(collected.add(again(&other[1])), of(2));
        assert_eq!(collected.add(again(&right[2])), of(3));
        assert!(collected.find(opens).is_none());
        assert_eq!(collected.add(again(&right[4])), of(4));
        assert_eq!(collected.find(opens), Some((key(3), vec![2])));
    }

    #[test]
    fn splits_do_not_mix() {
        let (one, two) = (shares(&key(3), (3, 2), 1), shares(&key(3), (3, 2), 2));
        let mut collected = CollectedShares::default();
        collected.add(again(&one[0]));
        assert_eq!(collected.add(again(&two[1])).collected, 1);
        assert!(collected.find(|_| true).is_none());
        assert_eq!(collected.add(again(&two[2])).collected, 2);
        assert_eq!(collected.find(|_| true), Some((key(3), vec![])));
    }

    #[test]
    fn the_field_is_that_of_aes() {
        // FIPS 197, section 4.2.
        assert_eq!(multiply(0x57, 0x83), 0xc1);
        assert_eq!(multiply(0x57, 0x13), 0xfe);
        for a in 1..=255 {
            assert_eq!(multiply(a, inverse(a)), 1, "{a}");
        }
    }

    #[test]
    fn the_text_form_stays() {
        let share = &shares(&key(7), (3, 2), 42)[2];
        let golden = include_str!("../../tests/golden/share-v1.txt");
        assert_eq!(&*share.to_text(), golden.trim_end());
        assert_eq!(Share::parse(golden).unwrap(), *share);
    }

    proptest! {
        #[test]
        fn any_threshold_of_shares_gives_the_key(
            bytes: [u8; 32], seed: u64, shares in 2u8..=8, threshold in 2u8..=8, rotate in 0usize..8,
        ) {
            prop_assume!(threshold <= shares);
            let key = UnlockKey::from_slice(&bytes).unwrap();
            let mut made = split(&key, OWNER, (shares, threshold), random(seed)).unwrap();
            made.rotate_left(rotate % usize::from(shares));
            let mut collected = CollectedShares::default();
            for (count, share) in (1..).zip(made.into_iter().take(threshold.into())) {
                let progress = collected.add(share);
                prop_assert_eq!(progress.collected, count);
                let found = collected.find(|tried| *tried == key).is_some();
                prop_assert_eq!(found, count == threshold);
            }
        }
    }
}
