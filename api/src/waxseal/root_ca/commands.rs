//! Previews, starts, changes, and aborts a root rotation.

use axum::{extract::State, response::Response};
use http::StatusCode;
use time::{Duration, OffsetDateTime};
use waxseal_api_types::ca::{
    CaVerdict, RotateRequest, RotateResponse, RotationMethod, RotationPlan,
};
use waxseal_ca::{RootAuthority, Verdict, Verifier, authority::rotation::RequestedCa};
use waxseal_cluster::{
    Refusal, SigningCa,
    objects::{Actor, Cluster as ClusterObject, Laggards, RootRotation},
    timestamp,
    trust::{
        ca_change::{self, Context, Method},
        change_policy::{self, Request},
    },
    version_of,
};

use super::describe;
use crate::{
    docker::swarm::{
        ca::{Mode, change_root, parse_requested_ca, plan_change},
        signer::{Signers, set_external_cas},
    },
    http::{
        error::{ApiError, Code, Problem},
        extract::{Caller, Json},
        respond,
        state::ApiState,
    },
    json::swarm::Concealed,
};

/// Maximum deadline (one year).
const MAX_DEADLINE_SECS: u64 = 365 * 24 * 60 * 60;
/// Maximum attempts, since concurrent changes to the cluster object can cause conflicts.
const MAX_ATTEMPTS: usize = 4;

fn request(body: &RotateRequest, now: OffsetDateTime) -> Result<Request, ApiError> {
    let bad = |text: &str| ApiError::invalid_argument(text);
    let laggards = match body.laggards.as_deref() {
        None => None,
        Some("wait") if body.deadline_secs.is_some() => {
            return Err(bad("a deadline has no effect with --laggards wait")
                .hint("use --laggards quarantine or evict"));
        }
        Some("wait") => Some(Laggards::Wait),
        Some("quarantine") => Some(Laggards::Quarantine),
        Some("evict") => Some(Laggards::Evict),
        Some(_) => return Err(bad("laggards must be wait, quarantine, or evict")),
    };
    if body.deadline_secs > Some(MAX_DEADLINE_SECS) {
        return Err(bad("the deadline must be at most one year from now"));
    }
    let has_ca = !body.cert.is_empty() || !body.key.is_empty() || !body.external_ca_urls.is_empty();
    if body.running && (has_ca || body.generate || body.leave_behind) {
        return Err(bad(
            "--running changes only the options of the change in progress",
        ));
    }
    let deadline = body.deadline_secs.and_then(|secs| i64::try_from(secs).ok());
    Ok(Request {
        laggards,
        deadline: deadline.map(|secs| timestamp(now + Duration::seconds(secs))),
        pace: body.pace,
        compromised: body.compromised,
        leaves_behind: body.leave_behind,
        ..Request::default()
    })
}

/// Starts a rotation or changes the deadline of the current one. Returns 202.
pub(super) async fn rotate(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Json(body): Json<RotateRequest>,
) -> Result<Response, Problem> {
    let request = request(&body, api.node.now())?;
    let edit = if body.running {
        Edit::Options(request)
    } else {
        Edit::Rotate(body, request)
    };
    let method = change(&api, actor, &edit).await?;
    let method_reason = method.as_ref().and_then(Method::reason);
    Ok(respond::json(
        StatusCode::ACCEPTED,
        &RotateResponse { method_reason },
    )?)
}

/// Rotates a new cluster to a root whose key is held by an external CA.
///
/// # Errors
/// Returns the same errors as an update to the cluster settings.
pub(crate) async fn rotate_to(api: &ApiState, actor: Actor, cert: String) -> Result<(), ApiError> {
    let body = RotateRequest {
        cert,
        ..RotateRequest::default()
    };
    let request = Request {
        is_new_cluster: true,
        ..Request::default()
    };
    change(api, actor, &Edit::Rotate(body, request))
        .await
        .map(drop)
}

/// Shows what [`rotate`] would do with the same request. A certificate may come without its key.
pub(super) async fn plan(
    State(api): State<ApiState>,
    Json(body): Json<RotateRequest>,
) -> Result<Response, Problem> {
    let (request, now) = (request(&body, api.node.now())?, api.node.now());
    let mut cluster = ClusterObject::clone(&*api.cluster_object().await?);
    let mut plan = RotationPlan::default();
    if body.running {
        set_outcome(&mut plan, adjust(&api, &cluster, request).await?);
        return Ok(respond::ok(&plan)?);
    }
    let mut wanted = requested_ca(&mut cluster, &body, now)?;
    if body.external_ca_urls.is_empty() {
        wanted = wanted.assume_key();
    }
    match plan_change(&api, &cluster, &wanted, request, Mode::Preview).await {
        Ok(None) => {}
        Ok(Some(change)) => {
            plan.method = Some(match change.method {
                Method::SameRoot => RotationMethod::SameRoot,
                Method::CrossSigned => RotationMethod::CrossSigned,
                Method::Announced(_) => RotationMethod::Announced,
                Method::Immediate(_) => RotationMethod::Immediate,
            });
            plan.method_reason = change.method.reason();
            plan.verdicts = verdicts(&change.verdict);
            (plan.must_rejoin, plan.warnings) = (change.must_rejoin, change.warnings);
            set_outcome(&mut plan, change.outcome);
        }
        Err(error) if error.status != StatusCode::BAD_REQUEST => return Err(error.into()),
        Err(error) => {
            if let Some(ca) = wanted.ca() {
                plan.verdicts = verdicts(&ca.verdict(now));
            }
            plan.error = Some(error.message);
        }
    }
    Ok(respond::ok(&plan)?)
}

fn set_outcome(plan: &mut RotationPlan, outcome: Result<ClusterObject, Refusal>) {
    match outcome {
        Ok(new) => plan.options = change_policy::running(&new).map(|it| describe(it.options)),
        Err(refusal) => plan.error = Some(refusal.to_string()),
    }
}

fn verdicts(verdict: &Verdict) -> Vec<CaVerdict> {
    let of = |verifier: &Verifier| CaVerdict {
        program: verifier.name().to_owned(),
        problems: verdict
            .against(*verifier)
            .map(ToString::to_string)
            .collect(),
    };
    Verifier::ALL.iter().map(of).collect()
}

/// Returns the CA in a request, and updates the cluster's settings to match.
fn requested_ca(
    cluster: &mut ClusterObject,
    body: &RotateRequest,
    now: OffsetDateTime,
) -> Result<RequestedCa, ApiError> {
    let [has_cert, has_key] = [&body.cert, &*body.key.0].map(|value| !value.is_empty());
    let has_urls = !body.external_ca_urls.is_empty();
    if (body.generate && has_cert) || (has_urls && (has_key || !has_cert)) {
        return Err(ApiError::invalid_argument(
            "specify either a generated root, or a certificate with its key or its external CA",
        ));
    }
    let forced = cluster.root_ca().last_forced_rotation;
    let forced = forced.wrapping_add(u64::from(!has_cert && !has_key));
    let wanted = if body.generate && !has_key {
        let root = RootAuthority::generate(now).map_err(ApiError::invalid_argument)?;
        parse_requested_ca(root.cert_pem(), &Concealed(root.key_pem()), forced)?
    } else {
        parse_requested_ca(&body.cert, &body.key, forced)?
    };
    // An external CA for this root would take precedence over the key.
    if has_key || has_urls {
        set_external_cas(cluster, wanted.cert_pem(), &body.external_ca_urls)?;
    }
    // `docker swarm update` sends the spec back, and a stale counter would start another rotation.
    let spec = cluster.spec.get_or_insert_default();
    spec.ca_config.get_or_insert_default().force_rotate = forced;
    Ok(wanted)
}

enum Edit {
    Rotate(RotateRequest, Request),
    Options(Request),
    Abort,
}

async fn apply_edit(
    api: &ApiState,
    cluster: &mut ClusterObject,
    edit: &Edit,
) -> Result<Option<Method>, ApiError> {
    match edit {
        Edit::Rotate(body, request) => {
            let wanted = requested_ca(cluster, body, api.node.now())?;
            change_root(api, cluster, &wanted, *request).await
        }
        Edit::Options(request) => {
            *cluster = adjust(api, cluster, *request).await??;
            Ok(None)
        }
        Edit::Abort => {
            let is_announced = active_rotation(cluster)?.is_announced();
            let current = SigningCa::current(cluster);
            let canceled = ca_change::cancel(cluster, api.node.now())?;
            // Managers that have renewed have no chain to the current root.
            if is_announced && !current.external_urls(cluster).is_empty() {
                let signers = Signers { api, cluster };
                signers.check_reachable(current.root, "current").await?;
            }
            *cluster = canceled;
            Ok(None)
        }
    }
}

async fn adjust(
    api: &ApiState,
    cluster: &ClusterObject,
    request: Request,
) -> Result<Result<ClusterObject, Refusal>, ApiError> {
    let nodes = api
        .read(|state| Vec::from_iter(state.nodes().cloned()))
        .await?;
    let context = Context::new(
        cluster,
        &nodes,
        api.node.certificate_expiry(),
        api.node.now(),
    );
    Ok(context.map_err(ApiError::invalid_argument)?.adjust(request))
}

fn active_rotation(cluster: &ClusterObject) -> Result<&RootRotation, ApiError> {
    cluster.rotation().ok_or_else(|| {
        ApiError::rpc(Code::FailedPrecondition, "no root rotation is in progress")
            .hint("see `waxseal ca status`; to undo a change of the intermediate, install the previous one again")
    })
}

/// Aborts a rotation and keeps the current root. Returns 202.
pub(super) async fn abort(
    State(api): State<ApiState>,
    Caller(actor): Caller,
) -> Result<Response, Problem> {
    change(&api, actor, &Edit::Abort).await?;
    Ok(respond::empty(StatusCode::ACCEPTED))
}

/// Applies an edit to the current cluster object, retrying on a version conflict.
async fn change(api: &ApiState, actor: Actor, edit: &Edit) -> Result<Option<Method>, ApiError> {
    for _ in 0..MAX_ATTEMPTS {
        let old = api.cluster_object().await?;
        let mut new = ClusterObject::clone(&old);
        let method = apply_edit(api, &mut new, edit).await?;
        let version = version_of(old.meta.as_ref());
        match api.update_cluster(actor.clone(), new, version).await {
            Err(error) if error == ApiError::from(Refusal::Stale) => {}
            outcome => return outcome.map(|()| method),
        }
    }
    Err(Refusal::Stale.into())
}
