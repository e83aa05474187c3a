//! Parses dockerd's `--insecure-registry` and `--registry-mirror` settings.

use reqwest::Url;
use waxseal_cluster::Cidr;

use crate::{Registries, error_text::authority};

/// An invalid registry setting. The messages match dockerd's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SettingError {
    /// An invalid `--insecure-registry` value.
    #[error("insecure registry {0} is not valid")]
    Insecure(String),
    /// An invalid `--registry-mirror` value.
    #[error("invalid mirror: {why} \"{mirror}\"")]
    Mirror {
        /// The value, with any username and password removed.
        mirror: String,
        /// A description of the problem, printed before the value.
        why: &'static str,
    },
}

impl Registries {
    /// Parses the insecure registry and mirror settings.
    ///
    /// # Errors
    /// Returns a [`SettingError`] for the first invalid value.
    pub fn from_settings(
        insecure: &[String],
        mirrors: &[String],
    ) -> Result<Registries, SettingError> {
        Ok(Registries {
            insecure: insecure
                .iter()
                .map(|text| insecure_registry(text))
                .collect::<Result<_, _>>()?,
            mirrors: mirrors
                .iter()
                .map(|text| mirror(text))
                .collect::<Result<_, _>>()?,
            ..Registries::default()
        })
    }
}

/// Normalizes a network or `host[:port]`. As in dockerd, a URL scheme is ignored.
fn insecure_registry(text: &str) -> Result<String, SettingError> {
    let invalid = || SettingError::Insecure(without_user(text));
    let name = match text.split_once("://") {
        Some((scheme, rest)) if is_http(scheme) => rest,
        Some(_) => return Err(invalid()),
        None => text,
    };
    if let Ok(network) = name.parse::<Cidr>() {
        return Ok(network.to_string());
    }
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-._:[]".contains(c);
    let url = Url::parse(&format!("https://{name}")).ok();
    let url = url.filter(|_| name.chars().all(allowed));
    url.map(|url| authority(&url)).ok_or_else(invalid)
}

fn mirror(text: &str) -> Result<String, SettingError> {
    let invalid = |why| SettingError::Mirror {
        mirror: without_user(text),
        why,
    };
    let Some((scheme, _)) = text.split_once("://") else {
        return Err(invalid("no scheme specified for"));
    };
    if !is_http(scheme) {
        return Err(invalid("unsupported scheme in"));
    }
    let url = Url::parse(text).map_err(|_| invalid("this is not a valid URI:"))?;
    if url.query().is_some() || url.fragment().is_some() {
        return Err(invalid("query or fragment at end of the URI"));
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err(invalid("username/password not allowed in URI"));
    }
    Ok(url.into())
}

fn is_http(scheme: &str) -> bool {
    scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https")
}

/// Strips the username and password by dropping everything up to the last `@`.
fn without_user(text: &str) -> String {
    let shown = text.rsplit_once('@').map_or(text, |(_, rest)| rest);
    shown.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_insecure_registry_that_could_have_no_effect_is_refused() {
        for text in [
            "",
            "a b",
            "a/b",
            "http://a/b",
            "http://",
            "ftp://a",
            "a:99999",
            "10.0.0.0/99",
            "a,b",
            "*.example",
            "user:secret@a",
        ] {
            let refused = insecure_registry(text).unwrap_err().to_string();
            assert!(refused.starts_with("insecure registry "), "{refused}");
            assert!(!refused.contains("secret"), "{refused}");
        }
    }

    #[test]
    fn an_insecure_registry_is_found_however_it_is_written() {
        for (text, expected) in [
            ("10.88.0.1:5000", "10.88.0.1:5000"),
            ("http://10.88.0.1:5000", "10.88.0.1:5000"),
            ("HTTPS://Registry.Example:5000", "registry.example:5000"),
            ("registry.example:443", "registry.example"),
            ("10.1.2.3/8", "10.0.0.0/8"),
            ("http://10.0.0.0/8", "10.0.0.0/8"),
            ("[2001:DB8::1]:80", "[2001:db8::1]:80"),
            ("::1", "::1/128"),
        ] {
            assert_eq!(insecure_registry(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn a_mirror_is_a_url_with_scheme_and_without_user() {
        for text in [
            "",
            "127.0.0.1:5000",
            "mirror.example",
            "ftp://mirror.example",
            "http://",
            "https://a/?q",
            "https://a/#f",
            "https://user:secret@a",
            "https://user:secret@a b",
            "user:secret@a",
        ] {
            let refused = mirror(text).unwrap_err().to_string();
            assert!(refused.starts_with("invalid mirror: "), "{refused}");
            assert!(!refused.contains("secret"), "{refused}");
        }
        for (text, expected) in [
            ("http://127.0.0.1:5000", "http://127.0.0.1:5000/"),
            ("https://a/hub/", "https://a/hub/"),
        ] {
            assert_eq!(mirror(text).as_deref(), Ok(expected), "{text}");
        }
    }
}
