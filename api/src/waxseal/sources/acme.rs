//! The settings and the account of an ACME source.

use waxseal_api_types::sources::{self as json, AcmeRequest, SourceRequest};
use waxseal_cluster::{
    objects::{AcmeAccount, AcmeSource, SecretSource},
    trust::keys::is_retired_key,
    version_of,
};
use waxseal_sources::{
    FetchError,
    acme::{Account, Binding},
};

use super::origins::store_error;
use crate::{
    health::SourceSettings,
    http::{error::ApiError, state::ApiState},
};

/// RFC 9773 recommends asking for renewal information at this interval.
pub(super) const DEFAULT_REFRESH_SECS: u64 = 6 * 3600;
const DEFAULT_DNS_WAIT_SECS: u64 = 60;
/// Limits the email address and the external account's ID.
const MAX_TEXT_BYTES: usize = 254;

/// Returns the defaults for a new source if the request is for an ACME source.
pub(super) fn new_source(request: &mut SourceRequest) -> Result<Option<Box<AcmeSource>>, ApiError> {
    let Some(acme) = request.acme.as_mut().filter(|_| !request.exec) else {
        return Ok(None);
    };
    if !acme.agree_tos {
        return Err(ApiError::bad_request(
            "an ACME source requires agreeing to the CA's terms of service",
        )
        .hint("read them, and add --agree-tos"));
    }
    Ok(Some(Box::new(AcmeSource {
        directory: acme.directory.take().unwrap_or_default(),
        dns_wait_secs: DEFAULT_DNS_WAIT_SECS,
        ..AcmeSource::default()
    })))
}

/// Applies a request to an ACME source, and registers an account if it needs a new one.
pub(super) async fn change(
    api: &ApiState,
    source: &mut SecretSource,
    request: AcmeRequest,
) -> Result<(), ApiError> {
    let mut checked = source.clone();
    let Some(acme) = &mut source.acme else {
        return Ok(());
    };
    let registers = request.new_account || acme.account.is_none();
    change_settings(acme, &request, registers)?;
    let client = api.store.acme_client(acme).map_err(ApiError::bad_request)?;
    if registers {
        // CAs limit new accounts, so don't register one for a request that would be rejected.
        checked.acme = Some(acme.clone());
        let staged = api.read(|state| {
            let version = version_of(checked.meta.as_ref());
            let staged = acme
                .next_account
                .take()
                .filter(|next| !is_retired_key(state, &next.key));
            state
                .check_source_change(&mut checked, version)
                .map(|()| staged)
        });
        let staged = staged.await??;
        let key = request.eab_key.map(|key| key.in_one_line());
        let binding = key.as_deref().map(|key| Binding {
            id: &acme.eab_id,
            key,
        });
        let staged = staged.as_ref().map(|staged| staged.key.as_slice());
        acme.account = Some(stored(client.register(&acme.email, staged, binding).await)?);
    }
    if request.stage_key {
        acme.next_account = Some(stored(Account::generate())?);
    }
    Ok(())
}

fn change_settings(
    acme: &mut AcmeSource,
    request: &AcmeRequest,
    registers: bool,
) -> Result<(), ApiError> {
    let invalid = |message: &str, hint: &str| Err(ApiError::bad_request(message).hint(hint));
    if !registers && (request.email.is_some() || request.eab_id.is_some()) {
        return invalid(
            "an account's email address and binding can't change",
            "add --new-account",
        );
    }
    for (stored, text) in [
        (&mut acme.email, &request.email),
        (&mut acme.eab_id, &request.eab_id),
        (&mut acme.dns_program, &request.dns_program),
    ] {
        if let Some(text) = text {
            if text.len() > MAX_TEXT_BYTES || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
                return invalid(
                    "an email address, account ID, or program name is invalid",
                    "use up to 254 ASCII characters, without spaces",
                );
            }
            stored.clone_from(text);
        }
    }
    if request.eab_key.is_some() != (registers && !acme.eab_id.is_empty()) {
        return invalid(
            "external account binding requires both a key ID and an HMAC key",
            "get them from the CA, and add --eab-id and --eab-key-file",
        );
    }
    if request.dns_wait_secs.is_some() && acme.dns_program.is_empty() {
        return invalid(
            "a DNS wait time applies only to a source that has a DNS program",
            "add --dns-program",
        );
    }
    if request.weekly_limit == Some(0) {
        return invalid(
            "a weekly limit of 0 would block every order",
            "use 1 or more",
        );
    }
    acme.weekly_limit = request.weekly_limit.unwrap_or(acme.weekly_limit);
    acme.dns_wait_secs = request.dns_wait_secs.unwrap_or(acme.dns_wait_secs);
    Ok(())
}

fn stored(account: Result<Account, FetchError>) -> Result<AcmeAccount, ApiError> {
    match account {
        Ok(Account {
            url,
            key,
            thumbprint,
        }) => Ok(AcmeAccount {
            url,
            key: key.to_vec(),
            thumbprint,
        }),
        Err(error) => Err(store_error(
            &error,
            error.to_string(),
            SourceSettings::Requested,
        )),
    }
}

/// Deactivates an account that has been replaced. Returns a warning if that fails.
pub(super) async fn deactivate(api: &ApiState, old: &AcmeSource) -> Result<(), String> {
    let account = old.account.clone().unwrap_or_default();
    let client = api.store.acme_client(old)?;
    let deactivated = client
        .deactivate(&Account::new(&account.url, &account.key))
        .await;
    deactivated.map_err(|error| {
        format!(
            "the previous account, {}, may still be active: {error}. If its key has leaked, ask \
             the CA to deactivate it",
            account.url
        )
    })
}

pub(super) fn describe(acme: &AcmeSource) -> json::AcmeSource {
    let account = acme.account.clone().unwrap_or_default();
    // The library can't bind a key that already exists, so a bound account gets another one.
    let next = acme
        .next_account
        .as_ref()
        .filter(|_| acme.eab_id.is_empty());
    json::AcmeSource {
        directory: acme.directory.clone(),
        ca_cert: acme.ca_cert.clone(),
        email: acme.email.clone(),
        eab_id: acme.eab_id.clone(),
        dns_program: acme.dns_program.clone(),
        dns_wait_secs: acme.dns_wait_secs,
        weekly_limit: acme.certificates_per_week(),
        account: account.url.clone(),
        thumbprint: account.thumbprint.clone(),
        next_thumbprint: next.map(|next| next.thumbprint.clone()).unwrap_or_default(),
    }
}
