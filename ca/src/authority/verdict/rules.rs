//! What each verifier requires of a CA certificate above a node certificate.
//!
//! The scenarios in `certificates::verdicts` compare these rules with the real programs.

use time::OffsetDateTime;
use x509_parser::asn1_rs::Tag;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{
    ExtendedKeyUsage, GeneralName, GeneralSubtree, NameConstraints, ParsedExtension, X509Extension,
};
use x509_parser::oid_registry::{OID_PKCS1_RSAENCRYPTION, OID_PKCS1_RSASSAPSS, OID_SIG_ED25519};

use super::Verifier::{Docker, OpenSsl, Waxseal};
use super::{Problem, Verifier};
use crate::node::chain::MAX_CHAIN_CERTIFICATES;
use crate::x509::root::{has_usable_key, may_sign_certificates};
use crate::x509::signature;
use crate::x509::validity::name_text;
use crate::{CA_SERVER_NAME, Role};

/// A problem, and the verifiers that reject a certificate because of it.
pub(super) type Found = (Problem, &'static [Verifier]);

const EVERYONE: &[Verifier] = Verifier::ALL;

/// Checks one certificate of a chain. `position` is also the number of intermediates below it.
pub(super) fn check(
    chain: &[X509Certificate<'_>],
    position: usize,
    now: OffsetDateTime,
) -> Vec<Found> {
    let (certificate, next) = (&chain[position], chain.get(position + 1));
    let has_own_name = certificate.subject().as_raw() == certificate.issuer().as_raw();
    let is_root = next.is_none() && has_own_name;
    let validity = certificate.validity();
    let (not_before, not_after) = (
        validity.not_before.to_datetime(),
        validity.not_after.to_datetime(),
    );
    let mut found = Vec::new();
    let mut add = |applies: bool, problem, rejected_by| {
        found.extend(applies.then_some((problem, rejected_by)));
    };
    add(
        !may_sign_certificates(certificate),
        Problem::NotACa,
        EVERYONE,
    );
    let dates = Problem::Validity {
        not_before,
        not_after,
        now,
    };
    add(now < not_before || now > not_after, dates, EVERYONE);
    add(
        !has_usable_key(certificate),
        Problem::Key,
        rejects_key(certificate),
    );
    // A node's chain omits the root, but has a leaf and, during a rotation, a cross-signed root.
    let is_too_long = position == 0 && chain.len() + 1 > MAX_CHAIN_CERTIFICATES;
    add(is_too_long, Problem::TooLong, &[Waxseal]);
    found.extend(match next.or(is_root.then_some(certificate)) {
        Some(issuer) => check_signature(certificate, issuer, is_root),
        None => Some((
            Problem::MissingRoot(name_text(certificate.issuer())),
            EVERYONE,
        )),
    });
    found.extend(check_printable(certificate));
    for extension in certificate.extensions() {
        if let ParsedExtension::NameConstraints(it) = extension.parsed_extension() {
            let subtrees = it.permitted_subtrees.iter().chain(&it.excluded_subtrees);
            found.extend(subtrees.flatten().find_map(check_syntax));
        }
        found.extend(check_critical(extension, is_root));
        found.extend(check_extension(extension, position, is_root));
    }
    found
}

/// Returns the verifiers that reject a key that Waxseal doesn't support.
/// Go supports small RSA keys and Ed25519.
fn rejects_key(certificate: &X509Certificate<'_>) -> &'static [Verifier] {
    let kind = &certificate.public_key().algorithm.algorithm;
    if [OID_PKCS1_RSAENCRYPTION, OID_SIG_ED25519].contains(kind) {
        &[Waxseal]
    } else {
        &[Waxseal, Docker]
    }
}

fn check_signature(
    certificate: &X509Certificate<'_>,
    issuer: &X509Certificate<'_>,
    is_root: bool,
) -> Option<Found> {
    let algorithm = &certificate.signature_algorithm.algorithm;
    if !signature::is_supported(certificate) {
        // Docker Engine has its own list of algorithms for roots, which lacks Ed25519.
        let rejected_by: &[_] = if *algorithm == OID_SIG_ED25519 && !is_root {
            &[Waxseal]
        } else {
            &[Waxseal, Docker]
        };
        return Some((
            Problem::Signature(signature::unsupported_name(certificate)),
            rejected_by,
        ));
    }
    let has_issuer_name = certificate.issuer().as_raw() == issuer.subject().as_raw();
    let is_signed = signature::check(certificate, issuer.public_key()).is_ok();
    Some(match () {
        // The issuer's key has its own objection.
        () if has_issuer_name && !has_usable_key(issuer) => return None,
        () if !is_signed && is_root => (Problem::BadSignature, &[Waxseal]),
        () if !is_signed => (Problem::Unrelated, EVERYONE),
        () if !has_issuer_name => (Problem::IssuerName, &[Waxseal, Docker]),
        () if *algorithm == OID_PKCS1_RSASSAPSS && is_root => (Problem::Pss, &[Docker]),
        () => return None,
    })
}

/// Go rejects a PrintableString with characters that the type doesn't allow, except `*` and `&`.
fn check_printable(certificate: &X509Certificate<'_>) -> Option<Found> {
    let values = certificate
        .subject()
        .iter_attributes()
        .map(|part| part.attr_value());
    let mut bytes = values
        .filter(|value| value.tag() == Tag::PrintableString)
        .flat_map(|value| value.data);
    let wrong =
        bytes.find(|byte| !byte.is_ascii_alphanumeric() && !b" '()+,-./:=?*&".contains(byte))?;
    let field = format!(
        "subject, with {:?} in a PrintableString",
        char::from(*wrong)
    );
    Some((Problem::Malformed(field), &[Docker]))
}

/// Checks the syntax of a name constraint. Waxseal reads only those that apply to DNS names.
fn check_syntax(subtree: &GeneralSubtree<'_>) -> Option<Found> {
    let is_domain = |name: &str| {
        let mut labels = name.trim_prefix('.').split('.');
        name.is_empty()
            || labels
                .all(|label| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_graphic()))
    };
    let (name, waxseal, docker) = match subtree.base {
        GeneralName::DNSName(name) => (
            name,
            !is_domain(name) || name.contains('*'),
            !is_domain(name),
        ),
        GeneralName::RFC822Name(name) | GeneralName::URI(name) => {
            (name, false, name.starts_with('@') || !is_domain(name))
        }
        _ => return None,
    };
    let field = format!("name constraint, {:?}", format!("{name:.64}"));
    Some((Problem::Malformed(field), those(waxseal, docker, false)?))
}

/// Waxseal treats a root as a name and a key, so it ignores the root's other critical extensions.
fn check_critical(extension: &X509Extension<'_>, is_root: bool) -> Option<Found> {
    let oid = extension.critical.then(|| extension.oid.to_id_string())?;
    // The last two values say whether Docker and OpenSSL reject the extension.
    let (name, docker, openssl) = match oid.strip_prefix("2.5.29.") {
        Some("15" | "17" | "19" | "30" | "31" | "37") => return None,
        Some("32") => ("certificatePolicies", false, false),
        Some("33") => ("policyMappings", true, false),
        Some("36") => ("policyConstraints", true, false),
        Some("54") => ("inhibitAnyPolicy", true, false),
        _ => (oid.as_str(), true, true),
    };
    let rejected_by = those(!is_root, docker, openssl)?;
    Some((Problem::CriticalExtension(name.to_owned()), rejected_by))
}

fn check_extension(extension: &X509Extension<'_>, below: usize, is_root: bool) -> Option<Found> {
    let is_below = |limit: Option<u32>, count| limit.is_some_and(|limit| (limit as usize) < count);
    match extension.parsed_extension() {
        ParsedExtension::BasicConstraints(constraints) => {
            is_below(constraints.path_len_constraint, below)
                .then_some((Problem::PathLength(below), EVERYONE))
        }
        ParsedExtension::ExtendedKeyUsage(usage) => check_usage(usage, is_root),
        ParsedExtension::NameConstraints(constraints) => {
            check_names(constraints, extension.critical)
        }
        // The number is how many more certificates may follow before one needs a policy.
        ParsedExtension::PolicyConstraints(constraints) => (!is_root
            && is_below(constraints.require_explicit_policy, below + 2))
        .then_some((Problem::RequiredPolicy, &[Docker])),
        _ => None,
    }
}

/// A stock worker verifies every chain, even its own, as a server chain.
/// Only Go accepts the usage "any".
fn check_usage(usage: &ExtendedKeyUsage<'_>, is_root: bool) -> Option<Found> {
    let lacks_one = !(usage.server_auth && usage.client_auth);
    let docker = !(usage.server_auth || usage.any);
    Some((
        Problem::ExtendedKeyUsage,
        those(lacks_one && !is_root, docker, lacks_one)?,
    ))
}

fn check_names(constraints: &NameConstraints<'_>, is_critical: bool) -> Option<Found> {
    let [permitted, excluded] = [
        &constraints.permitted_subtrees,
        &constraints.excluded_subtrees,
    ]
    .map(|subtrees| subtrees.as_deref().unwrap_or_default());
    // 1. Node IDs are random, so only the empty constraint, which matches any name, permits them.
    let fixed = ["", Role::Manager.ou(), Role::Worker.ou(), CA_SERVER_NAME];
    let is_needed = |name: &str| fixed.iter().any(|other| other.eq_ignore_ascii_case(name));
    let is_limited =
        dns_names(permitted).next().is_some() && !dns_names(permitted).any(str::is_empty);
    if is_limited || dns_names(excluded).any(is_needed) {
        return Some((Problem::DnsConstraints, EVERYONE));
    }
    // 2. Go ignores constraints on other kinds of names, unless the extension is critical.
    let mut all = permitted
        .iter()
        .chain(excluded)
        .map(|subtree| &subtree.base);
    let is_checked_by_go = |name: &GeneralName<'_>| {
        use GeneralName::{DNSName, IPAddress, RFC822Name, URI};
        matches!(name, DNSName(_) | IPAddress(_) | RFC822Name(_) | URI(_))
    };
    let docker = is_critical && !all.clone().all(is_checked_by_go);
    if !all.any(|name| matches!(name, GeneralName::DirectoryName(_))) {
        return Some((Problem::OtherConstraints, those(false, docker, false)?));
    }
    // 3. Waxseal rejects every directory constraint. OpenSSL compares it with a node's subject,
    //    which starts with a random cluster ID, and so matches only the empty name.
    let [permits, excludes] = [permitted, excluded].map(|subtrees| {
        let names = subtrees.iter().filter_map(|subtree| match &subtree.base {
            GeneralName::DirectoryName(name) => Some(name.iter().next().is_none()),
            _ => None,
        });
        names.max()
    });
    let openssl = permits == Some(false) || excludes == Some(true);
    Some((Problem::DirectoryConstraints, those(true, docker, openssl)?))
}

fn dns_names<'a>(subtrees: &'a [GeneralSubtree<'a>]) -> impl Iterator<Item = &'a str> {
    subtrees.iter().filter_map(|subtree| match subtree.base {
        GeneralName::DNSName(name) => Some(name),
        _ => None,
    })
}

/// Lists the verifiers whose argument is true. Returns `None` instead of an empty list.
fn those(waxseal: bool, docker: bool, openssl: bool) -> Option<&'static [Verifier]> {
    Some(match (waxseal, docker, openssl) {
        (false, false, false) => return None,
        (true, false, false) => &[Waxseal],
        (false, true, false) => &[Docker],
        (false, false, true) => &[OpenSsl],
        (true, true, false) => &[Waxseal, Docker],
        (true, false, true) => &[Waxseal, OpenSsl],
        (false, true, true) => &[Docker, OpenSsl],
        (true, true, true) => EVERYONE,
    })
}
