//! The use policies of secrets and configs.

use axum::{extract::State, response::Response};
use waxseal_api_types::stacks::{UsePolicy, UsePolicyRequest};
use waxseal_cluster::{
    PayloadId, State as ClusterState,
    access::{Scope, owner_of},
    objects::{self, SetUsePolicy, command::Op},
};
use waxseal_secrets::Kind;

use crate::http::{
    error::{ApiError, Problem, found_visible},
    extract::{Caller, Id, Json},
    respond,
    routes::{Permission, Routes, doc},
    state::ApiState,
};

pub(super) fn routes() -> Routes {
    Routes::new()
        .get(
            "/waxseal/v1/secrets/{id}/policy",
            Permission::Admin,
            doc("Show which services may use a secret").returns::<UsePolicy>(),
            async |api, id| inspect_policy(Kind::Secret, api, id).await,
        )
        .post(
            "/waxseal/v1/secrets/{id}/policy",
            Permission::Admin,
            doc("Change which services may use a secret").returns::<UsePolicy>(),
            async |api, id, caller, body| change_policy(Kind::Secret, api, id, caller, body).await,
        )
        .get(
            "/waxseal/v1/configs/{id}/policy",
            Permission::Admin,
            doc("Show which services may use a config").returns::<UsePolicy>(),
            async |api, id| inspect_policy(Kind::Config, api, id).await,
        )
        .post(
            "/waxseal/v1/configs/{id}/policy",
            Permission::Admin,
            doc("Change which services may use a config").returns::<UsePolicy>(),
            async |api, id, caller, body| change_policy(Kind::Config, api, id, caller, body).await,
        )
}

async fn inspect_policy(
    kind: Kind,
    State(api): State<ApiState>,
    Id(input): Id,
) -> Result<Response, Problem> {
    let policy = api.read(|state| describe_policy(state, kind, &input));
    Ok(respond::ok(&policy.await??)?)
}

async fn change_policy(
    kind: Kind,
    State(api): State<ApiState>,
    Id(input): Id,
    Caller(actor): Caller,
    Json(request): Json<UsePolicyRequest>,
) -> Result<Response, Problem> {
    let planned = api.read(|state| {
        let object_id = id_of(state, kind, &input)?;
        Ok::<_, ApiError>(SetUsePolicy {
            policy: edit_policy(
                state.editable_policy(PayloadId::new(kind, &object_id)),
                request,
            )?,
            object_id,
            is_config: kind == Kind::Config,
            expected_version: state.version(),
        })
    });
    let op = planned.await??;
    let id = op.object_id.clone();
    api.propose(actor, Op::SetUsePolicy(op)).await?;
    let policy = api.read(|state| describe_policy(state, kind, &id));
    Ok(respond::ok(&policy.await??)?)
}

/// Returns `None` for the default policy.
fn edit_policy(
    mut policy: objects::UsePolicy,
    request: UsePolicyRequest,
) -> Result<Option<objects::UsePolicy>, ApiError> {
    let has_names = !request.stacks.is_empty() || !request.services.is_empty();
    if request.reset == has_names || (request.reset && request.remove) {
        return Err(
            ApiError::bad_request("the request is incomplete or ambiguous")
                .hint("specify either stacks and services, or reset"),
        );
    }
    for (what, names, given) in [
        ("stack", &mut policy.stacks, request.stacks),
        ("service", &mut policy.services, request.services),
    ] {
        if !request.remove {
            names.extend(given);
            continue;
        }
        for name in given {
            let index = names
                .iter()
                .position(|other| other.eq_ignore_ascii_case(&name));
            names.remove(index.ok_or_else(|| {
                ApiError::bad_request(format!("the policy doesn't list {what} {name:?}"))
                    .hint("remove only the stacks and services that it lists")
            })?);
        }
    }
    Ok((!request.reset).then_some(policy))
}

fn id_of(state: &ClusterState, kind: Kind, input: &str) -> Result<String, ApiError> {
    Ok(match kind {
        Kind::Secret => found_visible::<objects::Secret>(state, &Scope::All, "secret", input)?
            .id
            .clone(),
        Kind::Config => found_visible::<objects::Config>(state, &Scope::All, "config", input)?
            .id
            .clone(),
    })
}

fn describe_policy(state: &ClusterState, kind: Kind, input: &str) -> Result<UsePolicy, ApiError> {
    let id = id_of(state, kind, input)?;
    let annotations = state.payload_annotations(PayloadId::new(kind, &id));
    let name = annotations
        .map(|annotations| annotations.name.clone())
        .unwrap_or_default();
    let Some(policy) = state.use_policy(PayloadId::new(kind, &id)) else {
        let owner = owner_of(&name).and_then(|stack| state.confinement(stack));
        return Ok(UsePolicy {
            is_default: true,
            unconfined_services: owner.is_none(),
            stacks: Vec::from_iter(owner.map(|stack| stack.stack.clone())),
            services: Vec::new(),
            name,
        });
    };
    Ok(UsePolicy {
        name,
        stacks: policy.stacks.clone(),
        services: policy.services.clone(),
        ..UsePolicy::default()
    })
}
