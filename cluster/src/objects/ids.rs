//! Object IDs.

/// Generates an object ID. `fill` supplies the random bytes; pass `getrandom::fill`.
///
/// # Errors
/// The error from `fill`.
pub fn random_id<E>(fill: fn(&mut [u8]) -> Result<(), E>) -> Result<String, E> {
    let mut random = [0; 17];
    fill(&mut random)?;
    Ok(new_id(random))
}

/// Encodes 17 random bytes as an object ID of 25 lowercase base-36 characters.
///
/// As in swarmkit, this sets the top bit of the first byte, encodes the 136-bit number, and drops
/// the first digit, so that all IDs have the same length.
pub fn new_id(random: [u8; 17]) -> String {
    let [first, rest @ ..] = random;
    let mut words = [u64::from(first | 0x80); 5];
    for (word, bytes) in words[1..].iter_mut().zip(rest.as_chunks().0) {
        *word = u32::from_be_bytes(*bytes).into();
    }
    // Every number from 2^135 up to 2^136 has 27 digits.
    let mut digits = ['0'; 27];
    for digit in digits.iter_mut().rev() {
        let mut remainder = 0;
        for word in &mut words {
            let value = (remainder << 32) | *word;
            (*word, remainder) = (value / 36, value % 36);
        }
        *digit = char::from_digit(remainder as u32, 36).unwrap_or('0');
    }
    digits[1..26].iter().collect()
}

/// Returns true if [`new_id`] could have returned this text.
pub(crate) fn is_object_id(text: &str) -> bool {
    text.len() == 25
        && (text.bytes()).all(|byte| byte.is_ascii_digit() || byte.is_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::new_id;

    #[test]
    fn ids_have_25_base36_characters() {
        for fill in [0u8, 1, 0x7f, 0x80, 0xff] {
            let id = new_id([fill; 17]);
            assert_eq!(id.len(), 25, "{id}");
            assert!(
                id.chars()
                    .all(|c| c.is_ascii_digit() || c.is_ascii_lowercase()),
                "{id}"
            );
        }
    }

    #[test]
    fn every_byte_has_its_place_in_the_number() {
        let random = std::array::from_fn(|index| index as u8 * 15 + 3);
        assert_eq!(new_id(random), "j6hhg1jyzvcqnpv2bl6k09g4q");
    }

    #[test]
    fn the_number_is_rendered_big_endian() {
        // In base 36, 2^135 is a 1 followed by the digits that the ID keeps.
        assert_eq!(new_id([0u8; 17]), {
            let mut value: Vec<u32> = vec![1];
            for _ in 0..135 {
                let mut carry = 0;
                for digit in value.iter_mut().rev() {
                    let doubled = *digit * 2 + carry;
                    *digit = doubled % 36;
                    carry = doubled / 36;
                }
                if carry > 0 {
                    value.insert(0, carry);
                }
            }
            value
                .iter()
                .skip(1)
                .take(25)
                .map(|d| char::from_digit(*d, 36).unwrap())
                .collect::<String>()
        });
    }
}
