//! Shares of the unlock key: any `threshold` of them give the key, fewer tell nothing about it.
//!
//! Each byte of the key is the value at 0 of a random polynomial of degree `threshold - 1` over
//! GF(2^8), and a share has the values at its number (A. Shamir, How to share a secret, 1979).
//!
//! A share's text is `WXSHARE-1-` and 80 characters of Crockford's base 32 in groups of eight, for
//! these 50 bytes, numbers big-endian:
//!
//! | Offset | Length | Content |
//! |---|---|---|
//! | 0 | 4 | beginning of the SHA-256 of the cluster's id |
//! | 4 | 4 | epoch of the unlock key |
//! | 8 | 4 | random id of the split |
//! | 12 | 1 | threshold |
//! | 13 | 1 | number of the share, from 1 |
//! | 14 | 32 | the values |
//! | 46 | 4 | beginning of the SHA-256 of the bytes before |

use std::fmt;

use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;
use zeroize::{Zeroize, Zeroizing};

use crate::{UNLOCK_KEY_LEN, UnlockKey};

/// Most shares of one split.
pub const MAX_SHARES: u8 = 16;
/// Prefix of a share's text.
pub const SHARE_PREFIX: &str = "WXSHARE-1-";

const SHARE_LEN: usize = 50;
const CHECKED_LEN: usize = 46;
const VALUE: std::ops::Range<usize> = 14..CHECKED_LEN;
/// Characters for 50 bytes.
pub(crate) const ENCODED_LEN: usize = 80;
const GROUP_LEN: usize = 8;
/// Crockford's alphabet: without I, L, O and U.
const ALPHABET: &[u8; 32] = b"0123456789ABCDEFGHJKMNPQRSTVWXYZ";

/// The key that shares belong to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShareOwner<'a> {
    /// The cluster's id.
    pub cluster_id: &'a str,
    /// The unlock key's epoch.
    pub epoch: u64,
}

/// One share. `Debug` hides its values.
pub struct Share(Box<Zeroizing<[u8; SHARE_LEN]>>);

/// Reasons why a key is not split.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SplitError {
    /// Too few or too many shares, or a threshold that protects nothing.
    #[error(
        "a key is split into 2 to {MAX_SHARES} shares, and at least 2 of them, at most all, are \
         needed to unlock; {threshold} of {shares} is not possible"
    )]
    Numbers {
        /// Shares.
        shares: u8,
        /// Shares needed.
        threshold: u8,
    },
    /// The epoch has no room in a share.
    #[error("the unlock key was rotated too often for shares")]
    Epoch,
    /// The random source failed.
    #[error("the system gave no random bytes")]
    Random,
}

/// Reasons why a text is not a share.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ParseShareError {
    /// It does not begin with `WXSHARE-1-`.
    #[error("a share begins with {SHARE_PREFIX}; copy the whole share")]
    Prefix,
    /// It is too long or too short.
    #[error(
        "the share has {found} characters after {SHARE_PREFIX}, not {ENCODED_LEN}; copy the whole share"
    )]
    Length {
        /// Characters, without dashes and spaces.
        found: usize,
    },
    /// A character that no share has.
    #[error("group {group} of the share has a character that no share has; check it")]
    Character {
        /// The group, from 1.
        group: usize,
    },
    /// The checksum is wrong.
    #[error("the share has a typing error; compare it with the original, group by group")]
    Checksum,
}

/// Reasons why a share does not belong to a manager's unlock key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ShareMismatch {
    /// Another cluster's.
    #[error("share {number} is another cluster's")]
    Cluster {
        /// The share.
        number: u8,
    },
    /// An earlier key's.
    #[error(
        "share {number} is void, as the unlock key was rotated after it was made; use the newer \
         shares, or the unlock key itself"
    )]
    Outdated {
        /// The share.
        number: u8,
    },
    /// A later key's.
    #[error(
        "share {number} is of a newer unlock key than this manager has, which was down when the key \
         was rotated; use the former shares or the former key"
    )]
    Newer {
        /// The share.
        number: u8,
    },
}

/// Splits a key; `fill` is the random source.
///
/// # Errors
/// [`SplitError`].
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
    // From the highest power to the lowest; the key itself is the constant.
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
        for power in coefficients
            .chunks_exact(UNLOCK_KEY_LEN)
            .chain([&key.expose_bytes()[..]])
        {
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
    /// Reads a share's text in any case, with any dashes and white space.
    ///
    /// # Errors
    /// [`ParseShareError`], which does not repeat the text.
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
                .filter(|it| !is_filling(it))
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
        match checksum(share.bytes()) == share.bytes()[CHECKED_LEN..] {
            true => Ok(share),
            false => Err(ParseShareError::Checksum),
        }
    }

    /// The text form, for the person who keeps the share.
    pub fn to_text(&self) -> Zeroizing<String> {
        let length = SHARE_PREFIX.len() + ENCODED_LEN + ENCODED_LEN / GROUP_LEN;
        let mut text = Zeroizing::new(String::with_capacity(length));
        text.push_str(SHARE_PREFIX);
        for (group, bytes) in self.bytes().chunks_exact(5).enumerate() {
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

    /// Its number within the split, from 1.
    pub fn number(&self) -> u8 {
        self.bytes()[13]
    }

    /// How many shares of its split give the key.
    pub fn threshold(&self) -> u8 {
        self.bytes()[12]
    }

    /// Checks that it belongs to a key.
    ///
    /// # Errors
    /// [`ShareMismatch`].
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

    /// Returns true if both are from one split.
    fn is_beside(&self, other: &Share) -> bool {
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

/// Shares of one key that were entered so far, from one or more splits.
#[derive(Debug, Default)]
pub struct CollectedShares(Vec<Share>);

/// How far the split of a new share is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShareProgress {
    /// Shares of its split that were entered.
    pub collected: u8,
    /// Shares that are needed.
    pub threshold: u8,
}

impl CollectedShares {
    /// Adds a share; one that was entered before changes nothing. One that replaces another with the
    /// same number is kept beside it, as either may be false.
    pub fn add(&mut self, share: Share) -> ShareProgress {
        // `find` starts from the last share, so a repeated one moves to the end.
        self.0.retain(|known| *known != share);
        let progress = self.progress_with(&share);
        self.0.push(share);
        progress
    }

    /// The progress of the split that needs the fewest additional shares; `None` without shares.
    pub fn progress(&self) -> Option<ShareProgress> {
        let splits = self.0.iter().map(|share| self.progress_with(share));
        splits.min_by_key(|split| split.threshold.saturating_sub(split.collected))
    }

    fn progress_with(&self, share: &Share) -> ShareProgress {
        let split = self.0.iter().filter(|known| known.is_beside(share));
        let numbers: std::collections::BTreeSet<u8> =
            split.chain([share]).map(Share::number).collect();
        ShareProgress {
            collected: u8::try_from(numbers.len()).unwrap_or(u8::MAX),
            threshold: share.threshold(),
        }
    }

    /// Tries the keys that the last share gives with others of its split until `opens` accepts one.
    /// Returns it with the numbers of the shares that are false.
    pub fn find(&self, mut opens: impl FnMut(&UnlockKey) -> bool) -> Option<(UnlockKey, Vec<u8>)> {
        let last = self.0.last()?;
        let others: Vec<&Share> = self.0.iter().filter(|it| it.is_beside(last)).collect();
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

    /// Forgets the share that was added last.
    pub fn forget_last(&mut self) {
        self.0.pop();
    }

    /// The number of shares.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns true if there is none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Completes `chosen` to `threshold` shares with different numbers.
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

/// The values at `x` of the polynomials through these shares (Lagrange).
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

/// The product in GF(2^8) modulo x^8 + x^4 + x^3 + x + 1, without branches or tables, whose timing
/// would depend on the key.
fn multiply(a: u8, b: u8) -> u8 {
    let (mut a, mut product) = (a, 0);
    for bit in 0..8 {
        product ^= a & 0u8.wrapping_sub(b >> bit & 1);
        a = a << 1 ^ (0x1b & 0u8.wrapping_sub(a >> 7));
    }
    product
}

/// The inverse, a^254.
fn inverse(a: u8) -> u8 {
    let mut power = a;
    for _ in 0..6 {
        power = multiply(multiply(power, power), a);
    }
    multiply(power, power)
}

fn cluster_tag(cluster_id: &str) -> [u8; 4] {
    beginning(Sha256::digest(cluster_id.as_bytes()).into())
}

fn checksum(bytes: &[u8; SHARE_LEN]) -> [u8; 4] {
    beginning(Sha256::digest(&bytes[..CHECKED_LEN]).into())
}

fn beginning(digest: [u8; 32]) -> [u8; 4] {
    [digest[0], digest[1], digest[2], digest[3]]
}

/// The value of a character; those that look alike have the same.
fn decode(character: char) -> Option<u8> {
    let character = match character.to_ascii_uppercase() {
        'O' => '0',
        'I' | 'L' => '1',
        other => other,
    };
    let place = ALPHABET
        .iter()
        .position(|it| char::from(*it) == character)?;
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

    /// A random source that repeats with its seed.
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
        // Every single character counts.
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
