//! Recognizes environment variables that probably contain a password in plaintext.

/// Endings of names that usually hold a credential, even within a word, as in `PGPASSWORD`.
const ENDINGS: [&str; 6] = [
    "APIKEY",
    "PASSPHRASE",
    "PASSWD",
    "PASSWORD",
    "SECRET",
    "TOKEN",
];
/// Endings that indicate a credential only as separate words, unlike in `BYPASS`.
const LAST_WORDS: [&str; 10] = [
    "_ACCESS_KEY",
    "_API_KEY",
    "_ENCRYPTION_KEY",
    "_MASTER_KEY",
    "_PASS",
    "_PRIVATE_KEY",
    "_PW",
    "_PWD",
    "_SECRET_KEY",
    "_SECRET_KEY_BASE",
];
/// Values that turn a setting on or off, as in `ALLOW_EMPTY_PASSWORD=yes`.
const SWITCHES: [&str; 8] = ["0", "1", "false", "no", "off", "on", "true", "yes"];

/// Returns the name in a `NAME=value` entry if the value looks like a credential.
pub fn plaintext_password(entry: &str) -> Option<&str> {
    let (name, value) = entry.split_once('=')?;
    let words = format!("_{}", name.to_ascii_uppercase().replace(['.', '-'], "_"));
    let has_ending = |ending: &&str| words.ends_with(ending);
    let is_named = ENDINGS.iter().chain(&LAST_WORDS).any(has_ending) && name != "PWD";
    let is_harmless = value.is_empty()
        || value.contains("/run/secrets/")
        || SWITCHES.iter().any(|name| value.eq_ignore_ascii_case(name));
    (is_named && !is_harmless || has_url_password(value)).then_some(name)
}

/// Returns true for a value such as `postgres://user:password@host`.
fn has_url_password(value: &str) -> bool {
    value.split("://").skip(1).any(|rest| {
        let authority = rest.split(['/', ' ']).next().unwrap_or_default();
        let user = authority.rsplit_once('@').map_or("", |(user, _)| user);
        let password = user.split_once(':').map_or("", |(_, password)| password);
        // A program may expand a reference to another variable.
        !password.is_empty() && !password.starts_with("${")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_about_passwords_are_not_passwords() {
        for entry in [
            "DB_PASSWORD",
            "DB_PASSWORD=",
            "DB_PASSWORD_FILE=/etc/password",
            "DB_PASSWORD=file:///run/secrets/db",
            "ALLOW_EMPTY_PASSWORD=yes",
            "PASSWORD_MIN_LENGTH=12",
            "CACHE_BYPASS=all",
            "PWD=/srv",
            "AWS_ACCESS_KEY_ID=example",
            "URL=postgres://app@db:5432/shop",
            "URL=https://db:8443/users/a@b",
            "URL=postgres://app:${DB_PASSWORD}@db",
        ] {
            assert_eq!(plaintext_password(entry), None, "{entry}");
        }
    }

    #[test]
    fn credentials_are_recognized_by_name_or_as_part_of_a_url() {
        for (name, value) in [
            ("PGPASSWORD", "x"),
            ("PASS", "x"),
            ("MYSQL_PWD", "x"),
            ("spring.datasource.password", "x"),
            ("AWS_SECRET_ACCESS_KEY", "x=="),
            ("SECRET_KEY_BASE", "x"),
            ("DATABASE_URL", "postgres://app:p@ss@db/shop"),
            ("REDIS", "redis://:x@cache"),
        ] {
            assert_eq!(plaintext_password(&format!("{name}={value}")), Some(name));
        }
    }
}
