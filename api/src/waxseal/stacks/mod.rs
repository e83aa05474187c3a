//! `/waxseal/v1/stacks`: confined stacks and their grants.

mod policy;

use axum::{extract::State, response::Response};
use http::StatusCode;
use time::OffsetDateTime;
use waxseal_api_types::stacks::{
    ConfineRequest, ConfineResult, ConfinedStack, Grants, ReleasePreview, Violation,
};
use waxseal_cluster::{
    State as ClusterState,
    access::{Review, Scope},
    objects::{ConfineStack, Confinement, ReleaseStack, StackGrant, command::Op},
    plan::Preview,
};

use crate::{
    cluster::dry_run,
    http::{
        error::{ApiError, Problem},
        extract::{Caller, Id, Json, Visible},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    json::common::timestamp_text,
};

const KIND: &str = "confined stack";

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/waxseal/v1/stacks",
            Permission::ReadStacks,
            doc("List confined stacks").lists::<ConfinedStack>(),
            list,
        )
        .get(
            "/waxseal/v1/stacks/{id}",
            Permission::ReadStacks,
            doc("Inspect a confined stack").returns::<ConfinedStack>(),
            inspect,
        )
        .post(
            "/waxseal/v1/stacks/{id}",
            Permission::Admin,
            doc("Confine a stack, or change its grants").returns::<ConfineResult>(),
            confine,
        )
        .get(
            "/waxseal/v1/stacks/{id}/release",
            Permission::Admin,
            doc("Show what releasing a stack would change").returns::<ReleasePreview>(),
            preview_release,
        )
        .delete(
            "/waxseal/v1/stacks/{id}",
            Permission::Admin,
            doc("End a stack's confinement").dry_run().no_content(),
            release,
        )
        .merge(policy::routes())
}

async fn list(State(api): State<ApiState>, Visible(scope): Visible) -> Result<Response, Problem> {
    let stacks = api.read(|state| {
        let visible = state
            .confinements()
            .filter(|stack| is_visible(&scope, stack));
        visible.map(|stack| describe(stack)).collect::<Vec<_>>()
    });
    Ok(respond::ok(&stacks.await?)?)
}

async fn inspect(
    State(api): State<ApiState>,
    Visible(scope): Visible,
    Id(name): Id,
) -> Result<Response, Problem> {
    let stack = api.read(|state| state.confinement(&name).cloned()).await?;
    let stack = stack.filter(|stack| is_visible(&scope, stack));
    let stack = stack.ok_or_else(|| ApiError::not_found(KIND, &name))?;
    Ok(respond::ok(&describe(&stack))?)
}

async fn confine(
    State(api): State<ApiState>,
    Id(name): Id,
    Caller(actor): Caller,
    Json(request): Json<ConfineRequest>,
) -> Result<Response, Problem> {
    let now = api.node.now();
    let planned = api.read(|state| plan_confinement(state, &name, &request, now));
    let (op, result) = planned.await??;
    let proposing = api.propose(actor, Op::ConfineStack(op));
    if !request.dry_run {
        proposing.await?;
    } else if result.violations.is_empty() {
        dry_run::run(proposing).await?;
    }
    Ok(respond::ok(&result)?)
}

async fn preview_release(State(api): State<ApiState>, Id(stack): Id) -> Result<Response, Problem> {
    let consequences = plan_release(&api, &stack).await?.consequences;
    Ok(respond::ok(&ReleasePreview { consequences })?)
}

async fn plan_release(api: &ApiState, stack: &str) -> Result<Preview, ApiError> {
    let now = api.node.now();
    Ok(api
        .read(|state| state.preview_release(stack, now))
        .await??)
}

async fn release(
    State(api): State<ApiState>,
    Id(stack): Id,
    Caller(actor): Caller,
) -> Result<Response, Problem> {
    plan_release(&api, &stack).await?;
    let op = Op::ReleaseStack(ReleaseStack { stack });
    api.propose(actor, op).await?;
    Ok(respond::empty(StatusCode::NO_CONTENT))
}

fn is_visible(scope: &Scope, confinement: &Confinement) -> bool {
    scope.owns(&format!("{}_", confinement.stack))
}

fn describe(confinement: &Confinement) -> ConfinedStack {
    let meta = confinement.meta.unwrap_or_default();
    ConfinedStack {
        name: confinement.stack.clone(),
        grants: grants_of(confinement),
        created_at: timestamp_text(meta.created_at.as_ref()),
        updated_at: timestamp_text(meta.updated_at.as_ref()),
    }
}

fn grants_of(confinement: &Confinement) -> Grants {
    let mut grants = Grants::new();
    for grant in &confinement.grants {
        let values = grants.entry(grant.kind().name()).or_default();
        values.push(grant.value.clone());
    }
    grants
}

fn parse_grants(grants: &Grants) -> Result<Vec<StackGrant>, ApiError> {
    let pairs = grants
        .iter()
        .flat_map(|(kind, values)| values.iter().map(move |value| (kind, value)));
    let parsed = pairs.map(|(kind, value)| Ok(StackGrant::parse(kind, value)?));
    parsed.collect()
}

/// Builds the command for a request, and describes its consequences.
fn plan_confinement(
    state: &ClusterState,
    name: &str,
    request: &ConfineRequest,
    now: OffsetDateTime,
) -> Result<(ConfineStack, ConfineResult), ApiError> {
    let mut added = Confinement {
        stack: name.to_ascii_lowercase(),
        ..Confinement::default()
    };
    let mut new = match state.confinement(name) {
        Some(old) => Confinement::clone(old),
        None if request.remove.is_empty() => added.clone(),
        None => return Err(ApiError::not_found(KIND, name)),
    };
    let (removals, additions) = (parse_grants(&request.remove)?, parse_grants(&request.add)?);
    new.edit(&removals, &additions)?;
    additions.into_iter().for_each(|grant| added.add(grant));
    let review = state.review_confinement(&new)?;
    // A blocked removal changes nothing, and no command is suggested for it.
    let is_blocked = !removals.is_empty() && !review.violations.is_empty();
    let preview = match state.confinement(name).filter(|_| is_blocked) {
        Some(old) => state.preview_confinement(old, &Review::default(), now),
        None => state.preview_confinement(&new, &review, now),
    };
    let violations = review.violations.iter().map(|violation| Violation {
        object: violation.object.clone(),
        problem: violation.problem.clone(),
        command: violation.command(),
    });
    let mut result = ConfineResult {
        name: new.stack.clone(),
        grants: grants_of(&new),
        updated_services: preview.updated_services,
        services_without_rollback: preview.services_without_rollback,
        consequences: preview.consequences,
        disruptions: preview.disruptions,
        summary: preview.summary,
        ..ConfineResult::default()
    };
    if state.confinement(name).is_none() {
        result.adopted = state.objects_without_stack_label(name);
    }
    if request.dry_run {
        result.violations = violations.collect();
        if request.remove.is_empty() {
            result.commands = review.commands(added);
        }
    } else {
        review.check(&format!("confine stack {} with these grants", new.stack))?;
    }
    let op = ConfineStack {
        confinement: Some(new),
        expected_version: state.version(),
    };
    Ok((op, result))
}
