//! Gets the data for a secret that a client creates or deploys: from a sealed file, from a source,
//! or from the random number generator.

use std::time::Duration;

use waxseal_autolock::sealed_file::is_sealed;
use waxseal_cluster::{
    access::Grant,
    objects::{
        Actor, GeneratedValue, OriginChange, Role, Secret, SecretOrigin, SecretSpec, UpdateSecret,
        command::Op,
    },
    secret_name,
    sources::{Fetch, GENERATE_DRIVER, RefreshOptions, take_origin},
    validate_secret_spec,
    versions::stack_of,
};
use waxseal_secrets::Kind;

use super::origins::{error_text, refresh_groups, store_error};
use crate::{
    cluster::dry_run,
    health::SourceSettings,
    http::{error::ApiError, state::ApiState},
};

/// Gives a new secret its origin and its data. A plain secret doesn't need to read the state.
pub(crate) async fn complete_new(
    api: &ApiState,
    grant: &Grant,
    secret: &mut Secret,
) -> Result<(), ApiError> {
    let name = secret_name(secret).to_owned();
    let spec = secret.spec.get_or_insert_default();
    open_if_sealed(api, grant, Kind::Secret, &name, &mut spec.data).await?;
    secret.origin = origin_of(api, spec).await?.map(Box::new);
    if let Some(mut origin) = secret.origin.clone() {
        // No store is contacted for a request that would be rejected anyway.
        grant.check_name("secret", &name)?;
        let checked = api.read(|state| {
            state.check_secret_without_data(secret)?;
            state.fetch_for(secret.spec().annotations.as_ref(), &origin)
        });
        let data = match (checked.await??, origin.generated()) {
            (Some(fetch), _) => Box::pin(fetch_value(api, grant, fetch, &mut origin)).await?,
            (None, Some(settings)) => generate(settings)?,
            (None, None) => Vec::new(),
        };
        secret.spec.get_or_insert_default().data = data;
        secret.origin = Some(origin);
    }
    Ok(validate_secret_spec(secret.spec.get_or_insert_default())?)
}

/// Completes an update of `old`. If a deploy changes the driver, this fetches the new value.
pub(crate) async fn complete_update(
    api: &ApiState,
    grant: &Grant,
    old: &Secret,
    op: &mut UpdateSecret,
) -> Result<(), ApiError> {
    let (name, spec) = (secret_name(old), op.spec.get_or_insert_default());
    open_if_sealed(api, grant, Kind::Secret, name, &mut spec.data).await?;
    let stack = |spec: &SecretSpec| stack_of(spec.annotations.as_ref()).cloned();
    let is_deploy = !op.digest_key.is_empty() && stack(spec) == old.spec.as_ref().and_then(stack);
    if old.origin.is_none() && op.digest_key.is_empty() {
        // As in Docker, an update of the labels ignores the driver.
        return Ok(());
    }
    let mut origin = origin_of(api, spec).await?;
    let is_file = origin.is_none() && !spec.data.is_empty() && !op.digest_key.is_empty();
    let old_templating = old.spec().templating.as_deref();
    if origin.is_some() && spec.templating.as_deref() != old_templating {
        return Err(
            ApiError::bad_request("the template driver of a secret can't change")
                .hint("give the secret a new name"),
        );
    }
    let old_origin = old.origin.as_ref().map(|origin| &origin.from);
    if origin.as_ref().map(|origin| &origin.from) == old_origin || (origin.is_none() && !is_file) {
        return Ok(());
    }
    if !is_deploy {
        return Err(ApiError::bad_request(format!(
            "only a deploy of the stack that created secret {name} can change its driver or its \
             options"
        ))
        .hint("declare it as external, or create a secret with another name"));
    }
    if let Some(origin) = &mut origin {
        // The stored name decides which grants apply. The command rejects any other name.
        let stored = old.spec().annotations.as_ref();
        let fetch = api.read(|state| state.fetch_for(stored, origin)).await??;
        // A secret keeps its data until its certificate arrives.
        if let Some(fetch) = fetch.filter(|fetch| fetch.source.acme.is_none()) {
            spec.data = fetch_value(api, grant, fetch, origin).await?;
        }
    }
    op.origin_change = Some(OriginChange { origin });
    Ok(())
}

/// Proposes a command that creates or updates a secret or config.
pub(crate) async fn propose(api: &ApiState, actor: Actor, op: Op) -> Result<(), ApiError> {
    /// A slow source must not hold up a deploy for long.
    const ALIGN_TIMEOUT: Duration = Duration::from_secs(10);
    let with_new_origin = match &op {
        Op::CreateSecret(op) => op
            .secret
            .as_ref()
            .filter(|secret| secret.origin.is_some())
            .map(|secret| secret.id.clone()),
        Op::UpdateSecret(op) => op.origin_change.as_ref().map(|_| op.secret_id.clone()),
        _ => None,
    };
    api.propose(actor.clone(), op).await?;
    if let Some(id) = with_new_origin.filter(|_| !dry_run::is_active()) {
        // Boxed, because every request copies and wipes this function's whole future.
        let aligning = Box::pin(align_fields(api, actor, id));
        let _ = tokio::time::timeout(ALIGN_TIMEOUT, aligning).await;
    }
    Ok(())
}

/// Refreshes a secret together with the other fields of its reference, which were read earlier.
/// This happens before a deploy starts any tasks. If it fails, the leader's schedule tries again.
async fn align_fields(api: &ApiState, actor: Actor, id: String) {
    let has_other_fields = api.read(|state| {
        let secret = state.secret(&id)?;
        let (own, group) = (secret.origin.as_ref()?.sourced()?, state.group_of(secret));
        let mut others = state.secrets_with_origin().filter(|(_, it)| {
            it.sourced()
                .is_some_and(|value| value.reference == own.reference && value.field != own.field)
        });
        Some(others.any(|(other, _)| state.group_of(other) == group))
    });
    if let Ok(Some(true)) = has_other_fields.await
        && let Err(error) = refresh_groups(api, actor, vec![id], RefreshOptions::default()).await
    {
        let error = error.message;
        tracing::warn!(%error, "failed to refresh the other fields of a secret's reference");
    }
}

/// Takes the origin from a spec. An unknown driver is reported before its options are checked,
/// because they may be meant for a plugin.
async fn origin_of(
    api: &ApiState,
    spec: &mut SecretSpec,
) -> Result<Option<SecretOrigin>, ApiError> {
    let driver = spec.driver.as_deref().map_or("", |driver| &driver.name);
    if !["", GENERATE_DRIVER].contains(&driver) {
        api.read(|state| state.source_for_driver(driver).map(drop))
            .await??;
    }
    Ok(take_origin(spec)?)
}

/// If `data` is a sealed file, replaces it with the value inside.
pub(crate) async fn open_if_sealed(
    api: &ApiState,
    grant: &Grant,
    kind: Kind,
    name: &str,
    data: &mut Vec<u8>,
) -> Result<(), ApiError> {
    if !is_sealed(data) {
        return Ok(());
    }
    // Check this first, because later errors can reveal something about the value.
    grant.check_name(kind.as_str(), name)?;
    Ok(api
        .read(|state| state.open_if_sealed(kind, name, data))
        .await??)
}

pub(crate) fn generate(settings: &GeneratedValue) -> Result<Vec<u8>, ApiError> {
    let mut value = settings.generate(getrandom::fill).map_err(|error| {
        ApiError::internal(format!(
            "failed to get random bytes from the system: {error}"
        ))
    })?;
    Ok(std::mem::take(&mut *value))
}

/// Reads a secret's first value, and records the store's revision in its origin.
async fn fetch_value(
    api: &ApiState,
    grant: &Grant,
    mut fetch: Fetch,
    origin: &mut SecretOrigin,
) -> Result<Vec<u8>, ApiError> {
    if dry_run::is_active() {
        // A login can use up a credential.
        return Err(ApiError::bad_request("a dry run can't read from a source"));
    }
    let known = api.read(|state| state.known_revisions(&fetch)).await?;
    fetch.known = known;
    let error = match api.store.fetch_secret(&fetch).await? {
        Ok(mut value) => {
            origin.revision = value.revision;
            return Ok(std::mem::take(&mut *value.data));
        }
        Err(error) => error,
    };
    let message = format!(
        "failed to read {:?} from source {}: {}",
        fetch.reference,
        fetch.source.name,
        error_text(&error.message, &error.detail, grant.role == Role::Admin)
    );
    Err(store_error(
        &error,
        message,
        SourceSettings::Stored(&fetch.source.name),
    ))
}
