//! `/waxseal/v1/join-tokens`: limited tokens, which supplement the cluster's two standard tokens.

use std::sync::Arc;

use axum::{extract::State, response::Response};
use http::StatusCode;
use prost_types::Timestamp;
use waxseal_api_types::{
    Concealed,
    join_tokens::{JoinToken, JoinTokenRequest, NewJoinToken, Reservation},
};
use waxseal_ca::{BundleDigest, generate_limited, node::token::TOKEN_SECRET_BYTES};
use waxseal_cluster::{
    Lookup, State as ClusterState,
    objects::{CreateJoinToken, LimitedToken, NodeRole, RevokeJoinToken, command::Op},
    timestamp,
};
use zeroize::Zeroizing;

use crate::{
    http::{
        error::{ApiError, Problem},
        extract::{Caller, Id, Json},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    json::{
        common::{Meta, new_id, timestamp_text},
        enums::SharedEnum,
    },
};

const KIND: &str = "join token";

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/waxseal/v1/join-tokens",
            Permission::Admin,
            doc("List join tokens").dry_run().lists::<JoinToken>(),
            list,
        )
        .post(
            "/waxseal/v1/join-tokens",
            Permission::Admin,
            doc("Create a join token").creates::<NewJoinToken>(),
            create,
        )
        .delete(
            "/waxseal/v1/join-tokens/{id}",
            Permission::Admin,
            doc("Revoke a join token").dry_run().no_content(),
            revoke,
        )
}

async fn list(State(api): State<ApiState>) -> Result<Response, Problem> {
    let now = api.node.now().unix_timestamp();
    let tokens = api
        .read(move |state| {
            let created_at = |token: &LimitedToken| Meta::from_object(token.meta()).created_at.0;
            let mut tokens: Vec<_> = state.join_tokens().collect();
            tokens.sort_by_key(|token| created_at(token));
            let shown = tokens.into_iter().map(|token| describe(state, token, now));
            shown.collect::<Vec<_>>()
        })
        .await?;
    Ok(respond::ok(&tokens)?)
}

async fn create(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Json(body): Json<JoinTokenRequest>,
) -> Result<Response, Problem> {
    let role = match body.role.as_str() {
        "worker" => NodeRole::Worker,
        "manager" => NodeRole::Manager,
        other => {
            return Err(
                ApiError::bad_request(format!("invalid join token role {other:?}"))
                    .hint("use worker or manager")
                    .into(),
            );
        }
    };
    // 1. Read the current root CA, whose digest goes into the token.
    let root = api
        .read(|state| {
            let cluster = state.cluster()?;
            let hash = cluster.root_ca.as_ref()?.ca_cert_hash.clone();
            Some((BundleDigest::of(&cluster.trusted_roots()), hash))
        })
        .await?;
    let (digest, root_hash) =
        root.ok_or_else(|| ApiError::internal("the cluster has no root CA"))?;
    // 2. Generate the secret. Only its digest is stored.
    let mut secret = Zeroizing::new([0; TOKEN_SECRET_BYTES]);
    getrandom::fill(&mut *secret).map_err(|error| {
        ApiError::internal(format!(
            "failed to get random bytes from the system: {error}"
        ))
    })?;
    let (token, secret_digest) = generate_limited(digest, &secret);
    let now = timestamp(api.node.now());
    let expires_at = Timestamp {
        seconds: now.seconds.saturating_add(body.ttl_secs),
        nanos: now.nanos,
    };
    let kept = LimitedToken {
        id: new_id()?,
        role: role.into(),
        secret_digest: secret_digest.as_bytes().to_vec(),
        root_hash,
        expires_at: Some(expires_at),
        uses: body.uses,
        cidrs: body.cidrs,
        labels: body.labels,
        ..LimitedToken::default()
    };
    let id = kept.id.clone();
    // 3. Commit the token before returning it to the caller.
    let op = Op::CreateJoinToken(CreateJoinToken { token: Some(kept) });
    api.propose(actor, op).await?;
    let created = NewJoinToken {
        id,
        token: Concealed(token.expose_text().to_owned().into()),
        expires_at: timestamp_text(Some(&expires_at)),
    };
    Ok(respond::json(StatusCode::CREATED, &created)?)
}

async fn revoke(
    State(api): State<ApiState>,
    Id(id): Id,
    Caller(actor): Caller,
) -> Result<Response, Problem> {
    let token = api.find(KIND, &id, find).await?;
    let op = Op::RevokeJoinToken(RevokeJoinToken {
        token_id: token.id.clone(),
    });
    api.propose(actor, op).await?;
    Ok(respond::empty(StatusCode::NO_CONTENT))
}

/// Finds a token by its ID or a unique ID prefix.
fn find(state: &ClusterState, text: &str) -> Lookup<LimitedToken> {
    let starts = |token: &&Arc<LimitedToken>| !text.is_empty() && token.id.starts_with(text);
    let mut matching = state.join_tokens().filter(starts);
    match (matching.next(), matching.count()) {
        (None, _) => Lookup::NotFound,
        (Some(token), 0) => Lookup::Found(Arc::clone(token)),
        (Some(_), more) => Lookup::Ambiguous(1 + more),
    }
}

fn describe(state: &ClusterState, token: &LimitedToken, now: i64) -> JoinToken {
    let reserved = token.reservations.iter().map(|one| Reservation {
        node_id: one.node_id.clone(),
        address: one.address.clone(),
        reserved_at: timestamp_text(one.reserved_at.as_ref()),
    });
    JoinToken {
        id: token.id.clone(),
        role: token.role().to_json(),
        standing: state.join_token_status(token, now).to_json(),
        created_at: timestamp_text(token.meta().created_at.as_ref()),
        created_by: token.created_by.clone(),
        expires_at: timestamp_text(token.expires_at.as_ref()),
        uses: token.uses,
        spent: token.spent,
        reserved: reserved.collect(),
        cidrs: token.cidrs.clone(),
        labels: token.labels.clone(),
    }
}
