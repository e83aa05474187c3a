//! Registry endpoints: HTTPS or plain HTTP URLs, each with a configured HTTP client.

use std::{fmt, sync::Arc, time::Duration};

use reqwest::{Client, Proxy, Url, redirect::Policy};
use waxseal_api::RegistryError;
use waxseal_cluster::{Cidr, access::LocalRegistries};

use crate::{
    Registries,
    certificates::RegistryCertificates,
    error_text::{authority, innermost},
    local::{Reach, RemoteResolver, addresses, reach},
    proxy::Proxies,
    tls,
};

/// Docker Hub's domain in image references.
pub(crate) const HUB: &str = "docker.io";
const HUB_URL: &str = "https://registry-1.docker.io";
/// Response timeout, the same as Docker Engine's.
pub(crate) const REGISTRY_TIMEOUT: Duration = Duration::from_secs(15);
/// Connection timeout, which leaves time to try the host's other addresses.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A registry URL and the client to use for it.
#[derive(Clone)]
pub(crate) struct Endpoint {
    /// The base URL. A mirror's URL may include a path.
    pub(crate) url: Url,
    /// A client configured with the registry's certificates.
    client: Client,
    /// Like `client`, but it rejects names that have a local address.
    remote_client: Client,
    local: LocalRegistries,
    pub(crate) proxies: Arc<Proxies>,
    /// True if this is the plain HTTP fallback for the preceding endpoint.
    pub(crate) is_plain_fallback: bool,
}

impl Endpoint {
    /// Returns the client for one request, or an error if the URL is off-limits.
    pub(crate) async fn client_for(&self, url: &Url) -> Result<&Client, RegistryError> {
        Ok(match reach(url, &self.local).await? {
            // With a proxy, the client resolves only the proxy's name, which may well be local.
            Reach::Remote if self.proxies.for_url(url).is_none() => &self.remote_client,
            Reach::Remote | Reach::Any => &self.client,
        })
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.url.as_str())
    }
}

pub(crate) fn is_hub(domain: &str) -> bool {
    matches!(domain, HUB | "index.docker.io")
}

impl Registries {
    /// Returns the endpoints for a domain's registry, in the order they should be tried.
    pub(crate) async fn endpoints(
        &self,
        domain: &str,
        with_mirrors: bool,
        local: &LocalRegistries,
    ) -> Result<Vec<Endpoint>, RegistryError> {
        let mut urls = Vec::new();
        if is_hub(domain) {
            if with_mirrors {
                urls.extend(self.mirrors.iter().cloned());
            }
            urls.push(HUB_URL.to_owned());
        } else {
            urls.push(format!("https://{domain}"));
        }
        let proxies = Arc::new(Proxies::from_environment());
        let mut endpoints = Vec::new();
        for text in urls {
            let url = Url::parse(&text)
                .ok()
                .filter(Url::has_host)
                .ok_or_else(|| {
                    RegistryError::Failed(format!("{text} is not a valid registry address"))
                })?;
            let authority = authority(&url);
            // Docker Hub always requires verified TLS, whatever its name resolves to.
            let is_insecure = text != HUB_URL && self.is_insecure(&url, &authority).await;
            let named = text.split_once("://").map_or("", |(_, rest)| rest);
            let named = named.split('/').next().unwrap_or_default();
            let (client, remote_client) = self.clients(named, &authority, is_insecure, &proxies)?;
            let mut endpoint = Endpoint {
                url,
                client,
                remote_client,
                // The operator chose the mirrors.
                local: if is_hub(domain) && text != HUB_URL {
                    LocalRegistries::Any
                } else {
                    local.clone()
                },
                proxies: Arc::clone(&proxies),
                is_plain_fallback: false,
            };
            endpoints.push(endpoint.clone());
            let url = &mut endpoint.url;
            if is_insecure && url.scheme() == "https" && url.set_scheme("http").is_ok() {
                endpoint.is_plain_fallback = true;
                endpoints.push(endpoint);
            }
        }
        Ok(endpoints)
    }

    /// Returns true if this registry may use plain HTTP or an untrusted certificate.
    async fn is_insecure(&self, url: &Url, authority: &str) -> bool {
        if self.insecure.iter().any(|entry| entry == authority) {
            return true;
        }
        let networks = self.insecure.iter().filter_map(|entry| entry.parse().ok());
        let networks: Vec<Cidr> = networks.collect();
        addresses(url).await.into_iter().any(|address| {
            address.is_loopback() || networks.iter().any(|network| network.contains(address))
        })
    }

    /// Creates both clients with the system CAs and the certificates in the registry's directory.
    /// The directory is named after the registry as the user wrote it, so it may end in `:443`.
    fn clients(
        &self,
        named: &str,
        authority: &str,
        is_insecure: bool,
        proxies: &Arc<Proxies>,
    ) -> Result<(Client, Client), RegistryError> {
        let dir = Some(self.certificates.join(named)).filter(|dir| dir.is_dir());
        let dir = dir.unwrap_or_else(|| self.certificates.join(authority));
        let files = RegistryCertificates::read(&dir).map_err(|error| {
            let dir = dir.display();
            RegistryError::Failed(format!("failed to load the certificates in {dir}: {error}"))
        })?;
        let failed = |error: String| {
            RegistryError::Failed(format!("cannot set up TLS for {authority}: {error}"))
        };
        let tls = tls::client_config(files.roots, files.identity, is_insecure).map_err(failed)?;
        let builder = || {
            let proxies = Arc::clone(proxies);
            Client::builder()
                .http1_only()
                .connect_timeout(CONNECT_TIMEOUT)
                .redirect(Policy::none())
                .proxy(Proxy::custom(move |url| proxies.for_url(url).cloned()))
                .user_agent(concat!("waxseal/", env!("CARGO_PKG_VERSION")))
                .tls_backend_preconfigured(tls.clone())
        };
        let remote = builder().dns_resolver(RemoteResolver).build();
        let clients = remote.and_then(|remote| Ok((builder().build()?, remote)));
        clients.map_err(|error| failed(innermost(&error)))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{LocalRegistries::Any, *};

    async fn urls(registries: &Registries, domain: &str) -> Vec<String> {
        let endpoints = registries.endpoints(domain, true, &Any).await.unwrap();
        let urls = endpoints.iter().map(|endpoint| endpoint.url.to_string());
        urls.collect()
    }

    #[tokio::test]
    async fn only_named_registries_and_the_loopback_do_without_tls() {
        let mut registries = Registries::default();
        assert_eq!(
            urls(&registries, "192.0.2.1:5000").await,
            ["https://192.0.2.1:5000/"]
        );
        assert_eq!(
            urls(&registries, "127.0.0.1:5000").await,
            ["https://127.0.0.1:5000/", "http://127.0.0.1:5000/"]
        );
        assert_eq!(urls(&registries, "[::1]:5000").await.len(), 2);
        registries.insecure = vec!["192.0.2.0/24".to_owned(), "[2001:db8::1]:80".to_owned()];
        assert_eq!(urls(&registries, "192.0.2.1:5000").await.len(), 2);
        assert_eq!(urls(&registries, "198.51.100.1").await.len(), 1);
    }

    #[tokio::test]
    async fn docker_hub_is_asked_after_its_mirrors() {
        let registries = Registries {
            mirrors: vec!["https://192.0.2.7".to_owned()],
            insecure: vec!["registry-1.docker.io".to_owned()],
            ..Registries::default()
        };
        let expected = ["https://192.0.2.7/", "https://registry-1.docker.io/"];
        assert_eq!(urls(&registries, HUB).await, expected);
        let for_login = registries.endpoints(HUB, false, &Any).await.unwrap();
        assert_eq!(for_login.len(), 1);
    }

    #[tokio::test]
    async fn a_certificate_that_cannot_be_read_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let registries = Registries {
            certificates: dir.path().to_owned(),
            ..Registries::default()
        };
        let of_registry = dir.path().join("192.0.2.1:5000");
        fs::create_dir(&of_registry).unwrap();
        fs::write(of_registry.join("client.cert"), "x").unwrap();
        let error = registries.endpoints("192.0.2.1:5000", true, &Any).await;
        let error = error.unwrap_err().to_string();
        assert!(error.contains("client.cert"), "{error}");
        // The directory name may include the default port.
        fs::rename(&of_registry, dir.path().join("192.0.2.1:443")).unwrap();
        assert!(
            registries
                .endpoints("192.0.2.1:5000", true, &Any)
                .await
                .is_ok()
        );
        assert!(
            registries
                .endpoints("192.0.2.1:443", true, &Any)
                .await
                .is_err()
        );
    }
}
