//! Stores the managers' latest rules for which certificate issuers to accept, in
//! `<data-root>/swarm/certificates/swarm-issuers`.
//!
//! The file is line-based, with digests in hex. It starts with `format 1`, then `below` with the
//! SHA-256 of the roots that the rules apply to. Each `only` or `refused` line has a key's SHA-256.
//! The last line is `end`, so that truncation is detected.
//!
//! `swarm-trust` has the same first and last lines. The line between them has the trust history's
//! number and its public key in hex. `swarm-trust-floor` can have such a line after the word
//! `floor`, followed by `compromised` lines with the SHA-256 of a CA's key.

use std::fmt::Write;

use waxseal_ca::{BundleDigest, Checkpoint, IssuerRules, PublicKeyDigest, TrustFloor};

/// The only supported format.
const FORMAT: &str = "format 1";
const END: &str = "end";

/// Encodes the rules that managers sent for these roots.
pub(crate) fn encode(below: &BundleDigest, rules: &IssuerRules) -> String {
    let below = PublicKeyDigest::from_bytes(*below.as_bytes());
    let mut text = format!("{FORMAT}\nbelow {below}\n");
    let only = rules.only.iter().flatten().map(|key| ("only", key));
    let refused = rules.refused.iter().map(|key| ("refused", key));
    for (word, key) in only.chain(refused) {
        // Writing to a `String` can't fail.
        let _ = writeln!(text, "{word} {key}");
    }
    text + END + "\n"
}

/// Decodes the rules, or returns `None` if the text is malformed. If `current` is given and the
/// rules were saved for other roots, only the `refused` entries apply.
pub(crate) fn decode(text: &str, current: Option<&BundleDigest>) -> Option<IssuerRules> {
    let mut lines = text.strip_suffix('\n')?.split('\n');
    if lines.next() != Some(FORMAT) || lines.next_back() != Some(END) {
        return None;
    }
    let below = digest(lines.next()?.strip_prefix("below ")?)?;
    let mut rules = IssuerRules::default();
    for line in lines {
        match line.split_once(' ')? {
            ("only", key) => rules.only.get_or_insert_default().push(digest(key)?),
            ("refused", key) => rules.refused.push(digest(key)?),
            _ => return None,
        }
    }
    rules.only = rules
        .only
        .filter(|_| current.is_none_or(|digest| below.as_bytes() == digest.as_bytes()));
    Some(rules)
}

pub(crate) fn encode_checkpoint(Checkpoint { number, key }: &Checkpoint) -> String {
    format!("{FORMAT}\n{number} {}\n{END}\n", hex::encode(key))
}

pub(crate) fn decode_checkpoint(text: &str) -> Option<Checkpoint> {
    let [FORMAT, line, END] = text.lines().collect::<Vec<_>>()[..] else {
        return None;
    };
    checkpoint(line)
}

pub(crate) fn encode_floor(floor: &TrustFloor) -> String {
    let link = floor.link.iter();
    let link = link.map(|it| format!("floor {} {}\n", it.number, hex::encode(&it.key)));
    let keys = (floor.compromised.iter()).map(|key| format!("compromised {key}\n"));
    format!("{FORMAT}\n{}{END}\n", link.chain(keys).collect::<String>())
}

pub(crate) fn decode_floor(text: &str) -> Option<TrustFloor> {
    let [FORMAT, ref lines @ .., END] = text.lines().collect::<Vec<_>>()[..] else {
        return None;
    };
    let mut floor = TrustFloor::default();
    for line in lines {
        match line.split_once(' ')? {
            ("floor", link) if floor.link.is_none() => floor.link = Some(checkpoint(link)?),
            ("compromised", key) => floor.compromised.push(digest(key)?),
            _ => return None,
        }
    }
    Some(floor)
}

fn checkpoint(line: &str) -> Option<Checkpoint> {
    let (number, key) = line.split_once(' ')?;
    Some(Checkpoint {
        number: number.parse().ok()?,
        key: hex::decode(key).ok()?,
    })
}

fn digest(text: &str) -> Option<PublicKeyDigest> {
    let bytes = hex::decode(text).ok()?.try_into().ok()?;
    Some(PublicKeyDigest::from_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> PublicKeyDigest {
        PublicKeyDigest::from_bytes([byte; 32])
    }

    fn root(pem: &str) -> BundleDigest {
        BundleDigest::of(pem.as_bytes())
    }

    #[test]
    fn parts_and_other_formats_are_refused() {
        let rules = IssuerRules {
            only: Some(vec![key(1), key(0xfe)]),
            refused: vec![key(3)],
        };
        let here = root("here");
        let text = encode(&here, &rules);
        for end in 0..text.len() {
            assert_eq!(decode(&text[..end], Some(&here)), None, "{end}");
        }
        for (word, other) in [
            ("format 1", "format 2"),
            ("below", "above"),
            ("only", "once"),
            ("fefe", "fexe"),
            ("0303", "030"),
            ("end\n", "end\nend\n"),
        ] {
            let changed = text.replacen(word, other, 1);
            assert_eq!(decode(&changed, Some(&here)), None, "{other}");
        }
        assert_eq!(decode(&text, Some(&here)), Some(rules.clone()));
        // Pins apply only under one root, but a rejected key stays rejected under any root.
        let elsewhere = IssuerRules {
            only: None,
            ..rules
        };
        assert_eq!(decode(&text, Some(&root("elsewhere"))), Some(elsewhere));
    }

    #[test]
    fn the_text_of_format_1_stays_as_it_is() {
        let here = root("");
        let below = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
        let nothing = format!("format 1\nbelow {below}\nend\n");
        assert_eq!(decode(&nothing, Some(&here)), Some(IssuerRules::default()));
        assert_eq!(encode(&here, &IssuerRules::default()), nothing);
        let rules = IssuerRules {
            only: Some(vec![key(0x10)]),
            refused: vec![key(0xab)],
        };
        let (only, refused) = ("10".repeat(32), "ab".repeat(32));
        let text = format!("format 1\nbelow {below}\nonly {only}\nrefused {refused}\nend\n");
        assert_eq!(encode(&here, &rules), text);
        assert_eq!(decode(&text, Some(&here)), Some(rules));
    }
}
