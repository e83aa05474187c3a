//! Creates the identity authority, and changes its settings and keys.
//!
//! These functions change a copy, which the caller then proposes with `SetIdentityAuthority`.

use std::{error::Error, ops::RangeInclusive};

use time::OffsetDateTime;
use waxseal_ca::PublicKeyDigest;
use waxseal_ca::service::{
    Bundle, CertificateInfo, JwtKey, JwtPublicKey, ServiceCa, ServiceCaError, TrustDomain,
    share_a_key,
};

use super::{labels::LIFETIME_SECS, names::dns_name};
use crate::{
    Refusal, State, chain_text,
    objects::{
        Cluster, IdentityAuthority, IdentityRoot, JwtSigningKey, SetIdentityAuthority, command::Op,
    },
    timestamp,
};

/// With renewal after a third of the lifetime, certificates survive 48 hours without managers.
const DEFAULT_LIFETIME_SECS: u64 = 72 * 60 * 60;
const DEFAULT_JWT_LIFETIME_SECS: u64 = 60 * 60;
/// From one minute to one day. Anyone who sees a token can use it, so it must be short-lived.
const JWT_LIFETIME_SECS: RangeInclusive<u64> = 60..=24 * 60 * 60;
/// How long a previous token key stays published after its last token expires, for slow clocks.
const JWT_GRACE_SECS: u64 = 5 * 60;
/// These limits keep the bundle, which every task receives, and the tokens small.
const MAX_PREVIOUS_JWT_KEYS: usize = 8;
const MAX_SUFFIXES: usize = 64;
const MAX_ISSUER_BYTES: usize = 256;
/// Maximum number of compromised keys to remember. A compromise adds at most 12.
const MAX_COMPROMISED_KEYS: usize = 128;
/// An imported root must outlast several certificates, and leave time to rotate it.
const MIN_ROOT_VALIDITY: time::Duration = time::Duration::days(30);

/// The settings to change. `None` keeps a setting.
#[derive(Clone, Debug, Default)]
#[expect(missing_docs, reason = "the fields are documented in proto/")]
pub struct SettingsChange {
    pub trust_domain: Option<String>,
    pub lifetime_secs: Option<u64>,
    pub jwt_lifetime_secs: Option<u64>,
    pub issuer: Option<String>,
    pub added_suffixes: Vec<String>,
    pub removed_suffixes: Vec<String>,
}

impl State {
    /// Returns a copy of the authority. If there is none yet, generates one with version 0.
    ///
    /// # Errors
    /// Returns [`Refusal::Precondition`] if keys can't be generated.
    pub fn identity_authority_or_new(
        &self,
        now: OffsetDateTime,
    ) -> Result<IdentityAuthority, Refusal> {
        let mut authority = self.identity_settings();
        if authority.version == 0 {
            authority.root = Some(stored_root(&authority.generate_root(now)?, false));
            authority.jwt_key = Some(JwtSigningKey::from_key(
                &JwtKey::generate().map_err(failed)?,
            ));
        }
        Ok(authority)
    }

    /// Returns a copy of the authority. If there is none yet, returns the defaults without keys.
    pub fn identity_settings(&self) -> IdentityAuthority {
        if let Some(authority) = self.identity_authority() {
            return IdentityAuthority::clone(authority);
        }
        let cluster_id = self.cluster().map_or("", |it| &it.id).to_ascii_lowercase();
        IdentityAuthority {
            trust_domain: format!("{cluster_id}.swarm.internal"),
            lifetime_secs: DEFAULT_LIFETIME_SECS,
            jwt_lifetime_secs: DEFAULT_JWT_LIFETIME_SECS,
            ..IdentityAuthority::default()
        }
    }

    /// Checks that an imported root has a key of its own. With the key of a CA for nodes or users,
    /// a task could pass as a manager or an administrator. A root that extends the current one may
    /// keep its key.
    ///
    /// # Errors
    /// Returns [`Refusal::Invalid`].
    pub fn check_identity_root(&self, root: &ServiceCa) -> Result<(), Refusal> {
        let for_nodes = self.cluster().into_iter().flat_map(|it| node_cas(it));
        let mut others = for_nodes.chain(self.access_authority().map(|it| &it.cert));
        if others.any(|other| share_a_key(root.cert_pem().as_bytes(), other)) {
            return Err(Refusal::invalid(
                "this CA has the same key as a CA for this cluster's nodes or users",
            )
            .hint("services need a separate root with its own key"));
        }
        let current = self.identity_authority().and_then(|ca| ca.root.as_ref());
        match current.map(|root| &root.cert) {
            Some(current) if root.extends(current) => return Ok(()),
            Some(current) if share_a_key(root.cert_pem().as_bytes(), current) => {
                return Err(Refusal::invalid(
                    "this cluster already uses this key for its root for services",
                )
                .hint(
                    "use a new key, or a certificate with the same subject and key ID and a later \
                     expiration",
                ));
            }
            _ => {}
        }
        let key = PublicKeyDigest::of_certificate_pem(root.cert_pem().as_bytes());
        key.map_or(Ok(()), |key| self.check_unused_key(key))
    }

    /// Checks that an imported token key has no other purpose in this cluster.
    ///
    /// # Errors
    /// Returns [`Refusal::Invalid`].
    pub fn check_jwt_key(&self, key: &JwtKey) -> Result<(), Refusal> {
        self.check_unused_key(PublicKeyDigest::of_spki(key.public_key().der()))
    }

    fn check_unused_key(&self, key: PublicKeyDigest) -> Result<(), Refusal> {
        let authority = self.identity_settings();
        if authority
            .compromised_keys
            .iter()
            .any(|other| other == key.as_bytes())
        {
            return Err(Refusal::invalid(
                "this key was replaced with --compromised, so it can't be used again",
            )
            .hint("use a new key"));
        }
        let for_nodes = self.cluster().into_iter().flat_map(|it| node_cas(it));
        let cas = for_nodes.chain(self.access_authority().map(|it| &it.cert));
        let cas = cas.filter_map(|pem| PublicKeyDigest::of_certificate_pem(pem));
        if cas.chain(authority.published_keys()).any(|it| it == key) {
            return Err(Refusal::invalid(
                "this cluster already uses this key for a root or for tokens",
            )
            .hint("use a new key"));
        }
        Ok(())
    }
}

/// Returns every CA certificate that nodes trust, trusted recently, or are about to trust.
fn node_cas(cluster: &Cluster) -> impl Iterator<Item = &Vec<u8>> {
    let roots = cluster.root_ca.iter().flat_map(|root| {
        let next = root
            .root_rotation
            .iter()
            .flat_map(|rotation| [&rotation.ca_cert, &rotation.issuer_chain]);
        next.chain([&root.ca_cert])
    });
    roots
        .chain([&cluster.issuer_chain])
        .chain(cluster.past_roots.iter().map(|root| &root.ca_cert))
        .chain(
            cluster
                .past_issuers
                .iter()
                .flat_map(|issuer| [&issuer.cert, &issuer.root]),
        )
}

impl IdentityAuthority {
    /// Returns the command that stores this authority.
    pub fn into_op(self) -> Op {
        Op::SetIdentityAuthority(SetIdentityAuthority {
            authority: Some(self),
        })
    }

    /// Returns the `iss` claim for tokens.
    pub fn token_issuer(&self) -> String {
        match self.issuer.as_str() {
            "" => format!("https://{}", self.trust_domain),
            issuer => issuer.to_owned(),
        }
    }

    /// Returns each published root in PEM format, with its state: `signing`, `next`, or `previous`.
    pub fn roots(&self) -> impl Iterator<Item = (&[u8], &'static str)> {
        let signing = self.root.as_ref().map(|root| (&*root.cert, "signing"));
        let next = self.next_root.as_ref().map(|root| (&*root.cert, "next"));
        let previous =
            (!self.previous_root.is_empty()).then_some((&*self.previous_root, "previous"));
        [signing, next, previous].into_iter().flatten()
    }

    /// Returns each published token key, with the same states as [`IdentityAuthority::roots`].
    pub fn jwt_keys(&self) -> impl Iterator<Item = (JwtPublicKey, &'static str)> {
        let keys = (self.jwt_key.iter().map(|key| (key, "signing")))
            .chain(self.next_jwt_key.iter().map(|key| (key, "next")))
            .chain(self.previous_jwt_keys.iter().map(|key| (key, "previous")));
        keys.filter_map(|(key, state)| Some((JwtPublicKey::from_der(&key.public_key)?, state)))
    }

    /// Returns the roots and token keys that verifiers must trust.
    ///
    /// # Errors
    /// Returns [`Refusal::Invalid`] if the stored trust domain is invalid.
    pub fn bundle(&self) -> Result<Bundle, Refusal> {
        let roots = self
            .roots()
            .filter_map(|(pem, _)| CertificateInfo::from_pem(pem));
        Ok(Bundle {
            trust_domain: self.domain()?,
            roots: roots.map(|cert| cert.der).collect(),
            jwt_keys: self.jwt_keys().map(|(key, _)| key).collect(),
            sequence: self.sequence,
        })
    }

    /// Returns true if a certificate in `pem` has the key of a published root, or of a root whose
    /// cross-signed successor is still sent with every certificate.
    pub fn shares_a_key_with(&self, pem: &[u8]) -> bool {
        let retired = self.root.iter().map(|root| &*root.cross_signer);
        let mut roots = self.roots().map(|(root, _)| root).chain(retired);
        roots.any(|root| share_a_key(root, pem))
    }

    /// Changes settings. A new trust domain also replaces a generated root, which names the domain.
    ///
    /// # Errors
    /// Returns [`Refusal::Invalid`] for the first invalid setting.
    pub fn change(&mut self, change: &SettingsChange, now: OffsetDateTime) -> Result<(), Refusal> {
        if let Some(domain) = change
            .trust_domain
            .as_ref()
            .filter(|domain| **domain != self.trust_domain)
        {
            self.check_not_rotating()?;
            self.trust_domain.clone_from(domain);
            self.domain()?;
            // Go rejects certificates whose URI has such a host.
            if domain.split('.').any(str::is_empty) {
                return Err(Refusal::invalid(
                    "a trust domain can't start or end with a dot, or have two dots in a row",
                ));
            }
            if self.root.as_ref().is_none_or(|root| !root.is_imported) {
                self.root = Some(stored_root(&self.generate_root(now)?, false));
            }
        }
        if let Some(secs) = change.lifetime_secs {
            if !LIFETIME_SECS.contains(&secs) {
                return Err(Refusal::invalid("the lifetime must be from 1m to 90d"));
            }
            self.longest_lifetime_secs = self.longest_lifetime_secs.max(self.lifetime_secs);
            self.lifetime_secs = secs;
        }
        if let Some(secs) = change.jwt_lifetime_secs {
            if !JWT_LIFETIME_SECS.contains(&secs) {
                return Err(Refusal::invalid("the JWT lifetime must be from 1m to 24h"));
            }
            self.longest_jwt_lifetime_secs = self.longest_token_secs();
            self.jwt_lifetime_secs = secs;
        }
        if let Some(issuer) = &change.issuer {
            self.issuer = checked_issuer(issuer)?;
        }
        self.change_suffixes(&change.added_suffixes, &change.removed_suffixes)
    }

    fn change_suffixes(&mut self, added: &[String], removed: &[String]) -> Result<(), Refusal> {
        let parse = |text: &String| {
            dns_name(text.trim_matches('.')).ok_or_else(|| {
                Refusal::invalid(format!("{text:?} is not a valid DNS suffix"))
                    .hint("use a domain such as svc.example.com")
            })
        };
        for suffix in removed.iter().map(parse) {
            let suffix = suffix?;
            let position = self.dns_suffixes.iter().position(|other| *other == suffix);
            let position = position.ok_or_else(|| {
                Refusal::invalid(format!("{suffix} is not an allowed DNS suffix"))
                    .hint("`waxseal identity status` lists them")
            })?;
            self.dns_suffixes.remove(position);
        }
        for suffix in added.iter().map(parse) {
            self.dns_suffixes.push(suffix?);
        }
        self.dns_suffixes.sort();
        self.dns_suffixes.dedup();
        if self.dns_suffixes.len() > MAX_SUFFIXES {
            return Err(Refusal::invalid(format!(
                "at most {MAX_SUFFIXES} DNS suffixes are allowed"
            ))
            .hint("remove some with --dns-suffix-rm"));
        }
        Ok(())
    }

    /// Starts a rotation to `imported`, or to a generated root. If the old keys are `compromised`,
    /// replaces the root and the token key immediately, and stops trusting all previous ones.
    /// A root that has expired, or that `imported` extends, is also replaced immediately.
    ///
    /// # Errors
    /// Returns [`Refusal::Precondition`] during another rotation, or if the current root can't
    /// cross-sign the new one.
    pub fn rotate_root(
        &mut self,
        imported: Option<ServiceCa>,
        compromised: bool,
        now: OffsetDateTime,
    ) -> Result<(), Refusal> {
        let is_imported = imported.is_some();
        let ca = imported.map_or_else(|| self.generate_root(now), Ok)?;
        let mut new = stored_root(&ca, is_imported);
        if ca.not_after() < now + MIN_ROOT_VALIDITY {
            return Err(Refusal::invalid(format!(
                "this root expires on {}",
                ca.not_after().date()
            ))
            .hint(format!(
                "use a root that is valid for at least {} more days",
                MIN_ROOT_VALIDITY.whole_days()
            )));
        }
        if let Some(root) = self.root.as_mut().filter(|root| ca.extends(&root.cert)) {
            if compromised {
                return Err(Refusal::invalid(
                    "the new root has the same key as the compromised root",
                )
                .hint("use a new key"));
            }
            if self
                .next_root
                .as_ref()
                .is_some_and(|root| !has_expired(&root.cert, now))
            {
                return self.check_not_rotating();
            }
            root.cert.clone_from(&new.cert);
            root.is_imported = true;
            if self.next_root.take().is_some() {
                self.step_started_at = self.rotation_step().map(|_| timestamp(now));
            }
            return Ok(());
        }
        if compromised {
            let leaked: Vec<_> = self
                .published_keys()
                .map(|key| key.as_bytes().to_vec())
                .collect();
            self.compromised_keys.extend(leaked);
            let surplus = self
                .compromised_keys
                .len()
                .saturating_sub(MAX_COMPROMISED_KEYS);
            self.compromised_keys.drain(..surplus);
        }
        // Nothing can trust the root of an authority that isn't stored yet.
        if compromised || self.version == 0 {
            (self.root, self.next_root, self.step_started_at) = (Some(new), None, None);
            self.previous_root.clear();
            self.jwt_key = Some(JwtSigningKey::from_key(
                &JwtKey::generate().map_err(failed)?,
            ));
            self.next_jwt_key = None;
            self.previous_jwt_keys.clear();
            self.longest_jwt_lifetime_secs = 0;
            return Ok(());
        }
        // An expired root can't cross-sign, and all of its certificates have expired with it.
        if self
            .root
            .as_ref()
            .is_some_and(|root| has_expired(&root.cert, now))
        {
            (self.root, self.next_root) = (Some(new), None);
            self.step_started_at = self.rotation_step().map(|_| timestamp(now));
            return Ok(());
        }
        // A rotation to an expired root would never finish.
        self.next_root.take_if(|root| has_expired(&root.cert, now));
        self.check_not_rotating()?;
        let old = self.signing_root(now)?;
        new.cross_signed = old.cross_sign(&ca, now).map_err(failed)?.into_bytes();
        new.cross_signer = old.cert_pem().into();
        self.next_root = Some(new);
        self.step_started_at = Some(timestamp(now));
        Ok(())
    }

    /// Publishes `imported`, or a generated key, as the next token key.
    ///
    /// # Errors
    /// Fails if a key can't be generated.
    pub fn publish_jwt_key(&mut self, imported: Option<JwtKey>) -> Result<(), Refusal> {
        let key = imported.map_or_else(JwtKey::generate, Ok).map_err(failed)?;
        self.next_jwt_key = Some(JwtSigningKey::from_key(&key));
        Ok(())
    }

    /// Signs with the next token key from now on. The old key stays published for its tokens.
    ///
    /// # Errors
    /// Returns [`Refusal::Precondition`] if there is no next key, or too many previous keys.
    pub fn activate_jwt_key(&mut self, now: OffsetDateTime) -> Result<(), Refusal> {
        if self.previous_jwt_keys.len() >= MAX_PREVIOUS_JWT_KEYS {
            return Err(Refusal::precondition(format!(
                "{MAX_PREVIOUS_JWT_KEYS} previous keys are still published, which is the limit"
            ))
            .hint("try again after their tokens have expired"));
        }
        let next = self.next_jwt_key.take().ok_or_else(|| {
            Refusal::precondition("there is no new key to activate")
                .hint("run `waxseal identity rotate-jwt` first")
        })?;
        let published_for = self.longest_token_secs() + JWT_GRACE_SECS;
        let until = now + std::time::Duration::from_secs(published_for);
        let old = self.jwt_key.replace(next).map(|old| JwtSigningKey {
            key: Vec::new(),
            public_key: old.public_key.clone(),
            published_until: Some(timestamp(until)),
        });
        self.previous_jwt_keys.extend(old);
        // The new key hasn't signed any token with an earlier, longer lifetime.
        self.longest_jwt_lifetime_secs = 0;
        Ok(())
    }

    pub(super) fn signing_root(&self, now: OffsetDateTime) -> Result<ServiceCa, Refusal> {
        let root = self.root.as_ref().ok_or(Refusal::missing("root"))?;
        ServiceCa::from_pem(&root.cert, &root.key, now).map_err(|error| {
            let fix = match error {
                ServiceCaError::Expired { .. } => "replace it with `waxseal identity rotate`",
                _ => {
                    "correct the leader's clock, or add --compromised to `waxseal identity rotate`"
                }
            };
            Refusal::precondition("the root for services can't sign")
                .hint(format!("{fix} (cause: {})", chain_text(&error)))
        })
    }

    pub(super) fn domain(&self) -> Result<TrustDomain, Refusal> {
        TrustDomain::parse(&self.trust_domain).map_err(|error| Refusal::invalid(error.to_string()))
    }

    fn published_keys(&self) -> impl Iterator<Item = PublicKeyDigest> {
        let roots = self
            .roots()
            .filter_map(|(pem, _)| PublicKeyDigest::of_certificate_pem(pem));
        roots.chain(
            self.jwt_keys()
                .map(|(key, _)| PublicKeyDigest::of_spki(key.der())),
        )
    }

    fn generate_root(&self, now: OffsetDateTime) -> Result<ServiceCa, Refusal> {
        ServiceCa::generate(&self.domain()?, now).map_err(failed)
    }

    fn longest_token_secs(&self) -> u64 {
        self.longest_jwt_lifetime_secs.max(self.jwt_lifetime_secs)
    }

    fn check_not_rotating(&self) -> Result<(), Refusal> {
        match self.rotation_step() {
            None => Ok(()),
            Some(_) => Err(Refusal::precondition(
                "a rotation of the root for services is in progress",
            )
            .hint("run `waxseal identity status` to see what it's waiting for")),
        }
    }
}

pub(super) fn failed(error: impl Error + 'static) -> Refusal {
    Refusal::precondition(chain_text(&error))
}

pub(super) fn has_expired(pem: &[u8], now: OffsetDateTime) -> bool {
    CertificateInfo::from_pem(pem).is_some_and(|cert| cert.not_after < now)
}

fn stored_root(ca: &ServiceCa, is_imported: bool) -> IdentityRoot {
    IdentityRoot {
        cert: ca.cert_pem().into(),
        key: ca.key_pem().as_bytes().to_vec(),
        cross_signed: Vec::new(),
        cross_signer: Vec::new(),
        is_imported,
    }
}

impl JwtSigningKey {
    pub(crate) fn from_key(key: &JwtKey) -> JwtSigningKey {
        JwtSigningKey {
            key: key.key_pem().as_bytes().to_vec(),
            public_key: key.public_key().der().to_vec(),
            published_until: None,
        }
    }
}

/// Removes a trailing slash, which breaks discovery in Vault. An empty issuer selects the default.
fn checked_issuer(issuer: &str) -> Result<String, Refusal> {
    let issuer = issuer.trim_end_matches('/');
    let rest = issuer.strip_prefix("https://");
    let rest = rest.or_else(|| issuer.strip_prefix("http://"));
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"?#@\"\\".contains(&byte);
    let is_url = rest.is_some_and(|rest| !rest.starts_with('/') && rest.bytes().all(is_allowed));
    if issuer.is_empty() || (is_url && issuer.len() <= MAX_ISSUER_BYTES) {
        return Ok(issuer.to_owned());
    }
    Err(Refusal::invalid(format!(
        "the issuer must be a URL such as https://id.example.com, with at most \
         {MAX_ISSUER_BYTES} characters and no query, fragment, or user name"
    )))
}
