//! The properties that make verifiers reject a CA certificate, and how to fix each one.

use time::OffsetDateTime;

use crate::skew::time_text;

/// A property of a CA certificate. Each message continues a sentence that names the certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Problem {
    /// The chain ends with an intermediate. Contains the name of that certificate's issuer.
    #[error(
        "is not followed by its issuer {0:?}; append the rest of its chain, including the root, \
         after converting any binary file with `openssl x509 -in FILE -out NEW`"
    )]
    MissingRoot(String),
    /// The next certificate's key didn't sign this one.
    #[error(
        "is not signed by the next certificate in the file; provide only the signing certificate, \
         its issuers, and one root"
    )]
    Unrelated,
    /// The next certificate's key signed this one, but its subject isn't the issuer's name.
    #[error(
        "spells or encodes its issuer's name differently than the issuer's certificate does; ask \
         your PKI team to reissue it with an exact copy of that name"
    )]
    IssuerName,
    /// A root's signature on itself is wrong.
    #[error("has an invalid signature; copy it again from its source")]
    BadSignature,
    /// There are too many intermediates.
    #[error(
        "has more than one other intermediate above it, which makes node certificate chains too \
         long; ask your PKI team for an intermediate that is closer to the root"
    )]
    TooLong,
    /// The certificate isn't valid at this time.
    #[error(
        "is valid from {} to {}, but the time on this host is {}; check the clock, or provide a \
         current certificate",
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
    /// The certificate may not sign other certificates.
    #[error(
        "is not allowed to sign certificates; ask your PKI team for one with the basic constraint \
         CA:TRUE and the key usage keyCertSign"
    )]
    NotACa,
    /// The key's type or size isn't supported.
    #[error(
        "has an unsupported key; use a CA whose keys are RSA with 2048 to 8192 bits (not \
         limited to PSS), or uncompressed EC points on the named curve P-256, P-384, or P-521"
    )]
    Key,
    /// The signature algorithm isn't supported. Contains its name.
    #[error(
        "is signed with {0}; ask your PKI team to sign it with SHA-256, SHA-384, or SHA-512, using \
         ECDSA or RSA PKCS#1 v1.5"
    )]
    Signature(String),
    /// No longer reported, because every verifier accepts ECDSA with SHA-512.
    #[error("is signed with ECDSA and SHA-512; ask your PKI team to use SHA-256 or SHA-384")]
    Sha512,
    /// A root is signed with RSA-PSS.
    #[error("is signed with RSA-PSS; ask your PKI team to use PKCS#1 v1.5 padding")]
    Pss,
    /// A field breaks the rules for its type. Contains a description of the field.
    #[error("has a malformed {0}; ask your PKI team to correct it")]
    Malformed(String),
    /// The extended key usage excludes TLS servers or TLS clients.
    #[error(
        "has an extended key usage that doesn't list both serverAuth and clientAuth; ask your PKI \
         team for a certificate with both usages, or without this extension"
    )]
    ExtendedKeyUsage,
    /// The path length is below this number of intermediates under the certificate.
    #[error(
        "has a path length that doesn't allow the CAs below it; ask your PKI team for a path \
         length of at least {0}"
    )]
    PathLength(usize),
    /// Name constraints exclude the DNS names in node certificates.
    #[error(
        "has name constraints that exclude the DNS names of nodes, which are swarm-manager, \
         swarm-worker, swarm-ca, and random node IDs; ask your PKI team for a chain without DNS \
         name constraints"
    )]
    DnsConstraints,
    /// Name constraints apply to subjects.
    #[error(
        "has name constraints on directory names, which the subjects of nodes can't meet; ask your \
         PKI team for a chain without them"
    )]
    DirectoryConstraints,
    /// Critical name constraints apply to a kind of name that Go doesn't check.
    #[error(
        "has critical name constraints on names other than DNS names, IP addresses, email \
         addresses, and URIs; ask your PKI team to remove them, or to make the extension \
         non-critical"
    )]
    OtherConstraints,
    /// The certificates below must have a policy.
    #[error(
        "has policy constraints that require a certificate policy, which node certificates don't \
         have; ask your PKI team for a certificate without requireExplicitPolicy"
    )]
    RequiredPolicy,
    /// A critical extension isn't recognized. Contains its name or object identifier.
    #[error(
        "has the critical extension {0}; ask your PKI team to remove it, or to make it non-critical"
    )]
    CriticalExtension(String),
    /// The CA can't be loaded, or its trial certificates were rejected. Contains the cause.
    #[error("can't sign node certificates: {0}")]
    Unusable(String),
}
