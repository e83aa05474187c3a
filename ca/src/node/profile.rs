//! Certificate profiles, used both to encode certificates and to check them.
//!
//! A node certificate's fields and extensions match swarmkit's. The encoder orders the extensions
//! differently than cfssl, but no verifier depends on the order.

use std::net::IpAddr;
use std::time::Duration;

use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyIdMethod,
    KeyUsagePurpose, SanType, SerialNumber,
};
use time::OffsetDateTime;
use x509_parser::certificate::TbsCertificate;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::oid_registry::{
    OID_X509_COMMON_NAME, OID_X509_ORGANIZATION_NAME, OID_X509_ORGANIZATIONAL_UNIT,
};
use x509_parser::x509::X509Version;

use crate::node::identity::{NodeIdentity, has_single_attributes, is_valid_id};
use crate::node::role::Role;
use crate::x509::serial::Serial;
use crate::{BACKDATE, CA_SERVER_NAME};

/// Key usages in x509-parser's representation (bit 0 is the lowest).
const DIGITAL_SIGNATURE: u16 = 1;
const KEY_ENCIPHERMENT: u16 = 1 << 2;

/// The shortest lifetime that an operator may choose. Matches swarmkit.
const MIN_EXPIRY: Duration = Duration::from_hours(1);
/// The longest lifetime (100 years), which ensures that every date fits in a certificate.
const MAX_EXPIRY: Duration = Duration::from_hours(100 * 365 * 24);

/// The subject and lifetime of a node certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeProfile {
    /// The cluster ID (subject O).
    pub cluster_id: String,
    /// The node ID (subject CN and a SAN).
    pub node_id: String,
    /// The role (subject OU and a SAN).
    pub role: Role,
    /// The lifetime, measured from the time of signing.
    pub expiry: CertificateExpiry,
}

/// The lifetime of a node certificate, measured from the time of signing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CertificateExpiry(Duration);

/// An error for a certificate lifetime that is out of range.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ExpiryError {
    /// Less than an hour. The wording matches Docker's.
    #[error("minimum certificate expiry time is: 1h0m0s; use a longer --cert-expiry")]
    TooShort,
    /// More than 100 years.
    #[error("maximum certificate expiry time is: 876000h0m0s; use a shorter --cert-expiry")]
    TooLong,
}

/// A certificate field that doesn't match the profile.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("the certificate's {field} does not match its profile")]
pub struct ProfileViolation {
    /// X.509 name of the field.
    pub field: &'static str,
}

impl CertificateExpiry {
    /// 90 days.
    pub const DEFAULT: Self = Self(Duration::from_hours(90 * 24));

    /// Creates a lifetime between one hour and 100 years.
    ///
    /// # Errors
    /// See [`ExpiryError`].
    pub fn new(expiry: Duration) -> Result<Self, ExpiryError> {
        if expiry < MIN_EXPIRY {
            Err(ExpiryError::TooShort)
        } else if expiry > MAX_EXPIRY {
            Err(ExpiryError::TooLong)
        } else {
            Ok(Self(expiry))
        }
    }

    /// Creates a lifetime without checking the limits, for renewal tests. No setting exposes this.
    pub const fn danger_short_lived(expiry: Duration) -> Self {
        Self(expiry)
    }

    /// Returns the duration.
    pub const fn duration(self) -> Duration {
        self.0
    }
}

impl Default for CertificateExpiry {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// Rounds `now` to the nearest minute (half up) and subtracts `BACKDATE`. Returns `None` if the
/// result is out of range.
pub(crate) fn backdated(now: OffsetDateTime) -> Option<OffsetDateTime> {
    let minute = time::Duration::MINUTE;
    let half_up = now.checked_add(minute / 2)?;
    let over = time::Duration::nanoseconds(
        i64::try_from(
            half_up
                .unix_timestamp_nanos()
                .rem_euclid(minute.whole_nanoseconds()),
        )
        .ok()?,
    );
    half_up
        .checked_sub(over)?
        .checked_sub(time::Duration::try_from(BACKDATE).ok()?)
}

/// The fields that distinguish one kind of leaf certificate from another.
pub(crate) trait LeafProfile {
    /// Returns the subject to encode.
    fn subject(&self) -> Result<DistinguishedName, ProfileViolation>;
    /// Checks the subject of an encoded certificate.
    fn check_subject(&self, tbs: &TbsCertificate<'_>) -> Result<(), ProfileViolation>;
    /// Returns the subject alternative names in order. Without any, the extension is omitted.
    fn alt_names(&self) -> Vec<AltName<'_>>;
    fn usage(&self) -> Usage;
    /// Returns the start of the validity period, or `None` if it's out of range.
    fn not_before(&self, now: OffsetDateTime) -> Option<OffsetDateTime> {
        backdated(now)
    }
}

/// Checks that the subject consists of this common name and nothing else.
pub(crate) fn check_only_common_name(
    tbs: &TbsCertificate<'_>,
    expected: &str,
) -> Result<(), ProfileViolation> {
    let common_name = tbs.subject.iter_common_name().next();
    let matches = tbs.subject.iter_attributes().count() == 1
        && common_name.and_then(|name| name.as_str().ok()) == Some(expected);
    require(matches, "subject")
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum AltName<'a> {
    Dns(&'a str),
    Ip(IpAddr),
    Uri(&'a str),
}

/// The side of a TLS connection that a certificate may authenticate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Usage {
    /// Both sides. As in swarmkit, the key usage also includes keyEncipherment.
    Node,
    /// Both the client side and the server side.
    Service,
    Client,
    Server,
}

/// All fields of a leaf certificate, used to encode it and then to check the result.
pub(crate) struct ExpectedLeaf<'a> {
    pub(crate) profile: &'a dyn LeafProfile,
    pub(crate) serial: Serial,
    pub(crate) not_before: OffsetDateTime,
    pub(crate) not_after: OffsetDateTime,
    pub(crate) spki_der: &'a [u8],
    pub(crate) subject_key_id: Vec<u8>,
    pub(crate) issuer_der: &'a [u8],
    pub(crate) authority_key_id: &'a [u8],
    /// Object identifier of the signature algorithm, in dotted notation.
    pub(crate) signature: &'a str,
    pub(crate) origin: Origin,
}

/// The kind of CA that signed a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Signed by this crate. The certificate has exactly the extensions in the profile.
    Own,
    /// Signed by an external CA, which may add non-critical extensions for its policies and
    /// revocation service addresses.
    External,
}

/// Returns a node's DNS names in order: the OU, the node ID, and the CA name for managers.
pub(crate) fn dns_names(profile: &NodeProfile) -> Vec<&str> {
    let mut names = vec![profile.role.ou(), profile.node_id.as_str()];
    if profile.role == Role::Manager {
        names.push(CA_SERVER_NAME);
    }
    names
}

impl LeafProfile for NodeProfile {
    fn subject(&self) -> Result<DistinguishedName, ProfileViolation> {
        for (id, field) in [
            (&self.cluster_id, "subject O"),
            (&self.node_id, "subject CN"),
        ] {
            require(is_valid_id(id), field)?;
        }
        let mut name = DistinguishedName::new();
        name.push(DnType::OrganizationName, self.cluster_id.as_str());
        name.push(DnType::OrganizationalUnitName, self.role.ou());
        name.push(DnType::CommonName, self.node_id.as_str());
        Ok(name)
    }

    fn check_subject(&self, tbs: &TbsCertificate<'_>) -> Result<(), ProfileViolation> {
        let order = [
            OID_X509_ORGANIZATION_NAME,
            OID_X509_ORGANIZATIONAL_UNIT,
            OID_X509_COMMON_NAME,
        ];
        let ordered = tbs
            .subject
            .iter_attributes()
            .map(|attribute| attribute.attr_type());
        require(
            ordered.eq(order.iter()) && has_single_attributes(&tbs.subject),
            "subject",
        )?;
        let identity =
            NodeIdentity::from_tbs(tbs).map_err(|_| ProfileViolation { field: "subject" })?;
        require(identity.cluster_id == self.cluster_id, "subject O")?;
        require(identity.role == self.role, "subject OU")?;
        require(identity.node_id == self.node_id, "subject CN")?;
        Ok(())
    }

    fn alt_names(&self) -> Vec<AltName<'_>> {
        dns_names(self).into_iter().map(AltName::Dns).collect()
    }

    fn usage(&self) -> Usage {
        Usage::Node
    }
}

impl AltName<'_> {
    fn encode(self) -> Result<SanType, rcgen::Error> {
        match self {
            AltName::Dns(name) => name.try_into().map(SanType::DnsName),
            AltName::Ip(address) => Ok(SanType::IpAddress(address)),
            AltName::Uri(uri) => uri.try_into().map(SanType::URI),
        }
    }

    fn matches(self, found: &GeneralName<'_>) -> bool {
        match (self, found) {
            (AltName::Dns(name), GeneralName::DNSName(found)) => name == *found,
            (AltName::Uri(uri), GeneralName::URI(found)) => uri == *found,
            (AltName::Ip(IpAddr::V4(ip)), GeneralName::IPAddress(found)) => ip.octets() == *found,
            (AltName::Ip(IpAddr::V6(ip)), GeneralName::IPAddress(found)) => ip.octets() == *found,
            _ => false,
        }
    }
}

fn require(holds: bool, field: &'static str) -> Result<(), ProfileViolation> {
    holds.ok_or(ProfileViolation { field })
}

impl ExpectedLeaf<'_> {
    pub(crate) fn params(&self) -> Result<CertificateParams, ProfileViolation> {
        let violation = |field| move |_| ProfileViolation { field };
        let mut params = CertificateParams::default();
        params.not_before = self.not_before;
        params.not_after = self.not_after;
        params.serial_number = Some(SerialNumber::from_slice(self.serial.as_bytes()));
        params.distinguished_name = self.profile.subject()?;
        let names = self.profile.alt_names().into_iter();
        params.subject_alt_names = names
            .map(AltName::encode)
            .collect::<Result<_, rcgen::Error>>()
            .map_err(violation("subjectAltName"))?;
        params.is_ca = IsCa::ExplicitNoCa;
        let usage = self.profile.usage();
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        if usage == Usage::Node {
            params.key_usages.push(KeyUsagePurpose::KeyEncipherment);
        }
        params.extended_key_usages = match usage {
            Usage::Node | Usage::Service => vec![
                ExtendedKeyUsagePurpose::ServerAuth,
                ExtendedKeyUsagePurpose::ClientAuth,
            ],
            Usage::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
            Usage::Server => vec![ExtendedKeyUsagePurpose::ServerAuth],
        };
        params.use_authority_key_identifier_extension = true;
        params.key_identifier_method = KeyIdMethod::PreSpecified(self.subject_key_id.clone());
        Ok(params)
    }

    /// Compares every field of a to-be-signed certificate with the profile.
    pub(crate) fn check(&self, tbs: &TbsCertificate<'_>) -> Result<(), ProfileViolation> {
        require(tbs.version == X509Version::V3, "version")?;
        require(
            Serial::from_bytes(tbs.raw_serial()) == Ok(self.serial),
            "serial",
        )?;
        require(
            tbs.signature.algorithm.to_id_string() == self.signature,
            "signature",
        )?;
        require(tbs.issuer.as_raw() == self.issuer_der, "issuer")?;
        require(
            tbs.validity.not_before.to_datetime() == self.not_before,
            "notBefore",
        )?;
        require(
            tbs.validity.not_after.to_datetime() == self.not_after,
            "notAfter",
        )?;
        require(tbs.subject_pki.raw == self.spki_der, "public key")?;
        require(
            tbs.issuer_uid.is_none() && tbs.subject_uid.is_none(),
            "unique identifier",
        )?;
        self.profile.check_subject(tbs)?;
        self.check_extensions(tbs)
    }

    /// Requires each of the profile's extensions exactly once, and no others unless [`Origin`]
    /// allows them.
    fn check_extensions(&self, tbs: &TbsCertificate<'_>) -> Result<(), ProfileViolation> {
        let mut seen = Vec::with_capacity(6);
        for extension in tbs.extensions() {
            let parsed = extension.parsed_extension();
            let adds = matches!(
                parsed,
                ParsedExtension::AuthorityInfoAccess(_)
                    | ParsedExtension::CRLDistributionPoints(_)
                    | ParsedExtension::CertificatePolicies(_)
            );
            if adds && self.origin == Origin::External && !extension.critical {
                continue;
            }
            let (field, critical, holds) = self.check_extension(parsed);
            if !holds || extension.critical != critical || seen.contains(&field) {
                return Err(ProfileViolation { field });
            }
            seen.push(field);
        }
        let has_names = !self.profile.alt_names().is_empty();
        require(seen.len() == 5 + usize::from(has_names), "extension list")
    }

    /// Returns an extension's name, whether it must be critical, and whether its value matches.
    fn check_extension(&self, extension: &ParsedExtension<'_>) -> (&'static str, bool, bool) {
        let (flags, sides) = match self.profile.usage() {
            Usage::Node => (DIGITAL_SIGNATURE | KEY_ENCIPHERMENT, (true, true)),
            Usage::Service => (DIGITAL_SIGNATURE, (true, true)),
            Usage::Client => (DIGITAL_SIGNATURE, (false, true)),
            Usage::Server => (DIGITAL_SIGNATURE, (true, false)),
        };
        match extension {
            ParsedExtension::KeyUsage(usage) => ("keyUsage", true, usage.flags == flags),
            ParsedExtension::ExtendedKeyUsage(usage) => {
                let more = usage.any
                    || usage.code_signing
                    || usage.email_protection
                    || usage.time_stamping
                    || usage.ocsp_signing
                    || !usage.other.is_empty();
                (
                    "extKeyUsage",
                    false,
                    (usage.server_auth, usage.client_auth) == sides && !more,
                )
            }
            ParsedExtension::BasicConstraints(constraints) => {
                let leaf = !constraints.ca && constraints.path_len_constraint.is_none();
                ("basicConstraints", true, leaf)
            }
            ParsedExtension::SubjectKeyIdentifier(id) => {
                ("subjectKeyIdentifier", false, id.0 == self.subject_key_id)
            }
            ParsedExtension::AuthorityKeyIdentifier(id) => {
                let key = id.key_identifier.as_ref().map(|key| key.0);
                let only = id.authority_cert_issuer.is_none() && id.authority_cert_serial.is_none();
                (
                    "authorityKeyIdentifier",
                    false,
                    only && key == Some(self.authority_key_id),
                )
            }
            ParsedExtension::SubjectAlternativeName(names) => {
                let (expected, found) = (self.profile.alt_names(), &names.general_names);
                let same = !found.is_empty()
                    && found.len() == expected.len()
                    && expected
                        .iter()
                        .zip(found)
                        .all(|(it, name)| it.matches(name));
                ("subjectAltName", false, same)
            }
            _ => ("extension list", false, false),
        }
    }
}

#[cfg(test)]
mod tests {
    use time::macros::datetime;

    use super::*;

    #[test]
    fn a_validity_below_an_hour_or_above_a_century_is_refused() {
        let hour = Duration::from_hours(1);
        assert_eq!(
            CertificateExpiry::new(Duration::ZERO),
            Err(ExpiryError::TooShort)
        );
        let almost = hour - Duration::from_nanos(1);
        assert_eq!(CertificateExpiry::new(almost), Err(ExpiryError::TooShort));
        assert_eq!(
            CertificateExpiry::new(Duration::MAX),
            Err(ExpiryError::TooLong)
        );
        assert_eq!(CertificateExpiry::new(hour).unwrap().duration(), hour);
        assert_eq!(CertificateExpiry::DEFAULT.duration(), hour * 2160);
    }

    #[test]
    fn backdating_rounds_to_the_nearest_minute() {
        for (now, start) in [
            (
                datetime!(2026-11-20 07:00:00 UTC),
                datetime!(2026-11-20 06:00 UTC),
            ),
            (
                datetime!(2026-11-20 07:00:29.999 UTC),
                datetime!(2026-11-20 06:00 UTC),
            ),
            (
                datetime!(2026-11-20 07:00:30 UTC),
                datetime!(2026-11-20 06:01 UTC),
            ),
            (
                datetime!(2026-11-20 23:59:59 UTC),
                datetime!(2026-11-20 23:00 UTC),
            ),
        ] {
            assert_eq!(backdated(now), Some(start), "{now}");
        }
        assert_eq!(
            backdated(OffsetDateTime::new_utc(time::Date::MAX, time::Time::MAX)),
            None
        );
        assert_eq!(
            backdated(OffsetDateTime::new_utc(
                time::Date::MIN,
                time::Time::MIDNIGHT
            )),
            None
        );
    }
}
