//! Entry points for the fuzz targets in `tests/fuzz`. They are not part of this crate's API.

use reqwest::{StatusCode, Url, header::HeaderMap};
use waxseal_api::{ImageDescription, RegistryError};
use waxseal_cluster::objects::HealthConfig;

use crate::{
    challenge::Challenge, error_text, health_check, manifest, proxy::Proxies, session::Token,
};

/// Returns the challenge in these headers: `Some(None)` for Basic, or Bearer's realm and service.
pub fn challenge(headers: &HeaderMap) -> Option<Option<(String, String)>> {
    Challenge::from_headers(headers).map(|challenge| match challenge {
        Challenge::Basic => None,
        Challenge::Bearer { realm, service } => Some((realm, service)),
    })
}

/// Returns a manifest's description, and the digests that can be requested next.
pub fn manifest(
    content: &[u8],
    reference: &str,
) -> Result<(ImageDescription, Vec<String>), RegistryError> {
    let parsed = manifest::parse(content, String::new(), "app", reference)?;
    let digests = parsed.manifests.into_iter().chain([parsed.config]);
    Ok((parsed.description, digests.flatten().collect()))
}

/// Returns the health check in an image's configuration.
pub fn health_check(content: &[u8]) -> Result<HealthConfig, RegistryError> {
    health_check::parse(content)
}

/// Returns the access token in a token server's response.
pub fn token(content: &[u8]) -> Option<String> {
    Some(Token::parse(content)?.access_token.clone())
}

/// Returns the error for a failed request.
pub fn error(status: StatusCode, content: &[u8]) -> RegistryError {
    error_text::from_status_and_body(status, content)
}

/// Returns true if a request for `url` uses the proxy, given `HTTPS_PROXY` and `NO_PROXY`.
pub fn uses_proxy(proxy: &str, exceptions: &str, url: &str) -> bool {
    let proxies = Proxies::from_variables(|name| match name {
        "HTTPS_PROXY" => Some(proxy.to_owned()),
        "NO_PROXY" => Some(exceptions.to_owned()),
        _ => None,
    });
    Url::parse(url).is_ok_and(|url| proxies.for_url(&url).is_some())
}
