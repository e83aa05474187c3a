//! TLS configuration and dialing for simulated joining nodes and members.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use anyhow::Result;
use parking_lot::Mutex;
use rustls::{
    CipherSuite, ClientConfig, DigitallySignedStruct, NamedGroup, SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, verify_tls13_signature},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
};
use waxseal_ca::{
    CA_SERVER_NAME, Clock, MANAGER_SERVER_NAME, NodeKey, Purpose, Role, SystemClock, TrustBundle,
    verify_chain,
};

use crate::clients::h2::Connection;

/// Key exchange groups for a client to offer. The client sends a key for only the first one.
pub(crate) type Groups = &'static [NamedGroup];

/// Makes every server use the same group.
pub(crate) const X25519_ONLY: Groups = &[NamedGroup::X25519];
/// What a Docker Engine without the post-quantum group offers, except for P-521, which ring lacks.
pub(crate) const CLASSICAL: Groups = &[
    NamedGroup::X25519,
    NamedGroup::secp256r1,
    NamedGroup::secp384r1,
];

/// Connection settings shared by a cluster's joining nodes and by members that trust the same root.
pub(crate) struct Dialler {
    address: SocketAddr,
    trust: Arc<TrustBundle>,
    groups: Groups,
    provider: Arc<CryptoProvider>,
    verifier: Arc<FirstTime>,
    joining: Arc<ClientConfig>,
}

impl Dialler {
    /// Creates a dialer for the manager at `address`. Each of the manager's certificates is
    /// verified only on first use.
    pub(crate) fn new(
        address: SocketAddr,
        trust: Arc<TrustBundle>,
        groups: Groups,
    ) -> Result<Dialler> {
        let mut provider = waxseal_key_exchange::classical_provider();
        // Use the cipher suite that Go negotiates with either server.
        provider
            .cipher_suites
            .retain(|suite| suite.suite() == CipherSuite::TLS13_AES_128_GCM_SHA256);
        provider
            .kx_groups
            .retain(|group| groups.contains(&group.name()));
        let provider = Arc::new(provider);
        let verifier = Arc::new(FirstTime {
            trust: Arc::clone(&trust),
            provider: Arc::clone(&provider),
            known: Mutex::default(),
        });
        let joining = builder(&provider, &verifier)?.with_no_client_auth();
        Ok(Dialler {
            address,
            trust,
            groups,
            provider,
            verifier,
            joining: Arc::new(finished(joining)),
        })
    }

    /// Returns a dialer for the same manager that trusts a different root.
    pub(crate) fn trusting(&self, trust: Arc<TrustBundle>) -> Result<Dialler> {
        Dialler::new(self.address, trust, self.groups)
    }

    /// Returns the trusted roots.
    pub(crate) fn trust(&self) -> &Arc<TrustBundle> {
        &self.trust
    }

    /// Connects as a node that doesn't have a certificate yet.
    pub(crate) async fn join(&self, source: Option<Ipv4Addr>) -> Result<Connection> {
        let name = ServerName::try_from(CA_SERVER_NAME)?;
        Connection::dial(self.address, source, Arc::clone(&self.joining), name).await
    }

    /// Returns the TLS configuration for a member with this chain and key.
    pub(crate) fn certified(
        &self,
        chain: Vec<CertificateDer<'static>>,
        key: &NodeKey,
    ) -> Result<Arc<ClientConfig>> {
        let key = PrivateKeyDer::from_pem_slice(key.pkcs8_pem().as_bytes())?;
        let config = builder(&self.provider, &self.verifier)?.with_client_auth_cert(chain, key)?;
        Ok(Arc::new(finished(config)))
    }

    /// Connects as a member.
    pub(crate) async fn dial(
        &self,
        source: Ipv4Addr,
        certified: &Arc<ClientConfig>,
    ) -> Result<Connection> {
        let name = ServerName::try_from(MANAGER_SERVER_NAME)?;
        Connection::dial(self.address, Some(source), Arc::clone(certified), name).await
    }
}

fn builder(
    provider: &Arc<CryptoProvider>,
    verifier: &Arc<FirstTime>,
) -> Result<rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert>> {
    let builder = ClientConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::clone(verifier) as Arc<dyn ServerCertVerifier>);
    Ok(builder)
}

fn finished(mut config: ClientConfig) -> ClientConfig {
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    config
}

/// Verifies a manager's certificate, name, role, and signature as a joining node does, but only
/// once per certificate.
#[derive(Debug)]
struct FirstTime {
    trust: Arc<TrustBundle>,
    provider: Arc<CryptoProvider>,
    known: Mutex<Vec<Known>>,
}

/// A certificate that has been verified.
#[derive(Debug)]
struct Known {
    certificate: CertificateDer<'static>,
    /// True if a signature made with this certificate has been verified too.
    has_signed: bool,
}

impl ServerCertVerifier for FirstTime {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let refused = |reason: String| rustls::Error::General(reason);
        let mut known = self.known.lock();
        if known.iter().any(|known| known.certificate == *end_entity) {
            return Ok(ServerCertVerified::assertion());
        }
        let chain: Vec<_> = std::iter::once(end_entity)
            .chain(intermediates)
            .map(|certificate| certificate.clone().into_owned())
            .collect();
        let now = SystemClock.now();
        let verified = verify_chain(&chain, &self.trust, now, Purpose::Server)
            .map_err(|error| refused(error.to_string()))?;
        if verified.identity.role != Role::Manager {
            return Err(refused("the server is no manager".to_owned()));
        }
        known.push(Known {
            certificate: end_entity.clone().into_owned(),
            has_signed: false,
        });
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("TLS 1.3 was asked for".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let mut known = self.known.lock();
        let known = known.iter_mut().find(|known| known.certificate == *cert);
        if known.as_ref().is_none_or(|known| !known.has_signed) {
            let algorithms = &self.provider.signature_verification_algorithms;
            verify_tls13_signature(message, cert, dss, algorithms)?;
            if let Some(known) = known {
                known.has_signed = true;
            }
        }
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = &self.provider.signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}
