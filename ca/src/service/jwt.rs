//! Signs and validates tokens, as defined in the SPIFFE JWT-SVID standard.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, RSA_PKCS1_SHA256, RsaKeyPair,
};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use time::OffsetDateTime;
use zeroize::Zeroizing;

use super::{Bundle, JwtPublicKey, SpiffeId};
use crate::authority::signing_key::SigningKey;
use crate::import::{self, ImportError};
use crate::x509::pem;
use crate::{NodeKey, SigningKeyError};

/// How far `iat` and `nbf` are backdated. Some verifiers reject a token from the future.
pub const TOKEN_BACKDATE: Duration = Duration::from_secs(30);
/// Maximum size of a token that is parsed. A token with one audience takes about 700 bytes.
const MAX_TOKEN_BYTES: usize = 64 * 1024;

/// The private key that signs tokens: P-256 for ES256, or RSA for RS256.
pub struct JwtKey {
    pkcs8: Zeroizing<Vec<u8>>,
    pair: Pair,
    public: JwtPublicKey,
}

enum Pair {
    Es256(Box<EcdsaKeyPair>),
    Rs256(Box<RsaKeyPair>),
}

/// The contents of a token. They must come from the manager's own records, except for `audiences`.
#[derive(Debug, Clone, Copy)]
pub struct Claims<'a> {
    /// The `iss` claim.
    pub issuer: &'a str,
    /// The `sub` claim.
    pub subject: &'a SpiffeId,
    /// The `aud` claim, which can't be empty.
    pub audiences: &'a [String],
    /// The lifetime, measured from the time of signing.
    pub lifetime: Duration,
    /// Name of the task's service.
    pub service: &'a str,
    /// ID of the task's service.
    pub service_id: &'a str,
    /// Name of the service's stack. Without one, the claim is omitted.
    pub stack: Option<&'a str>,
    /// ID of the task that holds the token.
    pub task_id: &'a str,
    /// ID of the node that runs the task.
    pub node_id: &'a str,
}

/// An error from generating, importing, or using a token key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JwtKeyError {
    /// The system's random number generator failed.
    #[error("the system's random number generator failed; check the system log")]
    Random,
    /// The key file can't be read.
    #[error("the token signing key cannot be used: {0}")]
    File(ImportError),
    /// The key has an unsupported type or size.
    #[error(
        "this type of key cannot sign tokens; use EC with P-256, or RSA with 2048, 3072, or 4096 \
         bits"
    )]
    Unsupported,
    /// The claims have no audience.
    #[error("a token needs at least one audience")]
    NoAudience,
    /// Signing failed.
    #[error("failed to sign a token; please report this as a bug")]
    Signing,
}

/// The reason that a token was rejected. The messages never quote the token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TokenValidationError {
    /// The token is too large, isn't in compact form, or has an unexpected header.
    #[error("the token is not a well-formed JWT-SVID")]
    Malformed,
    /// No key in the bundle has the token's `kid`.
    #[error("the token was signed with a key that is not in the trust bundle")]
    UnknownKey,
    /// The token's `alg` isn't the algorithm of its key.
    #[error("the token's algorithm does not match its signing key")]
    Algorithm,
    /// The signature doesn't match.
    #[error("the token's signature does not match its contents")]
    BadSignature,
    /// A required claim is missing or has the wrong form.
    #[error("the token's {name} claim is missing or malformed")]
    Claim {
        /// Name of the claim.
        name: &'static str,
    },
    /// The subject belongs to another trust domain.
    #[error("the token's subject belongs to another trust domain")]
    ForeignTrustDomain,
    /// The token's `exp` has passed.
    #[error("the token has expired")]
    Expired,
    /// The token's `nbf` is in the future.
    #[error("the token is not valid yet; check the clocks on your hosts")]
    NotValidYet,
    /// The token's `aud` doesn't include the expected audience.
    #[error("the token was issued for a different audience")]
    Audience,
}

impl JwtKey {
    /// Generates a P-256 key.
    ///
    /// # Errors
    /// Returns [`JwtKeyError::Random`] if the system's random number generator fails.
    pub fn generate() -> Result<Self, JwtKeyError> {
        let key = NodeKey::generate().map_err(|_| JwtKeyError::Random)?;
        Self::from_pkcs8(key.into_pkcs8())
    }

    /// Reads a P-256 or RSA key from an operator's file or from the output of [`JwtKey::key_pem`].
    ///
    /// # Errors
    /// Returns [`JwtKeyError::File`] or [`JwtKeyError::Unsupported`].
    pub fn import(file: &[u8]) -> Result<Self, JwtKeyError> {
        Self::from_pkcs8(import::private_key(file)?)
    }

    fn from_pkcs8(pkcs8: Zeroizing<Vec<u8>>) -> Result<Self, JwtKeyError> {
        let key = SigningKey::from_pkcs8(pkcs8.clone()).map_err(ImportError::Key)?;
        let public = JwtPublicKey::from_der(key.spki_der()).ok_or(JwtKeyError::Unsupported)?;
        key.check_can_sign().map_err(ImportError::Key)?;
        let random = SystemRandom::new();
        let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &pkcs8, &random)
            .map(|pair| Pair::Es256(Box::new(pair)))
            .or_else(|_| RsaKeyPair::from_pkcs8(&pkcs8).map(|pair| Pair::Rs256(Box::new(pair))))
            .map_err(|_| JwtKeyError::Unsupported)?;
        Ok(Self {
            pkcs8,
            pair,
            public,
        })
    }

    /// Returns the private key as a single PKCS#8 `PRIVATE KEY` block.
    pub fn key_pem(&self) -> Zeroizing<String> {
        pem::write("PRIVATE KEY", &self.pkcs8)
    }

    /// Returns the key that verifies this key's tokens.
    pub fn public_key(&self) -> JwtPublicKey {
        self.public.clone()
    }

    /// Returns a token in compact form, with a random `jti`.
    ///
    /// # Errors
    /// Returns [`JwtKeyError::NoAudience`], [`JwtKeyError::Random`], or [`JwtKeyError::Signing`].
    pub fn sign(&self, claims: &Claims<'_>, now: OffsetDateTime) -> Result<String, JwtKeyError> {
        if claims.audiences.is_empty() {
            return Err(JwtKeyError::NoAudience);
        }
        self.sign_payload(|id| claims.to_json(id, now.unix_timestamp()))
    }

    /// Returns a token with only the registered claims, for logging in to another system.
    ///
    /// # Errors
    /// Returns [`JwtKeyError::Random`] or [`JwtKeyError::Signing`].
    pub fn sign_login(
        &self,
        issuer: &str,
        subject: &str,
        audience: &str,
        lifetime: Duration,
        now: OffsetDateTime,
    ) -> Result<String, JwtKeyError> {
        let now = now.unix_timestamp();
        let start = now.saturating_sub_unsigned(TOKEN_BACKDATE.as_secs());
        self.sign_payload(|id| {
            json!({
                "iss": issuer,
                "sub": subject,
                "aud": [audience],
                "iat": start,
                "nbf": start,
                "exp": now.saturating_add_unsigned(lifetime.as_secs()),
                "jti": id,
            })
        })
    }

    /// `payload` returns the claims, given a random token ID.
    fn sign_payload(&self, payload: impl FnOnce(&str) -> Value) -> Result<String, JwtKeyError> {
        let random = SystemRandom::new();
        let mut id = [0; 16];
        random.fill(&mut id).map_err(|_| JwtKeyError::Random)?;
        let public = &self.public;
        let header = json!({"alg": public.algorithm(), "kid": public.key_id(), "typ": "JWT"});
        let payload = payload(&URL_SAFE_NO_PAD.encode(id));
        let parts = [header, payload].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
        let message = parts.join(".");
        let signature = self.pair.sign(message.as_bytes(), &random);
        let signature = URL_SAFE_NO_PAD.encode(signature.ok_or(JwtKeyError::Signing)?);
        Ok(format!("{message}.{signature}"))
    }
}

impl fmt::Debug for JwtKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JwtKey(public {})", self.public.key_id())
    }
}

impl From<ImportError> for JwtKeyError {
    fn from(error: ImportError) -> Self {
        match error {
            ImportError::Key(SigningKeyError::Unsupported | SigningKeyError::Rsa) => {
                Self::Unsupported
            }
            other => Self::File(other),
        }
    }
}

impl Pair {
    fn sign(&self, message: &[u8], random: &SystemRandom) -> Option<Vec<u8>> {
        match self {
            Pair::Es256(pair) => Some(pair.sign(random, message).ok()?.as_ref().to_vec()),
            Pair::Rs256(pair) => {
                let mut signature = vec![0; pair.public().modulus_len()];
                let signed = pair.sign(&RSA_PKCS1_SHA256, random, message, &mut signature);
                signed.ok().map(|()| signature)
            }
        }
    }
}

impl Claims<'_> {
    fn to_json(self, id: &str, now_secs: i64) -> Value {
        let start = now_secs.saturating_sub_unsigned(TOKEN_BACKDATE.as_secs());
        let mut claims = json!({
            "iss": self.issuer,
            "sub": self.subject.as_str(),
            "aud": self.audiences,
            "iat": start,
            "nbf": start,
            "exp": now_secs.saturating_add_unsigned(self.lifetime.as_secs()),
            "jti": id,
            "service": self.service,
            "service_id": self.service_id,
            "task_id": self.task_id,
            "node_id": self.node_id,
        });
        if let Some(stack) = self.stack {
            claims["stack"] = json!(stack);
        }
        claims
    }
}

/// Returns the period from a token's `iat` to its `exp`, without verifying the token.
pub fn token_validity(token: &str) -> Option<Range<OffsetDateTime>> {
    let claims = decode(Parts::split(token)?.payload)?;
    Some(time_claim(&claims, "iat").ok()?..time_claim(&claims, "exp").ok()?)
}

impl Bundle {
    /// Validates a token for `audience`, and returns its subject and all of its claims.
    ///
    /// # Errors
    /// See [`TokenValidationError`].
    pub fn validate_token(
        &self,
        token: &str,
        audience: &str,
        now: OffsetDateTime,
    ) -> Result<(SpiffeId, Map<String, Value>), TokenValidationError> {
        use TokenValidationError as Rejected;
        // 1. The header only selects a key. The key determines the algorithm.
        let parts = Parts::split(token).ok_or(Rejected::Malformed)?;
        let header: Header = decode(parts.header).ok_or(Rejected::Malformed)?;
        if !matches!(header.typ.as_deref(), None | Some("JWT" | "JOSE")) {
            return Err(Rejected::Malformed);
        }
        let key = self.jwt_keys.iter().find(|key| key.key_id() == header.kid);
        let key = key.ok_or(Rejected::UnknownKey)?;
        if header.alg != key.algorithm() {
            return Err(Rejected::Algorithm);
        }
        // 2. Verify the signature before reading any claim.
        let signature = URL_SAFE_NO_PAD.decode(parts.signature);
        if !signature.is_ok_and(|signature| key.has_signed(parts.message.as_bytes(), &signature)) {
            return Err(Rejected::BadSignature);
        }
        // 3. Check the subject, the validity period, and the audience.
        let claims: Map<String, Value> = decode(parts.payload).ok_or(Rejected::Malformed)?;
        let subject = claims.get("sub").and_then(Value::as_str);
        let subject = subject.and_then(|subject| SpiffeId::parse(subject).ok());
        let subject = subject.ok_or(Rejected::Claim { name: "sub" })?;
        if *subject.trust_domain() != self.trust_domain {
            return Err(Rejected::ForeignTrustDomain);
        }
        if now >= time_claim(&claims, "exp")? {
            return Err(Rejected::Expired);
        }
        if claims.contains_key("nbf") && now < time_claim(&claims, "nbf")? {
            return Err(Rejected::NotValidYet);
        }
        let audiences = match claims.get("aud") {
            Some(Value::Array(audiences)) => audiences.as_slice(),
            Some(single @ Value::String(_)) => std::slice::from_ref(single),
            _ => return Err(Rejected::Claim { name: "aud" }),
        };
        if !audiences.iter().any(|listed| listed == audience) {
            return Err(Rejected::Audience);
        }
        Ok((subject, claims))
    }
}

/// The only header parameters that section 2 of the standard allows.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Header {
    alg: String,
    kid: String,
    typ: Option<String>,
}

/// The parts of a token in compact form, still encoded.
struct Parts<'t> {
    /// The header and payload with the dot between them, which is what the signature covers.
    message: &'t str,
    header: &'t str,
    payload: &'t str,
    signature: &'t str,
}

impl<'t> Parts<'t> {
    fn split(token: &'t str) -> Option<Self> {
        if token.len() > MAX_TOKEN_BYTES {
            return None;
        }
        let (message, signature) = token.rsplit_once('.')?;
        let (header, payload) = message.split_once('.')?;
        Some(Self {
            message,
            header,
            payload,
            signature,
        })
    }
}

fn decode<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

fn time_claim(
    claims: &Map<String, Value>,
    name: &'static str,
) -> Result<OffsetDateTime, TokenValidationError> {
    let secs = claims.get(name).and_then(Value::as_i64);
    secs.and_then(|secs| OffsetDateTime::from_unix_timestamp(secs).ok())
        .ok_or(TokenValidationError::Claim { name })
}
