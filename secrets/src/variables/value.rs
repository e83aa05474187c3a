//! Turns a secret's data into a variable's value.
//!
//! The launcher compiles this file too, so it must use only `core`.

/// The variable that tells the launcher which variables to set. It never contains a value.
pub const LAUNCHER_VARIABLE: &str = "WAXSEAL_SECRET_ENV";
/// The launcher's exit code if it can't set a variable.
pub const LAUNCHER_FAILURE: i32 = 125;
/// Maximum size of a value. Linux allows 128 KiB for a variable, including its name.
pub const MAX_VALUE_BYTES: usize = 127 * 1024;

/// The reason why a secret can't be the value of a variable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueError {
    /// The secret is larger than [`MAX_VALUE_BYTES`].
    TooLarge,
    /// The secret contains a NUL byte, which would end the value early.
    HasNul,
}

impl ValueError {
    /// Returns the problem and its fix.
    pub const fn message(self) -> &'static str {
        match self {
            ValueError::TooLarge => {
                "the secret is larger than 127 KiB; use a smaller value, or read it from the file"
            }
            ValueError::HasNul => {
                "the secret contains a NUL byte; store it as UTF-8 text, or read it from the file"
            }
        }
    }
}

/// Returns a secret's data without one trailing LF or CRLF.
///
/// # Errors
/// Returns a [`ValueError`] if Linux can't pass the value to a program.
pub fn value(data: &[u8]) -> Result<&[u8], ValueError> {
    let ([value @ .., b'\r', b'\n'] | [value @ .., b'\n'] | value) = data;
    if value.len() > MAX_VALUE_BYTES {
        Err(ValueError::TooLarge)
    } else if value.contains(&0) {
        Err(ValueError::HasNul)
    } else {
        Ok(value)
    }
}
