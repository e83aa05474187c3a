//! The keys that open sealed files and sign logins to outside stores.

use std::{sync::Arc, time::Duration};

use time::OffsetDateTime;
use waxseal_autolock::sealed_file;
use waxseal_ca::service::{JwtKey, JwtPublicKey};
use waxseal_secrets::Kind;
use zeroize::Zeroizing;

use crate::{
    Refusal, State,
    objects::{JwtSigningKey, SealingKey, SecretKeys, SetSecretKeys, Takeover, command::Op},
    state::{replay_levels::SOURCES_LEVEL, secrecy::wiped::wipe},
    timestamp,
};

/// A login token is used immediately, and only once.
const LOGIN_LIFETIME: Duration = Duration::from_secs(60);
/// Enough for monthly rotations over more than 20 years.
const MAX_SEALING_KEYS: usize = 256;

/// Returns the `iss` claim of a cluster's login tokens.
pub fn login_issuer(cluster_id: &str) -> String {
    format!("waxseal:{cluster_id}")
}

impl SecretKeys {
    /// Creates a cluster's first keys. `sealing_secret` must be random.
    ///
    /// # Errors
    /// Fails if the system's random number generator fails.
    pub fn generate(sealing_secret: &[u8; 32], now: OffsetDateTime) -> Result<SecretKeys, Refusal> {
        let mut keys = SecretKeys::default();
        keys.rotate_sealing_key(sealing_secret, now)?;
        keys.rotate_login_key()?;
        keys.activate_login_key()?;
        Ok(keys)
    }

    /// Returns the command that stores these keys.
    pub fn into_op(self) -> Op {
        Op::SetSecretKeys(SetSecretKeys { keys: Some(self) })
    }

    /// Adds a new current sealing key. `secret` must be random.
    ///
    /// # Errors
    /// Fails if there are too many keys.
    pub fn rotate_sealing_key(
        &mut self,
        secret: &[u8; 32],
        now: OffsetDateTime,
    ) -> Result<(), Refusal> {
        if self.sealing_keys.len() >= MAX_SEALING_KEYS {
            return Err(Refusal::precondition(format!(
                "the cluster already has {MAX_SEALING_KEYS} sealing keys"
            ))
            .hint("remove an unused key with `waxseal secret seal-key --remove KEY`"));
        }
        let key = SealingKey {
            secret: secret.to_vec(),
            public_key: sealed_file::public_key(secret),
            created_at: Some(timestamp(now)),
        };
        self.sealing_keys.insert(0, key);
        Ok(())
    }

    /// Erases a previous sealing key.
    ///
    /// # Errors
    /// Fails for the current key and for an unknown key. The message omits the text, which could be
    /// a secret key that was pasted by mistake.
    pub fn remove_sealing_key(&mut self, public_key: &str) -> Result<(), Refusal> {
        let mut keys = self.sealing_keys.iter();
        match keys.position(|key| key.public_key == public_key) {
            None => Err(
                Refusal::invalid("this is not one of the cluster's sealing keys")
                    .hint("run `waxseal secret seal-key --all` to list them"),
            ),
            Some(0) => Err(
                Refusal::precondition("the current sealing key can't be removed")
                    .hint("run `waxseal secret seal-key --rotate` first"),
            ),
            Some(position) => {
                self.sealing_keys.remove(position);
                Ok(())
            }
        }
    }

    /// Generates the next login key.
    ///
    /// # Errors
    /// Fails if there already is one, because stores may have been configured to trust it.
    pub fn rotate_login_key(&mut self) -> Result<(), Refusal> {
        if self.next_login_key.is_some() {
            return Err(
                Refusal::precondition("the next login key already exists").hint(
                    "add the keys that `waxseal source key` prints to your stores, and then run \
                     `waxseal source key --activate`",
                ),
            );
        }
        let key = JwtKey::generate().map_err(|error| Refusal::precondition(error.to_string()))?;
        self.next_login_key = Some(JwtSigningKey::from_key(&key));
        Ok(())
    }

    /// Replaces the login key with the next one.
    ///
    /// # Errors
    /// Fails if there is no next key.
    pub fn activate_login_key(&mut self) -> Result<(), Refusal> {
        self.login_key = Some(self.next_login_key.take().ok_or_else(|| {
            Refusal::precondition("there is no next login key")
                .hint("run `waxseal source key --rotate` first")
        })?);
        Ok(())
    }

    /// Returns the public parts of the login key and the next one, in PEM. A missing key is empty.
    pub fn public_login_keys(&self) -> [String; 2] {
        [&self.login_key, &self.next_login_key].map(|key| {
            let key = key.as_ref();
            let public = key.and_then(|key| JwtPublicKey::from_der(&key.public_key));
            public.map(|key| key.to_pem()).unwrap_or_default()
        })
    }

    /// Signs a token that logs in to `source` as `subject`.
    pub fn login_token(
        &self,
        cluster_id: &str,
        (source, subject): (&str, &str),
        now: OffsetDateTime,
    ) -> Option<Zeroizing<String>> {
        let key = JwtKey::import(&self.login_key.as_ref()?.key).ok()?;
        let issuer = login_issuer(cluster_id);
        let token = key.sign_login(&issuer, subject, source, LOGIN_LIFETIME, now);
        token.ok().map(Zeroizing::new)
    }
}

impl State {
    /// Returns the keys for sealed files and logins.
    ///
    /// # Errors
    /// Fails if the cluster doesn't have them yet.
    pub fn secret_keys(&self) -> Result<&Arc<SecretKeys>, Refusal> {
        self.require_level(SOURCES_LEVEL, "a sealed file or a source")?;
        self.sources.keys.as_ref().ok_or_else(|| {
            Refusal::precondition("the leader hasn't generated the sealing and login keys yet")
                .hint("try again")
        })
    }

    /// Returns true if the leader must generate the first keys. They are generated before their
    /// first use, so that every backup has them.
    pub fn needs_secret_keys(&self) -> bool {
        self.sources.keys.is_none() && !self.takeover().is_some_and(Takeover::is_frozen)
    }

    /// If `data` is a sealed file, replaces it with the value inside.
    ///
    /// # Errors
    /// Returns [`Refusal::Invalid`] if the file is damaged, or if it was sealed for another name or
    /// another cluster. A config can't be sealed, because clients can read its data.
    pub fn open_if_sealed(
        &self,
        kind: Kind,
        name: &str,
        data: &mut Vec<u8>,
    ) -> Result<(), Refusal> {
        if !sealed_file::is_sealed(data) {
            return Ok(());
        }
        if kind == Kind::Config {
            return Err(Refusal::invalid(format!(
                "the data of config {name:?} is a sealed file, but only secrets can be sealed"
            ))
            .hint("declare it as a secret"));
        }
        // The errors below put the name in a suggested command.
        waxseal_secrets::check_name(name).map_err(|error| Refusal::invalid(error.to_string()))?;
        let keys = self.secret_keys()?.sealing_keys.iter();
        let keys: Vec<_> = keys.filter_map(|key| key.secret.as_array()).collect();
        let mut value = sealed_file::open(data, name, &keys)
            .map_err(|error| Refusal::invalid(error.to_string()))?;
        wipe(data);
        *data = std::mem::take(&mut *value);
        Ok(())
    }
}
