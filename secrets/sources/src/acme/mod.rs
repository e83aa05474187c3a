//! A client for CAs that issue certificates through ACME (RFC 8555 and RFC 9773).
//!
//! It never retries an order. The caller decides when the CA's rate limits allow another one.

mod challenges;
mod order;
mod retry;
pub(crate) mod transport;

use std::{ops::Range, time::Duration};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use http::StatusCode;
use instant_acme::{CertificateIdentifier, Error, ExternalAccountKey, Key, NewAccount, Problem};
use rustls::pki_types::PrivateKeyDer;
use waxseal_ca::service::JwtKey;
use zeroize::Zeroizing;

use self::transport::Transport;
pub use self::{
    challenges::DnsProgram,
    order::{OrderError, ValidatedOrder},
};
use crate::error::{Cause, FetchError, SettingsError, escaped};

/// Maximum number of bytes to show from a CA's explanation, which may end with a long link.
const MAX_REASON_BYTES: usize = 1536;

/// A connection to one CA, for one operation at a time.
pub struct Acme(Transport);

/// An account's credentials.
pub struct Account {
    /// Empty if the key isn't registered yet.
    pub url: String,
    /// A P-256 key in PKCS#8 format.
    pub key: Zeroizing<Vec<u8>>,
    /// The digest of the public key that ends every response to an HTTP challenge.
    pub thumbprint: String,
}

/// The credentials that bind a new account to an existing account at the CA.
#[derive(Clone, Copy)]
pub struct Binding<'a> {
    /// The key's ID.
    pub id: &'a str,
    /// The HMAC key in base64, as CAs show it.
    pub key: &'a str,
}

/// A CA's suggestion for when to renew a certificate.
#[derive(Clone, Debug)]
pub struct Suggestion {
    /// In seconds since the Unix epoch.
    pub window: Range<i64>,
    /// When to ask again.
    pub valid_for: Duration,
}

impl Account {
    /// Returns the stored credentials of a registered account, without its thumbprint.
    pub fn new(url: &str, key: &[u8]) -> Account {
        Account {
            url: url.to_owned(),
            key: Zeroizing::new(key.to_vec()),
            thumbprint: String::new(),
        }
    }

    /// Generates a key without registering it.
    ///
    /// # Errors
    /// Fails if the system's random number generator fails.
    pub fn generate() -> Result<Account, FetchError> {
        let (_, key) = Key::generate_pkcs8().map_err(explain)?;
        let mut account = Account::new("", key.secret_pkcs8_der());
        let key = JwtKey::import(&account.key)
            .map_err(|error| FetchError::new(Cause::Unclassified, error.to_string()))?;
        account.thumbprint = key.public_key().key_id();
        Ok(account)
    }
}

impl Acme {
    /// Checks the settings without contacting the CA. If `ca_pem` is empty, the host's CAs verify
    /// the server.
    ///
    /// # Errors
    /// Fails if the URL or the certificates are invalid.
    pub fn new(directory: &str, ca_pem: &str) -> Result<Acme, SettingsError> {
        Transport::new(directory, ca_pem).map(Acme)
    }

    /// Agrees to the CA's terms of service, and registers an account. It gets the `staged` key if
    /// possible; a bound account always gets a new one.
    ///
    /// # Errors
    /// Fails if the CA is unreachable or declines.
    pub async fn register(
        &self,
        email: &str,
        staged: Option<&[u8]>,
        binding: Option<Binding<'_>>,
    ) -> Result<Account, FetchError> {
        let contact = Vec::from_iter((!email.is_empty()).then(|| format!("mailto:{email}")));
        let contact: Vec<_> = contact.iter().map(String::as_str).collect();
        let binding = binding.map(Binding::decode).transpose()?;
        let registering = async {
            if let Some(staged) = staged.filter(|_| binding.is_none()) {
                let key = (
                    Key::from_pkcs8_der(staged.into())?,
                    PrivateKeyDer::Pkcs8(staged.to_vec().into()),
                );
                match self
                    .builder()
                    .create_from_key(key, self.0.directory())
                    .await
                {
                    // A restore can bring back a staged key whose account has been deactivated.
                    Err(_) if self.is_unauthorized() => {}
                    Ok((account, credentials)) if !contact.is_empty() => {
                        account.update_contacts(&contact).await?;
                        return Ok((account, credentials));
                    }
                    result => return result,
                }
            }
            let new = NewAccount {
                contact: &contact,
                terms_of_service_agreed: true,
                only_return_existing: false,
            };
            self.builder()
                .create(&new, self.0.directory(), binding.as_ref())
                .await
        };
        let (account, credentials) = registering.await.map_err(|error| {
            let is_binding = binding.is_some()
                && matches!(error, Error::Api(_))
                && self.0.last_response().status.is_client_error();
            let mut error = explain(error);
            if is_binding && matches!(error.cause, Cause::UnknownRefusal | Cause::BindingRequired) {
                error.cause = Cause::BindingRejected;
            }
            error
        })?;
        Ok(Account {
            url: account.id().to_owned(),
            key: Zeroizing::new(credentials.private_key().secret_pkcs8_der().to_vec()),
            thumbprint: account.key_thumbprint().to_owned(),
        })
    }

    /// Deactivates an account, so that its key can no longer use the names that it has validated.
    ///
    /// # Errors
    /// Fails if the account may still be active.
    pub async fn deactivate(&self, account: &Account) -> Result<(), FetchError> {
        let account = self.open(account).await.map_err(explain)?;
        account.deactivate().await.map_err(explain)?;
        // The library ignores the response. A CA rejects all requests from a deactivated account.
        match self.0.last_response().status {
            status if status.is_success() || self.is_unauthorized() => Ok(()),
            status => Err(FetchError::new(
                Cause::UnknownRefusal,
                format!("the CA responded with status {status}"),
            )),
        }
    }

    /// Asks when a certificate should be renewed. Returns `None` if the CA doesn't say.
    pub async fn suggestion(&self, account: &Account, renewal_id: &str) -> Option<Suggestion> {
        let id = certificate_id(renewal_id)?;
        let (info, valid_for) = self
            .open(account)
            .await
            .ok()?
            .renewal_info(&id)
            .await
            .ok()?;
        let window = info.suggested_window;
        let window = window.start.unix_timestamp()..window.end.unix_timestamp();
        Some(Suggestion { window, valid_for })
    }

    async fn open(&self, account: &Account) -> Result<instant_acme::Account, Error> {
        let (url, key) = (account.url.clone(), account.key.as_slice().into());
        self.builder()
            .from_parts(url, key, self.0.directory())
            .await
    }

    fn builder(&self) -> instant_acme::AccountBuilder {
        instant_acme::Account::builder_with_http(Box::new(self.0.clone()))
    }

    fn is_unauthorized(&self) -> bool {
        [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN].contains(&self.0.last_response().status)
    }
}

impl Binding<'_> {
    /// Accepts both base64 alphabets, with or without padding.
    fn decode(self) -> Result<ExternalAccountKey, FetchError> {
        let text = Zeroizing::new(
            self.key
                .trim_end_matches('=')
                .replace('+', "-")
                .replace('/', "_"),
        );
        match URL_SAFE_NO_PAD.decode(&*text).map(Zeroizing::new) {
            Ok(key) if !key.is_empty() => Ok(ExternalAccountKey::new(self.id.to_owned(), &key)),
            _ => Err(FetchError::new(
                Cause::InvalidBindingKey,
                "the external account key is not base64",
            )),
        }
    }
}

fn certificate_id(renewal_id: &str) -> Option<CertificateIdentifier<'_>> {
    let (authority, serial) = renewal_id.split_once('.')?;
    Some(CertificateIdentifier {
        authority_key_identifier: authority.into(),
        serial: serial.into(),
    })
}

/// Passes one of our own errors through the library's error type.
fn failure(cause: Cause, message: String) -> Error {
    Error::Other(FetchError::new(cause, message).into())
}

fn explain(error: Error) -> FetchError {
    let unexpected = |error: &dyn std::fmt::Display| {
        let text = escaped(&error.to_string(), MAX_REASON_BYTES);
        FetchError::new(
            Cause::UnexpectedResponse,
            format!("the CA sent an unexpected response: {text}"),
        )
    };
    match error {
        Error::Api(problem) => FetchError::new(
            classify(&problem),
            format!("the CA rejected the request: {}", reason(&problem)),
        ),
        Error::Other(other) => other
            .downcast()
            .map_or_else(|other| unexpected(&other), |own| *own),
        other => unexpected(&other),
    }
}

/// Returns a problem's type, without the prefix that all of ACME's types share.
fn kind(problem: &Problem) -> &str {
    let kind = problem.r#type.as_deref().unwrap_or("no type");
    kind.trim_start_matches("urn:ietf:params:acme:error:")
}

/// Returns the cause that a problem's type implies (RFC 8555, section 6.7).
fn classify(problem: &Problem) -> Cause {
    match kind(problem) {
        "externalAccountRequired" => Cause::BindingRequired,
        "accountDoesNotExist" => Cause::AccountRejected,
        "invalidContact" | "unsupportedContact" => Cause::InvalidContact,
        "rejectedIdentifier" | "unsupportedIdentifier" => Cause::NameRejected,
        "caa" => Cause::CaaForbids,
        "dns" => Cause::NameNotResolved,
        "rateLimited" => Cause::OrderDelayed,
        _ => Cause::UnknownRefusal,
    }
}

/// Returns a CA's explanation in a form that is safe to show.
fn reason(problem: &Problem) -> String {
    let details = problem.subproblems.iter().map(|part| &part.detail);
    let details: Vec<_> = [&problem.detail]
        .into_iter()
        .chain(details)
        .flatten()
        .cloned()
        .collect();
    let text = format!("{} ({})", details.join(", "), kind(problem));
    escaped(&text, MAX_REASON_BYTES)
}
