//! Lets one target cover several small parsers. The first byte of an input selects the parser: `a`
//! for the first, `b` for the second, and so on.
//!
//! Add new parts at the end of a list, so that the inputs in the corpus keep their meaning.

/// One of a target's parsers.
pub(crate) struct Part {
    /// Returns inputs that the parser accepts.
    pub(crate) seeds: fn() -> Vec<Vec<u8>>,
    /// Panics if a property is violated, and otherwise returns whether the input was accepted.
    pub(crate) accepts: fn(&[u8]) -> bool,
}

/// Defines a target from its name, its heap limit, its words, and a constant list of parts.
macro_rules! target {
    ($name:literal, $room:expr, $words:expr, $parts:expr) => {
        crate::Target {
            name: $name,
            words: $words,
            room: $room,
            seeds: || crate::part::seeds($parts),
            check: |input| crate::part::check($parts, input),
        }
    };
}
pub(crate) use target;

/// Defines a part from its check and a list of texts or byte strings to use as seeds.
macro_rules! part {
    ($accepts:expr, [$($seed:expr),+ $(,)?]) => {
        crate::part::Part {
            seeds: || vec![$(AsRef::<[u8]>::as_ref(&$seed).to_vec()),+],
            accepts: $accepts,
        }
    };
}
pub(crate) use part;

/// Also checks that the seeds are accepted, because a rejected seed reaches little of its parser.
pub(crate) fn seeds(parts: &[Part]) -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (letter, part) in (b'a'..).zip(parts) {
        for seed in (part.seeds)() {
            let letter_and_seed = [&[letter], seed.as_slice()].concat();
            let shown = letter_and_seed.escape_ascii();
            assert!((part.accepts)(&seed), "the seed \"{shown}\" is rejected");
            seeds.push(letter_and_seed);
        }
    }
    seeds
}

pub(crate) fn check(parts: &[Part], input: &[u8]) -> String {
    let accepted = input.split_first().and_then(|(letter, rest)| {
        let part = parts.get(usize::from(letter.checked_sub(b'a')?))?;
        Some((part.accepts)(rest))
    });
    match accepted {
        Some(true) => "accepted",
        Some(false) => "rejected",
        None => "no such part",
    }
    .to_owned()
}

/// Returns the input as text. Invalid UTF-8 is replaced.
pub(crate) fn text(input: &[u8]) -> String {
    String::from_utf8_lossy(input).into_owned()
}

/// Splits the input at its first `N - 1` line breaks. Missing lines are empty.
pub(crate) fn lines<const N: usize>(input: &[u8]) -> [String; N] {
    let mut lines = input.splitn(N, |byte| *byte == b'\n');
    std::array::from_fn(|_| text(lines.next().unwrap_or_default()))
}
