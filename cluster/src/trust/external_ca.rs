//! Selects the external CAs that sign for a root, and masks the credentials in their URLs.

use waxseal_ca::import;

use crate::{
    Refusal,
    objects::{ExternalCa, external_ca::Protocol},
};

/// The result of connecting to an external CA.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SignerProbe {
    /// The CA's TLS certificate is valid.
    Reachable,
    /// The CA's TLS certificate was rejected, for this reason.
    Untrusted(String),
    /// The CA rejected this manager's certificate.
    RejectsClient,
    /// No certificate was received, for this reason.
    Unreachable(String),
}

impl ExternalCa {
    /// Returns a URL as every response, log, and error shows it. The username, the password, and
    /// the query become `***`.
    pub fn masked_url(url: &str) -> String {
        let (address, query) = url.split_at(url.find(['?', '#']).unwrap_or(url.len()));
        let shown = url_without_credentials(address);
        if query.is_empty() {
            shown
        } else if shown == address && url_without_credentials(url) != url {
            // The `?` or `#` is part of an unescaped password.
            "***?***".to_owned()
        } else {
            format!("{shown}?***")
        }
    }

    /// Replaces each masked URL that a client sent back with the stored URL. If several stored URLs
    /// look alike, the CA's certificate and then the order tell them apart.
    ///
    /// # Errors
    /// Returns [`Refusal::Invalid`] if a masked URL was edited, because the stored credentials must
    /// not go to another address.
    pub fn unmask(sent: &mut [ExternalCa], stored: &[ExternalCa]) -> Result<(), Refusal> {
        let mut unused = Vec::from_iter(stored);
        let is_masked = |url: &str| url.contains("://***@") || url.ends_with("?***");
        for ca in sent.iter_mut().filter(|ca| is_masked(&ca.url)) {
            let alike =
                (0..unused.len()).filter(|index| Self::masked_url(&unused[*index].url) == ca.url);
            let Some(index) = alike.min_by_key(|index| unused[*index].ca_cert != ca.ca_cert) else {
                return Err(Refusal::invalid(format!(
                    "the external CA URL {:?} contains *** but doesn't match a stored URL; specify \
                     the complete URL, including its credentials and query",
                    Self::masked_url(&ca.url)
                )));
            };
            ca.url.clone_from(&unused.remove(index).url);
        }
        Ok(())
    }
}

/// Returns the URLs of the external CAs that sign for the root `wanted`, in order. A CA that has no
/// certificate configured signs for the `current` root.
pub fn signer_urls(cas: &[ExternalCa], wanted: &[u8], current: &[u8]) -> Vec<String> {
    let is_for = |ca: &&ExternalCa| {
        let cert = match ca.ca_cert.trim_ascii() {
            [] => current,
            cert => cert,
        };
        ca.protocol() == Protocol::Cfssl && import::same_certificates(cert, wanted)
    };
    cas.iter().filter(is_for).map(|ca| ca.url.clone()).collect()
}

/// Replaces a URL's username and password with `***`. Audit records depend on the exact result.
/// It keeps the query, so use [`ExternalCa::masked_url`] to show a URL.
pub(crate) fn url_without_credentials(url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
    // An unescaped password may contain `/`, `?`, or `#`. In that case, the text before that
    // character doesn't look like a host and port.
    let is_host = |text: &str| {
        let port = text.rsplit_once(':').map_or("", |(_, port)| port);
        port.bytes().all(|byte| byte.is_ascii_digit()) || text.ends_with(']')
    };
    let at = match rest[..end].rfind('@') {
        None if is_host(&rest[..end]) => None,
        _ => rest.rfind('@'),
    };
    match at {
        Some(at) if scheme.is_empty() => format!("***{}", &rest[at..]),
        Some(at) => format!("{scheme}://***{}", &rest[at..]),
        None => url.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_in_urls_are_hidden() {
        for (url, shown) in [
            (
                "https://u:p@ca.example:8443/x",
                "https://***@ca.example:8443/x",
            ),
            ("https://token@ca.example", "https://***@ca.example"),
            ("https://u:p/w@ca.example/x", "https://***@ca.example/x"),
            ("https://u:p@w@[::1]/x", "https://***@[::1]/x"),
            ("u:p@ca.example", "***@ca.example"),
            ("https://ca.example/@x", "https://ca.example/@x"),
            ("https://ca.example:8443/@x", "https://ca.example:8443/@x"),
            ("https://[fd00::1]/@x", "https://[fd00::1]/@x"),
            ("", ""),
        ] {
            assert_eq!(url_without_credentials(url), shown);
        }
    }

    fn ca(url: &str, cert: &str) -> ExternalCa {
        ExternalCa {
            protocol: Protocol::Cfssl.into(),
            url: url.to_owned(),
            ca_cert: cert.as_bytes().to_vec(),
            ..ExternalCa::default()
        }
    }

    #[test]
    fn masked_urls_hide_credentials_and_can_be_sent_back() {
        for (url, shown) in [
            ("https://u:marker@a/x", "https://***@a/x"),
            ("https://marker@a", "https://***@a"),
            ("https://a/x?key=marker", "https://a/x?***"),
            ("https://a?marker", "https://a?***"),
            ("https://a/x#marker", "https://a/x?***"),
            ("https://a/x?key=u@marker", "https://a/x?***"),
            ("https://u:marker@a/x?key=u@marker", "https://***@a/x?***"),
            ("https://u:marker?marker@a/x", "***?***"),
            ("https://a:8443/@x", "https://a:8443/@x"),
        ] {
            assert_eq!(ExternalCa::masked_url(url), shown);
            let mut sent = [ca(shown, "")];
            ExternalCa::unmask(&mut sent, &[ca(url, "")]).unwrap();
            assert_eq!(sent[0].url, url);
        }
    }

    #[test]
    fn urls_that_look_alike_keep_their_own_credentials() {
        let stored = [("1", "old"), ("2", "new"), ("3", "new")];
        let stored = stored.map(|(key, cert)| ca(&format!("https://a?{key}"), cert));
        let mut sent = [ca("https://a?***", "new"), ca("https://a?***", "new")];
        ExternalCa::unmask(&mut sent, &stored).unwrap();
        assert_eq!(sent, stored[1..]);
    }

    #[test]
    fn urls_are_selected_by_the_root_that_their_ca_signs_for() {
        let cas = [
            ca("a", ""),
            ca("b", "new\n"),
            ca("c", "old"),
            ca("d", "new"),
        ];
        assert_eq!(signer_urls(&cas, b"old\n", b"old\n"), ["a", "c"]);
        assert_eq!(signer_urls(&cas, b"new", b"old"), ["b", "d"]);
        assert!(signer_urls(&cas, b"other", b"old").is_empty());
    }
}
