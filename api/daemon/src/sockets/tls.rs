//! Mutual TLS for the API over TCP.

use std::{
    io::Read,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig,
    SignatureScheme,
    client::danger::HandshakeSignatureValid,
    crypto::{CryptoProvider, verify_tls13_signature_with_raw_key},
    pki_types::{CertificateDer, PrivateKeyDer, UnixTime},
    server::{
        NoServerSessionStorage, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::{CertifiedKey, SingleCertAndKey},
};
use time::OffsetDateTime;
use waxseal_ca::{
    Clock, ListenerTls,
    import::{self, ImportError, MAX_FILE_BYTES},
    service::is_service_certificate,
    tls::ClockTime,
    x509::foreign_certificate::{self, ForeignCertificate},
};
use zeroize::Zeroizing;

/// The files for mutual TLS: the client CAs and the daemon's own certificate and key.
#[derive(Clone, Debug)]
pub struct TlsFiles {
    /// CAs that may sign client certificates. The cluster's root CA is not trusted unless it is in
    /// this file, because that would give every node full access to the API.
    pub ca: PathBuf,
    /// The daemon's certificate, followed by any intermediates.
    pub cert: PathBuf,
    /// The daemon's private key.
    pub key: PathBuf,
    /// When the files that were last loaded stop working. Clones share this value.
    pub expiration: Arc<Mutex<Option<OffsetDateTime>>>,
}

/// Errors from setting up TLS for the API.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file cannot be read.
    #[error("cannot read {flag} {}", path.display())]
    Read {
        /// The flag that specifies the file.
        flag: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// A file's contents are invalid.
    #[error("cannot use {flag} {}", path.display())]
    Content {
        /// The flag that specifies the file.
        flag: &'static str,
        /// The file.
        path: PathBuf,
        /// The problem with the contents.
        source: ImportError,
    },
    /// `--tlscacert` contains a non-CA certificate, whose key holder would be treated as a CA.
    #[error(
        "--tlscacert {}: certificate {position} is not a CA certificate; include only the CAs \
         that sign client certificates",
        path.display()
    )]
    NotACa {
        /// The file.
        path: PathBuf,
        /// The certificate's position in the file, starting at 1.
        position: usize,
    },
    /// None of the CAs are currently valid, so no client could be verified.
    #[error(
        "--tlscacert {} has no CA certificate that is valid at the current time, {now}; check the \
         host's clock, or provide a valid CA certificate",
        path.display()
    )]
    NoneValid {
        /// The file.
        path: PathBuf,
        /// The time of the check.
        now: OffsetDateTime,
    },
    /// The files don't match each other or can't be used to verify clients.
    #[error("the files in --tlscacert, --tlscert, and --tlskey cannot be used together")]
    Config(#[source] Box<dyn std::error::Error + Send + Sync>),
}

impl TlsFiles {
    /// Builds the server configuration for mutual TLS 1.3, and 1.2 if allowed. Session resumption
    /// is disabled so that every connection is verified.
    ///
    /// # Errors
    /// Returns a [`TlsError`].
    pub fn load(&self, clock: Arc<dyn Clock>, allow_tls12: bool) -> Result<ListenerTls, TlsError> {
        let config = |error: Box<dyn std::error::Error + Send + Sync>| TlsError::Config(error);
        let provider = Arc::new(waxseal_key_exchange::provider());
        let anchors = self.anchors(clock.now(), &provider)?;
        let (chain, key) = self.identity()?;
        let own = chain
            .iter()
            .filter_map(|cert| ForeignCertificate::read(cert));
        let last_ca = anchors
            .anchors
            .iter()
            .map(|anchor| anchor.certificate.not_after)
            .max();
        let expiration = own.map(|cert| cert.not_after).chain(last_ca).min();
        let versions = if allow_tls12 {
            &[&rustls::version::TLS13, &rustls::version::TLS12][..]
        } else {
            &[&rustls::version::TLS13][..]
        };
        let certified = CertifiedKey::from_der(chain, key, &provider);
        let certified = certified.map_err(|error| config(error.into()))?;
        let identity = Arc::new(SingleCertAndKey::from(certified));
        let (anchors, time) = (Arc::new(anchors), Arc::new(ClockTime(clock)));
        let tls = ListenerTls::new(|provider| {
            let mut server = ServerConfig::builder_with_details(provider, time.clone())
                .with_protocol_versions(versions)
                .map_err(|error| config(error.into()))?
                .with_client_cert_verifier(anchors.clone())
                .with_cert_resolver(identity.clone());
            server.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
            server.session_storage = Arc::new(NoServerSessionStorage {});
            server.send_tls13_tickets = 0;
            Ok(server)
        })?;
        *self.expiration.lock() = expiration;
        Ok(tls)
    }

    fn identity(&self) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), TlsError> {
        let flag = "--tlskey";
        let certificates = certificates("--tlscert", &self.cert)?;
        let file = read(flag, &self.key)?;
        if is_accessible_to_others(&self.key) {
            // Only warn, because Docker Engine also accepts such a file.
            let path = self.key.display();
            tracing::warn!(%path, "the {flag} file is accessible to users other than its owner; run `chmod 600` on \
                 it");
        }
        let (key, chain) = import::tls_identity(&file, &certificates)
            .map_err(|error| content(flag, &self.key, error))?;
        Ok((chain, key))
    }

    fn anchors(
        &self,
        now: OffsetDateTime,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Anchors, TlsError> {
        let config = |error: Box<dyn std::error::Error + Send + Sync>| TlsError::Config(error);
        let mut anchors = Vec::new();
        for (position, ca) in (1..).zip(certificates("--tlscacert", &self.ca)?) {
            let read = ForeignCertificate::read(&ca);
            let Some(certificate) = read.filter(|read| read.is_ca) else {
                let path = self.ca.clone();
                return Err(TlsError::NotACa { path, position });
            };
            if !certificate.is_valid_at(now) {
                let path = self.ca.display();
                tracing::warn!(%path, position, "a CA certificate in --tlscacert is not currently valid");
            }
            let mut root = RootCertStore::empty();
            root.add(ca.clone()).map_err(|error| config(error.into()))?;
            let verifier =
                WebPkiClientVerifier::builder_with_provider(Arc::new(root), Arc::clone(provider));
            let verifier = verifier.build().map_err(|error| config(error.into()))?;
            anchors.push(Anchor {
                der: ca,
                certificate,
                verifier,
            });
        }
        if !anchors
            .iter()
            .any(|anchor| anchor.certificate.is_valid_at(now))
        {
            let path = self.ca.clone();
            return Err(TlsError::NoneValid { path, now });
        }
        Ok(Anchors::new(anchors, provider))
    }
}

#[derive(Debug)]
struct Anchor {
    der: CertificateDer<'static>,
    certificate: ForeignCertificate,
    verifier: Arc<dyn ClientCertVerifier>,
}

/// Verifies clients against only the currently valid CAs. webpki doesn't check a root's validity.
#[derive(Debug)]
struct Anchors {
    anchors: Vec<Anchor>,
    names: Vec<DistinguishedName>,
    provider: Arc<CryptoProvider>,
}

impl Anchors {
    fn new(anchors: Vec<Anchor>, provider: &Arc<CryptoProvider>) -> Anchors {
        let names = anchors
            .iter()
            .flat_map(|anchor| anchor.verifier.root_hint_subjects());
        Anchors {
            names: names.cloned().collect(),
            anchors,
            provider: Arc::clone(provider),
        }
    }
}

impl ClientCertVerifier for Anchors {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.names
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let unknown = || rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let seconds = i64::try_from(now.as_secs()).map_err(|_| unknown())?;
        let time = OffsetDateTime::from_unix_timestamp(seconds).map_err(|_| unknown())?;
        // Otherwise, the root for services in `--tlscacert` would make every task an administrator.
        if is_service_certificate(end_entity) {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        let mut refusal = unknown();
        for anchor in &self.anchors {
            if !anchor.certificate.is_valid_at(time) {
                continue;
            }
            // Accept the CA certificate itself, as Docker Engine does. The handshake proves that
            // the client has the CA's key, so it could issue itself a certificate anyway.
            if anchor.der == *end_entity {
                return Ok(ClientCertVerified::assertion());
            }
            let is_valid = |leaf: ForeignCertificate| leaf.is_valid_at(time);
            if foreign_certificate::is_version1_of(end_entity, &anchor.der)
                && ForeignCertificate::read(end_entity).is_some_and(is_valid)
            {
                return Ok(ClientCertVerified::assertion());
            }
            let verify = &anchor.verifier;
            match verify.verify_client_cert(end_entity, intermediates, now) {
                Ok(verified) => return Ok(verified),
                // Prefer the error from the issuing CA to "unknown issuer" from the others.
                Err(error) if error != unknown() => refusal = error,
                Err(_) => {}
            }
        }
        Err(refusal)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let known = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, cert, dss, known)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let known = &self.provider.signature_verification_algorithms;
        match foreign_certificate::version1_key(cert) {
            Some(key) => verify_tls13_signature_with_raw_key(message, &key, dss, known),
            None => rustls::crypto::verify_tls13_signature(message, cert, dss, known),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let known = &self.provider.signature_verification_algorithms;
        known.supported_schemes()
    }
}

fn read(flag: &'static str, path: &Path) -> Result<Zeroizing<Vec<u8>>, TlsError> {
    let read = || {
        let file = std::fs::File::open(path)?;
        let most = MAX_FILE_BYTES as u64;
        // Preallocate the buffer, because growing it would leave copies of a key behind.
        let size = file.metadata()?.len().min(most);
        let mut bytes = Zeroizing::new(Vec::with_capacity(usize::try_from(size + 1).unwrap_or(0)));
        file.take(most + 1).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    read().map_err(|source| TlsError::Read {
        flag,
        path: path.to_owned(),
        source,
    })
}

fn content(flag: &'static str, path: &Path, source: ImportError) -> TlsError {
    TlsError::Content {
        flag,
        path: path.to_owned(),
        source,
    }
}

fn certificates(flag: &'static str, path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    import::certificates(&read(flag, path)?).map_err(|error| content(flag, path, error))
}

/// Returns true if users other than the owner can read or change a file.
fn is_accessible_to_others(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|file| file.mode() & 0o077 != 0)
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::pem::PemObject;
    use waxseal_ca::{
        CertificateExpiry, Csr, NodeKey, NodeProfile, Role, RootAuthority, Serial, SystemClock,
    };

    use super::*;

    fn files(dir: &Path, ca: &str, cert: &str, key: &str) -> TlsFiles {
        let write = |name: &str, text: &str| {
            let path = dir.join(name);
            std::fs::write(&path, text).unwrap();
            path
        };
        TlsFiles {
            expiration: Arc::default(),
            ca: write("ca.pem", ca),
            cert: write("cert.pem", cert),
            key: write("key.pem", key),
        }
    }

    /// Returns a root CA and a PEM client certificate that it issued, including the client's key.
    fn authority(now: OffsetDateTime) -> (RootAuthority, String) {
        let root = RootAuthority::generate(now).unwrap();
        let key = NodeKey::generate().unwrap();
        let csr = Csr::parse(key.csr_pem().unwrap().as_bytes()).unwrap();
        let profile = NodeProfile {
            cluster_id: "c".to_owned(),
            node_id: "n".to_owned(),
            role: Role::Worker,
            expiry: CertificateExpiry::DEFAULT,
        };
        let serial = Serial::from_random([7; 20]).unwrap();
        let issued = root.issue(&profile, &csr, serial, now).unwrap();
        let pem = issued.pem.to_string();
        (root, pem)
    }

    fn anchors(dir: &Path, pem: &str, now: OffsetDateTime) -> Result<Anchors, TlsError> {
        let provider = Arc::new(waxseal_key_exchange::classical_provider());
        files(dir, pem, "", "").anchors(now, &provider)
    }

    #[test]
    fn only_valid_cas_verify_clients() {
        let dir = tempfile::tempdir().unwrap();
        let now = SystemClock.now();
        let (root, client) = authority(now);
        let refused = |pem: &str, now| anchors(dir.path(), pem, now).unwrap_err().to_string();
        let both = format!("{}{client}", root.cert_pem());
        for (pem, position) in [(client.as_str(), 1), (both.as_str(), 2)] {
            let refused = refused(pem, now);
            let said = format!("certificate {position} is not a CA certificate");
            assert!(refused.contains(&said), "{refused}");
        }
        for at in [-2, 30 * 365] {
            let refused = refused(root.cert_pem(), now + time::Duration::days(at));
            assert!(
                refused.contains("no CA certificate that is valid"),
                "{refused}"
            );
        }
        // One expired CA among several doesn't prevent startup.
        let later = now + time::Duration::days(30 * 365);
        let (young, _) = authority(later);
        let both = format!("{}{}", root.cert_pem(), young.cert_pem());
        assert!(anchors(dir.path(), &both, later).is_ok());
    }

    #[test]
    fn a_ca_stops_verifying_clients_when_it_expires() {
        let dir = tempfile::tempdir().unwrap();
        let now = SystemClock.now();
        let (root, client) = authority(now);
        let (other, _) = authority(now);
        let both = format!("{}{}", other.cert_pem(), root.cert_pem());
        let anchors = anchors(dir.path(), &both, now).unwrap();
        assert_eq!(anchors.root_hint_subjects().len(), 2);
        let client = CertificateDer::from_pem_slice(client.as_bytes()).unwrap();
        let verify = |at: OffsetDateTime| {
            let seconds = u64::try_from(at.unix_timestamp()).unwrap();
            let at = UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds));
            anchors.verify_client_cert(&client, &[], at).map(drop)
        };
        assert_eq!(verify(now), Ok(()));
        // The client presents a self-signed certificate that is itself in the CA file.
        let own = CertificateDer::from_pem_slice(root.cert_pem().as_bytes()).unwrap();
        let at = |seconds| UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds));
        let seconds = u64::try_from(now.unix_timestamp()).unwrap();
        assert!(anchors.verify_client_cert(&own, &[], at(seconds)).is_ok());
        let late = at(seconds + 30 * 365 * 86_400);
        assert!(anchors.verify_client_cert(&own, &[], late).is_err());
        let unknown = rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer);
        assert_eq!(verify(now + time::Duration::days(30 * 365)), Err(unknown));
        let ended = verify(now + time::Duration::days(300));
        assert!(ended.is_err_and(|error| format!("{error:?}").contains("Expired")));
    }

    #[test]
    fn a_key_that_others_can_read_is_reported() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key.pem");
        std::fs::write(&path, "").unwrap();
        for (mode, open) in [(0o600, false), (0o400, false), (0o640, true), (0o604, true)] {
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(is_accessible_to_others(&path), open, "{mode:o}");
        }
    }

    #[test]
    fn missing_and_malformed_files_are_named() {
        let dir = tempfile::tempdir().unwrap();
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        let root = RootAuthority::generate(clock.now()).unwrap();
        let root_key = root.key_pem();
        let (cert, key) = (
            root.cert_pem(),
            std::str::from_utf8(root_key.as_bytes()).unwrap(),
        );
        let other = NodeKey::generate().unwrap();
        let other = other.pkcs8_pem();
        let other = std::str::from_utf8(other.as_bytes()).unwrap();
        let load = |ca: &str, cert: &str, key: &str| {
            let loaded = files(dir.path(), ca, cert, key).load(Arc::clone(&clock), false);
            loaded.map(drop).map_err(|error| error.to_string())
        };
        assert_eq!(load(cert, cert, key), Ok(()));
        for (ca, chain, key, flag) in [
            ("", cert, key, "--tlscacert"),
            (key, cert, key, "--tlscacert"),
            (cert, "x", key, "--tlscert"),
            (cert, cert, cert, "--tlskey"),
            (cert, cert, other, "--tlskey"),
        ] {
            let refused = load(ca, chain, key).unwrap_err();
            assert!(refused.contains(flag), "{refused}");
        }
        let missing = TlsFiles {
            ca: dir.path().join("nosuch"),
            ..files(dir.path(), cert, cert, key)
        };
        let refused = missing.load(clock, false).unwrap_err().to_string();
        let expected = format!(
            "cannot read --tlscacert {}",
            dir.path().join("nosuch").display()
        );
        assert!(refused.contains(&expected), "{refused}");
    }
}
