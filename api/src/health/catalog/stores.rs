//! The fix for each reason that an outside store or CA fails a request.
//!
//! Deployers see the fixes for sources too, so those name the source but none of its settings. They
//! have no semicolons, because the CLI finds the hint in a Docker error by its semicolon.

use waxseal_api_types::WarningCode as Code;
use waxseal_cluster::{
    objects::{SourceCause as Cause, signer_trouble},
    shell_word,
};

use super::entry;

/// Where the settings that a failed request used come from.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SourceSettings<'a> {
    /// The source with this name.
    Stored(&'a str),
    /// The flags of the command that failed.
    Requested,
}

/// Returns the action that ends a source's failure.
#[rustfmt::skip]
pub(crate) fn source_fix(cause: Cause, settings: SourceSettings<'_>) -> String {
    let (update, shown, selection) = match settings {
        SourceSettings::Stored(name) => {
            let name = shell_word(name);
            (
                format!("run waxseal source update {name}"),
                format!("waxseal source inspect {name}"),
                format!("--source {name}"),
            )
        }
        SourceSettings::Requested => (
            "run the command again with".to_owned(),
            "your command".to_owned(),
            "SECRET".to_owned(),
        ),
    };
    let fix: &str = match cause {
        Cause::Unclassified => "fix the cause of that error",
        Cause::Unreachable => &format!(
            "make sure that the server is running, and that the managers can reach it at the \
             scheme, host, and port in {shown}"),
        Cause::UntrustedCertificate => &format!(
            "{update} --ca-cert FILE, where FILE contains the certificate of the CA that signed \
             the server's certificate, or the server's own certificate if it is self-signed"),
        Cause::WrongServerName => &format!(
            "give the server a certificate for the address in {shown}, or use an address that its \
             certificate lists"),
        Cause::ExpiredCertificate =>
            "renew the server's certificate, or if its dates are right, correct the managers' \
             clocks",
        Cause::UnsupportedSignature =>
            "reissue the server's certificate with SHA-256, SHA-384, or SHA-512, using RSA or \
             ECDSA with P-256, P-384, or P-521",
        Cause::HandshakeFailed => &format!(
            "make sure that the server at the address in {shown} uses TLS, and doesn't require a \
             client certificate"),
        Cause::NeedsTls => &format!("{update} --vault https://HOST:PORT"),
        Cause::UnexpectedResponse => &format!(
            "Waxseal can't classify this error, so \
             read the log of the server or proxy at the address in {shown}"),
        Cause::UnknownRefusal =>
            "Waxseal can't classify this error, so \
             read the server's log, or for a public CA, its status page",

        Cause::Sealed => "unseal Vault with vault operator unseal",
        Cause::NoActiveServer =>
            "start and unseal enough of Vault's servers to elect an active one",
        Cause::UnlistedRedirect => &format!(
            "{update} --vault URL, with one --vault for each Vault server's api_addr"),
        Cause::CatchingUp | Cause::Interrupted => "try again in a moment",
        Cause::RateLimited => &format!(
            "raise the rate limit of Vault or its proxy, or if you can read less often, {update} \
             --refresh DURATION"),
        Cause::OlderValue => &format!(
            "if you restored Vault from a snapshot, run waxseal secret refresh --accept-older \
             {selection}, and otherwise wait for its servers to catch up"),
        Cause::NamespaceIgnored => &format!(
            "if the secrets are in the root namespace, {update} --namespace '', and otherwise use \
             a server that supports namespaces"),

        Cause::NoLoginKey => "check the cluster's login key with waxseal source key",
        Cause::UnknownRole => &format!(
            "create the role in Vault's JWT auth method with role_type=jwt, \
             or {update} --jwt-role ROLE"),
        Cause::UntrustedLoginKey =>
            "add the output of waxseal source key to jwt_validation_pubkeys in Vault's JWT auth \
             method, and if jwt_supported_algs is set there, add ES256",
        Cause::WrongAudience => &format!(
            "add the audience from {shown} to bound_audiences in Vault's role"),
        Cause::WrongIssuer => &format!(
            "set bound_issuer in Vault's JWT auth method to the issuer from {shown}"),
        Cause::WrongClaims =>
            "in Vault's role, set user_claim to sub, remove groups_claim, and make sure that \
             bound_subject and bound_claims allow the secret's stack, or _cluster if it has none",
        Cause::WrongAppRole => &format!(
            "get the role ID and a new secret ID from Vault, and {update} --role-id ID \
             --secret-id-file FILE"),
        Cause::AddressNotAllowed =>
            "add every manager's address to the CIDR restrictions of Vault's role and secret ID",
        Cause::ClockSkew =>
            "correct the clock on the managers or on the server, whichever is wrong",
        Cause::LoginDenied => &format!(
            "Waxseal can't classify this error, so \
             compare the auth mount, namespace, and role in {shown} with the \
             output of vault auth list, check the role's token_bound_cidrs, and look for a lockout \
             with vault read sys/locked-users"),
        Cause::NoToken => "use an auth method that doesn't require multi-factor authentication",
        Cause::TokenRejected => &format!(
            "Waxseal can't classify this error, so \
             check the Vault role's token settings, and make sure that the \
             addresses in {shown} belong to one Vault cluster"),

        Cause::MountDenied => &format!(
            "if vault secrets list shows the mount, give Vault's role a policy that can read from \
             it, and otherwise {update} --mount PATH"),
        Cause::WrongMount => &format!(
            "{update} --mount PATH, with the path of a KV or database engine from vault secrets \
             list"),
        Cause::PathDenied =>
            "check the secret's ref option, which must not include the mount or the data/ prefix, \
             and if it's right, add the read capability for that path to one of the Vault role's \
             policies",
        Cause::InvalidReference =>
            "set the secret's ref option to a path below the source's mount, such as shop/db, or \
             for a database engine, to a static role's name",
        Cause::MissingPath =>
            "write the value with vault kv put, or correct the secret's ref option, which must \
             not include the mount or the data/ prefix",
        Cause::Deleted => "restore it with vault kv undelete, or write a new version",
        Cause::Destroyed => "write a new version with vault kv put",
        Cause::Leased => "use a KV secret or a static database role",
        Cause::MissingDatabaseRole =>
            "create the static role in Vault, or correct the secret's ref option, because dynamic \
             roles aren't supported",
        Cause::DatabaseRoleNotAllowed => "add the role to the connection's allowed_roles",

        Cause::MissingField => "add the field in Vault, or correct the secret's field option",
        Cause::AmbiguousField => "choose a field with the secret's field option",
        Cause::NotAString => "store the field's value as a JSON string",
        Cause::EmptyValue => "store a value there, or correct the secret's ref and field options",
        Cause::TooLarge => "store a smaller value in the source",
        Cause::HeldBack => "fix the other secret, or remove it from the services that use it",

        Cause::MissingProgram =>
            "add the program to secret-commands in every manager's daemon.json, and reload the \
             daemons",
        Cause::ProgramNeedsRoot =>
            "remove secret-command-user from daemon.json, and reload the daemon",
        Cause::ProgramNotStarted =>
            "make sure that the program exists on every manager, and that this user can run it",
        Cause::ProgramTimedOut =>
            "run the program on the leader to see what it waits for, such as input or a server",
        Cause::ProgramFailed =>
            "Waxseal can't classify this error, so read the program's error output, which waxseal \
             secret create and waxseal secret refresh show to administrators",

        Cause::WrongDirectory => "add a source with the directory URL that the CA documents",
        Cause::BindingRequired => &format!("{update} --eab-id ID --eab-key-file FILE"),
        Cause::BindingRejected =>
            "check the external account's ID and key, and whether the CA needs --email",
        Cause::InvalidBindingKey => "use the HMAC key exactly as the CA shows it",
        Cause::InvalidContact => &format!(
            "{update} --email ADDRESS, using an address that the CA accepts"),
        Cause::AccountRejected => &format!(
            "if the account was deactivated or deleted, {update} --new-account"),
        Cause::NameRejected => "remove that name from the secret, or use a CA that allows it",
        Cause::NameNotResolved => "make sure that the CA can look up the name's DNS records",
        Cause::CaaForbids => "allow this CA in the name's CAA records, or use another CA",
        Cause::ChallengeUnsupported => &format!(
            "use a challenge type that the CA offers for that name, or for DNS challenges, \
             {update} --dns-program NAME"),
        Cause::HttpChallengeFailed => &format!(
            "make sure that the CA can reach your proxy on port 80 at that name, and that the \
             proxy has the rule from {shown}"),
        Cause::DnsChallengeFailed => &format!(
            "check the record that the DNS program adds, and if it arrives late, {update} \
             --dns-wait DURATION"),
        Cause::OrderDelayed =>
            "wait until the CA accepts orders again, unless its message asks you to do something",
        Cause::WeeklyLimit => &format!(
            "wait, or if the CA allows more certificates, {update} --weekly-limit COUNT"),
        Cause::EarlyRenewal => "to renew now, run waxseal secret refresh --force SECRET",
    };
    fix.to_owned()
}

/// Returns the action that makes the external CA for nodes sign again.
pub(crate) fn signer_fix(cause: signer_trouble::Cause) -> &'static str {
    use signer_trouble::Cause;
    match cause {
        Cause::Unclassified => entry(Code::ExternalCaFailing).fix,
        Cause::NoUrls => {
            "add a CA that holds the root's key with docker swarm update --external-ca"
        }
        Cause::Unreachable => {
            "make sure that the external CA is running and that the managers can reach it; if it \
             has moved, set its URL with docker swarm update --external-ca"
        }
        Cause::Untrusted => {
            "give the external CA's server a valid certificate for its URL, issued by the root \
             that it signs with"
        }
        Cause::UnexpectedResponse => {
            "Waxseal can't classify this error, so \
             read the log of the external CA and of any proxy in front of it"
        }
    }
}
