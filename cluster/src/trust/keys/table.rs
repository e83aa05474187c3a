//! The table of every credential that a manager or a backup holds.
//!
//! A test compares this table with the fields of the messages that `codegen` redacts, so a new
//! credential needs a row here.

use std::{collections::BTreeMap, sync::Arc};

use sha2::{Digest, Sha256};
use waxseal_ca::PublicKeyDigest;

use crate::{
    SigningCa, State,
    objects::{
        AccessAuthority, AcmeSource, Cluster, IdentityAuthority, NetworkKeys, RootCa, SecretKeys,
        SecretSource, command::Op,
    },
};

/// How a credential is replaced. Each of the rotations belongs to one credential.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the table describes the rotations")]
pub enum Method {
    JoinTokens,
    NodeCa,
    NetworkKeys,
    ServiceRoot,
    TokenKey,
    SealingKey,
    LoginKey,
    AcmeKeys,
    UnlockKey,
    AuditKeys,
    UserCa,
    /// The leader replaces it whenever a manager loses trust or the CA changes.
    Automatic,
    /// It comes from outside the cluster, which can't tell whether it was replaced.
    Operator,
}

/// A kind of key, token, or password.
#[derive(Debug)]
pub struct Credential {
    /// The name in the API.
    pub name: &'static str,
    /// The name in messages.
    pub noun: &'static str,
    /// How it is replaced.
    pub method: Method,
    /// Who is affected by the replacement, if anyone.
    pub effect: &'static str,
    /// What the operator must do if a rotation can't finish replacing it.
    pub advice: &'static str,
    /// False if a restore replaces it, so that a backup can't bring it back.
    pub(super) survives_restore: bool,
    /// Returns the keys that are in use, and the keys that are waiting to replace them.
    pub(super) keys: fn(&Holdings<'_>) -> [Vec<KeyDigest>; 2],
}

/// Identifies a key without revealing it.
pub(super) type KeyDigest = [u8; 32];

/// The defaults for a row.
const ROW: Credential = Credential {
    name: "",
    noun: "",
    method: Method::Operator,
    effect: "",
    advice: "",
    survives_restore: true,
    keys: |_| [Vec::new(), Vec::new()],
};

/// Every credential, in the order of a complete rotation.
///
/// The join tokens and the CA come first, because they could be used to join and fetch the other
/// new keys. The unlock key comes after every step that has to wait, so that the new key is printed
/// at the end. The audit keys always exist and don't wait, so a rotation is unfinished until it
/// reaches them. The CA for users is last, because the operator's own connection may depend on it.
/// If it has leaked, it is replaced first instead, because an administrator can read the new keys.
#[rustfmt::skip]
pub const CREDENTIALS: &[Credential] = &[
    Credential { name: "join_tokens", noun: "the join tokens", method: Method::JoinTokens,
        effect: "saved tokens stop working, and --compromised also revokes all limited tokens",
        survives_restore: false,
        keys: |holdings| {
            let tokens = holdings.root().and_then(|root| root.join_tokens.as_ref());
            pair(tokens.into_iter().flat_map(|tokens| [&tokens.worker, &tokens.manager]), None)
        }, ..ROW },
    Credential { name: "node_ca", noun: "the CA for nodes", method: Method::NodeCa,
        effect: "every node renews its certificate under a generated root, and limited join tokens \
                 stop working",
        advice: "replace your own CA for nodes with `waxseal ca rotate --compromised --cert FILE \
                 --key FILE`; for an external CA, pass a new root and --external-ca-url URL instead \
                 of --key, because stock engines trust a former manager's certificate until the root \
                 changes",
        keys: |holdings| {
            [holdings.cluster.map(SigningCa::current), holdings.cluster.and_then(SigningCa::next)]
                .map(|ca| Vec::from_iter(public_key(ca.map(SigningCa::certificate))))
        }, ..ROW },
    Credential { name: "trust_history_key", noun: "the trust history's key",
        method: Method::Automatic, ..ROW },
    Credential { name: "network_keys", noun: "the network keys", method: Method::NetworkKeys,
        keys: |holdings| {
            let keys = holdings.network.and_then(NetworkKeys::current).into_iter();
            pair(keys.flat_map(|set| set.gossip.iter().chain(set.ipsec)).map(|key| &key.key), None)
        }, ..ROW },
    Credential { name: "service_root", noun: "the root for services", method: Method::ServiceRoot,
        effect: "verifiers outside the cluster need the output of `waxseal identity bundle` again",
        advice: "replace your own root for services with `waxseal identity rotate --cert FILE --key \
                 FILE`; if the keys have leaked, add --compromised, because the leaked root and \
                 token key are trusted until you do",
        keys: |holdings| pair(holdings.identity.and_then(|ca| Some(&ca.root.as_ref()?.key)),
            holdings.identity.and_then(|ca| Some(&ca.next_root.as_ref()?.key))), ..ROW },
    Credential { name: "token_key", noun: "the token key for services", method: Method::TokenKey,
        effect: "verifiers outside the cluster need the output of `waxseal identity oidc` again",
        advice: "give the new token key to its verifiers, and then run `waxseal identity rotate-jwt \
                 --activate`",
        keys: |holdings| pair(holdings.identity.and_then(|ca| Some(&ca.jwt_key.as_ref()?.key)),
            holdings.identity.and_then(|ca| Some(&ca.next_jwt_key.as_ref()?.key))), ..ROW },
    Credential { name: "sealing_key", noun: "the sealing key", method: Method::SealingKey,
        effect: "existing sealed files keep working",
        keys: |holdings| pair(holdings.secret.and_then(|keys| Some(&keys.sealing_keys.first()?.secret)), None),
        ..ROW },
    Credential { name: "login_key", noun: "the login key for sources", method: Method::LoginKey,
        effect: "the new key isn't used until you activate it",
        advice: "give the keys from `waxseal source key` to your stores, if you have any, and then \
                 run `waxseal source key --activate`",
        keys: |holdings| pair(holdings.secret.and_then(|keys| Some(&keys.login_key.as_ref()?.key)),
            holdings.secret.and_then(|keys| Some(&keys.next_login_key.as_ref()?.key))), ..ROW },
    Credential { name: "acme_keys", noun: "the ACME account keys", method: Method::AcmeKeys,
        effect: "the new keys aren't used until you activate them",
        advice: "for each ACME source, run `waxseal source update NAME --new-account`, with new \
                 --eab-id and --eab-key-file values if the CA requires them, and give your proxy \
                 the rule that it prints; if the keys have leaked, also replace the certificates \
                 with `waxseal secret refresh --force --source NAME`",
        keys: |holdings| [
            holdings.acme().filter_map(|acme| key_digest(&acme.account.as_ref()?.key)).collect(),
            holdings.acme().filter_map(|acme| key_digest(&acme.next_account.as_ref()?.key)).collect(),
        ], ..ROW },
    // A new unlock key also erases the secrets for peer unlock.
    Credential { name: "unlock_key", noun: "the unlock key", method: Method::UnlockKey,
        effect: "you must store the new key, and its shares become invalid",
        survives_restore: false,
        keys: |holdings| pair(holdings.cluster.and_then(|cluster| Some(&cluster.unlock_key.as_ref()?.key)), None),
        ..ROW },
    Credential { name: "audit_keys", noun: "the audit log's keys", method: Method::AuditKeys,
        effect: "auditors need the output of `waxseal audit key` again", survives_restore: false,
        keys: |holdings| pair(holdings.audit.iter().flatten(), None), ..ROW },
    Credential { name: "user_ca", noun: "the CA for users", method: Method::UserCa,
        effect: "every user needs a new context", survives_restore: false,
        keys: |holdings| pair(holdings.access.map(|ca| &ca.key), None), ..ROW },
    Credential { name: "secrets", noun: "the values of secrets",
        advice: "change the values of your secrets, and any passwords in configs, environment \
                 variables, and driver options", ..ROW },
    Credential { name: "previous_sealing_keys", noun: "the previous sealing keys",
        advice: "seal new values into your sealed files, and then erase the previous keys with \
                 `waxseal secret seal-key --remove KEY`",
        keys: |holdings| {
            let previous = holdings.secret.into_iter().flat_map(|keys| keys.sealing_keys.iter().skip(1));
            pair(previous.map(|key| &key.secret), None)
        }, ..ROW },
    Credential { name: "registry_passwords", noun: "the registry passwords",
        advice: "change the registry passwords that your services use, and deploy those services \
                 again with --with-registry-auth", ..ROW },
    Credential { name: "store_passwords", noun: "the passwords for stores",
        advice: "revoke the secret ID of each source that uses AppRole, and set a new one with \
                 `waxseal source update NAME --secret-id-file FILE`", ..ROW },
    Credential { name: "outside_cas", noun: "the access to your own CAs",
        advice: "if you imported a CA, stop trusting its key outside the cluster; if you use an \
                 external CA, change its password", ..ROW },
];

/// Identifies a CA by its public key. That key stays the same if the certificate is renewed, or if
/// the private key moves to or from an external CA.
fn public_key(certificate: Option<impl AsRef<[u8]>>) -> Option<KeyDigest> {
    PublicKeyDigest::of_certificate_pem(certificate?.as_ref()).map(|key| *key.as_bytes())
}

fn pair<'a, T: AsRef<[u8]> + 'a>(
    current: impl IntoIterator<Item = &'a T>,
    next: Option<&'a T>,
) -> [Vec<KeyDigest>; 2] {
    let digest = |key: &T| key_digest(key.as_ref());
    let current = current.into_iter().filter_map(digest);
    [current.collect(), Vec::from_iter(next.and_then(digest))]
}

pub(super) fn key_digest(key: &[u8]) -> Option<KeyDigest> {
    let hasher = Sha256::new_with_prefix("waxseal retired key\0");
    (!key.is_empty()).then(|| hasher.chain_update(key).finalize().into())
}

/// The parts of a state that hold keys.
#[derive(Clone, Copy)]
pub(super) struct Holdings<'a> {
    cluster: Option<&'a Cluster>,
    network: Option<&'a NetworkKeys>,
    identity: Option<&'a IdentityAuthority>,
    secret: Option<&'a SecretKeys>,
    access: Option<&'a AccessAuthority>,
    audit: Option<[&'a [u8]; 2]>,
    sources: &'a BTreeMap<String, Arc<SecretSource>>,
    /// Takes the place of the source that has the same name.
    changed_source: Option<&'a SecretSource>,
}

impl<'a> Holdings<'a> {
    pub(super) fn of(state: &'a State) -> Holdings<'a> {
        let (cluster, audit) = (state.cluster.as_deref(), state.audit.as_ref());
        Holdings {
            cluster,
            network: cluster.and_then(|cluster| cluster.network_keys.as_ref()),
            identity: state.identity.authority.as_deref(),
            secret: state.sources.keys.as_deref(),
            access: state.access.authority.as_deref(),
            audit: audit.map(|log| [&log.signing_key[..], &log.sealing_key.current[..]]),
            sources: &state.sources.sources,
            changed_source: None,
        }
    }

    /// Returns the keys after a command that may replace some. Keys that are created on first use
    /// replace nothing, and the network keys change twice a day anyway.
    pub(super) fn after(mut self, op: &'a Op) -> Option<Holdings<'a>> {
        match op {
            Op::UpdateCluster(op) => self.cluster = self.cluster.and(op.cluster.as_ref()),
            Op::SetIdentityAuthority(op) => {
                self.identity = self.identity.and(op.authority.as_ref())
            }
            Op::SetSecretKeys(op) => self.secret = self.secret.and(op.keys.as_ref()),
            Op::SetSource(op) => self.changed_source = op.source.as_ref(),
            Op::RotateAccessAuthority(op) => self.access = op.authority.as_ref(),
            Op::RotateAuditKeys(op) => self.audit = Some([&op.signing_key, &op.sealing_key]),
            _ => return None,
        }
        Some(self)
    }

    fn acme(&self) -> impl Iterator<Item = &'a AcmeSource> {
        self.sources.values().filter_map(|source| {
            let changed = self
                .changed_source
                .filter(|changed| changed.name == source.name);
            changed.unwrap_or(source).acme.as_deref()
        })
    }

    fn root(&self) -> Option<&'a RootCa> {
        self.cluster?.root_ca.as_ref()
    }
}
