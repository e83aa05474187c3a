//! Adds the mutations that libFuzzer's byte-level changes would rarely produce.

use std::hash::{DefaultHasher, Hash, Hasher};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use libfuzzer_sys::fuzzer_mutate;
use serde_json::{Value, json};

/// Mutates the first `size` bytes of `data`, and returns the new size, which is at most `limit`.
pub(crate) fn mutate(data: &mut [u8], size: usize, limit: usize, seed: u32) -> usize {
    // libFuzzer learns values from the most recent comparisons, and this module's own comparisons
    // would displace the target's. So most mutations must start before anything else runs.
    let choice = seed % 64;
    if choice >= 24 {
        return fuzzer_mutate(data, size, limit);
    }
    let mut random = Random(DefaultHasher::new());
    seed.hash(&mut random.0);
    let input = &data[..size];
    let changed = match choice {
        0 => repeat_piece(input, &mut random),
        _ => change_pem(input, &mut random).or_else(|| change_json(input, &mut random)),
    };
    match changed.filter(|changed| changed.len() <= limit) {
        Some(changed) => {
            data[..changed.len()].copy_from_slice(&changed);
            changed.len()
        }
        None => fuzzer_mutate(data, size, limit),
    }
}

struct Random(DefaultHasher);

impl Random {
    /// Returns a number below `end`, or 0 if `end` is 0.
    fn below(&mut self, end: usize) -> usize {
        self.0.write_u8(0);
        (self.0.finish() as usize).checked_rem(end).unwrap_or(0)
    }
}

fn change_bytes(mut bytes: Vec<u8>) -> Vec<u8> {
    let (size, limit) = (bytes.len(), bytes.len() + 64);
    bytes.resize(limit, 0);
    let size = fuzzer_mutate(&mut bytes, size, limit);
    bytes.truncate(size);
    bytes
}

/// Creates deep nesting and long lists.
fn repeat_piece(input: &[u8], random: &mut Random) -> Option<Vec<u8>> {
    let (before, after) = input.split_at(random.below(input.len()));
    let piece = after.get(..=random.below(16))?;
    Some([before, &piece.repeat(1 << random.below(13)), after].concat())
}

/// Changes the decoded content of one PEM block.
fn change_pem(input: &[u8], random: &mut Random) -> Option<Vec<u8>> {
    let text = str::from_utf8(input).ok()?;
    let starts: Vec<_> = text.match_indices("-----BEGIN ").collect();
    let (start, _) = *starts.get(random.below(starts.len()))?;
    let body = start + text[start..].find('\n')? + 1;
    let end = body + text[body..].find("-----END ")?;
    let encoded: String = text[body..end].split_whitespace().collect();
    let encoded = STANDARD.encode(change_bytes(STANDARD.decode(encoded).ok()?));
    let lines = encoded
        .as_bytes()
        .chunks(64)
        .collect::<Vec<_>>()
        .join(&b'\n');
    Some([&input[..body], &lines, b"\n", &input[end..]].concat())
}

/// Changes one value in the JSON object at the end of the input, and keeps the syntax valid.
fn change_json(input: &[u8], random: &mut Random) -> Option<Vec<u8>> {
    let (before, text) = input.split_at(input.iter().position(|byte| *byte == b'{')?);
    let mut json: Value = serde_json::from_slice(text).ok()?;
    change_value(&mut json, random);
    Some([before, json.to_string().as_bytes()].concat())
}

fn change_value(value: &mut Value, random: &mut Random) {
    match (value, random.below(8)) {
        (Value::Object(fields), 0) => fields.retain(|_, _| random.below(4) > 0),
        (Value::Object(fields), _) if !fields.is_empty() => {
            let index = random.below(fields.len());
            change_value(fields.values_mut().nth(index).expect("in range"), random);
        }
        (Value::Array(items), 0) => items.extend(items.first().cloned()),
        (Value::Array(items), 2..) if !items.is_empty() => {
            let index = random.below(items.len());
            change_value(&mut items[index], random);
        }
        (Value::String(text), 1..) => {
            *text = String::from_utf8_lossy(&change_bytes(text.clone().into())).into_owned();
        }
        (value, _) => {
            let edges = json!([
                null,
                true,
                false,
                "",
                [],
                {},
                -1,
                0,
                1,
                65_536,
                u32::MAX,
                i64::MIN,
                i64::MAX,
                u64::MAX
            ]);
            *value = edges[random.below(14)].clone();
        }
    }
}
