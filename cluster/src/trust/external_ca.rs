//! Selects the external CAs that sign for a root, and redacts passwords in their URLs.

use waxseal_ca::import;

use crate::objects::{ExternalCa, external_ca::Protocol};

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

/// Replaces a URL's username and password with `***`, for logs, errors, and `docker info`.
pub fn url_without_credentials(url: &str) -> String {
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
