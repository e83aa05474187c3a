//! A small PEM (RFC 7468) reader and writer for the key file. Its buffers are wiped on drop.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use zeroize::Zeroizing;

/// Number of base64 characters per line, as required by RFC 7468.
const LINE_CHARS: usize = 64;

pub(crate) struct Block {
    pub(crate) label: String,
    pub(crate) bytes: Zeroizing<Vec<u8>>,
}

/// Parses all PEM blocks in order. Like OpenSSL, it skips text outside of blocks.
pub(crate) fn parse(text: &str) -> Option<Vec<Block>> {
    let mut blocks = Vec::new();
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        let Some(rest) = line.strip_prefix("-----BEGIN ") else {
            continue;
        };
        let label = rest.trim_end().strip_suffix("-----")?;
        let mut encoded = Zeroizing::new(String::with_capacity(text.len()));
        loop {
            let line = lines.next()?.trim_end();
            match line.strip_prefix("-----END ") {
                Some(end) if end.strip_suffix("-----")? == label => break,
                Some(_) => return None,
                None => encoded.push_str(line),
            }
        }
        let mut bytes = Zeroizing::new(vec![0; encoded.len()]);
        let len = STANDARD.decode_slice(encoded.as_bytes(), &mut bytes).ok()?;
        bytes.truncate(len);
        blocks.push(Block {
            label: label.to_owned(),
            bytes,
        });
    }
    Some(blocks)
}

pub(crate) fn encode(out: &mut Zeroizing<String>, label: &str, bytes: &[u8]) {
    let encoded_len = bytes.len().div_ceil(3) * 4;
    let mut encoded = Zeroizing::new(String::with_capacity(encoded_len));
    STANDARD.encode_string(bytes, &mut encoded);
    let added = encoded_len + encoded_len.div_ceil(LINE_CHARS) + 2 * (label.len() + 20);
    if out.capacity() - out.len() < added {
        // Letting the `String` grow would leave an unwiped copy in memory.
        let mut larger = Zeroizing::new(String::with_capacity(out.len() + added));
        larger.push_str(out);
        *out = larger;
    }
    for part in ["-----BEGIN ", label, "-----\n"] {
        out.push_str(part);
    }
    let mut rest = encoded.as_str();
    while !rest.is_empty() {
        let (line, tail) = rest.split_at(rest.len().min(LINE_CHARS));
        out.push_str(line);
        out.push('\n');
        rest = tail;
    }
    for part in ["-----END ", label, "-----\n"] {
        out.push_str(part);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refuses_broken_blocks() {
        assert!(parse("-----BEGIN A-----\nAAAA\n").is_none(), "no end");
        assert!(
            parse("-----BEGIN A-----\nAAAA\n-----END B-----\n").is_none(),
            "other end"
        );
        assert!(
            parse("-----BEGIN A-----\nA*AA\n-----END A-----\n").is_none(),
            "no base64"
        );
        assert!(
            parse("-----BEGIN A\nAAAA\n-----END A-----\n").is_none(),
            "no dashes"
        );
        assert_eq!(parse("nothing\n").unwrap().len(), 0);
    }

    #[test]
    fn round_trip() {
        for len in [0, 1, 47, 48, 49, 200] {
            let bytes: Vec<u8> = (0..len).map(|i| i as u8).collect();
            let mut text = Zeroizing::new(String::new());
            encode(&mut text, "A B", &bytes);
            encode(&mut text, "C", b"x");
            assert!(text.lines().all(|line| line.len() <= LINE_CHARS));
            let blocks = parse(&text.replace('\n', "\r\n")).unwrap();
            assert_eq!(blocks[0].label, "A B");
            assert_eq!(*blocks[0].bytes, bytes);
            assert_eq!(blocks[1].label, "C");
        }
    }
}
