//! Rules for secrets that a program reads from environment variables.

mod plaintext;
mod value;

pub use plaintext::plaintext_password;
pub use value::{LAUNCHER_FAILURE, LAUNCHER_VARIABLE, MAX_VALUE_BYTES, ValueError, value};

/// Maximum length of a name. Together with the largest value, it fits in Linux's limit.
pub const MAX_NAME_BYTES: usize = 255;

/// Returns true if a variable can have this name. Some shells drop variables with other names, so
/// an entrypoint script would start the program without them.
pub fn is_valid_name(name: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&name.len())
        && !name.starts_with(|first: char| first.is_ascii_digit())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_linux_cannot_pass_are_rejected() {
        assert_eq!(value(b"a\0b"), Err(ValueError::HasNul));
        assert_eq!(value(b"ab\0\n"), Err(ValueError::HasNul));
        let largest = vec![b'x'; MAX_VALUE_BYTES];
        let with = |end: &[u8]| value(&[&largest, end].concat()).map(<[u8]>::len);
        assert_eq!(with(b"x"), Err(ValueError::TooLarge));
        assert_eq!(with(b"\n\n"), Err(ValueError::TooLarge));
        assert_eq!(with(b"\r\n"), Ok(MAX_VALUE_BYTES));
    }

    #[test]
    fn only_one_line_ending_is_removed() {
        for (data, expected) in [
            ("a\n", "a"),
            ("a\r\n", "a"),
            ("a\n\n", "a\n"),
            ("a\r\n\r\n", "a\r\n"),
            ("a\r", "a\r"),
            (" a\nb ", " a\nb "),
            ("\n", ""),
        ] {
            assert_eq!(value(data.as_bytes()), Ok(expected.as_bytes()));
        }
    }

    #[test]
    fn a_name_must_work_in_every_shell() {
        let too_long = "A".repeat(MAX_NAME_BYTES + 1);
        for name in ["", "1A", "A-B", "a.b", "A=b", "A B", "Ä", &too_long] {
            assert!(!is_valid_name(name), "{name}");
        }
        for name in ["A", "_", "db_Password2", &too_long[1..]] {
            assert!(is_valid_name(name), "{name}");
        }
    }
}
