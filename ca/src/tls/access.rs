//! TLS for the API that users connect to.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, ServerConfig,
    SignatureScheme,
};
use time::OffsetDateTime;
use webpki::{EndEntityCert, KeyUsage};

use super::config::{H2, HTTP_1_1, TlsError, TlsOptions};
use super::listener::ListenerTls;
use super::live::ClockTime;
use super::verify::{HANDSHAKE, handshake_signatures};
use crate::clock::Clock;
use crate::node::chain::{unix_time, wall_time};
use crate::node::key::NodeKey;
use crate::x509::foreign_certificate::ForeignCertificate;
use crate::x509::root::TrustBundle;
use crate::x509::signature::CA_ALGORITHMS;

/// A manager's API certificate and key, and the CA that its users' certificates must come from.
pub struct ApiCredentials {
    certified: Arc<CertifiedKey>,
    trust: TrustBundle,
    /// The period in which the certificate doesn't need to be renewed.
    fresh: Range<OffsetDateTime>,
}

/// Provides the credentials for each handshake.
pub trait ApiCredentialSource: fmt::Debug + Send + Sync {
    /// Returns the current credentials, or `None` to reject the handshake. Must not block.
    fn current(&self) -> Option<Arc<ApiCredentials>>;
}

impl ListenerTls {
    /// Builds the configurations for a listener that users connect to.
    ///
    /// A client needs a certificate from the access CA. **An expired certificate is accepted**,
    /// because a TLS alert can't tell the user how to get a new one. The caller must check the
    /// user, serial, and expiration against the cluster's records on every request.
    ///
    /// # Errors
    /// See [`TlsError`].
    pub fn for_users(
        source: Arc<dyn ApiCredentialSource>,
        clock: Arc<dyn Clock>,
        allow_tls12: bool,
    ) -> Result<Self, TlsError> {
        let options = TlsOptions {
            allow_tls12,
            ..TlsOptions::default()
        };
        let (handshakes, time) = (Arc::new(UserHandshakes(source)), Arc::new(ClockTime(clock)));
        Self::new(|provider| {
            let mut config = ServerConfig::builder_with_details(provider, time.clone())
                .with_protocol_versions(options.versions())?
                .with_client_cert_verifier(handshakes.clone())
                .with_cert_resolver(handshakes.clone());
            config.alpn_protocols = vec![H2.to_vec(), HTTP_1_1.to_vec()];
            // A resumed session would skip the verifier.
            config.send_tls13_tickets = 0;
            config.session_storage = Arc::new(NoServerSessionStorage {});
            Ok(config)
        })
    }
}

/// Like [`ListenerTls::for_users`], but builds a single configuration for all clients. It prefers
/// P-384 to X25519 and P-256.
///
/// # Errors
/// See [`TlsError`].
pub fn user_api_tls(
    source: Arc<dyn ApiCredentialSource>,
    clock: Arc<dyn Clock>,
    allow_tls12: bool,
) -> Result<Arc<ServerConfig>, TlsError> {
    Ok(ListenerTls::for_users(source, clock, allow_tls12)?.all_groups)
}

impl ApiCredentials {
    pub(crate) fn new(
        certificate: CertificateDer<'static>,
        key: &NodeKey,
        trust: TrustBundle,
        fresh: Range<OffsetDateTime>,
    ) -> Option<Self> {
        let signer = rustls::crypto::ring::sign::any_ecdsa_type(&key.tls_key()).ok()?;
        Some(Self {
            certified: Arc::new(CertifiedKey::new(vec![certificate], signer)),
            trust,
            fresh,
        })
    }

    /// Returns true if the certificate comes from this CA and doesn't need to be renewed yet. A
    /// clock that was set back also requires a renewal.
    pub fn is_current(&self, ca_pem: &[u8], now: OffsetDateTime) -> bool {
        self.trust.pem() == ca_pem && self.fresh.contains(&now)
    }

    fn verify_user(&self, der: &CertificateDer<'_>, now: OffsetDateTime) -> Result<(), Error> {
        let leaf = EndEntityCert::try_from(der).map_err(|_| CertificateError::BadEncoding)?;
        let dates = ForeignCertificate::read(der).ok_or(CertificateError::BadEncoding)?;
        let anchors = self.trust.valid_anchors(now);
        let at = unix_time(now.min(dates.not_after));
        let usage = KeyUsage::client_auth();
        match leaf.verify_for_usage(CA_ALGORITHMS, &anchors, &[], at, usage, None, None) {
            Ok(_) => Ok(()),
            Err(webpki::Error::CertNotValidYet { .. }) => Err(CertificateError::NotValidYet.into()),
            Err(_) => Err(CertificateError::UnknownIssuer.into()),
        }
    }
}

impl fmt::Debug for ApiCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ApiCredentials({})", self.trust.digest())
    }
}

/// Presents the current API certificate, and verifies users against the current CA.
#[derive(Debug)]
struct UserHandshakes(Arc<dyn ApiCredentialSource>);

impl ResolvesServerCert for UserHandshakes {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0.current()?.certified))
    }
}

impl ClientCertVerifier for UserHandshakes {
    /// Returns no acceptable CA names because the CA can change.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    /// Ignores intermediates, because the access CA signs every certificate itself.
    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let credentials = self.0.current().ok_or(CertificateError::UnknownIssuer)?;
        credentials.verify_user(end_entity, wall_time(now))?;
        Ok(ClientCertVerified::assertion())
    }

    handshake_signatures!();
}

#[cfg(test)]
mod tests {
    use time::Duration;

    use super::*;
    use crate::service::{ServiceCa, ServiceProfile, SpiffeId, TrustDomain};
    use crate::test_roots::{NOW, csr, leaf, profile};
    use crate::{AccessCa, Csr, Role, RootAuthority, Serial, chain_from_pem};

    fn user(ca: &AccessCa) -> CertificateDer<'static> {
        let request = NodeKey::generate().unwrap().csr_pem().unwrap();
        let csr = Csr::parse(request.as_bytes()).unwrap();
        let serial = Serial::from_bytes(&[1]).unwrap();
        let pem = ca.issue_user("u1", &csr, serial, NOW + Duration::HOUR, NOW);
        chain_from_pem(pem.unwrap().as_bytes()).unwrap().remove(0)
    }

    fn service(name: &str) -> CertificateDer<'static> {
        let domain = TrustDomain::parse("example.org").unwrap();
        let profile = ServiceProfile {
            id: &SpiffeId::for_service(&domain, name).unwrap(),
            common_name: name,
            dns_names: &[],
            lifetime: std::time::Duration::from_hours(1),
        };
        let ca = ServiceCa::generate(&domain, NOW).unwrap();
        let issued = ca.issue(&profile, &csr(&NodeKey::generate().unwrap()), NOW);
        issued.unwrap().der.into()
    }

    #[test]
    fn only_user_certificates_from_the_current_ca_are_accepted() {
        let ca = AccessCa::generate(NOW).unwrap();
        let api = ca.issue_api(&["swarm.example".to_owned()], NOW).unwrap();
        let root = RootAuthority::generate(NOW).unwrap();
        let (node, _) = leaf(&root, &profile("n1", Role::Manager), NOW);
        let later = NOW + Duration::DAY * 400;
        for (what, der) in [
            ("another access CA", user(&AccessCa::generate(NOW).unwrap())),
            ("a node", node.der),
            ("a service named like a user", service("u1")),
            ("the API certificate", api.certified.cert[0].clone()),
            (
                "the CA",
                chain_from_pem(ca.cert_pem().as_bytes()).unwrap().remove(0),
            ),
            ("garbage", vec![0x30, 0].into()),
        ] {
            assert!(api.verify_user(&der, NOW).is_err(), "{what}");
            assert!(api.verify_user(&der, later).is_err(), "{what}, expired");
        }
        assert_eq!(api.verify_user(&user(&ca), NOW), Ok(()));
        assert_eq!(api.verify_user(&user(&ca), later), Ok(()));
    }

    #[test]
    fn the_api_certificate_covers_its_hosts_and_is_renewed_before_it_expires() {
        let ca = AccessCa::generate(NOW).unwrap();
        let hosts = ["swarm.example", "10.0.0.1", "2001:db8::1"].map(str::to_owned);
        let api = ca.issue_api(&hosts, NOW).unwrap();
        let der = &api.certified.cert[0];
        let certificate = EndEntityCert::try_from(der).unwrap();
        let covers = |host: &str| {
            let name = host.try_into().unwrap();
            certificate.verify_is_valid_for_subject_name(&name).is_ok()
        };
        assert!(hosts.iter().all(|host| covers(host)) && !covers("10.0.0.2"));
        let pem = ca.cert_pem().as_bytes();
        let not_after = ForeignCertificate::read(der).unwrap().not_after;
        assert!(api.is_current(pem, NOW + Duration::HOUR));
        assert!(!api.is_current(pem, not_after - Duration::HOUR * 6));
        assert!(!api.is_current(pem, NOW - Duration::HOUR));
        let other = AccessCa::generate(NOW).unwrap();
        assert!(!api.is_current(other.cert_pem().as_bytes(), NOW));
    }
}
