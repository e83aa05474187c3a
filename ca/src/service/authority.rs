//! The root for services, and the profile of the certificates that it signs.

use std::time::Duration;

use rcgen::{DistinguishedName, DnType};
use time::OffsetDateTime;
use x509_parser::certificate::{TbsCertificate, X509Certificate};
use x509_parser::extensions::ParsedExtension;
use x509_parser::oid_registry::OID_X509_EXT_NAME_CONSTRAINTS;
use zeroize::Zeroizing;

use super::id::is_name_byte;
use super::{BACKDATE, SpiffeId, TrustDomain, certificate};
use crate::authority::{random_serial, subject_key_id};
use crate::import::{self, ImportError, SigningPairError};
use crate::node::profile::{AltName, LeafProfile, Usage, backdated, check_only_common_name};
use crate::skew::time_text;
use crate::{
    CA_SERVER_NAME, CrossSignError, Csr, IssueError, IssuerInfo, Objection, Problem,
    ProfileViolation, Role, RootAuthority, RootAuthorityError, Serial, SigningKeyError, TrustError,
    judge,
};

const ROOT_VALIDITY: time::Duration = time::Duration::days(3650);
/// `ub-common-name` in RFC 5280. A service name has at most 63 characters.
const MAX_COMMON_NAME_BYTES: usize = 64;
/// From RFC 1035 §2.3.4.
const MAX_DNS_NAME_BYTES: usize = 253;

/// The root certificate for services and its key.
#[derive(Debug)]
pub struct ServiceCa(RootAuthority);

/// The names and lifetime of a task's certificate. They must come from the manager's own records.
#[derive(Debug, Clone, Copy)]
pub struct ServiceProfile<'a> {
    /// The certificate's only URI.
    pub id: &'a SpiffeId,
    /// The service name, which is the subject's only attribute.
    pub common_name: &'a str,
    /// DNS names, in order. Wildcards and the names of node roles are rejected.
    pub dns_names: &'a [String],
    /// The lifetime, measured from the time of signing.
    pub lifetime: Duration,
}

/// A freshly signed certificate for a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceCertificate {
    /// The certificate in DER format.
    pub der: Vec<u8>,
    /// A random serial number. It never starts with a zero byte, so all tools print the same
    /// digits.
    pub serial: Serial,
    /// End of the validity period.
    pub not_after: OffsetDateTime,
}

/// An error from generating, loading, importing, or cross-signing a root for services.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ServiceCaError {
    /// The certificate file or the key file can't be read.
    #[error(transparent)]
    Files(SigningPairError),
    /// The certificate and key aren't a usable root.
    #[error(transparent)]
    Root(RootAuthorityError),
    /// The key has an unsupported type or size.
    #[error(
        "this type of key cannot sign service certificates; use EC with P-256, P-384, or P-521, or \
         RSA with 2048, 3072, or 4096 bits"
    )]
    UnsupportedKey,
    /// The certificate is an intermediate or a leaf.
    #[error(
        "the certificate is not self-signed; services need a root of their own, because programs \
         that trust its issuer would accept every task, and tasks would accept everything else \
         that the issuer signs"
    )]
    NotSelfSigned,
    /// The root has expired.
    #[error(
        "the root certificate expired at {}",
        time_text(*not_after)
    )]
    Expired {
        /// End of the validity period.
        not_after: OffsetDateTime,
    },
    /// The root has name constraints.
    #[error(
        "the root certificate has name constraints, which make TLS clients reject SPIFFE IDs and \
         short service names; provide a root without them"
    )]
    NameConstraints,
    /// The root lacks an extension that SPIFFE libraries or strict TLS clients require.
    #[error(
        "the root certificate has no suitable {name} extension, so some TLS clients would reject it; \
         create it again with `openssl req -x509 -addext {name}={value}`"
    )]
    MissingExtension {
        /// X.509 name of the extension.
        name: &'static str,
        /// A suitable value in OpenSSL's syntax.
        value: &'static str,
    },
    /// The root's extended key usage excludes TLS servers or clients.
    #[error(
        "the root certificate's extended key usage does not allow both TLS servers and TLS \
         clients; provide a root without this extension"
    )]
    ExtendedKeyUsage,
    /// The root has a critical extension that verifiers may not recognize.
    #[error(
        "the root certificate has the critical extension {oid}, so some TLS clients would reject \
         it; provide a root without this extension"
    )]
    CriticalExtension {
        /// The extension's object identifier.
        oid: String,
    },
    /// The root has a path length limit of zero.
    #[error(
        "the root certificate has a path length limit of 0, so it could never cross-sign its \
         successor; provide a root without this limit"
    )]
    PathLength,
    /// The current root isn't valid at this time.
    #[error(
        "the current root is expired or not yet valid, so it cannot cross-sign a new root; correct \
         this host's clock, or rotate with --compromised"
    )]
    NotValid,
    /// A verifier would reject the root for another reason.
    #[error(transparent)]
    Rejected(Objection),
    /// Cross-signing failed for another reason.
    #[error(transparent)]
    CrossSign(CrossSignError),
}

impl ServiceCa {
    /// Generates a P-256 root that is valid for ten years. Its common name ends in random digits,
    /// so clients that look up issuers by name can tell two roots apart.
    ///
    /// # Errors
    /// Returns [`ServiceCaError::Root`] if the clock or the random number generator fails.
    pub fn generate(
        trust_domain: &TrustDomain,
        now: OffsetDateTime,
    ) -> Result<Self, ServiceCaError> {
        let random = random_serial().ok_or(RootAuthorityError::Random)?;
        let name = format!("waxseal-service-ca-{:.16}", random.to_string());
        let not_before = backdated(now).ok_or(RootAuthorityError::Clock)?;
        let not_after = not_before.checked_add(ROOT_VALIDITY);
        let not_after = not_after.ok_or(RootAuthorityError::Clock)?;
        let id = trust_domain.id();
        let root =
            RootAuthority::generate_for(&name, Some(id.as_str()), not_before, not_after, now);
        Ok(Self(root?))
    }

    /// Loads a root from the output of [`ServiceCa::cert_pem`] and [`ServiceCa::key_pem`].
    ///
    /// # Errors
    /// See [`ServiceCaError`].
    pub fn from_pem(
        cert_pem: &[u8],
        key_pem: &[u8],
        now: OffsetDateTime,
    ) -> Result<Self, ServiceCaError> {
        Ok(Self(RootAuthority::from_pem(cert_pem, key_pem, now)?))
    }

    /// Imports an operator's root from files in any format that [`crate::import`] reads. Rejects a
    /// root whose certificates common TLS clients or SPIFFE libraries wouldn't accept.
    ///
    /// # Errors
    /// See [`ServiceCaError`].
    pub fn import(
        cert_file: &[u8],
        key_file: &[u8],
        now: OffsetDateTime,
    ) -> Result<Self, ServiceCaError> {
        let pair = import::signing_pair(cert_file, key_file)?;
        let ca = Self::from_pem(pair.cert_pem.as_bytes(), pair.key_pem.as_bytes(), now)?;
        let key = ca.0.signer().key;
        key.check_can_sign().map_err(RootAuthorityError::Key)?;
        let root = ca.0.trust().only_root().and_then(certificate::parse);
        check_extensions(&root.ok_or(RootAuthorityError::SeveralCertificates)?)?;
        if !ca.0.trust().allows_subordinate_cas() {
            return Err(ServiceCaError::PathLength);
        }
        // Tasks can run any program, so every verifier must accept the root.
        let verdict = judge(pair.cert_pem.as_bytes(), pair.key_pem.as_bytes(), now);
        let objection = verdict.objections.into_iter().next();
        objection.map_or(Ok(ca), |objection| Err(objection.into()))
    }

    /// Returns the root certificate as a single PEM block.
    pub fn cert_pem(&self) -> &str {
        self.0.cert_pem()
    }

    /// Returns the private key as a single PKCS#8 `PRIVATE KEY` block.
    pub fn key_pem(&self) -> Zeroizing<String> {
        self.0.key_pem()
    }

    /// Returns the root's expiration time.
    pub fn not_after(&self) -> OffsetDateTime {
        self.0.not_after()
    }

    /// Returns true if this root expires later than the root in `pem`, and each verifies the
    /// other's certificates. That requires the same subject, key, and key ID.
    pub fn extends(&self, pem: &[u8]) -> bool {
        let ders = import::certificates(pem).unwrap_or_default();
        let old = ders.first().and_then(|der| certificate::parse(der));
        old.is_some_and(|old| {
            IssuerInfo::of(&old) == *self.0.issuer_info()
                && subject_key_id(&old).as_deref() == Some(self.0.subject_key_id())
                && old.validity().not_after.to_datetime() < self.not_after()
        })
    }

    /// Returns the certificate of `new` as a PEM block, reissued by this root. A chain that ends
    /// with it verifies against either root.
    ///
    /// # Errors
    /// Returns [`ServiceCaError::NotValid`] or [`ServiceCaError::CrossSign`].
    pub fn cross_sign(
        &self,
        new: &ServiceCa,
        now: OffsetDateTime,
    ) -> Result<String, ServiceCaError> {
        let signed = self.0.cross_sign(new.0.trust(), now);
        signed.map_err(|error| match error {
            CrossSignError::RootNotValid => ServiceCaError::NotValid,
            other => ServiceCaError::CrossSign(other),
        })
    }

    /// Signs a certificate for the key in `csr`. It expires no later than the root.
    ///
    /// # Errors
    /// See [`IssueError`].
    pub fn issue(
        &self,
        profile: &ServiceProfile<'_>,
        csr: &Csr,
        now: OffsetDateTime,
    ) -> Result<ServiceCertificate, IssueError> {
        if !self.0.is_valid(now) {
            return Err(IssueError::ServiceRootNotValid);
        }
        profile.check_names()?;
        let now = now.replace_nanosecond(0).map_err(|_| IssueError::Clock)?;
        let lifetime = i64::try_from(profile.lifetime.as_secs()).unwrap_or(i64::MAX);
        let lifetime = time::Duration::seconds(lifetime).min(self.not_after() - now);
        let not_after = now + lifetime;
        let mut serial = *random_serial().ok_or(IssueError::Signing)?.as_bytes();
        serial[0] |= 0x40;
        let serial = Serial::from_random(serial).map_err(|_| IssueError::Signing)?;
        let der = self.0.sign_leaf(profile, csr, serial, not_after, now)?;
        Ok(ServiceCertificate {
            der: der.to_vec(),
            serial,
            not_after,
        })
    }
}

/// Checks what SPIFFE IDs and strict TLS clients require of a root, beyond what nodes do.
fn check_extensions(root: &X509Certificate<'_>) -> Result<(), ServiceCaError> {
    for extension in root.extensions() {
        match extension.parsed_extension() {
            _ if extension.oid == OID_X509_EXT_NAME_CONSTRAINTS => {
                return Err(ServiceCaError::NameConstraints);
            }
            ParsedExtension::BasicConstraints(_) if !extension.critical => {
                return Err(ServiceCaError::MissingExtension {
                    name: "basicConstraints",
                    value: "critical,CA:TRUE",
                });
            }
            // rustls would reject this root once it is cross-signed.
            ParsedExtension::CertificatePolicies(_) if extension.critical => {
                let oid = extension.oid.to_id_string();
                return Err(ServiceCaError::CriticalExtension { oid });
            }
            _ => {}
        }
    }
    let missing = |name, value| Err(ServiceCaError::MissingExtension { name, value });
    if !matches!(root.key_usage(), Ok(Some(_))) {
        return missing("keyUsage", "critical,keyCertSign,cRLSign");
    }
    if subject_key_id(root).is_none() {
        return missing("subjectKeyIdentifier", "hash");
    }
    Ok(())
}

impl ServiceProfile<'_> {
    /// Callers choose the names. This check ensures that a mistake there can't produce a wildcard,
    /// or a name that Docker Engine takes as proof of a node's role.
    fn check_names(&self) -> Result<(), ProfileViolation> {
        let reserved = [Role::Manager.ou(), Role::Worker.ou(), CA_SERVER_NAME];
        let is_allowed = |name: &str, max_bytes: usize| {
            (1..=max_bytes).contains(&name.len())
                && name.bytes().all(is_name_byte)
                && !reserved
                    .iter()
                    .any(|other| other.eq_ignore_ascii_case(name))
        };
        if !is_allowed(self.common_name, MAX_COMMON_NAME_BYTES) {
            return Err(ProfileViolation {
                field: "subject CN",
            });
        }
        let mut names = self.dns_names.iter();
        if self.id.path().is_empty() || !names.all(|name| is_allowed(name, MAX_DNS_NAME_BYTES)) {
            return Err(ProfileViolation {
                field: "subjectAltName",
            });
        }
        Ok(())
    }
}

impl LeafProfile for ServiceProfile<'_> {
    fn subject(&self) -> Result<DistinguishedName, ProfileViolation> {
        let mut name = DistinguishedName::new();
        name.push(DnType::CommonName, self.common_name);
        Ok(name)
    }

    fn check_subject(&self, tbs: &TbsCertificate<'_>) -> Result<(), ProfileViolation> {
        check_only_common_name(tbs, self.common_name)
    }

    fn alt_names(&self) -> Vec<AltName<'_>> {
        let names = self.dns_names.iter().map(|name| AltName::Dns(name));
        names.chain([AltName::Uri(self.id.as_str())]).collect()
    }

    fn usage(&self) -> Usage {
        Usage::Service
    }

    fn not_before(&self, now: OffsetDateTime) -> Option<OffsetDateTime> {
        now.checked_sub(BACKDATE.try_into().ok()?)
    }
}

// These conversions replace error messages that suggest a fix only for the cluster's root.

impl From<RootAuthorityError> for ServiceCaError {
    fn from(error: RootAuthorityError) -> Self {
        use RootAuthorityError::{Certificate, Key};
        match error {
            Certificate(TrustError::NotSelfSigned { .. }) => Self::NotSelfSigned,
            Certificate(TrustError::Expired { not_after, .. }) => Self::Expired { not_after },
            Key(SigningKeyError::Unsupported | SigningKeyError::Rsa) => Self::UnsupportedKey,
            other => Self::Root(other),
        }
    }
}

impl From<Objection> for ServiceCaError {
    fn from(objection: Objection) -> Self {
        match objection.problem {
            Problem::ExtendedKeyUsage => Self::ExtendedKeyUsage,
            Problem::CriticalExtension(oid) => Self::CriticalExtension { oid },
            _ => Self::Rejected(objection),
        }
    }
}

impl From<SigningPairError> for ServiceCaError {
    fn from(error: SigningPairError) -> Self {
        match error {
            SigningPairError::Key(ImportError::Key(
                SigningKeyError::Unsupported | SigningKeyError::Rsa,
            )) => Self::UnsupportedKey,
            other => Self::Files(other),
        }
    }
}
