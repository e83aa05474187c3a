//! Previews, starts, changes, and aborts a root rotation.

use axum::{extract::State, response::Response};
use http::StatusCode;
use time::{Duration, OffsetDateTime};
use waxseal_api_types::ca::{CaVerdict, RotateRequest, RotationMethod, RotationPlan};
use waxseal_ca::{RootAuthority, Verdict, Verifier, import, judge, rotation::RequestedCa};
use waxseal_cluster::{
    Refusal, RotationOptions, SigningCa, abort_rotation,
    objects::{Actor, Cluster as ClusterObject, Laggards, RootRotation},
    timestamp,
    trust::ca_change::{Method, Request, check_leaked_keys},
    version_of,
};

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

/// Default rotation deadline, after which the rotation finishes without the remaining nodes.
const DEFAULT_DEADLINE_SECS: u64 = 10 * 60;
/// Maximum deadline (one year).
const MAX_DEADLINE_SECS: u64 = 365 * 24 * 60 * 60;
/// Maximum attempts, since concurrent changes to the cluster object can cause conflicts.
const MAX_ATTEMPTS: usize = 4;

fn options(body: &RotateRequest, now: OffsetDateTime) -> Result<RotationOptions, ApiError> {
    let bad = |text: &str| ApiError::invalid_argument(text);
    let laggards = match (body.laggards.as_deref(), body.deadline_secs) {
        (Some("wait"), Some(_)) => {
            return Err(bad("a deadline has no effect with --laggards wait")
                .hint("use --laggards quarantine or evict"));
        }
        // In these cases, don't wait indefinitely for nodes by default.
        (None, None) if body.compromised || body.leave_behind => Laggards::Quarantine,
        (Some("wait") | None, None) => Laggards::Wait,
        (Some("quarantine"), _) | (None, Some(_)) => Laggards::Quarantine,
        (Some("evict"), _) => Laggards::Evict,
        (Some(_), _) => {
            return Err(bad("laggards must be wait, quarantine, or evict"));
        }
    };
    let deadline = match laggards {
        Laggards::Wait => None,
        _ => Some(body.deadline_secs.unwrap_or(DEFAULT_DEADLINE_SECS)),
    };
    if deadline.is_some_and(|secs| secs > MAX_DEADLINE_SECS) {
        return Err(bad("the deadline must be at most one year from now"));
    }
    let deadline = deadline
        .and_then(|secs| i64::try_from(secs).ok())
        .map(|secs| timestamp(now + Duration::seconds(secs)));
    Ok(RotationOptions {
        laggards,
        deadline,
        pace: body.pace.unwrap_or(0),
        compromised: body.compromised,
    })
}

/// Returns the new options for the rotation in progress. Options that `body` omits stay the same.
fn changed_options(
    current: &RootRotation,
    body: &RotateRequest,
    now: OffsetDateTime,
) -> Result<RotationOptions, ApiError> {
    let mut changed = options(body, now)?;
    changed.pace = body.pace.unwrap_or(current.pace);
    if current.laggards() == Laggards::Wait || body.laggards.as_deref() == Some("wait") {
        return Ok(changed);
    }
    if body.deadline_secs.is_none() {
        // A new leak can't wait longer than the default deadline. Late nodes then get the default
        // treatment too, because the operator never chose to evict them so soon.
        let deadlines = changed.deadline.zip(current.deadline);
        let is_sooner = deadlines.is_none_or(|(default, old)| default.seconds < old.seconds);
        if body.compromised && !current.compromised && is_sooner {
            return Ok(changed);
        }
        // A restore clears the deadline.
        changed.deadline = current.deadline.or(changed.deadline);
    }
    if body.laggards.is_none() {
        changed.laggards = current.laggards();
    }
    Ok(changed)
}

fn request(body: &RotateRequest, now: OffsetDateTime) -> Result<Request, ApiError> {
    Ok(Request {
        options: options(body, now)?,
        leaves_behind: body.leave_behind,
        is_new_cluster: false,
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
        Edit::Options(body)
    } else {
        Edit::Rotate(body, request)
    };
    change(&api, actor, &edit).await?;
    Ok(respond::empty(StatusCode::ACCEPTED))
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
    change(api, actor, &Edit::Rotate(body, request)).await
}

/// Shows what [`rotate`] would do with the same request. A certificate may come without its key.
pub(super) async fn plan(
    State(api): State<ApiState>,
    Json(body): Json<RotateRequest>,
) -> Result<Response, Problem> {
    let (request, now) = (request(&body, api.node.now())?, api.node.now());
    let mut cluster = ClusterObject::clone(&*api.cluster_object().await?);
    let mut wanted = requested_ca(&mut cluster, &body, now)?;
    if body.external_ca_urls.is_empty() {
        wanted = wanted.assume_key();
    }
    let mut plan = RotationPlan::default();
    match plan_change(&api, &cluster, &wanted, request, Mode::Preview).await {
        Ok(None) => {}
        Ok(Some(change)) => {
            plan.method = Some(match change.method {
                Method::SameRoot => RotationMethod::SameRoot,
                Method::CrossSigned => RotationMethod::CrossSigned,
                Method::Announced => RotationMethod::Announced,
                Method::Immediate => RotationMethod::Immediate,
            });
            plan.verdicts = verdicts(&change.verdict);
            (plan.must_rejoin, plan.warnings) = (change.must_rejoin, change.warnings);
            plan.error = change.outcome.err().map(|refusal| refusal.to_string());
        }
        Err(error) if error.status != StatusCode::BAD_REQUEST => return Err(error.into()),
        Err(error) => {
            if !wanted.cert_pem().is_empty() {
                let (cert, key) = (wanted.cert_pem().as_bytes(), body.key.0.as_bytes());
                let key = import::signing_pair(cert, key)
                    .map(|pair| pair.key_pem)
                    .unwrap_or_default();
                plan.verdicts = verdicts(&judge(cert, key.as_bytes(), now));
            }
            plan.error = Some(error.message);
        }
    }
    Ok(respond::ok(&plan)?)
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
    Options(RotateRequest),
    Abort,
}

async fn apply_edit(
    api: &ApiState,
    cluster: &mut ClusterObject,
    edit: &Edit,
) -> Result<(), ApiError> {
    match edit {
        Edit::Rotate(body, request) => {
            let wanted = requested_ca(cluster, body, api.node.now())?;
            change_root(api, cluster, &wanted, *request).await
        }
        Edit::Options(body) => {
            let options = changed_options(active_rotation(cluster)?, body, api.node.now())?;
            update_rotation_options(cluster, options)
        }
        Edit::Abort => {
            let is_announced = active_rotation(cluster)?.is_announced();
            let current = SigningCa::current(cluster);
            if current.key.is_empty() && current.external_urls(cluster).is_empty() {
                return Err(ApiError::rpc(
                    Code::FailedPrecondition,
                    "the current root's external CA is no longer configured, so nothing could \
                     sign node certificates",
                )
                .hint(
                    "cancel the rotation with `waxseal ca rotate --cert ROOT --external-ca-url \
                     URL`",
                ));
            }
            // Managers that have renewed have no chain to the current root.
            if is_announced && !current.external_urls(cluster).is_empty() {
                let signers = Signers { api, cluster };
                signers.check_reachable(current.root, "current").await?;
            }
            abort_rotation(cluster, timestamp(api.node.now()));
            Ok(())
        }
    }
}

fn update_rotation_options(
    cluster: &mut ClusterObject,
    options: RotationOptions,
) -> Result<(), ApiError> {
    if let Some(next) = SigningCa::next(cluster).filter(|_| options.compromised) {
        check_leaked_keys(cluster, &next.chain_pem(), true)?;
    }
    let rotation = active_rotation(cluster)?;
    rotation.deadline = options.deadline;
    rotation.laggards = options.laggards.into();
    rotation.pace = options.pace;
    rotation.compromised |= options.compromised;
    Ok(())
}

fn active_rotation(cluster: &mut ClusterObject) -> Result<&mut RootRotation, ApiError> {
    let root = cluster.root_ca.as_mut();
    root.and_then(|root| root.root_rotation.as_mut())
        .ok_or_else(|| {
            ApiError::rpc(Code::FailedPrecondition, "no root rotation is in progress")
                .hint("see `waxseal ca status`")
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
async fn change(api: &ApiState, actor: Actor, edit: &Edit) -> Result<(), ApiError> {
    for _ in 0..MAX_ATTEMPTS {
        let old = api.cluster_object().await?;
        let mut new = ClusterObject::clone(&old);
        apply_edit(api, &mut new, edit).await?;
        let version = version_of(old.meta.as_ref());
        match api.update_cluster(actor.clone(), new, version).await {
            Err(error) if error == ApiError::from(Refusal::Stale) => {}
            outcome => return outcome,
        }
    }
    Err(Refusal::Stale.into())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_running_rotation_keeps_the_options_that_a_request_omits() {
        use Laggards::{Evict, Quarantine, Wait};
        let now = OffsetDateTime::UNIX_EPOCH;
        let after = |secs: Option<i64>| secs.map(|secs| timestamp(now + Duration::seconds(secs)));
        #[rustfmt::skip]
        let cases = [
            // The current (laggards, deadline, compromised), the request, and the expected
            // (laggards, deadline, pace).
            ((Quarantine, Some(90), true), json!({"pace": 50}), (Quarantine, Some(90), 50)),
            ((Quarantine, Some(90), true), json!({"compromised": true}), (Quarantine, Some(90), 3)),
            ((Quarantine, Some(90), false), json!({"laggards": "evict"}), (Evict, Some(90), 3)),
            ((Evict, Some(90), false), json!({"deadline_secs": 5}), (Evict, Some(5), 3)),
            ((Evict, Some(9000), false), json!({"compromised": true}), (Quarantine, Some(600), 3)),
            ((Evict, Some(90), false), json!({"compromised": true}), (Evict, Some(90), 3)),
            ((Quarantine, None, true), json!({"laggards": "quarantine"}), (Quarantine, Some(600), 3)),
            ((Quarantine, None, true), json!({"compromised": true}), (Quarantine, Some(600), 3)),
            ((Quarantine, None, true), json!({"pace": 50}), (Quarantine, None, 50)),
            ((Evict, Some(90), false), json!({"laggards": "wait"}), (Wait, None, 3)),
            ((Wait, None, false), json!({"pace": 50}), (Wait, None, 50)),
            ((Wait, None, false), json!({"deadline_secs": 5}), (Quarantine, Some(5), 3)),
            ((Wait, None, false), json!({"laggards": "evict"}), (Evict, Some(600), 3)),
            ((Wait, None, false), json!({"compromised": true}), (Quarantine, Some(600), 3)),
        ];
        for ((laggards, deadline, compromised), request, expected) in cases {
            let mut current = RootRotation::default();
            current.set_laggards(laggards);
            (current.deadline, current.compromised) = (after(deadline), compromised);
            current.pace = 3;
            let body = serde_json::from_value(request.clone()).unwrap();
            let changed = changed_options(&current, &body, now).unwrap();
            assert_eq!(
                (changed.laggards, changed.deadline, changed.pace),
                (expected.0, after(expected.1), expected.2),
                "{request} after {laggards:?}"
            );
        }
    }
}
