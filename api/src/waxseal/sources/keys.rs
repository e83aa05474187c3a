//! The public keys for sealed files and logins, and their rotation.

use axum::{extract::State, response::Response};
use waxseal_api_types::sources::{KeyChange, SealingKey, SecretKeys};
use waxseal_cluster::{Refusal, objects, sources::login_issuer};
use zeroize::Zeroizing;

use crate::{
    http::{
        error::{ApiError, Problem},
        extract::{Caller, Json},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    json::common::{random_bytes, timestamp_text},
};

pub(super) fn routes() -> Routes {
    Routes::new()
        .get(
            "/waxseal/v1/secrets/keys",
            Permission::ReadVersions,
            doc("Show the public keys for sealed files and for logins to sources")
                .returns::<SecretKeys>(),
            inspect,
        )
        .post(
            "/waxseal/v1/secrets/keys",
            Permission::Admin,
            doc("Rotate or remove a key for sealed files or for logins")
                .dry_run()
                .returns::<SecretKeys>(),
            change,
        )
}

async fn inspect(State(api): State<ApiState>) -> Result<Response, Problem> {
    let (keys, issuer) = read(&api).await?;
    Ok(respond::ok(&describe(&keys, issuer))?)
}

async fn change(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Json(change): Json<KeyChange>,
) -> Result<Response, Problem> {
    let (mut keys, issuer) = read(&api).await?;
    let flags = [
        change.rotate_sealing_key,
        change.rotate_login_key,
        change.activate_login_key,
        change.replace_next_login_key,
    ];
    let changed = match (flags, change.remove_sealing_key) {
        ([true, false, false, false], None) => {
            keys.rotate_sealing_key(&Zeroizing::new(random_bytes()?), api.node.now())
        }
        ([false, true, false, false], None) => keys.rotate_login_key(),
        ([false, false, true, false], None) => keys.activate_login_key(),
        ([false, false, false, true], None) => {
            keys.next_login_key = None;
            keys.rotate_login_key()
        }
        ([false, false, false, false], Some(key)) => keys.remove_sealing_key(&key),
        _ => Err(Refusal::invalid("specify exactly one change to the keys")),
    };
    changed.map_err(ApiError::from)?;
    let described = describe(&keys, issuer);
    api.propose(actor, keys.into_op()).await?;
    Ok(respond::ok(&described)?)
}

/// Returns the keys, and the issuer of login tokens.
async fn read(api: &ApiState) -> Result<(objects::SecretKeys, String), ApiError> {
    let read = api.read(|state| {
        let keys = objects::SecretKeys::clone(state.secret_keys()?);
        let issuer = login_issuer(state.cluster().map_or("", |cluster| &cluster.id));
        Ok::<_, Refusal>((keys, issuer))
    });
    Ok(read.await??)
}

fn describe(keys: &objects::SecretKeys, login_issuer: String) -> SecretKeys {
    let [login_key, next_login_key] = keys.public_login_keys();
    let sealing_keys = keys.sealing_keys.iter().map(|key| SealingKey {
        public_key: key.public_key.clone(),
        created_at: timestamp_text(key.created_at.as_ref()),
    });
    SecretKeys {
        sealing_keys: sealing_keys.collect(),
        login_key,
        next_login_key,
        login_issuer,
    }
}
