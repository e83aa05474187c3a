//! Requests and response validation for external CAs that use the cfssl protocol.
//!
//! The caller is responsible for sending the requests. Before a returned certificate is stored, it
//! is checked against the same profile as locally signed certificates.

use std::fmt;

use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use time::OffsetDateTime;
use webpki::EndEntityCert;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;
use x509_parser::x509::SubjectPublicKeyInfo;

use crate::authority::verdict::Verdict;
use crate::authority::{IssuedCertificate, authority_key_id, key_id, subject_key_id};
use crate::node::chain::{IssuerInfo, issuer_info};
use crate::node::identity::NodeIdentity;
use crate::node::profile::{ExpectedLeaf, NodeProfile, Origin, ProfileViolation, dns_names};
use crate::skew::time_text;
use crate::x509::csr::Csr;
use crate::x509::root::{MIN_ROOT_LIFETIME, TrustBundle, TrustError, may_sign_certificates};
use crate::x509::serial::Serial;
use crate::x509::{pem, signature};

/// Maximum response size in bytes. A certificate takes about 2 KiB, and an error takes less.
pub const MAX_RESPONSE_BYTES: usize = 64 * 1024;
/// Maximum number of bytes of the CA's message to include in an error.
const MAX_TEXT_BYTES: usize = 256;
/// Maximum size in bytes of a certificate in a response.
const MAX_CERTIFICATE_BYTES: usize = 16 * 1024;

/// The signing profile that the external CA uses to cross-sign a root.
const CROSS_SIGN_PROFILE: &str = "CA";
/// The basicConstraints OID, and the hex-encoded DER for CA:TRUE with no path length.
const BASIC_CONSTRAINTS: &str = "2.5.29.19";
const CA_TRUE: &str = "30030101ff";

/// Go's zero time, which the protocol treats as unset.
const GO_ZERO_TIME: &str = "0001-01-01T00:00:00Z";

const CERTIFICATE: &str = "CERTIFICATE";

/// An error from an external CA. The messages match swarmkit's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CfsslError {
    /// The status wasn't 200, and the response wasn't a rejection from cfssl itself.
    #[error("unexpected status code in CSR response: {status} - {body}")]
    Status {
        /// The HTTP status.
        status: u16,
        /// The beginning of the body.
        body: String,
    },
    /// The response isn't the expected JSON.
    #[error("unable to parse JSON response: {problem}")]
    Json {
        /// The parse error.
        problem: String,
    },
    /// The CA rejected the request and gave reasons.
    #[error("response errors: {errors}")]
    Refused {
        /// The errors, in cfssl's format.
        errors: String,
    },
    /// The CA rejected the request without giving a reason.
    #[error("certificate signing request failed")]
    Failed,
    /// The result is not an object.
    #[error("invalid result type: {found}")]
    Result {
        /// The Go name of the actual type.
        found: &'static str,
    },
    /// The certificate is not a string.
    #[error("invalid result certificate field type: {found}")]
    Certificate {
        /// The Go name of the actual type.
        found: &'static str,
    },
}

impl CfsslError {
    /// Returns true if retrying is pointless. Otherwise, the request stays pending and is retried.
    pub fn is_final(&self) -> bool {
        !matches!(self, Self::Status { .. } | Self::Json { .. })
    }
}

/// The reason that a certificate from an external CA was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ExternalCertificateError {
    /// The response isn't a single PEM certificate.
    #[error("the external CA did not return a readable certificate; check its log")]
    Unreadable,
    /// The certificate was signed by a different key.
    #[error(
        "the certificate from the external CA is not signed by the root that is configured for \
         that CA; pass the CA's root certificate with --ca-cert"
    )]
    OtherIssuer,
    /// The certificate doesn't match the profile.
    #[error(
        "{violation}; set the usages in the external CA's signing profile to digital signature, \
         key encipherment, server auth, and client auth"
    )]
    Profile {
        /// The field that differs.
        violation: ProfileViolation,
    },
    /// The certificate isn't currently valid.
    #[error(
        "the certificate from the external CA is valid from {} to {}, but the time on this host \
         is {}; check the clocks on both hosts",
        time_text(*not_before), time_text(*not_after), time_text(*now)
    )]
    Validity {
        /// Start of the validity period.
        not_before: OffsetDateTime,
        /// End of the validity period.
        not_after: OffsetDateTime,
        /// The time of the check.
        now: OffsetDateTime,
    },
    /// The cross-signed root differs from the root that was sent.
    #[error(
        "the external CA cross-signed the root but changed its {field}; allow CA certificates and \
         extension 2.5.29.19 in the signing profile named CA, and use a root whose subject has \
         only a common name"
    )]
    OtherRoot {
        /// X.509 name of the changed field.
        field: &'static str,
    },
    /// The cross-signed root appears to be self-signed.
    #[error(
        "the new root has the same name as the external CA's root, and the cross-signed \
         certificate does not identify its issuer's key; use --ca-cert and --ca-key to provide a \
         root with a different name"
    )]
    SameName,
}

#[derive(Serialize)]
struct Request<'a> {
    hosts: Option<Vec<&'a str>>,
    certificate_request: &'a str,
    subject: Subject<'a>,
    profile: &'a str,
    crl_override: &'a str,
    label: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    extensions: Option<[Extension<'a>; 1]>,
    #[serde(rename = "NotBefore")]
    not_before: &'a str,
    #[serde(rename = "NotAfter")]
    not_after: &'a str,
    #[serde(rename = "ReturnPrecert")]
    return_precert: bool,
    metadata: Option<()>,
}

#[derive(Serialize)]
struct Subject<'a> {
    #[serde(rename = "CN")]
    common_name: &'a str,
    names: Vec<Names<'a>>,
    #[serde(rename = "SerialNumber")]
    serial_number: &'a str,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "UPPERCASE")]
struct Names<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    c: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    st: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    l: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    o: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ou: Option<&'a str>,
}

#[derive(Serialize)]
struct Extension<'a> {
    id: &'a str,
    critical: bool,
    value: &'a str,
}

impl Request<'_> {
    fn to_json(&self) -> String {
        // Serializing strings, lists, and booleans can't fail.
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// Builds the request for a node certificate. The CA chooses the validity period.
pub fn node_request(csr_pem: &str, profile: &NodeProfile) -> String {
    Request {
        hosts: Some(dns_names(profile)),
        certificate_request: csr_pem,
        subject: Subject {
            common_name: &profile.node_id,
            names: vec![Names {
                o: Some(&profile.cluster_id),
                ou: Some(profile.role.ou()),
                ..Names::default()
            }],
            serial_number: "",
        },
        profile: "",
        crl_override: "",
        label: "",
        extensions: None,
        not_before: GO_ZERO_TIME,
        not_after: GO_ZERO_TIME,
        return_precert: false,
        metadata: None,
    }
    .to_json()
}

/// Builds the request to cross-sign a new root from its certificate request and its subject.
///
/// # Errors
/// Returns a [`TrustError`] if `root_pem` isn't a single root.
pub fn cross_sign_request(
    csr_pem: &str,
    root_pem: &[u8],
    now: OffsetDateTime,
) -> Result<String, TrustError> {
    let root = TrustBundle::from_pem(root_pem, now)?;
    let malformed = TrustError::Malformed { position: 1 };
    let der = root.only_root().ok_or(malformed.clone())?;
    let (_, certificate) = X509Certificate::from_der(der).map_err(|_| malformed)?;
    let subject = certificate.subject();
    let names = Names {
        c: first(subject.iter_country()),
        st: first(subject.iter_state_or_province()),
        l: first(subject.iter_locality()),
        o: first(subject.iter_organization()),
        ou: first(subject.iter_organizational_unit()),
    };
    Ok(Request {
        hosts: None,
        certificate_request: csr_pem,
        subject: Subject {
            common_name: first(subject.iter_common_name()).unwrap_or_default(),
            names: vec![names],
            serial_number: "",
        },
        profile: CROSS_SIGN_PROFILE,
        crl_override: "",
        label: "",
        extensions: Some([Extension {
            id: BASIC_CONSTRAINTS,
            critical: true,
            value: CA_TRUE,
        }]),
        not_before: GO_ZERO_TIME,
        not_after: GO_ZERO_TIME,
        return_precert: false,
        metadata: None,
    }
    .to_json())
}

fn first<'n, 'a: 'n>(
    mut attributes: impl Iterator<Item = &'n x509_parser::x509::AttributeTypeAndValue<'a>>,
) -> Option<&'n str> {
    attributes.next()?.as_str().ok()
}

#[derive(Deserialize)]
struct Response {
    #[serde(default)]
    success: bool,
    #[serde(default)]
    result: Value,
    #[serde(default)]
    errors: Option<Vec<Reason>>,
}

impl Response {
    fn has_reasons(&self) -> bool {
        !self.success
            && self
                .errors
                .as_ref()
                .is_some_and(|errors| !errors.is_empty())
    }
}

#[derive(Deserialize)]
struct Reason {
    #[serde(default)]
    code: i64,
    #[serde(default)]
    message: String,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{{{} {}}}", self.code, self.message)
    }
}

/// Extracts the unverified PEM certificate from a response.
///
/// # Errors
/// See [`CfsslError`].
pub fn read_response(status: u16, body: &[u8]) -> Result<String, CfsslError> {
    let response: Result<Response, _> = serde_json::from_slice(body);
    // cfssl rejects a request with a 4xx status and a list of errors. Any other 4xx response, such
    // as from a proxy or for a wrong path, doesn't mean that the request was rejected.
    let refuses =
        (400..500).contains(&status) && response.as_ref().is_ok_and(Response::has_reasons);
    if status != 200 && !refuses {
        return Err(CfsslError::Status {
            status,
            body: printable(String::from_utf8_lossy(body).trim_end()),
        });
    }
    let response = response.map_err(|error| CfsslError::Json {
        problem: printable(&error.to_string()),
    })?;
    if !response.success || response.result.is_null() {
        let errors = response.errors.unwrap_or_default();
        if errors.is_empty() {
            return Err(CfsslError::Failed);
        }
        let errors: Vec<_> = errors.iter().map(Reason::to_string).collect();
        return Err(CfsslError::Refused {
            errors: printable(&format!("[{}]", errors.join(" "))),
        });
    }
    let Value::Object(mut result) = response.result else {
        return Err(CfsslError::Result {
            found: go_type(&response.result),
        });
    };
    match result.remove("certificate").unwrap_or_default() {
        Value::String(pem) => Ok(pem),
        other => Err(CfsslError::Certificate {
            found: go_type(&other),
        }),
    }
}

/// Returns the Go type name for a JSON value.
fn go_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "<nil>",
        Value::Bool(_) => "bool",
        Value::Number(_) => "float64",
        Value::String(_) => "string",
        Value::Array(_) => "[]interface {}",
        Value::Object(_) => "map[string]interface {}",
    }
}

/// Truncates text to [`MAX_TEXT_BYTES`] and replaces control characters for terminal safety.
fn printable(text: &str) -> String {
    let end = text.floor_char_boundary(MAX_TEXT_BYTES);
    // A question mark is never longer than the character that it replaces.
    text[..end].replace(char::is_control, "?")
}

/// A root certificate whose key is held by an external CA.
#[derive(Debug, Clone)]
pub struct ExternalIssuer {
    der: Vec<u8>,
    info: IssuerInfo,
    subject_key_id: Option<Vec<u8>>,
}

impl ExternalIssuer {
    /// Parses a single root certificate.
    ///
    /// # Errors
    /// See [`TrustError`]. Returns [`TrustError::Malformed`] if there are several certificates.
    pub fn from_pem(cert_pem: &[u8], now: OffsetDateTime) -> Result<Self, TrustError> {
        let trust = TrustBundle::from_pem(cert_pem, now)?;
        let malformed = TrustError::Malformed { position: 2 };
        let der = trust.only_root().ok_or(malformed.clone())?.to_vec();
        let (_, certificate) = X509Certificate::from_der(&der).map_err(|_| malformed)?;
        let subject_key_id = subject_key_id(&certificate);
        Ok(Self {
            info: trust.issuer_info().clone(),
            subject_key_id,
            der,
        })
    }

    /// Returns the subject and key, for `TLSInfo`.
    pub fn issuer_info(&self) -> &IssuerInfo {
        &self.info
    }

    /// Checks the subject, names, key, usages, and signature of a node certificate from the CA
    /// against the profile. The CA chooses the serial number and validity period.
    ///
    /// # Errors
    /// See [`ExternalCertificateError`].
    pub fn accept_leaf(
        &self,
        pem: &str,
        profile: &NodeProfile,
        csr: &Csr,
        now: OffsetDateTime,
    ) -> Result<IssuedCertificate, ExternalCertificateError> {
        // 1. Require exactly one certificate, signed by this issuer.
        let der = read_certificate(pem)?;
        let certificate = self.verify_signed(&der)?;
        let tbs = &certificate.tbs_certificate;
        // 2. Check every field that the profile sets.
        let in_profile = |violation| ExternalCertificateError::Profile { violation };
        let violation = |field| in_profile(ProfileViolation { field });
        let signature = certificate.signature_algorithm.algorithm.to_id_string();
        if !signature::is_supported(&certificate) {
            return Err(violation("signature"));
        }
        let serial = Serial::from_bytes(tbs.raw_serial()).map_err(|_| violation("serial"))?;
        let expected = ExpectedLeaf {
            profile,
            serial,
            not_before: tbs.validity.not_before.to_datetime(),
            not_after: tbs.validity.not_after.to_datetime(),
            spki_der: csr.spki_der(),
            subject_key_id: key_id(csr.key_bytes()),
            issuer_der: &self.info.subject_der,
            authority_key_id: self.subject_key_id.as_deref().unwrap_or_default(),
            signature: &signature,
            origin: Origin::External,
        };
        expected.check(tbs).map_err(in_profile)?;
        check_validity(&certificate, now)?;
        let identity = NodeIdentity::from_tbs(tbs).map_err(|_| violation("subject"))?;
        let pem = pem::write(CERTIFICATE, &der).to_string();
        Ok(IssuedCertificate { der, pem, identity })
    }

    /// Checks that a certificate is the requested root cross-signed by the CA, and returns it in
    /// PEM format.
    ///
    /// # Errors
    /// See [`ExternalCertificateError`].
    pub fn accept_cross_signed(
        &self,
        pem: &str,
        root: &IssuerInfo,
        now: OffsetDateTime,
    ) -> Result<String, ExternalCertificateError> {
        let der = read_certificate(pem)?;
        let certificate = self.verify_signed(&der)?;
        let other = |field| ExternalCertificateError::OtherRoot { field };
        let found = issuer_info(&der).map_err(|_| ExternalCertificateError::Unreadable)?;
        if found.public_key_der != root.public_key_der {
            return Err(other("public key"));
        }
        if found.subject_der != root.subject_der {
            return Err(other("subject"));
        }
        if !may_sign_certificates(&certificate) {
            return Err(other("basicConstraints"));
        }
        // If the issuer and subject are equal, verifiers need the authorityKeyIdentifier to tell
        // that the certificate isn't self-signed.
        let has_same_name = found.subject_der == self.info.subject_der;
        if has_same_name && authority_key_id(&certificate) != self.subject_key_id.as_deref() {
            return Err(ExternalCertificateError::SameName);
        }
        check_validity(&certificate, now)?;
        // Nodes that trust only the current root need this certificate, so it must not expire soon.
        if certificate.validity().not_after.to_datetime() < now + MIN_ROOT_LIFETIME {
            return Err(other("remaining lifetime to less than a year"));
        }
        let verdict = Verdict::from_ders([&der[..], &self.der], now);
        if verdict.allows_cross_signature(&Verdict::default()).is_err() {
            return Err(other("usages or constraints"));
        }
        Ok(pem::write(CERTIFICATE, &der).to_string())
    }

    fn verify_signed<'d>(
        &self,
        der: &'d CertificateDer<'_>,
    ) -> Result<X509Certificate<'d>, ExternalCertificateError> {
        let Ok(([], certificate)) = X509Certificate::from_der(der) else {
            return Err(ExternalCertificateError::Unreadable);
        };
        // Nodes verify certificates with webpki, whose parser is stricter. For example, it also
        // checks the signature algorithm field outside the signed data.
        EndEntityCert::try_from(der).map_err(|_| ExternalCertificateError::Unreadable)?;
        let other = ExternalCertificateError::OtherIssuer;
        if certificate.issuer().as_raw() != self.info.subject_der {
            return Err(other);
        }
        let (_, key) =
            SubjectPublicKeyInfo::from_der(&self.info.public_key_der).map_err(|_| other.clone())?;
        signature::check(&certificate, &key).map_err(|_| other)?;
        Ok(certificate)
    }

    /// Returns the root in DER format.
    pub fn der(&self) -> &[u8] {
        &self.der
    }
}

fn read_certificate(pem: &str) -> Result<CertificateDer<'static>, ExternalCertificateError> {
    pem::read_one(pem.as_bytes(), MAX_CERTIFICATE_BYTES, &[CERTIFICATE])
        .map(|block| CertificateDer::from(block.der.to_vec()))
        .map_err(|_| ExternalCertificateError::Unreadable)
}

fn check_validity(
    certificate: &X509Certificate<'_>,
    now: OffsetDateTime,
) -> Result<(), ExternalCertificateError> {
    let not_before = certificate.validity().not_before.to_datetime();
    let not_after = certificate.validity().not_after.to_datetime();
    if now < not_before || now > not_after {
        return Err(ExternalCertificateError::Validity {
            not_before,
            not_after,
            now,
        });
    }
    Ok(())
}

#[cfg(test)]
#[path = "cfssl_tests.rs"]
mod tests;
